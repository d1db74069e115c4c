//! Divides a batch into one part per shard, according to the routing table.
//!
//! The coordinator makes a new plan for each attempt, because shards may have split or merged. A range delete is
//! cut at the shard boundaries. A range condition cannot be cut, because its row count applies to the whole range.

use crate::op::{Outcome, Response, Transact};
use floe_shard::transaction::{Change, LOCKED_PART_BYTES_MAX, Part, Span, TRANSACTION_BYTES_MAX};
use floe_shard::{CommandError, Descriptor, KeyRange, LeaderResponse, Rejection, Route, ShardMap};
use std::collections::BTreeMap;

/// One shard's part of a batch.
#[derive(Default)]
pub(super) struct PlannedPart {
    pub(super) part: Part,
    pub(super) conditions: ConditionMap,
}

/// Maps the position of each of a part's conditions, followed by its additions and mutations, to its position in the
/// whole batch.
#[derive(Default)]
pub(super) struct ConditionMap(Vec<u32>);

impl ConditionMap {
    /// Renumbers a failed condition or an outdated read in a shard's result, so that it refers to the client's batch.
    pub(super) fn translate(&self, result: Outcome) -> Outcome {
        match result? {
            Response::ConditionFailed { condition } => {
                Ok(Response::ConditionFailed { condition: self.get(condition).ok_or(Response::MISMATCHED)? })
            }
            Response::Leader(response) if let LeaderResponse::Broken { read } = *response => {
                Ok(self.outdated_read_response(read))
            }
            response => Ok(response),
        }
    }

    /// Returns the response for the client if a shard has found that this read of its part is outdated.
    pub(super) fn outdated_read_response(&self, read: Option<u32>) -> Response {
        Response::Leader(LeaderResponse::Broken { read: read.and_then(|at| self.get(at)) }.into())
    }

    fn get(&self, at: u32) -> Option<u32> {
        self.0.get(at as usize).copied()
    }
}

/// The parts of a batch: the primary's, and those that have to be prepared.
pub(super) struct CommitPlan {
    pub(super) primary_route: Route,
    pub(super) primary: PlannedPart,
    pub(super) others: BTreeMap<Route, PlannedPart>,
}

impl CommitPlan {
    /// Divides the batch.
    ///
    /// # Errors
    /// Returns the result of this attempt if the routing table does not know the shard of a key, if a split has cut
    /// a range condition, if cutting the range deletes makes the batch too large, or if a part is too large to be
    /// locked.
    pub(super) fn new(Transact { batch, primary, .. }: &Transact, map: &ShardMap) -> Outcome<Self> {
        let owner = |key| map.locate(key).expect("the map covers every key");
        let mut plan = Self {
            primary_route: owner(primary).route(),
            primary: PlannedPart::default(),
            others: BTreeMap::new(),
        };
        let mut position = 0;
        let mut bytes = 0;
        // This fails early if the primary's shard is unknown.
        plan.part_for(owner(primary))?;

        for check in &batch.checks {
            let (Span::Key(start) | Span::Range(start, _)) = check.span();
            let shard = owner(start);
            let planned = plan.part_for(shard)?;
            // A shard has split inside a range that was read. Report a conflict, so that the transaction reads it
            // again.
            if !check.span().is_within(&shard.range) {
                return Err(Response::ConditionFailed { condition: position });
            }
            planned.part.checks.push(check.clone());
            planned.conditions.0.push(position);
            position += 1;
            bytes += check.size();
        }

        let mut add = |shard, change: Change| {
            let planned = plan.part_for(shard)?;
            if change.reads_row() {
                planned.conditions.0.push(position);
                position += 1;
            }
            bytes += change.size();
            planned.part.changes.push(change);
            if bytes > TRANSACTION_BYTES_MAX {
                let error = CommandError::TransactionTooLarge(bytes);
                return Err(Response::bad_command(format!("after dividing it among its shards: {error}")));
            }
            Ok(())
        };
        for change in &batch.changes {
            if let Change::Append(append) = change {
                if append.routing_key() != *primary {
                    return Err(Response::bad_command(
                        "an append's routing key must be the primary key".into(),
                    ));
                }
                add(owner(primary), change.clone())?;
            } else if let Span::Key(key) = change.span() {
                add(owner(key), change.clone())?;
            } else {
                let span = change.span().cloned();
                for shard in map.covering(&span.to_range()) {
                    let Some(KeyRange { start, end }) = span.clip(&shard.range) else { continue };
                    add(shard, Change::DeleteRange(start.into(), end.into()))?;
                }
            }
        }

        if bytes > LOCKED_PART_BYTES_MAX {
            plan.check_locked_part_sizes(batch)?;
        }
        Ok(plan)
    }

    /// All parts, starting with the primary's.
    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        std::iter::once(&self.primary).chain(self.others.values()).map(|planned| &planned.part)
    }

    /// Returns all parts with their routes, in the order of [`CommitPlan::parts`].
    pub(super) fn into_parts(self) -> impl Iterator<Item = (Route, PlannedPart)> {
        std::iter::once((self.primary_route, self.primary)).chain(self.others)
    }

    /// Fails if a part other than the primary's is too large to be locked.
    fn check_locked_part_sizes(&self, batch: &Part) -> Outcome<()> {
        let bytes = self.others.values().map(|planned| planned.part.size()).max().unwrap_or(0);
        if bytes <= LOCKED_PART_BYTES_MAX {
            return Ok(());
        }
        let exempt = if batch.has_appends() { "the shard of the appends" } else { "one shard" };
        Err(Response::bad_command(format!(
            "{bytes} bytes in one shard; only {exempt} may receive more than {LOCKED_PART_BYTES_MAX} bytes"
        )))
    }

    fn part_for(&mut self, shard: &Descriptor) -> Outcome<&mut PlannedPart> {
        match shard.route() {
            // Epoch 0 marks a range that the routing table does not know yet.
            Route { shard, range_epoch: 0 } => Err(Response::Rejected(Rejection::NoSuchShard { shard })),
            route if route == self.primary_route => Ok(&mut self.primary),
            route => Ok(self.others.entry(route).or_default()),
        }
    }
}
