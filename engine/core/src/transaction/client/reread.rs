//! Repeats the reads whose optimistic lock is gone, to find out whether their rows have really changed. A read from a
//! published view never had a lock, and is treated in the same way.
//!
//! A write drops a lock, but so do a split, a merge, a new leader and a shortage of memory. A transaction should
//! survive those, because an application such as a SQL session may be unable to run it again. So the rows are read
//! again and compared in the same way as at a commit, by their number and their highest version.
//!
//! For example, a transaction has scanned `a..z` and found 5 rows with versions up to 70. The shard then splits at `m`.
//! The next read needs a validation round, which finds the lock gone. `a..m` now has 3 rows up to version 70, and
//! `m..z` has 2 up to version 64. That is the same result, so the two pieces replace the range in the read set.
//!
//! A repeated read is a new read with its own validity interval, and does not extend the old one. An absent row may
//! have come and gone in between, so the result says nothing about that time. The transaction's point in time
//! therefore moves forward, and the next round confirms its other reads for the new point.
//!
//! A transaction may have made its reads in any number of calls, so repeating them cannot fit into one timeout. They
//! are repeated in *steps* of a bounded size, and if there are several, each restarts the timeout. That applies only if
//! the repetition begins before the call's own deadline, so a call that keeps losing its locks still ends.

use super::conflict::Conflict;
use super::read_set::ReadSummary;
use super::read_validator::LockId;
use super::reader::{ReadMode, Reader};
use crate::error::TransactError;
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::{Page, Reads, Span};

/// The number of rows in a step, unless it is a single page of a scan.
const STEP_ROWS_MAX: usize = 4096;

/// The progress of repeating one read.
struct RepeatedRead {
    span: Span,
    expected: ReadSummary,
    /// The pages so far, and the summary of all of them.
    pieces: Vec<(Span, ReadSummary, LockId)>,
    found: ReadSummary,
    /// The part of the span that has yet to be read.
    rest: Option<Span>,
}

impl RepeatedRead {
    fn new((span, expected): (Span, ReadSummary)) -> Self {
        Self { rest: Some(span.clone()), span, expected, pieces: Vec::new(), found: ReadSummary::default() }
    }

    fn add(&mut self, page: &Page, lock: LockId) {
        let summary = ReadSummary::of(page);
        // A row that came from a decided part has got its version by now.
        if self.expected.has_value_of(page) {
            self.expected = summary.clone();
        }
        self.found.rows = self.found.rows.saturating_add(summary.rows);
        self.found.newest = self.found.newest.max(summary.newest);
        self.pieces.push((page.covered.clone(), summary, lock));
        self.rest = match (&page.covered, &self.span) {
            (Span::Range(_, reached), Span::Range(_, end)) if reached != end => {
                Some(Span::Range(reached.clone(), end.clone()))
            }
            _ => None,
        };
    }

    /// Whether the pages so far prove a change.
    fn has_changed(&self) -> bool {
        let has_too_much = self.found.rows > self.expected.rows || self.found.newest > self.expected.newest;
        let is_complete = self.rest.is_none();
        has_too_much || (is_complete && self.found != self.expected)
    }
}

/// Moves the reads under the sorted locks in `lost` to new locks, or fails with a conflict if one of them has changed.
/// After any other error the reads that are left keep their lost lock, so the next round continues with them.
pub(super) async fn reread(
    reader: &Reader,
    mut lost: Vec<LockId>,
    deadline: Nanos,
) -> Result<(), TransactError> {
    let is_in_time = reader.caller.port.now() < deadline;
    let mut has_several_steps = false;
    loop {
        // A response that was in flight during the round may add another read under a lost lock.
        let reads = {
            let mut state = reader.state.lock();
            let (reads, has_more) = state.reads.first_under_locks(&lost, len_limit(STEP_ROWS_MAX));
            has_several_steps |= has_more;
            if reads.is_empty() {
                state.read_validator.forget_lost(&lost);
                return Ok(());
            }
            reads
        };
        if has_several_steps && is_in_time {
            reader.extend_deadline();
        }
        let (keys, ranges) =
            reads.into_iter().map(RepeatedRead::new).partition(|read| matches!(read.span, Span::Key(_)));
        repeat(reader, keys, &mut lost, deadline).await?;
        repeat(reader, ranges, &mut lost, deadline).await?;
    }
}

/// Repeats all scans whose lock is gone, and the other reads under those locks. Returns true if there were any, and
/// their rows are unchanged.
pub(super) async fn reread_scans(reader: &Reader, deadline: Nanos) -> bool {
    let locks = reader.state.lock().reads.locks_of_ranges();
    match reader.find_lost(locks, deadline).await {
        Ok(lost) if !lost.is_empty() => reread(reader, lost, deadline).await.is_ok(),
        _ => false,
    }
}

/// Repeats reads that are all of keys or all of ranges. Each iteration fetches the next page of every one.
async fn repeat(
    reader: &Reader,
    mut reads: Vec<RepeatedRead>,
    lost: &mut Vec<LockId>,
    deadline: Nanos,
) -> Result<(), TransactError> {
    let options =
        Reads { is_keys_only: reads.iter().all(|read| read.expected.value.is_none()), ..Reads::default() };
    while !reads.is_empty() {
        let wanted = reads.iter().filter_map(|read| read.rest.clone()).zip(0..).collect();
        let take = |at: usize, route, page: Page| {
            let lock = (route, page.lock);
            // The lock still exists if the round has only failed to reach its leader.
            lost.retain(|lost_lock| *lost_lock != lock);
            reads[at].add(&page, lock);
        };
        reader.fetch(wanted, &options, ReadMode::Reread, deadline, take).await?;

        let mut state = reader.state.lock();
        if let Some(changed) = reads.iter().find(|read| read.has_changed()) {
            return Err(state.on_conflict(Conflict::changed(&changed.span)));
        }
        for read in reads.extract_if(.., |read| read.rest.is_none()) {
            state.reads.remove(&read.span);
            for (span, summary, lock) in read.pieces {
                state.reads.add(&span, summary, lock).map_err(|conflict| state.on_conflict(conflict))?;
            }
        }
    }
    Ok(())
}
