//! [`WriteSet`]: what a transaction is going to write, and how its own reads see that.

use crate::error::{TransactError, WriteError};
use floe_shard::command::number;
use floe_shard::transaction::{Change, RANGE_DELETES_MAX, Reads, SmallBytes, Span, TRANSACTION_BYTES_MAX};
use floe_shard::{CommandError, KeyRange, Row, Versioned};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Weak};

/// The keys of a page up to this length are remembered, since the transaction may go on to delete them all.
const REMEMBERED_ROWS_MAX: usize = 1024;
/// Stretches that are known to have only rows which the transaction hides.
const EMPTIED_MAX: usize = 64;

/// A point to which a transaction's writes can be rolled back: `Transaction::savepoint`. While it lives, the
/// transaction keeps what its writes replace.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "a savepoint that is dropped can't be rolled back to"]
pub struct Savepoint(Arc<Mark>);

#[derive(Debug)]
struct Mark {
    replaced: usize,
    deleted: usize,
    primary: Option<SmallBytes>,
    bytes: usize,
    rejection: Option<TransactError>,
}

type Stored = (SmallBytes, u64, SmallBytes);

/// The deleted ranges take effect first. Each key has one effect, which sums up all that was done to it after them.
#[derive(Default)]
pub(super) struct WriteSet {
    deleted: Vec<KeyRange>,
    by_key: BTreeMap<SmallBytes, Change>,
    /// The first key that was written.
    primary: Option<SmallBytes>,
    bytes: usize,
    /// Why a write was rejected. The set is incomplete until it is rolled back to before that write.
    rejection: Option<TransactError>,
    /// From old to new.
    savepoints: Vec<Weak<Mark>>,
    /// The effects that keys had before each write since the oldest savepoint.
    replaced: Vec<(SmallBytes, Option<Change>)>,
    /// The last page that was read, with its keys.
    last_page: Option<(KeyRange, Vec<SmallBytes>)>,
    /// Stretches that were read, and all of whose stored rows are hidden. They needn't be read again.
    emptied: VecDeque<KeyRange>,
}

impl WriteSet {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn primary(&self) -> Option<SmallBytes> {
        self.primary.clone()
    }

    pub(super) fn rejection(&self) -> Option<&TransactError> {
        self.rejection.as_ref()
    }

    pub(super) fn reject(&mut self, reason: TransactError) {
        self.rejection.get_or_insert(reason);
    }

    /// Adds a write, or notes why it is rejected.
    pub(super) fn apply(&mut self, change: Change) {
        if let Err(reason) = self.try_apply(change) {
            self.reject(reason);
        } else if self.bytes > TRANSACTION_BYTES_MAX {
            self.reject(TransactError::of_limit(CommandError::TransactionTooLarge(self.bytes)));
        }
    }

    fn try_apply(&mut self, change: Change) -> Result<(), TransactError> {
        match change.check() {
            // There is nothing to delete, as with `Client::delete_range`.
            Err(CommandError::EmptyRange) => return Ok(()),
            checked => checked.map_err(TransactError::of_limit)?,
        }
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
        let former = self.by_key.insert(key.clone(), change);
        self.on_replaced(key, former);
        Ok(())
    }

    fn delete_range(&mut self, change: &Change) -> Result<(), TransactError> {
        if self.deleted.len() == RANGE_DELETES_MAX {
            return Err(TransactError::of_limit(CommandError::TooManyRangeDeletes(RANGE_DELETES_MAX + 1)));
        }
        let range = change.span().cloned().to_range();
        let replaced =
            self.by_key.extract_if(SmallBytes::from(&range.start)..SmallBytes::from(&range.end), |_, _| true);
        Vec::from_iter(replaced).into_iter().for_each(|(key, former)| self.on_replaced(key, Some(former)));
        self.bytes += change.size();
        self.deleted.push(range);
        Ok(())
    }

    fn on_replaced(&mut self, key: SmallBytes, former: Option<Change>) {
        self.bytes -= former.as_ref().map_or(0, Change::size);
        self.drop_dead_savepoints();
        self.replaced.extend((!self.savepoints.is_empty()).then_some((key, former)));
    }

    fn drop_dead_savepoints(&mut self) {
        while self.savepoints.pop_if(|it| it.strong_count() == 0).is_some() {}
        if self.savepoints.is_empty() {
            self.replaced.clear();
        }
    }

    pub(super) fn savepoint(&mut self) -> Savepoint {
        self.drop_dead_savepoints();
        let mark = Arc::new(Mark {
            replaced: self.replaced.len(),
            deleted: self.deleted.len(),
            primary: self.primary(),
            bytes: self.bytes,
            rejection: self.rejection.clone(),
        });
        self.savepoints.push(Arc::downgrade(&mark));
        Savepoint(mark)
    }

    pub(super) fn rollback_to(&mut self, Savepoint(mark): &Savepoint) -> Result<(), TransactError> {
        const UNKNOWN: &str = "the savepoint is of another attempt, or a rollback has gone back beyond it";
        let at = self.savepoints.iter().rposition(|it| it.as_ptr() == Arc::as_ptr(mark));
        self.savepoints.truncate(at.ok_or_else(|| WriteError::Refused(UNKNOWN.into()))? + 1);
        for (key, former) in self.replaced.drain(mark.replaced..).rev() {
            match former {
                Some(change) => self.by_key.insert(key, change),
                None => self.by_key.remove(&key),
            };
        }
        self.deleted.truncate(mark.deleted);
        self.emptied.clear();
        (self.primary, self.bytes) = (mark.primary.clone(), mark.bytes);
        self.rejection.clone_from(&mark.rejection);
        Ok(())
    }

    /// A page was read, and is a condition of the commit.
    pub(super) fn on_page(&mut self, covered: &KeyRange, rows: &[Stored]) {
        let keys = || rows.iter().map(|(key, ..)| key.clone()).collect();
        self.last_page = (rows.len() <= REMEMBERED_ROWS_MAX).then(|| (covered.clone(), keys()));
    }

    fn maybe_note_emptied(&mut self) {
        let page = self.last_page.take().filter(|(_, keys)| keys.iter().all(|key| self.hides(key)));
        let Some((range, _)) = page else { return };
        let meet = |lower: &KeyRange, upper: &KeyRange| lower.end == upper.start && !lower.end.is_empty();
        match self.emptied.iter_mut().find(|it| meet(it, &range) || meet(&range, it)) {
            Some(before) if meet(before, &range) => before.end = range.end,
            Some(after) => after.start = range.start,
            None => self.emptied.push_front(range),
        }
        self.emptied.truncate(EMPTIED_MAX);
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

    /// A scan's first stretch, and whether all its stored rows are hidden, so that it needn't be read.
    ///
    /// A stretch that was read earlier counts only if the scan `is_checked`. A row that has appeared there since then
    /// fails the commit, but an unchecked scan has to show it.
    pub(super) fn first_piece(
        &mut self,
        range: &KeyRange,
        reverse: bool,
        is_checked: bool,
    ) -> (KeyRange, bool) {
        self.maybe_note_emptied();
        let emptied = self.emptied.iter().filter(|_| is_checked);
        let deleted = self.deleted.iter().chain(emptied).filter_map(|it| Span::from(it.clone()).clip(range));
        let nearest = if reverse {
            deleted.max_by_key(|it| (it.end.is_empty(), it.end.clone()))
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
        stored: Vec<Stored>,
        &Reads { reverse, is_keys_only, .. }: &Reads,
        limit: usize,
    ) -> Result<Vec<Row>, TransactError> {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        let written = self.by_key.range::<[u8], _>((Bound::Included(&range.start[..]), end));
        let mut own = written.filter(|(_, change)| !matches!(change, Change::Delete(_))).map(|(key, _)| key);
        let mut own = std::iter::from_fn(|| if reverse { own.next_back() } else { own.next() }).peekable();
        let (mut rows, mut stored) = (Vec::with_capacity(stored.len()), stored.into_iter().peekable());
        while rows.len() < limit {
            let comes_first =
                |(key, ..): &Stored| own.peek().is_none_or(|own| if reverse { key > own } else { key < own });
            let (key, version, value) = match stored.next_if(comes_first) {
                Some((key, ..)) if self.hides(&key) => continue,
                Some(row) => row,
                None => {
                    let Some(key) = own.next() else { break };
                    let before = stored
                        .next_if(|row| row.0 == *key)
                        .map(|(.., value)| value)
                        .filter(|_| !is_keys_only);
                    (key.clone(), 0, self.value_of(key, before)?.expect("it is put, or added to"))
                }
            };
            rows.push(Row { key: key.to_bytes(), value: Versioned { version, value: value.to_bytes() } });
        }
        Ok(rows)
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
