//! [`History`] records by what time a leader had applied each version. From that, the leader computes the *age* of
//! a read: how long its rows have been unchanged. Clients use ages to skip validation
//! (`engine/core/src/transaction/client/read_validator.rs`).
//!
//! An age may be too low, which only costs a validation round, but must never be too high.
//!
//! Invariant: each time was read from the clock after the version's view was published. The time of the turn that
//! applies an entry would be too early, because other threads read the previous view until that turn ends.

use crate::message::command::transaction::Span;
use crate::message::leader_request::Page;
use floe_raft::{ClockMargins, Nanos, if_planted};

/// When there are this many samples, every second one is dropped, so older samples become sparser.
const SAMPLES_MAX: usize = 64;

/// The samples in a view's note are at least this old. Newer rows may be contended, and their reads must learn about
/// claims from the leader.
const NOTE_AGE_NS_MIN: Nanos = 50_000_000;

/// A few samples of a `History`, which are published with a view. They tell a transaction since when the older rows of
/// that view have been unchanged, without involving the leader's replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ViewNote {
    /// Versions and times, both ascending. The older samples let a long transaction read old rows without validation.
    samples: [(u64, Nanos); 4],
    last_delete: u64,
    margins: ClockMargins,
}

impl ViewNote {
    /// Returns a time on the leader's clock since which the row with this version, or the key's absence, has been
    /// unchanged. Returns `None` if it is too new.
    #[inline]
    pub fn unchanged_since(&self, version: Option<u64>) -> Option<Nanos> {
        let last_change = version.unwrap_or(self.last_delete);
        let first_covering = self.samples.iter().position(|(version, _)| *version >= last_change)?;
        Some(self.samples[first_covering].1)
    }

    /// Like [`ViewNote::unchanged_since`], but returns a duration up to `now` that holds on any other clock.
    #[inline]
    pub fn age_ns(&self, version: Option<u64>, now: Nanos) -> Option<Nanos> {
        let elapsed = now.saturating_sub(self.unchanged_since(version)?);
        if_planted!(Bug::ViewAgeWithoutMargin => return Some(elapsed));
        Some(self.margins.min_elapsed_on_other_clocks(elapsed))
    }

    /// Whether this note covers more rows than the other one.
    pub fn supersedes(&self, other: Option<Self>) -> bool {
        other.is_none_or(|other| self.newest_version() > other.newest_version())
    }

    fn newest_version(&self) -> u64 {
        let [.., (version, _)] = self.samples;
        version
    }
}

/// The recent history of one shard, within one term and one range epoch.
#[derive(Default)]
pub(super) struct History {
    /// Samples of version and time, both ascending.
    samples: Vec<(u64, Nanos)>,
    /// No version above this one has deleted a row.
    pub(super) last_delete: u64,
}

impl History {
    /// Records that all versions up to `version` had been applied by the time `at`.
    pub(super) fn record(&mut self, version: u64, at: Nanos) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples = self.samples.iter().copied().step_by(2).collect();
        }
        self.samples.push((version, at));
    }

    /// Called when a prepared part is written. It exists only as the hook for a planted bug.
    pub(super) fn on_resolved(&mut self, _version: u64) {
        if_planted!(Bug::AgeFromPrepare => if let Some(last) = self.samples.last_mut() { last.0 = _version });
    }

    /// Returns the note for a view of the current state.
    pub(super) fn note(&self, now: Nanos, margins: ClockMargins) -> Option<ViewNote> {
        let newest = self.samples.iter().rposition(|(_, at)| at + NOTE_AGE_NS_MIN <= now)?;
        // The first sample is never dropped, so in a busy shard the second is the oldest that covers most rows.
        let samples = [0, newest.min(1), newest.div_ceil(2), newest].map(|at| self.samples[at]);
        Some(ViewNote { samples, last_delete: self.last_delete, margins })
    }

    /// Returns a time since which all these pages have been unchanged, if one is known.
    pub(super) fn unchanged_since(&self, pages: &[Page]) -> Option<Nanos> {
        // A missing key or a range may have been changed by a delete, which leaves no version behind. Such a page
        // counts as no older than the shard's last delete.
        let has_gaps = |page: &Page| page.rows.is_empty() || matches!(page.covered, Span::Range(..));
        let depends_on_deletes = pages.iter().any(has_gaps);
        let floor = if depends_on_deletes { self.last_delete } else { 0 };
        let versions = pages.iter().flat_map(|page| &page.rows).map(|(_, version, _)| *version);
        let newest = versions.fold(floor, u64::max);
        // The first sample at or above that version gives an upper bound on when it was written.
        let first_covering = self.samples.partition_point(|(version, _)| *version < newest);
        self.samples.get(first_covering).map(|(_, at)| *at)
    }
}
