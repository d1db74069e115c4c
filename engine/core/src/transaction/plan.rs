//! Cuts a batch into the parts of its shards.

use crate::op::{Outcome, Reply, Transact};
use floe_shard::transaction::{Change, LOCKED_PART_BYTES_MAX, Part, Span, TRANSACTION_BYTES_MAX};
use floe_shard::{CommandError, Descriptor, KeyRange, Refusal, Route, ShardMap};
use std::collections::BTreeMap;

/// One shard's share of a batch.
#[derive(Default)]
pub(super) struct Share {
    pub(super) part: Part,
    pub(super) numbers: Numbers,
}

/// The numbers that a part's conditions, and then its additions, have in the whole batch.
#[derive(Default)]
pub(super) struct Numbers(Vec<u32>);

impl Numbers {
    /// A shard's result as the caller understands it.
    pub(super) fn translate(&self, result: Outcome) -> Outcome {
        let Ok(Reply::ConditionFailed { condition: at }) = result else { return result };
        self.0
            .get(at as usize)
            .map(|number| Reply::ConditionFailed { condition: *number })
            .ok_or(Reply::MISFIT)
    }
}

/// Who gets what.
pub(super) struct Plan {
    pub(super) primary: (Route, Share),
    pub(super) others: BTreeMap<Route, Share>,
}

impl Plan {
    /// # Errors
    /// The result of this attempt: a key lies in a gap of the map, a split has cut a range condition, or the pieces of
    /// the range deletes make the batch too large, or a part is too large to be locked.
    pub(super) fn new(Transact { batch, primary, .. }: &Transact, map: &ShardMap) -> Outcome<Self> {
        let owner = |key| map.locate(key).expect("the map covers every key");
        let mut plan = Self { primary: (owner(primary).route(), Share::default()), others: BTreeMap::new() };
        let (mut number, mut bytes) = (0, 0);
        plan.share_of(owner(primary))?;
        for check in &batch.checks {
            let (Span::Key(start) | Span::Range(start, _)) = check.span();
            let shard = owner(start);
            let share = plan.share_of(shard)?;
            if !check.span().lies_in(&shard.range) {
                return Err(Reply::ConditionFailed { condition: number });
            }
            share.part.checks.push(check.clone());
            share.numbers.0.push(number);
            (number, bytes) = (number + 1, bytes + check.size());
        }
        let mut add = |shard, change: Change| {
            let share = plan.share_of(shard)?;
            if matches!(change, Change::Add(..)) {
                share.numbers.0.push(number);
                number += 1;
            }
            bytes += change.size();
            share.part.changes.push(change);
            let too_large =
                || Reply::bad(format!("cut into shards, {}", CommandError::TransactionTooLarge(bytes)));
            if bytes > TRANSACTION_BYTES_MAX { Err(too_large()) } else { Ok(()) }
        };
        for change in &batch.changes {
            let span = match change.span() {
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
            Some(bytes) => Err(Reply::bad(format!(
                "{bytes} bytes in one shard; only one shard may get more than {LOCKED_PART_BYTES_MAX}"
            ))),
            None => Ok(plan),
        }
    }

    fn share_of(&mut self, shard: &Descriptor) -> Outcome<&mut Share> {
        match shard.route() {
            Route { shard, range_epoch: 0 } => Err(Reply::Refused(Refusal::NoSuchShard { shard })),
            route if route == self.primary.0 => Ok(&mut self.primary.1),
            route => Ok(self.others.entry(route).or_default()),
        }
    }
}
