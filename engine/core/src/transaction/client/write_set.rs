//! [`WriteSet`] is a transaction's write buffer. It also provides read-your-writes, by overlaying the buffered
//! writes on the stored rows, and savepoints, by keeping an undo log while one exists.
//!
//! A stored row is *hidden* if the transaction has overwritten or deleted it. An addition or a mutation does not
//! hide a row, because its result depends on the stored value.

use super::appends::{AppendedKey, Appends};
use super::deleted_ranges::DeletedRanges;
use crate::error::{TransactError, WriteError};
use crate::key_text::escape;
use bytes::Bytes;
use floe_os::environment::len_limit;
use floe_shard::command::parse_counter;
use floe_shard::transaction::{
    Append, Change, Check, MUTATED_BYTES_MAX, Mutation, RANGE_DELETES_MAX, Reads, SmallBytes, Span,
    TRANSACTION_BYTES_MAX,
};
use floe_shard::{ADDITIONS_MAX, CommandError, KeyRange, Row, ShardMap, Versioned};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Weak};

/// The keys of a page with up to this many rows are remembered, in case the transaction goes on to delete them all.
const REMEMBERED_ROWS_MAX: usize = 1024;
/// The maximum number of ranges in `WriteSet::emptied`.
const EMPTIED_MAX: usize = 64;

/// A point to which a transaction's writes can be rolled back, created by `Transaction::savepoint`.
///
/// While a savepoint exists, the transaction keeps the buffered writes that later ones replace, which costs memory.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "keep the savepoint in order to roll back to it"]
pub struct Savepoint(Arc<SavepointMark>);

/// The state of the write set when a savepoint was created. The first four fields are the lengths of those lists.
#[derive(Debug)]
struct SavepointMark {
    undo_log: usize,
    deleted: usize,
    required: usize,
    appends: usize,
    primary: Option<SmallBytes>,
    bytes: usize,
    additions: usize,
    rejection: Option<TransactError>,
}

/// A stored row: key, version and value.
type StoredRow = (SmallBytes, u64, SmallBytes);

/// The buffered writes. Range deletes are applied first. Each key then has at most one change, which combines
/// everything that was done to it after the last range delete that covered it.
#[derive(Default)]
pub(super) struct WriteSet {
    deleted: DeletedRanges,
    by_key: BTreeMap<SmallBytes, Change>,
    appends: Appends,
    /// Whether a mutation has ever been buffered.
    has_mutations: bool,
    /// The conditions that the application has added.
    required: Vec<Check>,
    /// The first key that was written, whose shard decides the commit.
    primary: Option<SmallBytes>,
    bytes: usize,
    additions: usize,
    /// The reason why a write was rejected. The set is incomplete until it is rolled back to a point before that
    /// write.
    rejection: Option<TransactError>,
    /// Oldest first.
    savepoints: Vec<Weak<SavepointMark>>,
    /// The undo log: the change that each write since the oldest savepoint has replaced.
    undo_log: Vec<(SmallBytes, Option<Change>)>,
    /// The range and the keys of the last page that was read.
    last_page: Option<(KeyRange, Vec<SmallBytes>)>,
    /// Ranges that were read and whose stored rows are all hidden. They do not need to be read again, so a loop
    /// that repeatedly deletes the first row of a range does not rescan the rows that it has deleted.
    emptied: VecDeque<KeyRange>,
}

impl WriteSet {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn additions(&self) -> usize {
        self.additions
    }

    pub(super) fn range_deletes(&self) -> usize {
        self.deleted.len()
    }

    /// Returns the key whose shard decides the commit, or `None` if there is nothing to commit.
    pub(super) fn primary(&self) -> Option<SmallBytes> {
        let required = || self.required.first().map(|check| check.span().start().into());
        self.appends.primary().or_else(|| self.primary.clone()).or_else(required)
    }

    /// The routing key of the appends, if there are any.
    pub(super) fn append_key(&self) -> Option<SmallBytes> {
        self.appends.primary()
    }

    pub(super) fn has_mutations(&self) -> bool {
        self.has_mutations
    }

    pub(super) fn append(&mut self, append: Append, key: AppendedKey) {
        let result = self.appends.push(append, key).map(|bytes| {
            self.bytes += bytes;
            self.additions += 1;
        });
        self.on_buffered(result);
    }

    /// Tells the application the keys of its appends.
    pub(super) fn on_committed(&self, version: u64) {
        self.appends.on_committed(version);
    }

    pub(super) fn required(&self) -> &[Check] {
        &self.required
    }

    pub(super) fn require(&mut self, check: Check) {
        self.bytes += check.size();
        self.required.push(check);
    }

    /// Requires that a key is absent after the writes so far. The stored row matters only if they have not touched it.
    pub(super) fn require_absent(&mut self, key: SmallBytes) {
        match self.by_key.get(&key) {
            None if self.deleted.contains(&key) => {}
            None => self.require(Check::Absent(key)),
            Some(Change::Delete(_)) => {}
            Some(Change::Mutate(_, mutations))
                if matches!(mutations.last(), Some(Mutation::CompareAndDelete(_))) =>
            {
                let key = escape(&key);
                let reason =
                    format!("`if_absent` cannot follow a `CompareAndDelete` of key \"{key}\": read the key");
                self.reject(WriteError::Refused(reason).into());
            }
            Some(_) => self.reject(TransactError::AlreadyExists(key.to_bytes())),
        }
    }

    pub(super) fn rejection(&self) -> Option<&TransactError> {
        self.rejection.as_ref()
    }

    pub(super) fn reject(&mut self, reason: TransactError) {
        self.rejection.get_or_insert(reason);
    }

    /// Buffers a write, or records why it is rejected.
    pub(super) fn apply(&mut self, change: Change) {
        let result = self.try_apply(change);
        self.on_buffered(result);
    }

    fn on_buffered(&mut self, result: Result<(), TransactError>) {
        if let Err(reason) = result {
            self.reject(reason);
        } else if self.bytes > TRANSACTION_BYTES_MAX {
            self.reject(TransactError::of_limit(CommandError::TransactionTooLarge(self.bytes)));
        }
    }

    fn try_apply(&mut self, change: Change) -> Result<(), TransactError> {
        match change.check() {
            // An empty range deletes nothing and is not an error, as in `Client::delete_range`.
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
            (Change::Mutate(key, mutations), Some(Change::Mutate(_, before))) => {
                if before.len() >= ADDITIONS_MAX {
                    return Err(TransactError::of_limit(CommandError::TooManyAdditions(before.len() + 1)));
                }
                Change::Mutate(key, [&before[..], &mutations[..]].concat())
            }
            (change, Some(before)) if change.reads_row() && before.reads_row() => {
                let reason =
                    format!("key \"{}\" has both an addition and a mutation: use one kind", escape(&key));
                return Err(WriteError::Refused(reason).into());
            }
            // The transaction already knows the value, so the change becomes a put or a delete of the result.
            (Change::Mutate(key, mutations), _) if self.hides(&key) => {
                match Mutation::apply_all(&mutations, self.value_of(&key, None)?) {
                    Some(value) if value.len() > MUTATED_BYTES_MAX => return Err(too_large(&key)),
                    Some(value) => Change::Put(key, value),
                    None => Change::Delete(key),
                }
            }
            (Change::Add(key, amount), _) if self.hides(&key) => {
                Change::Put(key.clone(), sum(&key, self.value_of(&key, None)?, amount)?)
            }
            (change, _) => change,
        };

        self.bytes += change.size();
        self.additions += change.additions();
        self.has_mutations |= matches!(change, Change::Mutate(..));
        let previous = self.by_key.insert(key.clone(), change);
        self.on_replaced(key, previous);
        Ok(())
    }

    fn delete_range(&mut self, change: &Change) -> Result<(), TransactError> {
        let range = change.span().cloned().to_range();
        let is_new = !self.deleted.covers(&range);
        if is_new && self.deleted.len() == RANGE_DELETES_MAX {
            return Err(TransactError::of_limit(CommandError::TooManyRangeDeletes(RANGE_DELETES_MAX + 1)));
        }
        let replaced =
            self.by_key.extract_if(SmallBytes::from(&range.start)..SmallBytes::from(&range.end), |_, _| true);
        for (key, previous) in Vec::from_iter(replaced) {
            self.on_replaced(key, Some(previous));
        }
        if is_new {
            self.bytes += change.size();
            self.deleted.push(range);
        }
        Ok(())
    }

    fn on_replaced(&mut self, key: SmallBytes, previous: Option<Change>) {
        self.bytes -= previous.as_ref().map_or(0, Change::size);
        self.additions -= previous.as_ref().map_or(0, Change::additions);
        self.drop_dead_savepoints();
        if !self.savepoints.is_empty() {
            self.undo_log.push((key, previous));
        }
    }

    fn drop_dead_savepoints(&mut self) {
        while self.savepoints.pop_if(|mark| mark.strong_count() == 0).is_some() {}
        if self.savepoints.is_empty() {
            self.undo_log.clear();
        }
    }

    pub(super) fn savepoint(&mut self) -> Savepoint {
        self.drop_dead_savepoints();
        let mark = Arc::new(SavepointMark {
            undo_log: self.undo_log.len(),
            deleted: self.deleted.len(),
            required: self.required.len(),
            appends: self.appends.len(),
            primary: self.primary.clone(),
            bytes: self.bytes,
            additions: self.additions,
            rejection: self.rejection.clone(),
        });
        self.savepoints.push(Arc::downgrade(&mark));
        Savepoint(mark)
    }

    pub(super) fn rollback_to(&mut self, Savepoint(mark): &Savepoint) -> Result<(), TransactError> {
        const UNKNOWN: &str =
            "the savepoint belongs to another attempt, or was discarded by a rollback to an earlier one";
        let Some(at) = self.savepoints.iter().rposition(|known| known.as_ptr() == Arc::as_ptr(mark)) else {
            return Err(WriteError::Refused(UNKNOWN.into()).into());
        };
        self.savepoints.truncate(at + 1);
        debug_assert!(
            mark.undo_log <= self.undo_log.len(),
            "the undo log has only {} entries, too few for {mark:?}",
            self.undo_log.len()
        );
        for (key, previous) in self.undo_log.drain(mark.undo_log..).rev() {
            match previous {
                Some(change) => self.by_key.insert(key, change),
                None => self.by_key.remove(&key),
            };
        }
        self.deleted.truncate(mark.deleted);
        self.required.truncate(mark.required);
        self.appends.truncate(mark.appends);
        // The rollback may have made rows in these ranges visible again.
        self.emptied.clear();
        self.primary = mark.primary.clone();
        self.bytes = mark.bytes;
        self.additions = mark.additions;
        self.rejection.clone_from(&mark.rejection);
        Ok(())
    }

    /// Remembers a page that was read and is a condition of the commit.
    pub(super) fn on_page(&mut self, covered: &KeyRange, rows: &[StoredRow]) {
        let keys = || rows.iter().map(|(key, ..)| key.clone()).collect();
        self.last_page = (rows.len() <= len_limit(REMEMBERED_ROWS_MAX)).then(|| (covered.clone(), keys()));
    }

    /// Adds the last page to `emptied` if all its rows are now hidden, extending an adjacent range if there is one.
    fn maybe_record_emptied(&mut self) {
        let page = self.last_page.take().filter(|(_, keys)| keys.iter().all(|key| self.hides(key)));
        let Some((range, _)) = page else { return };
        let are_adjacent =
            |lower: &KeyRange, upper: &KeyRange| lower.end == upper.start && !lower.end.is_empty();
        match self.emptied.iter_mut().find(|other| are_adjacent(other, &range) || are_adjacent(&range, other))
        {
            Some(before) if are_adjacent(before, &range) => before.end = range.end,
            Some(after) => after.start = range.start,
            None => self.emptied.push_front(range),
        }
        self.emptied.truncate(len_limit(EMPTIED_MAX));
    }

    /// Whether the transaction has overwritten or deleted the key, so that its stored value no longer matters.
    pub(super) fn hides(&self, key: &[u8]) -> bool {
        match self.by_key.get(key) {
            Some(change) => !change.reads_row(),
            None => self.deleted.contains(key),
        }
    }

    /// Whether the transaction has a change of its own for the key.
    pub(super) fn has_written(&self, key: &[u8]) -> bool {
        self.by_key.contains_key(key)
    }

    /// Returns the value that the transaction sees, given the stored one.
    pub(super) fn value_of(
        &self,
        key: &SmallBytes,
        stored: Option<SmallBytes>,
    ) -> Result<Option<SmallBytes>, TransactError> {
        match self.by_key.get(key) {
            Some(Change::Put(_, value)) => Ok(Some(value.clone())),
            Some(Change::Add(_, amount)) => sum(key, stored, *amount).map(Some),
            Some(Change::Mutate(_, mutations)) => Ok(Mutation::apply_all(mutations, stored)),
            _ if stored.is_some() && self.hides(key) => Ok(None),
            _ => Ok(stored),
        }
    }

    /// Returns the leading part of a scan's range, and whether all its stored rows are hidden, in which case it
    /// does not need to be read.
    ///
    /// The ranges in `emptied` are used only if the scan `is_checked`. A row that has appeared there since they
    /// were read makes the commit fail, but an unchecked scan has to return it.
    pub(super) fn first_piece(
        &mut self,
        range: &KeyRange,
        reverse: bool,
        is_checked: bool,
    ) -> (KeyRange, bool) {
        self.maybe_record_emptied();
        let usable_count = if is_checked { self.emptied.len() } else { 0 };
        let emptied = self
            .emptied
            .iter()
            .take(usable_count)
            .filter_map(|emptied| Span::from(emptied.clone()).clip(range));
        let all_hidden = self.deleted.first_in(range, reverse).into_iter().chain(emptied);
        let nearest = if reverse {
            all_hidden.max_by_key(|hidden| (hidden.end.is_empty(), hidden.end.clone()))
        } else {
            all_hidden.min_by_key(|hidden| hidden.start.clone())
        };
        let Some(hidden) = nearest else { return (range.clone(), false) };

        // If the scan does not start in the hidden range, it reads only as far as that range.
        if reverse && hidden.end != range.end {
            return (KeyRange { start: hidden.end, end: range.end.clone() }, false);
        }
        if !reverse && hidden.start != range.start {
            return (KeyRange { start: range.start.clone(), end: hidden.start }, false);
        }
        (hidden, true)
    }

    /// Merges the buffered writes into the stored rows of a range, and returns the first `limit` rows.
    pub(super) fn overlay(
        &self,
        range: &KeyRange,
        stored: Vec<StoredRow>,
        &Reads { reverse, is_keys_only, .. }: &Reads,
        limit: usize,
    ) -> Result<Vec<Row>, TransactError> {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        let written = self.by_key.range::<[u8], _>((Bound::Included(&range.start[..]), end));
        let mut own = written.filter(|(_, change)| !matches!(change, Change::Delete(_))).map(|(key, _)| key);
        let mut own = std::iter::from_fn(|| if reverse { own.next_back() } else { own.next() }).peekable();
        let mut rows = Vec::with_capacity(stored.len());
        let mut stored = stored.into_iter().peekable();
        while rows.len() < limit {
            let comes_first = |(key, ..): &StoredRow| {
                own.peek().is_none_or(|own| if reverse { key > own } else { key < own })
            };
            let (key, version, value) = match stored.next_if(comes_first) {
                Some((key, ..)) if self.hides(&key) => continue,
                Some(row) => row,
                None => {
                    let Some(key) = own.next() else { break };
                    let before = match stored.next_if(|(stored_key, ..)| stored_key == key) {
                        Some((.., value)) if !is_keys_only => Some(value),
                        _ => None,
                    };
                    let Some(value) = self.value_of(key, before)? else { continue };
                    (key.clone(), 0, value)
                }
            };
            rows.push(Row { key: key.to_bytes(), value: Versioned { version, value: value.to_bytes() } });
        }
        Ok(rows)
    }

    /// The writes in the order in which the commit applies them.
    pub(super) fn changes(&self) -> Vec<Change> {
        let deleted = self
            .deleted
            .iter()
            .cloned()
            .map(|range| Change::DeleteRange(range.start.into(), range.end.into()));
        deleted.chain(self.by_key.values().cloned()).chain(self.appends.changes()).collect()
    }

    /// Returns the error for a failed condition, given its position among the required ones followed by the
    /// additions and mutations in [`WriteSet::changes`].
    pub(super) fn failure_of(&self, number: usize) -> Option<TransactError> {
        if let Some(check) = self.required.get(number) {
            let key = Bytes::copy_from_slice(check.span().start());
            return Some(match check {
                Check::Absent(_) => TransactError::AlreadyExists(key),
                _ => TransactError::WrongVersion(key),
            });
        }
        let (key, change) =
            self.by_key.iter().filter(|(_, change)| change.reads_row()).nth(number - self.required.len())?;
        Some(if let Change::Add(..) = change {
            TransactError::NotACounter(key.to_bytes())
        } else {
            too_large(key)
        })
    }

    /// Returns the keys whose stored values have led to this failure, which is numbered as for
    /// [`WriteSet::failure_of`]. A required version needs none, because a row never gets a former version back.
    pub(super) fn causes_of(&self, number: usize, map: &ShardMap) -> Vec<SmallBytes> {
        if let Some(Check::Absent(key)) = self.required.get(number) {
            return vec![key.clone()];
        }
        let computed = self.by_key.iter().filter(|(_, change)| change.reads_row());
        match number.checked_sub(self.required.len()).and_then(|nth| computed.clone().nth(nth)) {
            None => Vec::new(),
            Some((key, Change::Add(..))) => vec![key.clone()],
            // The limit applies to all mutated values of the shard.
            Some((failed, _)) => {
                let shard = map.locate(failed).expect("the map covers every key");
                let mutated =
                    computed.filter(|(_, change)| matches!(change, Change::Mutate(..))).map(|(key, _)| key);
                mutated.filter(|key| *key <= failed && shard.range.contains(key)).cloned().collect()
            }
        }
    }
}

fn too_large(key: &[u8]) -> TransactError {
    let key = escape(key);
    TransactError::TooLarge(format!(
        "with key \"{key}\", the mutated values of its shard exceed {MUTATED_BYTES_MAX} bytes"
    ))
}

fn sum(key: &SmallBytes, value: Option<SmallBytes>, amount: i64) -> Result<SmallBytes, TransactError> {
    let sum =
        value.map_or(Some(0), |value| parse_counter(&value)).and_then(|before| before.checked_add(amount));
    sum.map(|sum| sum.to_string().as_str().into()).ok_or_else(|| TransactError::NotACounter(key.to_bytes()))
}
