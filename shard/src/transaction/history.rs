//! [`History`]: by when a leader had applied which version. It tells for how long a page has been unchanged.
//!
//! Invariant: a time in it was read from the clock after the version's view was published. The time of the turn that
//! applies an entry would be too early, since callers read the former view until that turn ends.

use super::request::Page;
use super::span::Span;
use floe_raft::{Bug, Nanos, if_planted};

/// With more notes every second one goes, so old ones lie ever further apart.
const NOTES_MAX: usize = 64;

/// The recent past of one shard, within one term and one range epoch.
#[derive(Default)]
pub(super) struct History {
    /// Versions and times. Both ascend.
    notes: Vec<(u64, Nanos)>,
    /// No later version has deleted a row.
    pub(super) last_delete: u64,
}

impl History {
    /// All up to this version was applied by that time.
    pub(super) fn note(&mut self, version: u64, at: Nanos) {
        if self.notes.len() == NOTES_MAX {
            self.notes = self.notes.iter().copied().step_by(2).collect();
        }
        self.notes.push((version, at));
    }

    /// A prepared part was written with this version.
    pub(super) fn on_resolved(&mut self, _version: u64) {
        if_planted!(Bug::AgeFromPrepare => self.notes.last_mut().into_iter().for_each(|it| it.0 = _version));
    }

    /// Since when all these pages have been as they are, if that is known.
    pub(super) fn unchanged_since(&self, pages: &[Page]) -> Option<Nanos> {
        let has_gaps = |page: &Page| page.rows.is_empty() || matches!(page.covered, Span::Range(..));
        let deleted = pages.iter().any(has_gaps) && !Bug::AgeIgnoresDeletes.is_planted();
        let versions = pages.iter().flat_map(|page| &page.rows).map(|(_, version, _)| *version);
        let newest = versions.fold(if deleted { self.last_delete } else { 0 }, u64::max);
        self.notes.get(self.notes.partition_point(|(version, _)| *version < newest)).map(|(_, at)| *at)
    }
}
