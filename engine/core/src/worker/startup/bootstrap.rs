//! The bootstrap protocol, with which nodes that have the same `members` setting create a cluster together. Such
//! a node is a *founder*, and the boot record calls its settings `Founding`.
//!
//! The difficulty is that a node with an empty directory cannot tell whether the cluster is new or whether it has
//! lost its disk. In the second case it has also lost its replicas' votes, and must not create those replicas
//! again.
//!
//! So until a node has decided, its core 0 polls core 0 of every other founder for that node's [`BootstrapStage`]. A
//! node makes its next stage durable in its boot record before it tells anybody:
//!
//! ```text
//! new    -- all others are new or ready -------------->  ready
//! new    -- any other is founded or joined ----------->  joined: creates nothing
//! ready  -- all others are ready, or any has decided ->  founded: creates its replicas of the initial shards
//! ```
//!
//! All founders must therefore be running at the same time once. The first node to become `founded` has seen every
//! other node in `ready`. If a node is `new` after that, it must have lost its directory. A node that is still
//! `ready` has never voted, so it may safely create its replicas later than the others.
//!
//! For example, nodes 1, 2 and 3 all become `ready`, and then node 3 crashes while the others create their shards.
//! If it restarts with its directory, it is `ready`, sees a founded peer, and creates its replicas. If it restarts
//! with an empty directory, it is `new`, sees a founded peer, and becomes `joined`.
//!
//! Nodes bootstrap or join a cluster only if they agree on `members`, `shards`, `replication` and `boundaries`, so
//! every response also carries a checksum of these settings.
//!
//! # Agreeing on the shard ids
//!
//! The shards' ids also depend on a core count (`initial_ids.rs`), in which the founders may differ. Each response
//! therefore carries a *proposal*. A `new` node proposes its own core count, or 0 for sequential ids.
//! Proposals are combined by taking the highest, except that 0 beats all others.
//!
//! - A `ready` node's proposal is durable. It changes only by being combined with others, so it never returns to an
//!   earlier value.
//! - The first node to become `founded` has seen all others `ready` with its own proposal. Two nodes cannot do that
//!   with different values, because they would have had to pass through the two values in opposite orders.
//! - A node that sees a decided one adopts its value. It has created no shards yet, so it is free to do that.
//!
//! The proposal is in the upper half of the checksum.

use super::boot::Boot;
use super::settle::Settling;
use crate::boot_record::{BootRecord, BootstrapStage, Founding};
use crate::initial_ids::{InitialIds, combine_proposals, proposed_cores};
use crate::protocol::codec::checksum;
use crate::protocol::control::{ControlRequest, ControlResponse, Notice};
use crate::seam::{CoreMessage, Failure};
use crate::worker::WorkerConfig;
use crate::worker::context::Context;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, MultiRaft, NodeId, ShardId};
use floe_wal::disk::{DiskCalls, DiskErrorKind, DiskResult};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long a node waits for the others before it notifies its operator, because nodes are often started one after
/// another.
const NOTIFY_AFTER_NS: Nanos = 4_000_000_000;

/// A node's stage, and the core count that it proposes or has decided on for the shard ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Progress {
    stage: BootstrapStage,
    id_cores: u16,
}

/// A core's state in the bootstrap protocol. Only core 0 talks to other nodes.
pub(crate) struct Bootstrap {
    /// The durable boot record.
    record: Arc<BootRecord>,
    /// The latest stage reported by each connected node. `None` means that its bootstrap settings differ from this
    /// node's.
    reported_stages: BTreeMap<NodeId, Option<Progress>>,
    /// The write of the next stage, while it is in progress.
    saving: Option<Boot>,
    began_at: Nanos,
    /// Whether the node had joined before this start, so that it may have been given replicas since.
    had_joined: bool,
}

impl Bootstrap {
    pub(crate) fn new(now: Nanos, record: Arc<BootRecord>) -> Self {
        let had_joined = record.stage == BootstrapStage::Joined;
        Self { record, reported_stages: BTreeMap::new(), saving: None, began_at: now, had_joined }
    }

    /// Whether the node has reached a final stage. It has no replicas before that.
    pub(crate) fn is_decided(&self) -> bool {
        !self.record.stage.is_undecided()
    }

    /// Whether this node's number previously belonged to another directory. That is true for a founder that ended
    /// up `Joined`, because any other joining node gets a new number.
    pub(crate) fn has_lost_a_directory(&self) -> bool {
        self.record.stage == BootstrapStage::Joined
            && self.record.founding.members.contains(&self.record.node)
    }

    /// Forgets a disconnected peer's stage, because the peer may come back without its directory.
    pub(crate) fn peer_down(&mut self, peer: CoreAddr) {
        if peer.core == 0 {
            self.reported_stages.remove(&peer.node);
        }
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        let me = self.record.node;
        self.record.founding.members.iter().copied().filter(move |&node| node != me)
    }

    /// Records the stage that another node has reported.
    pub(crate) fn record_stage(&mut self, from: NodeId, stage: BootstrapStage, peer_digest: Option<u64>) {
        let id_cores = peer_digest.map_or(0, |theirs| (theirs >> 32) as u16);
        let agrees = peer_digest.is_none_or(|theirs| theirs == digest(&self.record.founding, id_cores));
        self.reported_stages.insert(from, agrees.then_some(Progress { stage, id_cores }));
    }

    fn progress(&self) -> Progress {
        let BootRecord { stage, id_cores, ref founding, .. } = *self.record;
        if stage == BootstrapStage::New {
            return Progress {
                stage,
                id_cores: proposed_cores(founding.shards, self.record.current().cores),
            };
        }
        Progress { stage, id_cores }
    }

    /// This node's response to a poll.
    pub(crate) fn respond(&self) -> ControlResponse {
        let Progress { stage, id_cores } = self.progress();
        ControlResponse::Bootstrap(stage, Some(digest(&self.record.founding, id_cores)))
    }

    /// The stage that follows from what the others have reported, if any.
    fn next_stage(&self) -> Option<Progress> {
        let own = self.progress();
        let reported = || self.reported_stages.values().flatten();
        if let Some(decided) = reported().find(|other| !other.stage.is_undecided()) {
            let stage = match own.stage {
                BootstrapStage::New => BootstrapStage::Joined,
                BootstrapStage::Ready => BootstrapStage::Bootstrapped,
                BootstrapStage::Bootstrapped | BootstrapStage::Joined => return None,
            };
            return Some(Progress { stage, id_cores: decided.id_cores });
        }
        if self.is_decided()
            || self.others().any(|node| !matches!(self.reported_stages.get(&node), Some(Some(_))))
        {
            return None;
        }

        let id_cores = reported().map(|other| other.id_cores).fold(own.id_cores, combine_proposals);
        let ready = Progress { stage: BootstrapStage::Ready, id_cores };
        if own != ready {
            return Some(ready);
        }
        reported()
            .all(|other| *other == ready)
            .then_some(Progress { stage: BootstrapStage::Bootstrapped, id_cores })
    }

    /// Starts to save the next stage, if it is known.
    fn maybe_save(&mut self, calls: &mut DiskCalls) {
        if self.saving.is_none()
            && let Some(Progress { stage, id_cores }) = self.next_stage()
        {
            debug_assert!(
                !self.is_decided(),
                "the final stage {:?} would become {stage:?}",
                self.record.stage
            );
            self.saving =
                Some(Boot::rewrite(BootRecord { stage, id_cores, ..(*self.record).clone() }, calls));
        }
    }

    /// What the other founders have yet to do before this node can reach its next stage, if anything.
    fn wait_reason(&self) -> Option<String> {
        let nodes_where = |is_wanted: &dyn Fn(Option<&Option<Progress>>) -> bool| {
            let nodes = self.others().filter(|node| is_wanted(self.reported_stages.get(node)));
            nodes.map(|node| node.0.to_string()).collect::<Vec<_>>().join(", ")
        };
        let mismatched = nodes_where(&|reported| reported == Some(&None));
        if !mismatched.is_empty() {
            return Some(format!(
                "`boundaries`, `members`, `shards` or `replication` differ in the configuration of node {mismatched}"
            ));
        }
        let silent = nodes_where(&|reported| reported.is_none());
        if !silent.is_empty() {
            return Some(format!("it is waiting for node {silent}"));
        }
        let new = nodes_where(&|reported| {
            matches!(reported, Some(Some(Progress { stage: BootstrapStage::New, .. })))
        });
        if !new.is_empty() {
            return Some(format!("node {new} has yet to hear from all others"));
        }
        None
    }

    /// The notice to the node's operator, if there is one.
    fn notice(&self, now: Nanos) -> Option<Notice> {
        let node = self.record.node.0;
        let rejoin_commands = format!("`floe evict {node}`, then `floe admit {node}`");
        match self.record.stage {
            BootstrapStage::Bootstrapped => None,
            BootstrapStage::Joined if !self.record.founding.members.contains(&self.record.node) => None,
            BootstrapStage::Joined => {
                let text = format!(
                    "node {node} joined an existing cluster with an empty directory, so it creates no shards. To \
                     give it its share of the replicas, run {rejoin_commands}"
                );
                Some(Notice { waits: false, text })
            }
            BootstrapStage::New | BootstrapStage::Ready if now < self.began_at + NOTIFY_AFTER_NS => None,
            BootstrapStage::New | BootstrapStage::Ready => {
                let reason = self.wait_reason()?;
                let text = format!(
                    "node {node} has not bootstrapped yet: {reason}. A new cluster needs all its `members` to run at \
                     the same time once. If the cluster isn't new, node {node} has lost its directory. To bring it \
                     back, run {rejoin_commands}"
                );
                Some(Notice { waits: true, text })
            }
        }
    }
}

/// A checksum of the bootstrap settings, with the core count for the shard ids above it.
fn digest(founding: &Founding, id_cores: u16) -> u64 {
    let Founding { members, shards, replication, .. } = founding;
    let numbers = members.iter().map(|node| node.0).chain([u64::from(*shards), u64::from(*replication)]);
    let bytes = Vec::from_iter(numbers.flat_map(u64::to_le_bytes).chain(founding.boundary_bytes()));
    u64::from(id_cores) << 32 | u64::from(checksum(&bytes))
}

impl Bootstrap {
    /// Polls the other founders until this node has decided. Called during housekeeping.
    pub(crate) fn tick_bootstrap(&mut self, cx: &mut Context) {
        let me = cx.config.me;
        if me.core != 0 {
            return;
        }
        self.notify_operator(cx);
        if self.is_decided() {
            return;
        }
        self.maybe_save(&mut cx.effects.disk);
        for node in Vec::from_iter(self.others()) {
            cx.outbox.poll(CoreAddr { node, core: 0 }, ControlRequest::Bootstrap);
        }
    }

    pub(crate) fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    /// Handles the result of a disk operation that saves the boot record. Returns the record once it is durable.
    pub(crate) fn on_disk(
        &mut self,
        result: DiskResult,
        calls: &mut DiskCalls,
    ) -> Result<Option<BootRecord>, Failure> {
        let Some(mut boot) = self.saving.take() else { return Ok(None) };
        // A full disk is not fatal. Nobody has been told of the new stage, so it can be saved later.
        if result.as_ref().is_err_and(|error| error.kind == DiskErrorKind::Full) {
            return Ok(None);
        }
        let record = boot.on_disk(result, calls)?;
        if record.is_none() {
            self.saving = Some(boot);
        }
        Ok(record)
    }

    /// Applies a new durable stage. Once it is final, core 0 informs the other cores, and each creates its initial
    /// replicas if the node is a founder.
    pub(crate) fn on_stage(&mut self, record: &Arc<BootRecord>, settling: &mut Settling, cx: &mut Context) {
        self.record = record.clone();
        if !self.is_decided() {
            return;
        }
        if cx.config.me.core == 0 {
            publish_initial_ids(cx.config, record);
            *settling = Settling::new(record.clone());
            for core in 1..cx.config.cores {
                cx.effects.to_cores.push((core, CoreMessage::Boot(record.clone())));
            }
        }
        create_initial_replicas(cx.now, cx.config, record, cx.multi, |_| false);
    }

    fn notify_operator(&mut self, cx: &mut Context) {
        let notice = self.notice(cx.now);
        let mut published = cx.config.metrics.notice.lock();
        if *published != notice {
            if !self.had_joined
                && let Some(notice) = &notice
            {
                tracing::warn!("{}", notice.text);
            }
            *published = notice;
        }
    }
}

/// Tells the node's routing table and cluster state about the ids that the founders have chosen, if they have.
pub(crate) fn publish_initial_ids(config: &WorkerConfig, record: &BootRecord) {
    if record.stage.is_undecided() {
        return;
    }
    let ids = InitialIds::new(&record.founding, record.id_cores);
    let replacements = Vec::from_iter(config.bootstrap.iter().filter_map(|shard| ids.replacement_of(shard)));
    config.cells.routing_table.learn(&replacements);
    if let Some(cluster_state) = &config.cluster_state {
        cluster_state.on_initial_ids(&ids);
    }
}

/// Creates this core's replicas of the initial shards. It skips the shards for which `is_known` is true, because
/// they have a replica here or used to have one.
pub(crate) fn create_initial_replicas(
    now: Nanos,
    config: &WorkerConfig,
    record: &BootRecord,
    multi: &mut MultiRaft,
    is_known: impl Fn(ShardId) -> bool,
) {
    if record.settled || record.stage != BootstrapStage::Bootstrapped {
        return;
    }
    let me = config.me;
    let is_local = |shard: ShardId| shard.core(config.cores) == me.core && !is_known(shard);
    let ids = InitialIds::new(&record.founding, record.id_cores);
    for sequential in config.bootstrap.iter() {
        let replacement = ids.replacement_of(sequential);
        let descriptor = replacement.as_ref().unwrap_or(sequential);
        if is_local(descriptor.shard) && descriptor.replica_on(me.node).is_some() {
            multi.bootstrap(now, descriptor.clone(), (config.machines)(descriptor.shard));
            config.metrics.change_leaders().insert(descriptor.shard, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boot_record::StreamSet;

    /// Creates the bootstrap state of node 1 of three, in the given stage.
    fn bootstrap_in(stage: BootstrapStage) -> Bootstrap {
        let record = BootRecord {
            cluster: 7,
            node: NodeId(1),
            founding: Founding {
                members: [1, 2, 3].map(NodeId).to_vec(),
                shards: 1,
                replication: 3,
                boundaries: Vec::new(),
            },
            stage,
            id_cores: 0,
            store_uuid: 9,
            boot_epoch: 1,
            settled: false,
            knew_splits: true,
            may_roll_back: true,
            has_frames: true,
            has_progress: true,
            sets: vec![StreamSet { first: 1, cores: 1 }],
        };
        Bootstrap::new(0, Arc::new(record))
    }

    type PollResponse = (BootstrapStage, Option<u64>);

    fn response(stage: BootstrapStage, shards: u32) -> PollResponse {
        let founding = Founding {
            members: [1, 2, 3].map(NodeId).to_vec(),
            shards,
            replication: 3,
            boundaries: Vec::new(),
        };
        (stage, Some(digest(&founding, 0)))
    }

    /// The next stage of node 1 after these responses from nodes 2 and 3.
    fn next_stage_after(stage: BootstrapStage, answers: [Option<PollResponse>; 2]) -> Option<BootstrapStage> {
        let mut bootstrap = bootstrap_in(stage);
        for (node, answer) in (2..).map(NodeId).zip(answers) {
            if let Some((stage, digest)) = answer {
                bootstrap.record_stage(node, stage, digest);
            }
        }
        bootstrap.next_stage().map(|next| next.stage)
    }

    #[test]
    fn node_bootstraps_when_all_are_ready_and_new_node_joins_existing_cluster() {
        use BootstrapStage::{Bootstrapped, Joined, New, Ready};
        let cases = [
            (New, [None, Some(New)], None),
            (New, [Some(New), Some(Ready)], Some(Ready)),
            (New, [Some(Ready), Some(Bootstrapped)], Some(Joined)),
            (New, [None, Some(Joined)], Some(Joined)),
            (Ready, [Some(New), Some(Ready)], None),
            (Ready, [None, Some(Ready)], None),
            (Ready, [Some(Ready), Some(Ready)], Some(Bootstrapped)),
            (Ready, [None, Some(Bootstrapped)], Some(Bootstrapped)),
            (Bootstrapped, [Some(New), Some(New)], None),
            (Joined, [Some(Ready), Some(Ready)], None),
        ];
        for (stage, reported_stages, expected) in cases {
            let answers = reported_stages.map(|reported| reported.map(|stage| response(stage, 1)));
            assert_eq!(next_stage_after(stage, answers), expected, "{stage:?}, {reported_stages:?}");
        }
    }

    /// A founder of a cluster with 256 shards, which has started on an empty directory.
    fn founder(node: usize, cores: u16) -> Bootstrap {
        let mut record = BootRecord::clone(&bootstrap_in(BootstrapStage::New).record);
        record.node = NodeId(node as u64 + 1);
        record.founding.shards = 256;
        record.sets[0].cores = cores;
        Bootstrap::new(0, Arc::new(record))
    }

    /// Has one founder poll another, and save its next stage.
    fn poll(founders: &mut [Bootstrap], from: usize, to: usize) {
        let ControlResponse::Bootstrap(stage, digest) = founders[to].respond() else { unreachable!() };
        // The two are connected, so the polled node has forgotten any earlier process of the other one.
        founders[to].peer_down(CoreAddr { node: NodeId(from as u64 + 1), core: 0 });
        let founder = &mut founders[from];
        founder.record_stage(NodeId(to as u64 + 1), stage, digest);
        if let Some(Progress { stage, id_cores }) = founder.next_stage() {
            founder.record = Arc::new(BootRecord { stage, id_cores, ..BootRecord::clone(&founder.record) });
        }
    }

    /// Lets the founders poll each other until all have decided, and returns their core counts for the ids.
    fn decide(founders: &mut [Bootstrap; 3]) -> [u16; 3] {
        for (from, to) in [(0, 1), (0, 2), (1, 2), (1, 0), (2, 0), (2, 1)].repeat(5) {
            poll(founders, from, to);
        }
        assert!(founders.iter().all(Bootstrap::is_decided));
        founders.each_ref().map(|founder| founder.record.id_cores)
    }

    #[test]
    fn ids_are_chosen_for_the_most_cores_unless_a_founder_wants_sequential_ones() {
        for (cores, expected) in [([32, 32, 32], 32), ([8, 64, 16], 64), ([32, 4, 32], 0), ([32, 32, 65], 0)]
        {
            assert_eq!(decide(&mut [0, 1, 2].map(|node| founder(node, cores[node]))), [expected; 3]);
        }
    }

    #[test]
    fn founders_agree_on_the_ids_whatever_restarts_and_lost_directories_occur() {
        for seed in 0..3000_u64 {
            let mut draws = (seed << 16..).map(floe_raft::mix);
            let mut below = |bound: u64| (draws.next().unwrap() % bound) as usize;
            let choices = [4, 8, 16, 16, 32, 32, 32, 64];
            let mut founders = [0, 1, 2].map(|node| founder(node, choices[below(8)]));
            for _ in 0..60 {
                let node = below(3);
                if below(8) > 0 {
                    poll(&mut founders, node, (node + 1 + below(2)) % 3);
                    continue;
                }
                // The node restarts with other cores, and perhaps without its directory. Its peers notice later.
                let mut restarted = founder(node, choices[below(8)]);
                if below(2) > 0 {
                    let sets = restarted.record.sets.clone();
                    restarted.record =
                        Arc::new(BootRecord { sets, ..BootRecord::clone(&founders[node].record) });
                }
                founders[node] = restarted;
            }
            let decided = decide(&mut founders);
            assert_eq!(decided, [decided[0]; 3], "seed {seed}");
        }
    }

    #[test]
    fn peer_without_digest_counts_and_peer_with_other_settings_is_ignored() {
        let older = (BootstrapStage::Bootstrapped, None);
        assert_eq!(next_stage_after(BootstrapStage::New, [None, Some(older)]), Some(BootstrapStage::Joined));
        let other = |stage| [Some(response(BootstrapStage::New, 1)), Some(response(stage, 2))];
        assert_eq!(next_stage_after(BootstrapStage::New, other(BootstrapStage::New)), None);
        assert_eq!(
            next_stage_after(BootstrapStage::New, other(BootstrapStage::Bootstrapped)),
            None,
            "a node with other settings has bootstrapped a different cluster"
        );
    }
}
