//! Evaluates a part's conditions, and works out its sums, in a view of the shard.
//!
//! A shard applies nothing while a job evaluates its next entry. So the job gets the result that the core would have
//! got, and no row has to be kept for it.

use super::part::{Change, Check, Part};
use super::small_bytes::SmallBytes;
use crate::command::number;
use crate::machine::{QueryResult, StateView};
use crate::query::{Query, Versioned};
use floe_raft::Bug;
use std::collections::BTreeMap;

/// Rows that a core reads by itself for one entry or one request. A job reads more.
pub(super) const QUICK_ROWS_MAX: u32 = 256;
/// It is even, so a page has no resume marker: only rows count, however many deleted ones lie between them.
const PAGE_BYTES: u32 = 1 << 20;

/// The sums of the additions, or the number of the condition that fails.
pub(super) type Evaluation = Result<Vec<i64>, u32>;

/// The result, if it takes few rows and no wait.
pub(super) fn evaluate_now(part: &Part, state: &StateView) -> Option<Evaluation> {
    Evaluator { state, quick_rows: Some(QUICK_ROWS_MAX) }.evaluate(part).ok()
}

/// Whether one of the conditions is seen to fail, with few rows and no wait.
pub(super) fn fails_now(checks: &[Check], state: &StateView) -> bool {
    matches!(Evaluator { state, quick_rows: Some(QUICK_ROWS_MAX) }.first_failed(checks), Ok(Some(_)))
}

/// The result. May wait for the disk.
pub(super) fn evaluate(part: &Part, state: &StateView) -> Result<Evaluation, String> {
    Evaluator { state, quick_rows: None }.evaluate(part).map_err(|error| match error {
        ReadError::Io(why) => why,
        ReadError::WouldBlock => unreachable!("a job may block"),
    })
}

enum ReadError {
    WouldBlock,
    Io(String),
}

struct Evaluator<'a> {
    state: &'a StateView,
    /// The rows that a core may still read; `None` in a job.
    quick_rows: Option<u32>,
}

impl Evaluator<'_> {
    fn first_failed(&mut self, checks: &[Check]) -> Result<Option<u32>, ReadError> {
        for (check, number) in checks.iter().zip(0..) {
            let holds = match check {
                Check::Equals(key, value) => self.get(key)?.is_some_and(|row| row.value == **value),
                Check::Absent(key) => self.get(key)?.is_none(),
                Check::Version(key, version) => self.get(key)?.is_some_and(|row| row.version == *version),
                Check::Rows(range, count, version_max) => {
                    self.has_rows(range.clone(), *count, *version_max)?
                }
                Check::Vouched(_) => true,
            };
            if !holds {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    fn evaluate(&mut self, part: &Part) -> Result<Evaluation, ReadError> {
        if let Some(number) = self.first_failed(&part.checks)? {
            return Ok(Err(number));
        }
        let mut counters = BTreeMap::new();
        for change in &part.changes {
            if let Change::Add(key, _) = change {
                counters.insert(key, self.get(key)?.map_or(Some(0), |row| number(&row.value)));
            }
        }
        Ok(sum_up(part, counters))
    }

    fn get(&mut self, key: &SmallBytes) -> Result<Option<Versioned>, ReadError> {
        let Some(rows) = &mut self.quick_rows else { return self.state.view.get(key).map_err(ReadError::Io) };
        *rows = rows.checked_sub(1).ok_or(ReadError::WouldBlock)?;
        self.state.view.get_now(key).ok_or(ReadError::WouldBlock)
    }

    fn scan(&mut self, start: &SmallBytes, end: &SmallBytes, limit: u32) -> Result<QueryResult, ReadError> {
        let (StateView { view, range }, start, end) = (self.state, start.to_bytes(), end.to_bytes());
        let query = Query::Scan { start, end, limit, bytes_max: PAGE_BYTES, reverse: false, view: None };
        let Some(rows) = &mut self.quick_rows else { return view.read(&query, range).map_err(ReadError::Io) };
        *rows = rows.checked_sub(limit).ok_or(ReadError::WouldBlock)?;
        view.read_now(&query, range).ok_or(ReadError::WouldBlock)
    }

    fn has_rows(
        &mut self,
        (mut start, end): (SmallBytes, SmallBytes),
        mut count: u32,
        version_max: u64,
    ) -> Result<bool, ReadError> {
        loop {
            let QueryResult::Rows(rows, has_more) = self.scan(&start, &end, count.saturating_add(1))? else {
                return Ok(false);
            };
            if rows.len() > count as usize || rows.iter().any(|row| row.value.version > version_max) {
                return Ok(false);
            }
            count -= rows.len() as u32;
            match rows.last().filter(|_| has_more) {
                Some(last) => start = SmallBytes::from(&last.key).successor(),
                None => return Ok(count == 0 || Bug::RangeNotCounted.is_planted()),
            }
        }
    }
}

/// Each addition sees the effects before it. A counter is `None` while it holds no number.
fn sum_up<'a>(part: &'a Part, mut counters: BTreeMap<&'a SmallBytes, Option<i64>>) -> Evaluation {
    let mut sums = Vec::new();
    for change in &part.changes {
        match change {
            Change::Put(key, value) => _ = counters.entry(key).and_modify(|it| *it = number(value)),
            Change::Delete(key) => _ = counters.entry(key).and_modify(|it| *it = Some(0)),
            Change::DeleteRange(start, end) => {
                counters.range_mut::<SmallBytes, _>(start..end).for_each(|(_, it)| *it = Some(0));
            }
            Change::Add(key, amount) => {
                let sum = counters[key].and_then(|before| before.checked_add(*amount));
                sums.push(sum.ok_or((part.checks.len() + sums.len()) as u32)?);
                counters.insert(key, sum);
            }
        }
    }
    Ok(sums)
}
