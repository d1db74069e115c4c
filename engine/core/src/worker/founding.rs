//! How nodes with the same `members` found a cluster together, and why a node that has lost its directory doesn't found
//! a second one beside it.
//!
//! As long as a node hasn't decided its founding, its core 0 asks core 0 of each other node for that node's stage. The
//! answer is "new", "ready" or "founded". A node's next stage is durable in its boot record
//! ([`Stage`]) before it tells anybody:
//!
//! ```text
//!  new  -- all others are new or ready ------------->  ready
//!  new  -- one is founded --------------------------->  joined: creates nothing, and says "founded" as well
//!  ready -- all others are ready, or one is founded ->  founded: creates its part of the first shards
//! ```
//!
//! So all nodes must run at the same time once. The first node that founds has heard "ready" from every other node. If
//! a node is "new" after that, it has lost its directory, and with it the votes of its replicas. It must not create
//! these replicas again. A node that is still "ready" has never voted, and may found later than the others.
//!
//! Only nodes with the same `members`, `shards` and `replication` found a cluster together, or join one. So each answer
//! also carries a checksum of these settings.

use super::WorkerConfig;
use super::boot::Boot;
use super::context::Context;
use super::settle::Settling;
use crate::boot_record::{BootRecord, Founding, Stage};
use crate::protocol::codec::checksum;
use crate::protocol::control::{ControlReply, ControlRequest, Notice};
use crate::seam::{CoreMessage, Failure};
use floe_wal::disk::{DiskCalls, DiskErrorKind, DiskResult};

use floe_raft::Nanos;

use floe_shard::{CoreAddr, MultiRaft, NodeId, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long a node waits for the others before it tells its operator, since nodes are often started one after another.
const TELL_AFTER_NS: Nanos = 4_000_000_000;

/// What a core knows of the founding. Core 0 talks to the other nodes.
pub(crate) struct Founders {
    /// The boot record, as it is on the disk.
    record: Arc<BootRecord>,
    /// The last answer of each node that is connected. `None` = the node has other `members`, `shards` or
    /// `replication`.
    heard: BTreeMap<NodeId, Option<Stage>>,
    /// The next stage is on its way to the disk.
    saving: Option<Boot>,
    began: Nanos,
    /// The node had joined before this start, and may have got replicas since.
    had_joined: bool,
}

impl Founders {
    pub(crate) fn new(now: Nanos, record: Arc<BootRecord>) -> Self {
        let had_joined = record.stage == Stage::Joined;
        Self { record, heard: BTreeMap::new(), saving: None, began: now, had_joined }
    }

    /// Whether this node has replicas, or may get some.
    pub(crate) fn is_decided(&self) -> bool {
        !self.record.stage.is_open()
    }

    /// Whether the node's number had another directory before this one. A node that joins always gets a new number.
    pub(crate) fn has_lost_a_store(&self) -> bool {
        self.record.stage == Stage::Joined && self.record.founding.members.contains(&self.record.node)
    }

    /// The connection is gone, and the peer's answer is forgotten: the peer may come back without its directory.
    pub(crate) fn peer_down(&mut self, peer: CoreAddr) {
        if peer.core == 0 {
            self.heard.remove(&peer.node);
        }
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        let me = self.record.node;
        self.record.founding.members.iter().copied().filter(move |&node| node != me)
    }

    /// Notes the stage that another node has answered.
    pub(crate) fn hear(&mut self, from: NodeId, stage: Stage, its_digest: Option<u64>) {
        let agrees = its_digest.is_none_or(|it| it == digest(&self.record.founding));
        self.heard.insert(from, agrees.then_some(stage));
    }

    /// What this node answers.
    pub(crate) fn reply(&self) -> ControlReply {
        ControlReply::Founding(self.record.stage, Some(digest(&self.record.founding)))
    }

    /// The stage that follows from what the others have said.
    fn next(&self) -> Option<Stage> {
        let one_is_founded = self.heard.values().flatten().any(|stage| !stage.is_open());
        let stage_of = |node: &NodeId| self.heard.get(node).copied().flatten();
        let all_are =
            |wanted: fn(Stage) -> bool| self.others().all(|node| stage_of(&node).is_some_and(wanted));
        match self.record.stage {
            Stage::New if one_is_founded => Some(Stage::Joined),
            Stage::New if all_are(Stage::is_open) => Some(Stage::Ready),
            Stage::Ready if one_is_founded || all_are(|stage| stage == Stage::Ready) => Some(Stage::Founded),
            _ => None,
        }
    }

    /// Saves the next stage, if it is known by now.
    fn maybe_save(&mut self, calls: &mut DiskCalls) {
        if self.saving.is_none()
            && let Some(stage) = self.next()
        {
            self.saving = Some(Boot::rewrite(BootRecord { stage, ..(*self.record).clone() }, calls));
        }
    }

    /// The notice to the node's operator, if there is one.
    fn notice(&self, now: Nanos) -> Option<Notice> {
        let node = self.record.node.0;
        let back = format!("`floe evict {node}`, then `floe admit {node}`");
        match self.record.stage {
            Stage::Founded => None,
            Stage::Joined if !self.record.founding.members.contains(&self.record.node) => None,
            Stage::Joined => {
                let text = format!(
                    "node {node} came to an existing cluster with an empty directory, and founds nothing. To give \
                     it its part of the shards: {back}"
                );
                Some(Notice { waits: false, text })
            }
            Stage::New | Stage::Ready if now < self.began + TELL_AFTER_NS => None,
            Stage::New | Stage::Ready => {
                let list = |wanted: &dyn Fn(Option<&Option<Stage>>) -> bool| {
                    let wanted = self.others().filter(|node| wanted(self.heard.get(node)));
                    wanted.map(|node| node.0.to_string()).collect::<Vec<_>>().join(", ")
                };
                let (other, unheard) = (list(&|said| said == Some(&None)), list(&|said| said.is_none()));
                let new = list(&|said| said == Some(&Some(Stage::New)));
                let reason = match () {
                    () if !other.is_empty() => {
                        format!(
                            "`boundaries`, `members`, `shards` or `replication` differ in the configuration of node {other}"
                        )
                    }
                    () if !unheard.is_empty() => format!("it waits for node {unheard}"),
                    () if !new.is_empty() => format!("node {new} has yet to hear from all others"),
                    () => return None,
                };
                let text = format!(
                    "node {node} has founded nothing yet: {reason}. A new cluster needs all its `members` to run at \
                     the same time once. If the cluster isn't new, node {node} has lost its directory. To bring it \
                     back: {back}"
                );
                Some(Notice { waits: true, text })
            }
        }
    }
}

/// A checksum of the settings that shards are made from.
fn digest(founding: &Founding) -> u64 {
    let Founding { members, shards, replication, .. } = founding;
    let numbers = members.iter().map(|node| node.0).chain([u64::from(*shards), u64::from(*replication)]);
    u64::from(checksum(
        &numbers.flat_map(u64::to_le_bytes).chain(founding.boundary_bytes()).collect::<Vec<_>>(),
    ))
}

impl Founders {
    /// Until this node's founding is decided, asks the others how far they are. Called regularly.
    pub(super) fn look_after_founding(&mut self, cx: &mut Context) {
        let me = cx.config.me;
        if me.core != 0 {
            return;
        }
        self.tell_operator(cx);
        if self.is_decided() {
            return;
        }
        self.maybe_save(&mut cx.effects.disk);
        for node in Vec::from_iter(self.others()) {
            cx.outbox.poll(CoreAddr { node, core: 0 }, ControlRequest::Founding);
        }
    }

    pub(super) fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    /// A call that saves the boot record has come back. Returns the record once it is durable.
    pub(super) fn on_disk(
        &mut self,
        result: DiskResult,
        calls: &mut DiskCalls,
    ) -> Result<Option<BootRecord>, Failure> {
        // Nobody was told of the new stage, so it can be saved later.
        let is_full = result.as_ref().is_err_and(|error| error.kind == DiskErrorKind::Full);
        let Some(mut boot) = self.saving.take().filter(|_| !is_full) else { return Ok(None) };
        let record = boot.on_disk(result, calls).map_err(Failure::Boot)?;
        self.saving = record.is_none().then_some(boot);
        Ok(record)
    }

    /// The boot record says something new about the founding.
    pub(super) fn on_stage(&mut self, record: &Arc<BootRecord>, settling: &mut Settling, cx: &mut Context) {
        self.record = record.clone();
        if !self.is_decided() {
            return;
        }
        if cx.config.me.core == 0 {
            *settling = Settling::new(record.clone());
            cx.effects
                .to_cores
                .extend((1..cx.config.cores).map(|core| (core, CoreMessage::Boot(record.clone()))));
        }
        found(cx.now, cx.config, record, cx.multi, |_| false);
    }

    fn tell_operator(&mut self, cx: &mut Context) {
        let notice = self.notice(cx.now);
        let mut told = cx.config.metrics.notice.lock();
        if *told != notice {
            if let Some(notice) = notice.as_ref().filter(|_| !self.had_joined) {
                tracing::warn!("{}", notice.text);
            }
            *told = notice;
        }
    }
}

/// Creates this core's part of the first shards. Shards that are known are left out: they have a replica here, or had
/// one.
pub(crate) fn found(
    now: Nanos,
    config: &WorkerConfig,
    record: &BootRecord,
    multi: &mut MultiRaft,
    is_known: impl Fn(ShardId) -> bool,
) {
    if record.settled || record.stage != Stage::Founded {
        return;
    }
    let me = config.me;
    let is_mine = |shard: ShardId| shard.core(config.cores) == me.core && !is_known(shard);
    for descriptor in config.bootstrap.iter().filter(|descriptor| is_mine(descriptor.shard)) {
        if descriptor.replica_on(me.node).is_some() {
            multi.bootstrap(now, descriptor.clone(), (config.machines)(descriptor.shard));
            config.metrics.change_leaders().insert(descriptor.shard, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boot_record::StreamSet;

    /// Node 1 of three, in this stage.
    fn founders(stage: Stage) -> Founders {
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
            store_uuid: 9,
            boot_epoch: 1,
            settled: false,
            knew_splits: true,
            knew_versions: true,
            sets: vec![StreamSet { first: 1, cores: 1 }],
        };
        Founders::new(0, Arc::new(record))
    }

    type Said = (Stage, Option<u64>);

    fn said(stage: Stage, shards: u32) -> Said {
        let founding = Founding {
            members: [1, 2, 3].map(NodeId).to_vec(),
            shards,
            replication: 3,
            boundaries: Vec::new(),
        };
        (stage, Some(digest(&founding)))
    }

    /// The next stage of node 1 after these answers of nodes 2 and 3.
    fn after(stage: Stage, answers: [Option<Said>; 2]) -> Option<Stage> {
        let mut founders = founders(stage);
        for (node, answer) in (2..).map(NodeId).zip(answers) {
            answer.into_iter().for_each(|(stage, digest)| founders.hear(node, stage, digest));
        }
        founders.next()
    }

    #[test]
    fn a_node_founds_when_all_are_ready_and_a_new_one_never_beside_a_founded_one() {
        use Stage::{Founded, Joined, New, Ready};
        let cases = [
            (New, [None, Some(New)], None),
            (New, [Some(New), Some(Ready)], Some(Ready)),
            (New, [Some(Ready), Some(Founded)], Some(Joined)),
            (New, [None, Some(Joined)], Some(Joined)),
            (Ready, [Some(New), Some(Ready)], None),
            (Ready, [None, Some(Ready)], None),
            (Ready, [Some(Ready), Some(Ready)], Some(Founded)),
            (Ready, [None, Some(Founded)], Some(Founded)),
            (Founded, [Some(New), Some(New)], None),
            (Joined, [Some(Ready), Some(Ready)], None),
        ];
        for (stage, heard, next) in cases {
            let answers = heard.map(|heard| heard.map(|heard| said(heard, 1)));
            assert_eq!(after(stage, answers), next, "{stage:?}, {heard:?}");
        }
    }

    #[test]
    fn an_older_build_has_founded_and_one_with_other_shards_founds_something_else() {
        let older = (Stage::Founded, None);
        assert_eq!(after(Stage::New, [None, Some(older)]), Some(Stage::Joined));
        let other = |stage| [Some(said(Stage::New, 1)), Some(said(stage, 2))];
        assert_eq!(after(Stage::New, other(Stage::New)), None);
        assert_eq!(after(Stage::New, other(Stage::Founded)), None, "its shards aren't the cluster's");
    }
}
