//! [`Feed`] is the part of a watch that falls into one shard. It has one request in flight at a time.
//!
//! While some of its rows are not loaded, it alternates between loading a page and polling for changes. Otherwise,
//! during a long load, the first pages could fall below the floor of the shard's change buffer, and would have to
//! be loaded again.

use super::Cursor;
use bytes::Bytes;
use floe_raft::{Bug, Nanos};
use floe_shard::KeyRange;
use floe_shard::changes::{ChangesRequest, PIECES_MAX, WaitPolicy};
use floe_shard::transaction::Span;

pub(super) struct Feed {
    pub range: KeyRange,
    /// Distinguishes this feed from earlier ones with the same first key.
    pub number: u64,
    /// Its loaded pieces include every write that was acknowledged before the stream started.
    pub is_fresh: bool,
    /// Its last poll returned little, so the next one may be a long poll, whose response is limited to a small
    /// size.
    pub may_park: bool,
    /// In a watch without rows, a gap that is held back until its keys have a new position.
    pub lost: Option<KeyRange>,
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
            may_park: true,
            lost: None,
            load_from: Bytes::new(),
            polls_next: true,
            failing: None,
        }
    }

    /// Whether this feed still delays `CaughtUp`.
    pub fn is_behind(&self, cursor: &Cursor) -> bool {
        !self.is_fresh
            || self.lost.is_some()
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
        let mut lacking = all.iter().filter(|(_, version)| version.is_none()).map(|(range, _)| range.clone());
        let rest = KeyRange { start: self.load_from.clone(), end: Bytes::new() };
        let further = lacking.clone().find_map(|range| Span::from(range).clip(&rest));
        let next = further.filter(|_| !Bug::PagesFromLowestKey.is_planted()).or_else(|| lacking.next());
        let loaded = all.iter().filter_map(|(range, version)| Some((Span::from(range.clone()), (*version)?)));
        let pieces = Vec::from_iter(loaded.take(PIECES_MAX));
        match self.lost.clone().or(next.filter(|_| pieces.is_empty() || !self.polls_next || !with_rows)) {
            Some(range) => {
                (range.clone(), ChangesRequest::Load { span: range.into(), with_rows, wait_policy })
            }
            None => {
                let end = pieces
                    .get(PIECES_MAX - 1)
                    .map_or(self.range.end.clone(), |(last, _)| last.to_range().end);
                (
                    KeyRange { start: self.range.start.clone(), end },
                    ChangesRequest::Poll { pieces, wait_policy },
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_gap_loading_goes_on_from_the_last_page_and_wraps_round() {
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
    fn its_planted_bug_fails_that_test() {
        Bug::plant(Some(Bug::PagesFromLowestKey));
        assert!(
            std::panic::catch_unwind(after_a_gap_loading_goes_on_from_the_last_page_and_wraps_round).is_err()
        );
    }
}
