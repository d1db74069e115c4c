//! Evaluates a part's conditions, and computes the results of its additions and mutations. The same code serves every
//! store.
//!
//! The core evaluates a part itself if that takes few rows and no disk access. Otherwise a background job evaluates
//! it on a view. The shard applies nothing in the meantime, so the job gets the result that the core would have
//! got, and returns only that result instead of the rows.

use crate::machine::{QueryResult, StateView};
use crate::message::command::parse_counter;
use crate::message::command::transaction::{
    Append, ArchivedPart, Change, Check, CheckRef, MUTATED_BYTES_MAX, Mutation, PART_BYTES_MAX, Part,
    SmallBytes,
};
use crate::message::query::{Query, Versioned};
use crate::state::context::ReplicaContext;
use std::collections::BTreeMap;

/// The maximum number of rows that a core reads itself for one entry or request. Larger reads go to a background
/// job.
pub(super) const ON_CORE_ROWS_MAX: u32 = 256;
const PAGE_BYTES: u32 = 1 << 20;
/// Only versionstamps below this count, so that raised versions stay far below 2^53.
const IMPORTED_VERSION_END: u64 = 1 << 52;

/// A key's value, or `None` if it is missing.
type Value = Option<SmallBytes>;
/// What a part's changes result in, or the index of the condition that fails.
pub(super) type Evaluation = Result<Evaluated, u32>;

/// What the changes of a part result in.
#[derive(Clone)]
pub(super) struct Evaluated {
    /// The result of each addition and mutation.
    pub results: Vec<Computed>,
    /// The highest versionstamp among the rows that the part's appends would replace or precede.
    pub overtaking_version: Option<u64>,
}

/// The rules that depend on the command version, so that all replicas agree.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    pub no_ops: NoOpPolicy,
    /// The version that appends would get, if they have to look for rows that are already at or above it.
    pub append_version: Option<u64>,
}

/// The result of an addition or a mutation.
#[derive(Clone)]
pub(super) enum Computed {
    /// The key gets this value, or is deleted.
    Write(Value),
    /// The row is not written.
    Unchanged,
}

/// What to do with a mutation that changes nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NoOpPolicy {
    Write,
    Skip,
}

/// Moves each mutation into the previous one of the same key, unless another write of that key lies between them. The
/// value is then computed and counted only once. The later change stays behind without mutations, so that failures
/// keep their numbers.
pub(super) fn combine_mutations(changes: &mut [Change]) {
    let mut first_mutation_of = BTreeMap::<SmallBytes, usize>::new();
    for at in 0..changes.len() {
        let (earlier, rest) = changes.split_at_mut(at);
        match &mut rest[0] {
            Change::Mutate(key, mutations) => {
                let first = *first_mutation_of.entry(key.clone()).or_insert(at);
                if let Some(Change::Mutate(_, combined)) = earlier.get_mut(first) {
                    combined.append(mutations);
                }
            }
            Change::Put(key, _) | Change::Delete(key) | Change::Add(key, _) => {
                first_mutation_of.remove(key);
            }
            Change::DeleteRange(start, end) => {
                // The iterator removes the entries as it is consumed.
                for _deleted in first_mutation_of.extract_if(start.clone()..end.clone(), |_, _| true) {}
            }
            Change::Append(_) => {}
        }
    }
}

/// Evaluates on the core. Returns `None` if that would need too many rows or disk access.
pub(super) fn evaluate_now(
    part: &ArchivedPart,
    changes: &[Change],
    rules: Rules,
    cx: &ReplicaContext<'_>,
) -> Option<Evaluation> {
    Evaluator::OnCore(cx, ON_CORE_ROWS_MAX).evaluate(part.checks(), changes, rules).ok()
}

/// Returns the position of the first condition that fails. Returns `None` if all hold, or if finding out would need
/// too many rows or disk access.
pub(super) fn first_failing_check<'a>(
    checks: impl Iterator<Item = &'a Check>,
    cx: &ReplicaContext<'_>,
) -> Option<usize> {
    match Evaluator::OnCore(cx, ON_CORE_ROWS_MAX).evaluate(
        checks.map(CheckRef::from),
        &[],
        Rules { no_ops: NoOpPolicy::Skip, append_version: None },
    ) {
        Ok(Err(at)) => Some(at as usize),
        _ => None,
    }
}

/// Evaluates in a background job, which may block on the disk.
pub(super) fn evaluate(part: &Part, rules: Rules, state: &StateView) -> Result<Evaluation, String> {
    let checks = part.checks.iter().map(CheckRef::from);
    Evaluator::InJob(state).evaluate(checks, &part.changes, rules).map_err(|error| match error {
        ReadError::Io(why) => why,
        ReadError::WouldBlock => unreachable!("a job may block"),
    })
}

enum ReadError {
    WouldBlock,
    Io(String),
}

enum Evaluator<'a, 'b> {
    /// Holds the number of rows that it may still read.
    OnCore(&'a ReplicaContext<'b>, u32),
    InJob(&'a StateView),
}

impl Evaluator<'_, '_> {
    fn evaluate<'a>(
        &mut self,
        checks: impl Iterator<Item = CheckRef<'a>>,
        changes: &[Change],
        rules: Rules,
    ) -> Result<Evaluation, ReadError> {
        let mut conditions = 0;
        for check in checks {
            if !self.holds(check)? {
                return Ok(Err(conditions));
            }
            conditions += 1;
        }

        // A failed addition or mutation is reported like a condition, numbered after the real ones.
        let results = match self.compute(changes, rules.no_ops)? {
            Ok(results) => results,
            Err(position) => return Ok(Err(conditions + position)),
        };

        // All appends of a part have the same prefix, and come after its other changes.
        let overtaking_version = match (changes.last(), rules.append_version) {
            (Some(Change::Append(append)), Some(version)) => self.highest_version_from(append, version)?,
            _ => None,
        };
        Ok(Ok(Evaluated { results, overtaking_version }))
    }

    /// Returns the highest versionstamp under the append's prefix, if it is at least `version`. Only rows that were
    /// imported from another cluster can have one, so the range is normally empty.
    fn highest_version_from(&mut self, append: &Append, version: u64) -> Result<Option<u64>, ReadError> {
        let start = append.key(version, 0);
        let mut end = append.key(IMPORTED_VERSION_END, 0);
        while start < end
            && let QueryResult::Rows(rows, has_more) = self.scan(&start, &end, 1, true)?
            && let Some(last) = rows.last()
        {
            let found = rows.iter().filter(|row| !row.is_place()).find_map(|row| append.version_in(&row.key));
            if found.is_some() || !has_more {
                return Ok(found);
            }
            end = last.key.clone().into();
        }
        Ok(None)
    }

    /// Computes the results of the additions and mutations. Each sees the changes before it. An addition fails if its
    /// key holds no number or the sum overflows, and a mutation if its result is too large.
    ///
    /// Stored values may be large, so only one of them is held at a time.
    fn compute(
        &mut self,
        changes: &[Change],
        no_ops: NoOpPolicy,
    ) -> Result<Result<Vec<Computed>, u32>, ReadError> {
        let mut results = Vec::new();
        // For each key that is read, the value that the changes so far have given it, if any.
        let mut written = BTreeMap::<&SmallBytes, Option<Value>>::new();
        for change in changes {
            if let Change::Add(key, _) | Change::Mutate(key, _) = change {
                written.insert(key, None);
            }
        }
        if written.is_empty() {
            return Ok(Ok(results));
        }

        // The results are written together with the other changes, so they must also fit into one command.
        let bytes = changes.iter().map(Change::size).sum();
        let mut bytes_left = MUTATED_BYTES_MAX.min(PART_BYTES_MAX.saturating_sub(bytes));
        for change in changes {
            match change {
                Change::Put(key, value) => {
                    if let Some(current) = written.get_mut(key) {
                        *current = Some(Some(value.clone()));
                    }
                }
                Change::Delete(key) => {
                    if let Some(current) = written.get_mut(key) {
                        *current = Some(None);
                    }
                }
                Change::DeleteRange(start, end) => {
                    for (_, current) in written.range_mut::<SmallBytes, _>(start..end) {
                        *current = Some(None);
                    }
                }
                Change::Mutate(_, mutations) if no_ops == NoOpPolicy::Skip && mutations.is_empty() => {
                    results.push(Computed::Unchanged)
                }
                Change::Add(key, _) | Change::Mutate(key, _) => {
                    let stored = self.get(key)?.map(|row| row.value.into());
                    let before = written[key].clone().unwrap_or(stored);
                    if no_ops == NoOpPolicy::Skip
                        && let Change::Mutate(_, mutations) = change
                        && !mutations.iter().any(|mutation| mutation.changes(before.as_deref()))
                    {
                        results.push(Computed::Unchanged);
                        continue;
                    }
                    let Some(after) = compute_value(change, before, &mut bytes_left) else {
                        return Ok(Err(results.len() as u32));
                    };
                    results.push(Computed::Write(after.clone()));
                    written.insert(key, Some(after));
                }
                Change::Append(_) => {}
            }
        }
        Ok(Ok(results))
    }

    fn holds(&mut self, check: CheckRef<'_>) -> Result<bool, ReadError> {
        Ok(match check {
            CheckRef::Equals(key, value) => self.get(key)?.is_some_and(|row| row.value == value),
            CheckRef::Absent(key) => self.version(key)?.is_none(),
            CheckRef::Version(key, version) => self.version(key)? == Some(version),
            CheckRef::Rows((start, end), count, newest) => {
                self.has_rows((start.into(), end.into()), count, newest)?
            }
            // The leader validated this range before it proposed the entry.
            CheckRef::LeaderValidated(_) => true,
        })
    }

    /// Counts rows against the limit of a core. A job has no limit.
    fn charge_rows(&mut self, rows: u32) -> Result<&Self, ReadError> {
        if let Self::OnCore(_, rows_left) = self {
            *rows_left = rows_left.checked_sub(rows).ok_or(ReadError::WouldBlock)?;
        }
        Ok(self)
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Versioned>, ReadError> {
        match self.charge_rows(1)? {
            Self::OnCore(cx, _) => cx.machine.internals().row_now(key).ok_or(ReadError::WouldBlock),
            Self::InJob(state) => state.view.get(key).map_err(ReadError::Io),
        }
    }

    fn version(&mut self, key: &[u8]) -> Result<Option<u64>, ReadError> {
        match self.charge_rows(1)? {
            Self::OnCore(cx, _) => cx.machine.internals().version_now(key).ok_or(ReadError::WouldBlock),
            Self::InJob(state) => state.view.version(key).map_err(ReadError::Io),
        }
    }

    /// Reads a page of keys and versions. Its last row may be a resume marker.
    fn scan(
        &mut self,
        start: &SmallBytes,
        end: &SmallBytes,
        limit: u32,
        reverse: bool,
    ) -> Result<QueryResult, ReadError> {
        let start = start.to_bytes();
        let end = end.to_bytes();
        let mut query = Query::Scan { start, end, limit, bytes_max: PAGE_BYTES, reverse, view: None };
        query.set_keys_only();
        match self.charge_rows(limit)? {
            Self::OnCore(cx, _) => {
                cx.view().view.read_now(&query, &cx.descriptor.range).ok_or(ReadError::WouldBlock)
            }
            Self::InJob(StateView { view, range }) => view.read(&query, range).map_err(ReadError::Io),
        }
    }

    /// Whether the range has exactly `count` rows, none of them with a version above `version_max`.
    fn has_rows(
        &mut self,
        (mut start, end): (SmallBytes, SmallBytes),
        mut count: u32,
        version_max: u64,
    ) -> Result<bool, ReadError> {
        loop {
            // Ask for one more row than expected, to detect an insert.
            let QueryResult::Rows(rows, has_more) =
                self.scan(&start, &end, count.saturating_add(1), false)?
            else {
                return Ok(false);
            };
            for row in rows.iter().filter(|row| !row.is_place()) {
                if count == 0 || row.value.version > version_max {
                    return Ok(false);
                }
                count -= 1;
            }
            if has_more && let Some(last) = rows.last() {
                start = SmallBytes::from(&last.key).successor();
                continue;
            }
            return Ok(count == 0);
        }
    }
}

/// Returns the value after an addition or a mutation, or `None` if it fails. A mutation's result must fit into
/// `bytes_left`, and is subtracted from it.
fn compute_value(change: &Change, before: Value, bytes_left: &mut usize) -> Option<Value> {
    match change {
        Change::Add(_, amount) => {
            let sum = before.as_deref().map_or(Some(0), parse_counter)?.checked_add(*amount)?;
            Some(Some(sum.to_string().as_str().into()))
        }
        Change::Mutate(_, mutations) => {
            let after = Mutation::apply_all(mutations, before);
            *bytes_left = bytes_left.checked_sub(after.as_ref().map_or(0, |value| value.len()))?;
            Some(after)
        }
        _ => unreachable!("{change:?} does not read its row"),
    }
}
