//! Follows the commits in one round through the requests of their coordinators.
//!
//! Such a transaction commits before any replica has written one of its values, so the checker has to be told when
//! somebody first acts on that outcome. Its recovery runs only if the coordinator is slow or loses responses, which the
//! general faults rarely cause at the right moment. A few of these commits are therefore disturbed at random, and after
//! healing each [`CommitScript`] disturbs one in a particular way.

use super::ClientPort;
use super::port::{HarnessState, SimPort};
use super::workload::Attempt;
use crate::checker::transactions::{CommittedState, writer_of};
use crate::operator::elastic::OPERATOR;
use crate::operator::splits::split_at;
use crate::workload::Workload;
use crate::world::World;
use crate::world::clock::{MS, SEC};
use floe_core::op::Op;
use floe_core::placement::MetaRequest;
use floe_core::transaction::Caller;
use floe_raft::Nanos;
use floe_shard::transaction::{
    Change, Cleanup, Part, STEP_VERSION_MUTATIONS, SmallBytes, Span, TransactionId, TransactionStep,
};
use floe_shard::{CommandHead, KeyRange, LeaderRequest, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;

const DISTURBED_PERCENT: u64 = 8;

/// What happens to one request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestFate {
    Normal,
    /// It arrives this much later.
    Late(Nanos),
    /// It arrives, but after this long its sender learns only that the connection has broken.
    Unanswered(Nanos),
    /// The same, and it never arrives.
    Lost(Nanos),
    /// It arrives, but its sender acts on the response this much later.
    AnsweredLate(Nanos),
}

/// How one commit is disturbed. A part becomes overdue after a second.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitScript {
    Random,
    /// The primary's `Stage` arrives after the other parts have asked for it.
    LatePrimary,
    /// The coordinator tries to abort after the primary has decided to commit.
    SilentPart,
    /// The primary becomes overdue after the other parts are written.
    LateResolve,
    /// The coordinator's `Resolve` requests are lost, and the shards split within the parts.
    SplitParts,
    /// A part is never staged, and its shard merges into the primary's.
    MergedPart,
    /// A part stays unresolved, while another one's shard merges into the primary's. A recovery of that one's receipt
    /// ends only after the merge.
    LateForget,
}

impl CommitScript {
    pub(super) const SCRIPTED: [Self; 6] = [
        Self::LatePrimary,
        Self::SilentPart,
        Self::LateResolve,
        Self::SplitParts,
        Self::LateForget,
        Self::MergedPart,
    ];

    /// Commits a transaction under this script, and later checks that all of it or nothing was written.
    pub(super) async fn run(self, port: Arc<SimPort>) {
        let harness = port.harness.clone();
        let port: Arc<dyn ClientPort> = port;
        let count = port.checkers().keys;
        let mut keys = Vec::from_iter((0..count).step_by(2).map(|at| port.key(at)));
        if self == Self::SplitParts {
            // The primary's part is most likely to split if it is the largest.
            let map = port.routing_table().map();
            let shard_of = |key: &SmallBytes| map.locate(key).map(|descriptor| descriptor.shard);
            let parts = keys.chunk_by(|one, next| shard_of(one) == shard_of(next));
            let primary = parts.max_by_key(|part| part.len()).expect("there are keys")[0].clone();
            keys.sort_by_key(|key| *key != primary);
        } else if matches!(self, Self::MergedPart | Self::LateForget) {
            let map = port.routing_table().map();
            let are_neighbors = |pair: &&[SmallBytes]| {
                map.locate(&pair[0]).zip(map.locate(&pair[1])).is_some_and(|(left, right)| {
                    left.shard != right.shard && left.range.end == right.range.start
                })
            };
            let Some(pair) = keys.windows(2).find(are_neighbors) else { return };
            let shard_of = |key: &SmallBytes| map.locate(key).map(|descriptor| descriptor.shard);
            let third = keys.iter().find(|key| pair.iter().all(|other| shard_of(other) != shard_of(key)));
            keys = match third {
                _ if self == Self::MergedPart => pair.to_vec(),
                Some(third) => [pair, std::slice::from_ref(third)].concat(),
                None => return,
            };
        }

        let attempt = Attempt::of(&port, Caller { timeout_ns: 10 * SEC, ..port.caller() }.begin());
        if attempt.get_many(&keys[..1]).await.is_ok() {
            harness.lock().one_round_commits.next_script = Some(self);
            harness.lock().one_round_commits.merging_key = keys.get(1).cloned();
            drop(attempt.commit(keys.into_iter().map(|key| Change::Put(key, "".into())).collect()).await);
            harness.lock().one_round_commits.next_script = None;
        }
        let seconds = match self {
            Self::SplitParts => 9,
            Self::LateForget => 13,
            _ => 4,
        };
        port.sleep(seconds * SEC).await;
        drop(Attempt::begin(&port).read(KeyRange::all().into(), 0, false).await);
    }
}

struct TrackedCommit {
    /// The checker's number for it.
    writer: Option<usize>,
    script: Option<CommitScript>,
    began_at: Nanos,
    primary: SmallBytes,
    primary_shard: ShardId,
    /// The shard whose part [`CommitScript::LateForget`] keeps unresolved.
    unresolved_shard: Option<ShardId>,
}

/// All attempts that have sent a `Stage`.
#[derive(Default)]
pub(super) struct OneRoundCommits {
    commits: BTreeMap<TransactionId, TrackedCommit>,
    next_script: Option<CommitScript>,
    /// The key of the part whose shard [`CommitScript::LateForget`] merges away.
    merging_key: Option<SmallBytes>,
}

impl HarnessState {
    /// Observes a coordinator's request, and decides its fate.
    pub(super) fn observe_one_round_commit(
        &mut self,
        op: &Op,
        committed: &mut CommittedState,
    ) -> RequestFate {
        if let Op::Leader(route, request) = op
            && let LeaderRequest::Cleanup(cleanup) = &**request
        {
            return self.observe_cleanup(route.shard, cleanup, committed);
        }
        let step = op.command().filter(|command| CommandHead::version_of(command) >= STEP_VERSION_MUTATIONS);
        match step.and_then(|command| TransactionStep::decode(CommandHead::split(command)?.1)) {
            Some(TransactionStep::Stage { id, primary, part, .. }) => {
                self.observe_stage(op.shard(), id, primary, &part)
            }
            _ => RequestFate::Normal,
        }
    }

    fn observe_stage(
        &mut self,
        shard: ShardId,
        id: TransactionId,
        primary: SmallBytes,
        part: &Part,
    ) -> RequestFate {
        // The primary's `Stage` is sent first.
        let commit = self.one_round_commits.commits.entry(id).or_insert_with(|| {
            let is_disturbed = self.faults_enabled && self.random.below(100) < DISTURBED_PERCENT;
            let script =
                self.one_round_commits.next_script.take().or(is_disturbed.then_some(CommitScript::Random));
            TrackedCommit {
                writer: None,
                script,
                began_at: self.now,
                primary,
                primary_shard: shard,
                unresolved_shard: None,
            }
        });
        let writer_in =
            |change: &Change| if let Change::Put(_, value) = change { writer_of(value) } else { None };
        commit.writer = commit.writer.or_else(|| part.changes.iter().find_map(writer_in));

        match (commit.script, shard == commit.primary_shard) {
            (Some(CommitScript::Random), _) => match (self.random.below(10), self.random.below(2 * SEC)) {
                (0, ns) => RequestFate::Late(ns),
                (1 | 2, ns) => RequestFate::Unanswered(ns),
                (3, ns) => RequestFate::Lost(ns),
                _ => RequestFate::Normal,
            },
            (Some(CommitScript::LatePrimary), true) => RequestFate::Late(1_500 * MS),
            (Some(CommitScript::SilentPart), false) => RequestFate::Unanswered(1_600 * MS),
            (Some(CommitScript::SplitParts), _) => {
                let span = part.covering_span().expect("a part has keys");
                self.jobs.push((
                    100 * MS,
                    Box::new(move |cluster| split_within(&mut cluster.world, &mut cluster.workload, &span)),
                ));
                RequestFate::Normal
            }
            (Some(CommitScript::MergedPart), false) => {
                self.jobs
                    .push((0, Box::new(move |cluster| merge_into_left_neighbor(&mut cluster.world, shard))));
                RequestFate::Lost(1_900 * MS)
            }
            (Some(CommitScript::LateForget), false) => {
                if part.first_key() == self.one_round_commits.merging_key.as_ref() {
                    // By then the second recovery has removed the receipt, so the shard can freeze.
                    self.jobs.push((
                        2_600 * MS,
                        Box::new(move |cluster| merge_into_left_neighbor(&mut cluster.world, shard)),
                    ));
                } else {
                    commit.unresolved_shard = Some(shard);
                }
                RequestFate::Normal
            }
            _ => RequestFate::Normal,
        }
    }

    fn observe_cleanup(
        &mut self,
        shard: ShardId,
        cleanup: &Cleanup,
        committed: &mut CommittedState,
    ) -> RequestFate {
        let (ids, commits) = match cleanup {
            Cleanup::CheckStatus { id, key } => {
                // Keep the split-off sides from asking before the primary could have lost its record.
                let is_delayed = self.one_round_commits.commits.get(id).is_some_and(|commit| {
                    commit.script == Some(CommitScript::SplitParts)
                        && commit.primary == *key
                        && self.now < commit.began_at + 3 * SEC
                });
                return if is_delayed { RequestFate::Late(2 * SEC) } else { RequestFate::Normal };
            }
            Cleanup::Decide { .. } => return RequestFate::Normal,
            _ => cleanup.outcomes(),
        };

        let mut fate = RequestFate::Normal;
        for commit in ids.iter().filter_map(|id| self.one_round_commits.commits.get(id)) {
            if commits && let Some(writer) = commit.writer {
                committed.on_committed(writer);
            }
            let age_ns = self.now - commit.began_at;
            fate = match commit.script {
                Some(CommitScript::Random) if self.faults_enabled && self.random.percent(50) => {
                    RequestFate::Late(self.random.below(3 * SEC))
                }
                Some(CommitScript::SilentPart) if shard == commit.primary_shard && age_ns < 1_500 * MS => {
                    RequestFate::Late(900 * MS)
                }
                Some(CommitScript::LateResolve) if shard == commit.primary_shard && age_ns < 2 * SEC => {
                    RequestFate::Late(3 * SEC)
                }
                Some(CommitScript::SplitParts) if age_ns < 900 * MS => RequestFate::Late(6 * SEC),
                Some(CommitScript::LateForget)
                    if commits && commit.unresolved_shard == Some(shard) && age_ns < 10 * SEC =>
                {
                    RequestFate::Late(10 * SEC - age_ns)
                }
                Some(CommitScript::LateForget)
                    if shard == commit.primary_shard && (500 * MS..1_900 * MS).contains(&age_ns) =>
                {
                    RequestFate::AnsweredLate(6 * SEC)
                }
                _ => fate,
            };
        }
        fate
    }
}

fn split_within(world: &mut World, workload: &mut Workload, span: &Span) {
    let keys = workload.clients.keys();
    let is_within = |key: &u32| {
        let boundary = workload.clients.boundary_at(*key).to_vec();
        span.start() < &boundary[..] && span.overlaps(&Span::Key(&boundary))
    };
    if let Some(key) = (0..keys).find(is_within) {
        split_at(world, workload, &[key]);
    }
}

fn merge_into_left_neighbor(world: &mut World, shard: ShardId) {
    if let Some(start) = world
        .shards
        .iter()
        .find(|descriptor| descriptor.shard == shard)
        .map(|descriptor| descriptor.range.start.to_vec())
        && world.plan.merges
    {
        world.send_to_placement_driver(OPERATOR, MetaRequest::Merge(Some(shard.0), start));
    }
}
