//! Divides a batch into one part per shard, according to the routing table.
//!
//! The coordinator makes a new plan for each attempt, because shards may have split or merged. A range delete is
//! cut at the shard boundaries. A range condition cannot be cut, because its row count applies to the whole range.

use crate::op::{Outcome, Reply, Transact};
use floe_shard::transaction::{Change, LOCKED_PART_BYTES_MAX, Part, Span, TRANSACTION_BYTES_MAX};
use floe_shard::{CommandError, Descriptor, KeyRange, LeaderReply, Refusal, Route, ShardMap};
use std::collections::BTreeMap;

/// One shard's part of a batch.
#[derive(Default)]
pub(super) struct Share {
    pub(super) part: Part,
    pub(super) numbers: Numbers,
}

/// Maps the position of each of a part's conditions, followed by its additions and mutations, to its position in the
/// whole batch.
#[derive(Default)]
pub(super) struct Numbers(Vec<u32>);

impl Numbers {
    /// Renumbers a failed condition or an outdated read in a shard's result, so that it refers to the client's batch.
    pub(super) fn translate(&self, result: Outcome) -> Outcome {
        match result? {
            Reply::ConditionFailed { condition } => {
                Ok(Reply::ConditionFailed { condition: self.get(condition).ok_or(Reply::MISFIT)? })
            }
            Reply::Leader(reply) if let LeaderReply::Broken { read } = *reply => Ok(self.broken(read)),
            reply => Ok(reply),
        }
    }

    /// Returns the reply for the client if a shard has found that this read of its part is outdated.
    pub(super) fn broken(&self, read: Option<u32>) -> Reply {
        Reply::Leader(LeaderReply::Broken { read: read.and_then(|at| self.get(at)) }.into())
    }

    fn get(&self, at: u32) -> Option<u32> {
        self.0.get(at as usize).copied()
    }
}

/// The parts of a batch: the primary's, and those that have to be prepared.
pub(super) struct Plan {
    pub(super) primary: (Route, Share),
    pub(super) others: BTreeMap<Route, Share>,
}

impl Plan {
    /// Divides the batch.
    ///
    /// # Errors
    /// Returns the result of this attempt if the routing table does not know the shard of a key, if a split has cut
    /// a range condition, if cutting the range deletes makes the batch too large, or if a part is too large to be
    /// locked.
    pub(super) fn new(Transact { batch, primary, .. }: &Transact, map: &ShardMap) -> Outcome<Self> {
        let owner = |key| map.locate(key).expect("the map covers every key");
        let mut plan = Self { primary: (owner(primary).route(), Share::default()), others: BTreeMap::new() };
        let mut number = 0;
        let mut bytes = 0;
        // This fails early if the primary's shard is unknown.
        plan.share_of(owner(primary))?;

        for check in &batch.checks {
            let (Span::Key(start) | Span::Range(start, _)) = check.span();
            let shard = owner(start);
            let share = plan.share_of(shard)?;
            // A shard has split inside a range that was read. Report a conflict, so that the transaction reads it
            // again.
            if !check.span().lies_in(&shard.range) {
                return Err(Reply::ConditionFailed { condition: number });
            }
            share.part.checks.push(check.clone());
            share.numbers.0.push(number);
            number += 1;
            bytes += check.size();
        }

        let mut add = |shard, change: Change| {
            let share = plan.share_of(shard)?;
            if change.reads_row() {
                share.numbers.0.push(number);
                number += 1;
            }
            bytes += change.size();
            share.part.changes.push(change);
            let too_large = || {
                Reply::bad(format!(
                    "after dividing it among its shards: {}",
                    CommandError::TransactionTooLarge(bytes)
                ))
            };
            if bytes > TRANSACTION_BYTES_MAX { Err(too_large()) } else { Ok(()) }
        };
        for change in &batch.changes {
            let span = match change.span() {
                _ if let Change::Append(append) = change => {
                    // A client of release 0.5 names the highest key, and sends its probes there.
                    if append.routing_key() != *primary && append.highest_key() != *primary {
                        return Err(Reply::bad("an append's routing key must be the primary key".into()));
                    }
                    add(owner(primary), change.clone())?;
                    continue;
                }
                Span::Key(key) => {
                    add(owner(key), change.clone())?;
                    continue;
                }
                range => range.cloned(),
            };
            for shard in map.covering(&span.to_range()) {
                let Some(KeyRange { start, end }) = span.clip(&shard.range) else { continue };
                add(shard, Change::DeleteRange(start.into(), end.into()))?;
            }
        }

        let largest =
            plan.others.values().filter(|_| bytes > LOCKED_PART_BYTES_MAX).map(|it| it.part.size()).max();
        match largest.filter(|bytes| *bytes > LOCKED_PART_BYTES_MAX) {
            Some(bytes) => {
                let exempt = if batch.has_appends() { "the shard of the appends" } else { "one shard" };
                Err(Reply::bad(format!(
                    "{bytes} bytes in one shard; only {exempt} may receive more than {LOCKED_PART_BYTES_MAX} bytes"
                )))
            }
            None => Ok(plan),
        }
    }

    fn share_of(&mut self, shard: &Descriptor) -> Outcome<&mut Share> {
        match shard.route() {
            // Epoch 0 marks a range that the routing table does not know yet.
            Route { shard, range_epoch: 0 } => Err(Reply::Refused(Refusal::NoSuchShard { shard })),
            route if route == self.primary.0 => Ok(&mut self.primary.1),
            route => Ok(self.others.entry(route).or_default()),
        }
    }
}
