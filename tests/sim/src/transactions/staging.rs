//! Follows the commits in one round through the requests of their coordinators.
//!
//! Such a transaction commits before any replica has written one of its values, so the checker has to be told when
//! somebody first acts on that outcome. Its recovery runs only if the coordinator is slow or loses responses, which the
//! general faults rarely cause at the right moment. A few of these commits are therefore *disturbed*.

use super::port::Shared;
use crate::checker::transactions::writer_of;
use floe_core::op::Op;
use floe_shard::transaction::{Change, Cleanup, STEP_VERSION_OF_0_5, TransactionId, TransactionStep};
use floe_shard::{CommandHead, LeaderRequest};
use std::collections::BTreeMap;

const DISTURBED_PERCENT: u64 = 8;

/// What happens to one request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Normal,
    /// It arrives up to three seconds late.
    Stalled,
    /// It arrives, but its sender learns nothing except that the connection has broken.
    Unanswered,
    /// The same, and it never arrives.
    Lost,
}

#[derive(Default)]
struct Commit {
    /// The checker's number for it.
    writer: Option<usize>,
    is_disturbed: bool,
}

/// All attempts that have sent a `Stage`.
#[derive(Default)]
pub(super) struct Stagings(BTreeMap<TransactionId, Commit>);

impl Shared {
    /// Observes a coordinator's request, and decides its fate.
    pub(super) fn follow_staging(&mut self, request: &Op) -> Fate {
        if let Op::Leader(_, request) = request
            && let LeaderRequest::Cleanup(cleanup) = &**request
        {
            let (ids, commits) = cleanup.outcomes();
            let mut is_disturbed = false;
            for commit in ids.iter().filter_map(|id| self.stagings.0.get(id)) {
                is_disturbed |= commit.is_disturbed;
                if let Some(writer) = commit.writer.filter(|_| commits && !is_verdict(cleanup)) {
                    self.checker.on_committed(writer);
                }
            }
            return if is_disturbed && self.faults_on && self.random.percent(50) {
                Fate::Stalled
            } else {
                Fate::Normal
            };
        }

        let step = request.command().filter(|it| CommandHead::version_of(it) >= STEP_VERSION_OF_0_5);
        let step = step.and_then(|it| TransactionStep::decode(CommandHead::split(it)?.1));
        let Some(TransactionStep::Stage { id, part, .. }) = step else { return Fate::Normal };
        let commit = self.stagings.0.entry(id).or_insert_with(|| Commit {
            writer: None,
            is_disturbed: self.faults_on && self.random.below(100) < DISTURBED_PERCENT,
        });
        let mut values = part
            .changes
            .iter()
            .filter_map(|it| if let Change::Put(_, value) = it { Some(value) } else { None });
        commit.writer = commit.writer.or_else(|| values.find_map(|value| writer_of(value)));
        if !commit.is_disturbed {
            return Fate::Normal;
        }
        match self.random.below(10) {
            0 => Fate::Stalled,
            1 | 2 => Fate::Unanswered,
            3 => Fate::Lost,
            _ => Fate::Normal,
        }
    }
}

/// `Decide` only proposes an outcome.
fn is_verdict(cleanup: &Cleanup) -> bool {
    matches!(cleanup, Cleanup::Decide { .. })
}
