//! [`Feed`] is the part of a watch that falls into one shard. It has one request in flight at a time.
//!
//! While some of its rows are not loaded, it alternates between loading a page and polling for changes. Otherwise,
//! during a long load, the first pages could fall below the floor of the shard's change buffer, and would have to
//! be loaded again.

use super::Cursor;
use bytes::Bytes;
use floe_raft::{Nanos, if_planted};
use floe_shard::KeyRange;
use floe_shard::transaction::Span;
use floe_shard::watch::{ChangesRequest, PIECES_MAX, WaitPolicy};

pub(super) struct Feed {
    pub range: KeyRange,
    /// Distinguishes this feed from earlier ones with the same first key.
    pub number: u64,
    /// Its loaded pieces include every write that was acknowledged before the stream started.
    pub is_fresh: bool,
    /// Its last poll returned little, so the next one may be a long poll, whose response is limited to a small
    /// size.
    pub may_long_poll: bool,
    /// In a watch without rows, a gap that is held back until its keys have a new position.
    pub pending_gap: Option<KeyRange>,
    /// The end of the last page. Loading continues from there and wraps around, because a slow consumer that always
    /// restarted at the lowest missing key would never reach the last keys.
    pub load_from: Bytes,
    /// The last response was a page, so a poll comes next.
    pub polls_next: bool,
    /// Since when its requests have been failing, and how many times.
    pub failing: Option<(Nanos, u32)>,
}

impl Feed {
    pub fn new(range: KeyRange, number: u64, is_fresh: bool) -> Self {
        Self {
            range,
            number,
            is_fresh,
            may_long_poll: true,
            pending_gap: None,
            load_from: Bytes::new(),
            polls_next: true,
            failing: None,
        }
    }

    /// Whether this feed still delays `CaughtUp`.
    pub fn is_behind(&self, cursor: &Cursor) -> bool {
        !self.is_fresh
            || self.pending_gap.is_some()
            || cursor.within(&self.range).iter().any(|(_, version)| version.is_none())
    }

    /// Returns the next request, and the keys that it covers.
    pub fn request(
        &self,
        cursor: &Cursor,
        with_rows: bool,
        wait_policy: WaitPolicy,
    ) -> (KeyRange, ChangesRequest) {
        let all = cursor.within(&self.range);
        let mut unloaded =
            all.iter().filter(|(_, version)| version.is_none()).map(|(range, _)| range.clone());
        let rest = KeyRange { start: self.load_from.clone(), end: Bytes::new() };
        let mut after_last_page = unloaded.clone().find_map(|range| Span::from(range).clip(&rest));
        if_planted!(Bug::PagesFromLowestKey if after_last_page.is_some() => after_last_page = None);
        let next_page = after_last_page.or_else(|| unloaded.next());
        let loaded = all.iter().filter_map(|(range, version)| Some((Span::from(range.clone()), (*version)?)));
        let pieces = Vec::from_iter(loaded.take(PIECES_MAX));

        // A gap that is held back comes first. Otherwise pages alternate with polls, once a piece is loaded.
        let must_poll = self.polls_next && with_rows && !pieces.is_empty();
        let to_load = match &self.pending_gap {
            Some(gap) => Some(gap.clone()),
            None if must_poll => None,
            None => next_page,
        };
        if let Some(range) = to_load {
            return (range.clone(), ChangesRequest::Load { span: range.into(), with_rows, wait_policy });
        }

        // A poll with the maximum number of pieces covers the keys only up to the last of them.
        let end = pieces.get(PIECES_MAX - 1).map_or(self.range.end.clone(), |(last, _)| last.to_range().end);
        let polled = KeyRange { start: self.range.start.clone(), end };
        (polled, ChangesRequest::Poll { pieces, wait_policy })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_resumes_after_the_last_page_and_wraps_around() {
        let feed = Feed { load_from: "m".into(), polls_next: false, ..Feed::new(KeyRange::all(), 1, true) };
        let mut cursor = Cursor::new(KeyRange::all());
        for (start, end) in [("m", ""), ("", "m")] {
            let range = feed.request(&cursor, true, WaitPolicy::None).0;
            assert_eq!(range, KeyRange { start: start.into(), end: end.into() });
            cursor.set(&range, Some(7));
        }
    }

    #[test]
    #[cfg(feature = "planted")]
    fn planted_pages_from_lowest_key_is_found() {
        use floe_raft::Bug;
        Bug::plant(Some(Bug::PagesFromLowestKey));
        assert!(std::panic::catch_unwind(loading_resumes_after_the_last_page_and_wraps_around).is_err());
    }
}
