//! The reads of a [`Transaction`] on a snapshot. They go to the snapshot's views, so they need no validation.
//!
//! If the transaction may write, each checked read joins the read set, and so becomes a condition of the commit. Its
//! versions are those of the snapshot, and any later write has a higher one, even after splits and merges. These reads
//! have no optimistic lock. Where a commit needs one, they are repeated at the leaders, like reads whose lock is gone.
//!
//! In an attempt of `Client::read`, a read that the snapshot cannot serve is a conflict, so the call takes another one.

use super::conflict::ConflictReason;
use super::interactive::TransactionKind;
use super::reader::{ReadMode, Values};
use super::{Transaction, Views};
use crate::error::{ReadError, TransactError};
use crate::key_text::escape;
use crate::routing::routing_table::Position;
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::{Page, Reads, SmallBytes, Span};

impl Transaction {
    /// Reads many keys, and returns their values in the order of the keys.
    pub(super) async fn snapshot_values(
        &self,
        views: &Views,
        keys: &[SmallBytes],
        deadline: Nanos,
    ) -> Result<Values, TransactError> {
        if self.shared.kind.is_read_attempt() {
            let spans = keys.iter().cloned().map(Span::Key);
            let outside = Vec::from_iter(spans.filter(|span| views.leading_part(span, false).is_none()));
            if !outside.is_empty() {
                return Err(self.on_outside(outside, false));
            }
        }
        let mut values = vec![None; keys.len()];
        let take = |at: usize, mut page: Page| {
            self.record(&page);
            values[at] = page.rows.pop().map(|(.., value)| value);
        };
        let read = views.read_keys(self.port(), keys, deadline, take).await;
        read.map_err(|error| self.on_snapshot_error(error))?;
        Ok(values)
    }

    /// Reads one key, or the first page of a range.
    pub(super) async fn snapshot_page(
        &self,
        views: &Views,
        mut span: Span,
        options: &Reads,
        deadline: Nanos,
    ) -> Result<Page, TransactError> {
        // A scan may reach its limit before it leaves the snapshot, so only its start has to be inside.
        if self.shared.kind.is_read_attempt() {
            let Some(inside) = views.leading_part(&span, options.reverse) else {
                return Err(self.on_outside(vec![span], options.reverse));
            };
            span = inside;
        }
        let read = views.page(self.port(), &span, options, deadline).await;
        let page = read.map_err(|error| self.on_snapshot_error(error))?;
        self.record(&page);
        Ok(page)
    }

    /// Makes a page a condition of the commit, if there can be a commit.
    fn record(&self, page: &Page) {
        if self.shared.kind != TransactionKind::ReadWrite || self.mode == ReadMode::Unchecked {
            return;
        }
        self.shared.reader.add_snapshot_page(page);
    }

    /// Handles reads of `Client::read` that start outside its snapshot, and returns their error.
    fn on_outside(&self, spans: Vec<Span>, reverse: bool) -> TransactError {
        // No snapshot would cover keys that the role may not read.
        let is_readable = |span: &Span| {
            let start = Position::of(span, reverse);
            self.shared.readable.iter().any(|range| start.is_within(range))
        };
        if let Some(span) = spans.iter().find(|span| !is_readable(span)) {
            let range = span.to_range();
            let keys = format!("\"{}\"..\"{}\"", escape(&range.start), escape(&range.end));
            return ReadError::Denied(format!("the client's role lacks `read` on keys {keys}")).into();
        }

        if_planted!(Bug::OutsideReadKeepsAttempt => return TransactError::Conflict);
        // A scan with a limit may end in its first shard, although its range has a thousand more.
        let map = self.port().routing_table().map();
        let in_first_shard = |span: &Span| {
            let shard = Position::of(span, reverse).entry_in(&map)?;
            span.clip(&shard.range).map(Span::from)
        };
        self.on_touched(spans.iter().filter_map(in_first_shard));
        self.fail_with(ConflictReason::OutsideSnapshot, spans.first())
    }

    fn on_snapshot_error(&self, error: ReadError) -> TransactError {
        if error == ReadError::SnapshotGone && self.shared.kind.is_read_attempt() {
            return self.fail_with(ConflictReason::SnapshotGone, None);
        }
        error.into()
    }
}
