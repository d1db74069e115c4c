//! [`WriteSet`]: what a transaction is going to write, and how its own reads see that.

use crate::error::TransactError;

use floe_shard::command::number;
use floe_shard::transaction::{Change, RANGE_DELETES_MAX, SmallBytes, Span};
use floe_shard::{CommandError, KeyRange, Row, Versioned};
use std::collections::BTreeMap;

/// The deleted ranges take effect first. Each key has one effect, which sums up all that was done to it after them.
#[derive(Default)]
pub(super) struct WriteSet {
    deleted: Vec<KeyRange>,
    by_key: BTreeMap<SmallBytes, Change>,
    /// The first key that was written.
    primary: Option<SmallBytes>,
    bytes: usize,
}

impl WriteSet {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn primary(&self) -> Option<SmallBytes> {
        self.primary.clone()
    }

    pub(super) fn apply(&mut self, change: Change) -> Result<(), TransactError> {
        change.check().map_err(TransactError::of_limit)?;
        let (Span::Key(key) | Span::Range(key, _)) = change.span().cloned();
        self.primary.get_or_insert_with(|| key.clone());
        let change = match (change, self.by_key.get(&key)) {
            (change @ Change::DeleteRange(..), _) => return self.delete_range(&change),
            (Change::Add(key, amount), Some(Change::Add(_, before))) => match before.checked_add(amount) {
                Some(amount) => Change::Add(key, amount),
                None => return Err(TransactError::NotACounter(key.to_bytes())),
            },
            (Change::Add(key, amount), _) if self.hides(&key) => {
                Change::Put(key.clone(), sum(&key, self.value_of(&key, None)?, amount)?)
            }
            (change, _) => change,
        };
        self.bytes += change.size();
        self.bytes -= self.by_key.insert(key, change).map_or(0, |former| former.size());
        Ok(())
    }

    fn delete_range(&mut self, change: &Change) -> Result<(), TransactError> {
        if self.deleted.len() == RANGE_DELETES_MAX {
            return Err(TransactError::of_limit(CommandError::TooManyRangeDeletes(RANGE_DELETES_MAX + 1)));
        }
        let range = change.span().cloned().to_range();
        let replaced =
            self.by_key.extract_if(SmallBytes::from(&range.start)..SmallBytes::from(&range.end), |_, _| true);
        self.bytes = self.bytes + change.size() - replaced.map(|(_, it)| it.size()).sum::<usize>();
        self.deleted.push(range);
        Ok(())
    }

    /// Whether the key's stored value doesn't matter any more.
    pub(super) fn hides(&self, key: &[u8]) -> bool {
        match self.by_key.get(key) {
            Some(change) => !matches!(change, Change::Add(..)),
            None => self.deleted.iter().any(|range| range.contains(key)),
        }
    }

    /// The value that the transaction sees, given the stored one.
    pub(super) fn value_of(
        &self,
        key: &SmallBytes,
        stored: Option<SmallBytes>,
    ) -> Result<Option<SmallBytes>, TransactError> {
        match self.by_key.get(key) {
            Some(Change::Put(_, value)) => Ok(Some(value.clone())),
            Some(Change::Add(_, amount)) => sum(key, stored, *amount).map(Some),
            _ => Ok(stored.filter(|_| !self.hides(key))),
        }
    }

    /// A scan's first stretch that is deleted as a whole, or not at all, and which of the two. What is deleted needn't
    /// be read.
    pub(super) fn first_piece(&self, range: &KeyRange, reverse: bool) -> (KeyRange, bool) {
        let deleted = self.deleted.iter().filter_map(|deleted| Span::from(deleted.clone()).clip(range));
        let nearest = if reverse {
            deleted.max_by_key(|it| it.end.clone())
        } else {
            deleted.min_by_key(|it| it.start.clone())
        };
        match (nearest, range.clone()) {
            (None, range) => (range, false),
            (Some(it), range) if reverse && it.end != range.end => {
                (KeyRange { start: it.end, ..range }, false)
            }
            (Some(it), range) if !reverse && it.start != range.start => {
                (KeyRange { end: it.start, ..range }, false)
            }
            (Some(it), _) => (it, true),
        }
    }

    /// The first `limit` rows that the transaction sees in a range, given all stored ones.
    pub(super) fn overlay(
        &self,
        range: &KeyRange,
        stored: Vec<(SmallBytes, u64, SmallBytes)>,
        reverse: bool,
        limit: usize,
    ) -> Result<Vec<Row>, TransactError> {
        let mut all = BTreeMap::from_iter(
            stored.into_iter().map(|(key, version, value)| (key, (version, Some(value)))),
        );
        for (key, _) in
            self.by_key.range(SmallBytes::from(&range.start)..).take_while(|(key, _)| range.contains(key))
        {
            all.entry(key.clone()).or_default().0 = 0;
        }
        let in_order = std::iter::from_fn(|| if reverse { all.pop_last() } else { all.pop_first() });
        let rows = in_order.filter_map(|(key, (version, stored))| {
            let row = |value: SmallBytes| Row {
                key: key.to_bytes(),
                value: Versioned { version, value: value.to_bytes() },
            };
            self.value_of(&key, stored).map(|value| value.map(row)).transpose()
        });
        rows.take(limit).collect()
    }

    pub(super) fn changes(&self) -> Vec<Change> {
        let deleted = self
            .deleted
            .iter()
            .cloned()
            .map(|range| Change::DeleteRange(range.start.into(), range.end.into()));
        deleted.chain(self.by_key.values().cloned()).collect()
    }

    /// The key of an addition, by its number among those of [`WriteSet::changes`].
    pub(super) fn addition(&self, number: usize) -> Option<SmallBytes> {
        self.by_key
            .iter()
            .filter(|(_, change)| matches!(change, Change::Add(..)))
            .nth(number)
            .map(|(key, _)| key.clone())
    }
}

fn sum(key: &SmallBytes, value: Option<SmallBytes>, amount: i64) -> Result<SmallBytes, TransactError> {
    let sum = value.map_or(Some(0), |value| number(&value)).and_then(|before| before.checked_add(amount));
    sum.map(|sum| sum.to_string().as_str().into()).ok_or_else(|| TransactError::NotACounter(key.to_bytes()))
}
