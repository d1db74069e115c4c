//! Which shards split next.
//!
//! A boundary that an operator wants is a *cut*, and waits in the registry. Leaders report the keys at which their
//! shards should split by size or by load. Either becomes an order, which gives the next shard id to one parent, one
//! range epoch and one key. An order is never taken back, so ids have no gaps. A shard has one order at a time, to
//! split or to move.

use super::directory::Directory;
use super::question::Reply;
use super::range_pin::RangePin;
use super::registry::{Balance, Registry, SplitRecord, Standing};
use floe_shard::{Descriptor, KEY_BYTES_MAX, KeyRange};
use std::collections::BTreeSet;

/// Orders under way at a time.
const ORDERS_MAX: usize = 16;
/// What cuts may take of the registry, and what pins may.
const CUT_BYTES_MAX: usize = 256 << 10;
const PIN_BYTES_MAX: usize = 64 << 10;

impl Registry {
    /// Refuses unless the machines of all nodes split.
    pub(super) fn check_abilities(&self) -> Result<(), String> {
        let mut nodes = self
            .members()
            .filter(|record| record.standing != Standing::Evicted)
            .map(|record| record.card.node);
        nodes.try_for_each(|node| match self.can_split.get(&node) {
            Some(true) => Ok(()),
            Some(false) => Err(format!("no shard can split: the state machine of node {node} lacks `split`")),
            None => Err(format!(
                "no shard can split before node {node} has run this release: start it, or drain it"
            )),
        })
    }

    /// The pin that a range lies within.
    pub(crate) fn pin_of(&self, range: &KeyRange) -> Option<&RangePin> {
        self.pins[..self.pins.partition_point(|pin| pin.start <= range.start)]
            .last()
            .filter(|pin| pin.covers(range))
    }

    fn pin_against(&self, key: &[u8]) -> Option<&RangePin> {
        self.pins.iter().find(|pin| !pin.may_split && pin.contains(key) && pin.start != key)
    }

    /// Takes keys as cuts. Once all are boundaries, the reply has the shards on both sides of them.
    pub(super) fn cut(&mut self, keys: &[Vec<u8>], directory: &Directory) -> Result<Reply, String> {
        if let Some(key) = keys.iter().find(|key| !(1..=KEY_BYTES_MAX).contains(&key.len())) {
            return Err(format!(
                "a key of {} bytes can't be a boundary: it needs 1 to {KEY_BYTES_MAX}",
                key.len()
            ));
        }
        let (keys, boundaries) =
            (BTreeSet::from_iter(keys.iter().map(|key| &key[..])), directory.boundaries());
        for &key in keys.difference(&boundaries) {
            self.check_abilities()?;
            if let Some(pin) = self.pin_against(key) {
                return Err(format!(
                    "\"{}\" lies within the pin {pin}: remove that first",
                    key.escape_ascii()
                ));
            }
            self.cuts.insert(key.to_vec());
        }
        if self.cuts.iter().map(|key| 16 + key.len()).sum::<usize>() > CUT_BYTES_MAX {
            return Err(format!(
                "{} boundaries would wait, which is too many: ask for fewer at a time",
                self.cuts.len()
            ));
        }
        self.plan_splits(directory);
        if !keys.is_subset(&boundaries) || self.splits.iter().any(|order| keys.contains(&order.key[..])) {
            return Ok(Reply::NotYet);
        }
        let is_beside = |shard: &&Descriptor| {
            keys.contains(&shard.range.start[..]) || keys.contains(&shard.range.end[..])
        };
        let beside = directory.of_users().map(|shard| &shard.descriptor).filter(is_beside);
        Ok(Reply::Ranges(0, beside.map(|shard| shard.encode().to_vec()).collect()))
    }

    pub(super) fn pin(&mut self, pin: &RangePin, directory: &Directory) -> Result<(), String> {
        pin.validate()?;
        let is_within = |order: &&SplitRecord| {
            let is_done =
                directory.get(order.shard).is_some_and(|it| it.descriptor.epoch.range > order.range_epoch);
            !pin.may_split && pin.contains(&order.key) && pin.start != order.key && !is_done
        };
        if let Some(SplitRecord { shard, key, .. }) = self.splits.iter().find(is_within) {
            return Err(format!(
                "shard {shard} is being split at \"{}\", within the range, and that can't be taken back: pin the \
                 range when the split is done",
                key.escape_ascii()
            ));
        }
        self.pins.retain(|other| (&other.start, &other.end) != (&pin.start, &pin.end));
        if let Some(other) =
            self.pins.iter().find(|other| other.contains(&pin.start) || pin.contains(&other.start))
        {
            return Err(format!("the range overlaps the pin {other}: remove that first"));
        }
        self.pins.insert(self.pins.partition_point(|other| other.start < pin.start), pin.clone());
        if self.pins.iter().map(RangePin::bytes).sum::<usize>() > PIN_BYTES_MAX {
            return Err(format!("all pins together may take {PIN_BYTES_MAX} bytes: remove some"));
        }
        self.cuts.retain(|key| pin.may_split || !pin.contains(key));
        let ends = Vec::from_iter([&pin.start, &pin.end].into_iter().filter(|key| !key.is_empty()).cloned());
        self.cut(&ends, directory).map(drop)
    }

    /// Ends the splits that are over, and orders the next ones. O(shards).
    pub(super) fn plan_splits(&mut self, directory: &Directory) {
        self.splits.retain(|order| {
            directory
                .stored(order.shard)
                .is_none_or(|parent| parent.descriptor.epoch.range <= order.range_epoch)
                || directory.stored(order.child).is_none_or(|child| child.leader.is_none())
        });
        let is_able = self.check_abilities().is_ok();
        for listing in directory.of_users() {
            let (shard, Descriptor { range, epoch, .. }) = (listing.shard(), &listing.descriptor);
            self.cuts.remove(&range.start[..]);
            let has_reason = !self.cuts.is_empty() || listing.split_at.is_some();
            if !has_reason
                || !is_able
                || listing.leader.is_none()
                || self.splits.len() >= ORDERS_MAX
                || self.has_order(shard)
            {
                continue;
            }
            // The middle one first, so that both halves go on side by side.
            let cuts =
                Vec::from_iter(self.cuts.range(range.start.to_vec()..).take_while(|key| range.contains(key)));
            let wish = listing
                .split_at
                .as_ref()
                .filter(|key| range.is_parted_by(key) && self.pin_against(key).is_none());
            let Some(key) = cuts.get(cuts.len() / 2).copied().or(wish).cloned() else { continue };
            if cuts.is_empty() && std::mem::take(&mut self.policy.balance_after_split) {
                self.policy.balance = Balance::Full;
            }
            self.splits.push(SplitRecord { shard, range_epoch: epoch.range, child: self.next_shard, key });
            self.next_shard += 1;
        }
    }

    /// Boundaries that are wanted, or are being made.
    pub(super) fn splits_pending(&self) -> u64 {
        (self.cuts.len() + self.splits.iter().filter(|order| !self.cuts.contains(&order.key)).count()) as u64
    }
}
