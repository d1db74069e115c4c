//! Follows the commits in one round through the requests of their coordinators.
//!
//! Such a transaction commits before any replica has written one of its values, so the checker has to be told when
//! somebody first acts on that outcome. Its recovery runs only if the coordinator is slow or loses responses, which the
//! general faults rarely cause at the right moment. A few of these commits are therefore disturbed at random, and after
//! healing each [`Plot`] disturbs one in a particular way.

use super::ClientPort;
use super::port::{Shared, SimPort};
use super::workload::Attempt;
use crate::checker::transactions::{CommittedState, writer_of};
use crate::clock::{MS, SEC};
use crate::cluster::Cluster;
use crate::elastic::OPERATOR;
use floe_core::op::Op;
use floe_core::placement::MetaRequest;
use floe_core::transaction::Caller;
use floe_raft::Nanos;
use floe_shard::transaction::{
    Change, Cleanup, Part, STEP_VERSION_OF_0_5, SmallBytes, Span, TransactionId, TransactionStep,
};
use floe_shard::{CommandHead, KeyRange, LeaderRequest, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;

const DISTURBED_PERCENT: u64 = 8;

/// What happens to one request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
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
pub(super) enum Plot {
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

impl Plot {
    pub(super) const SCRIPTED: [Self; 6] = [
        Self::LatePrimary,
        Self::SilentPart,
        Self::LateResolve,
        Self::SplitParts,
        Self::LateForget,
        Self::MergedPart,
    ];

    /// Commits a transaction under this plot, and later checks that all of it or nothing was written.
    pub(super) async fn run(self, port: Arc<SimPort>) {
        let world = port.world.clone();
        let port: Arc<dyn ClientPort> = port;
        let count = port.checkers().keys;
        let mut keys = Vec::from_iter((0..count).step_by(2).map(|at| port.key(at)));
        if self == Self::SplitParts {
            // The primary's part is most likely to split if it is the largest.
            let map = port.routing_table().map();
            let shard_of = |key: &SmallBytes| map.locate(key).map(|it| it.shard);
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
            let shard_of = |key: &SmallBytes| map.locate(key).map(|it| it.shard);
            let third = keys.iter().find(|key| pair.iter().all(|other| shard_of(other) != shard_of(key)));
            keys = match third {
                _ if self == Self::MergedPart => pair.to_vec(),
                Some(third) => [pair, std::slice::from_ref(third)].concat(),
                None => return,
            };
        }

        let attempt = Attempt::of(&port, Caller { timeout_ns: 10 * SEC, ..port.caller() }.begin());
        if attempt.get_many(&keys[..1]).await.is_ok() {
            world.lock().stagings.next_plot = Some(self);
            world.lock().stagings.merging_key = keys.get(1).cloned();
            drop(attempt.commit(keys.into_iter().map(|key| Change::Put(key, "".into())).collect()).await);
            world.lock().stagings.next_plot = None;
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

struct Commit {
    /// The checker's number for it.
    writer: Option<usize>,
    plot: Option<Plot>,
    began_at: Nanos,
    primary: SmallBytes,
    primary_shard: ShardId,
    /// The shard whose part [`Plot::LateForget`] keeps unresolved.
    unresolved_shard: Option<ShardId>,
}

/// All attempts that have sent a `Stage`.
#[derive(Default)]
pub(super) struct Stagings {
    commits: BTreeMap<TransactionId, Commit>,
    next_plot: Option<Plot>,
    /// The key of the part whose shard [`Plot::LateForget`] merges away.
    merging_key: Option<SmallBytes>,
}

impl Shared {
    /// Observes a coordinator's request, and decides its fate.
    pub(super) fn follow_staging(&mut self, op: &Op, committed: &mut CommittedState) -> Fate {
        if let Op::Leader(route, request) = op
            && let LeaderRequest::Cleanup(cleanup) = &**request
        {
            return self.follow_cleanup(route.shard, cleanup, committed);
        }
        let step = op.command().filter(|it| CommandHead::version_of(it) >= STEP_VERSION_OF_0_5);
        match step.and_then(|it| TransactionStep::decode(CommandHead::split(it)?.1)) {
            Some(TransactionStep::Stage { id, primary, part, .. }) => {
                self.follow_stage(op.shard(), id, primary, &part)
            }
            _ => Fate::Normal,
        }
    }

    fn follow_stage(&mut self, shard: ShardId, id: TransactionId, primary: SmallBytes, part: &Part) -> Fate {
        // The primary's `Stage` is sent first.
        let commit = self.stagings.commits.entry(id).or_insert_with(|| {
            let is_disturbed = self.faults_on && self.random.below(100) < DISTURBED_PERCENT;
            let plot = self.stagings.next_plot.take().or(is_disturbed.then_some(Plot::Random));
            Commit {
                writer: None,
                plot,
                began_at: self.now,
                primary,
                primary_shard: shard,
                unresolved_shard: None,
            }
        });
        let writer_in =
            |change: &Change| if let Change::Put(_, value) = change { writer_of(value) } else { None };
        commit.writer = commit.writer.or_else(|| part.changes.iter().find_map(writer_in));

        match (commit.plot, shard == commit.primary_shard) {
            (Some(Plot::Random), _) => match (self.random.below(10), self.random.below(2 * SEC)) {
                (0, ns) => Fate::Late(ns),
                (1 | 2, ns) => Fate::Unanswered(ns),
                (3, ns) => Fate::Lost(ns),
                _ => Fate::Normal,
            },
            (Some(Plot::LatePrimary), true) => Fate::Late(1_500 * MS),
            (Some(Plot::SilentPart), false) => Fate::Unanswered(1_600 * MS),
            (Some(Plot::SplitParts), _) => {
                let hull = part.hull().expect("a part has keys");
                self.jobs.push((100 * MS, Box::new(move |cluster| cluster.split_within(&hull))));
                Fate::Normal
            }
            (Some(Plot::MergedPart), false) => {
                self.jobs.push((0, Box::new(move |cluster| cluster.merge_away(shard))));
                Fate::Lost(1_900 * MS)
            }
            (Some(Plot::LateForget), false) => {
                if part.first_key() == self.stagings.merging_key.as_ref() {
                    // By then the second recovery has removed the receipt, so the shard can freeze.
                    self.jobs.push((2_600 * MS, Box::new(move |cluster| cluster.merge_away(shard))));
                } else {
                    commit.unresolved_shard = Some(shard);
                }
                Fate::Normal
            }
            _ => Fate::Normal,
        }
    }

    fn follow_cleanup(&mut self, shard: ShardId, cleanup: &Cleanup, committed: &mut CommittedState) -> Fate {
        let (ids, commits) = match cleanup {
            Cleanup::CheckStatus { id, key } => {
                // Keep the split-off sides from asking before the primary could have lost its record.
                let is_delayed = self.stagings.commits.get(id).is_some_and(|it| {
                    it.plot == Some(Plot::SplitParts)
                        && it.primary == *key
                        && self.now < it.began_at + 3 * SEC
                });
                return if is_delayed { Fate::Late(2 * SEC) } else { Fate::Normal };
            }
            Cleanup::Decide { .. } => return Fate::Normal,
            _ => cleanup.outcomes(),
        };

        let mut fate = Fate::Normal;
        for commit in ids.iter().filter_map(|id| self.stagings.commits.get(id)) {
            if let Some(writer) = commit.writer.filter(|_| commits) {
                committed.on_committed(writer);
            }
            let age_ns = self.now - commit.began_at;
            fate = match commit.plot {
                Some(Plot::Random) if self.faults_on && self.random.percent(50) => {
                    Fate::Late(self.random.below(3 * SEC))
                }
                Some(Plot::SilentPart) if shard == commit.primary_shard && age_ns < 1_500 * MS => {
                    Fate::Late(900 * MS)
                }
                Some(Plot::LateResolve) if shard == commit.primary_shard && age_ns < 2 * SEC => {
                    Fate::Late(3 * SEC)
                }
                Some(Plot::SplitParts) if age_ns < 900 * MS => Fate::Late(6 * SEC),
                Some(Plot::LateForget)
                    if commits && commit.unresolved_shard == Some(shard) && age_ns < 10 * SEC =>
                {
                    Fate::Late(10 * SEC - age_ns)
                }
                Some(Plot::LateForget)
                    if shard == commit.primary_shard && (500 * MS..1_900 * MS).contains(&age_ns) =>
                {
                    Fate::AnsweredLate(6 * SEC)
                }
                _ => fate,
            };
        }
        fate
    }
}

impl Cluster {
    fn split_within(&mut self, hull: &Span) {
        let keys = self.clients.keys();
        let is_within = |key: &u32| {
            let boundary = self.clients.boundary_at(*key).to_vec();
            hull.start() < &boundary[..] && hull.overlaps(&Span::Key(&boundary))
        };
        if let Some(key) = (0..keys).find(is_within) {
            self.split_at(&[key]);
        }
    }

    fn merge_away(&mut self, shard: ShardId) {
        if let Some(start) = self.shards.iter().find(|it| it.shard == shard).map(|it| it.range.start.to_vec())
            && self.plan.merges
        {
            self.ask_placement_driver(OPERATOR, MetaRequest::Merge(Some(shard.0), start));
        }
    }
}
