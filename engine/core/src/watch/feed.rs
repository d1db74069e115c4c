//! [`Feed`]: the part of a watch that lies in one shard. It has one request under way at a time. While rows are lacking
//! it loads and polls in turn, so that loaded pieces don't fall below the floor.

use super::Cursor;
use bytes::Bytes;
use floe_raft::{Bug, Nanos};
use floe_shard::KeyRange;
use floe_shard::changes::{ChangesRequest, PIECES_MAX, Patience};
use floe_shard::transaction::Span;

pub(super) struct Feed {
    pub range: KeyRange,
    /// Tells it from earlier feeds with the same first key.
    pub number: u64,
    /// Its loaded pieces have all that was acknowledged before the stream began.
    pub is_fresh: bool,
    /// Its last poll has brought little, so the next one may park.
    pub may_park: bool,
    /// A gap that is yielded once its keys have a new position, in a watch without rows.
    pub lost: Option<KeyRange>,
    /// The end of the last page. Loading goes on from there and wraps round, or a slow consumer never sees the last
    /// keys.
    pub load_from: Bytes,
    pub polls_next: bool,
    /// Since when its requests fail, and how often they have.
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

    /// Whether it holds `CaughtUp` back.
    pub fn is_behind(&self, cursor: &Cursor) -> bool {
        !self.is_fresh
            || self.lost.is_some()
            || cursor.within(&self.range).iter().any(|(_, version)| version.is_none())
    }

    /// The next request, and the keys that it is about.
    pub fn request(
        &self,
        cursor: &Cursor,
        with_rows: bool,
        patience: Patience,
    ) -> (KeyRange, ChangesRequest) {
        let all = cursor.within(&self.range);
        let mut lacking = all.iter().filter(|(_, version)| version.is_none()).map(|(range, _)| range.clone());
        let rest = KeyRange { start: self.load_from.clone(), end: Bytes::new() };
        let further = lacking.clone().find_map(|range| Span::from(range).clip(&rest));
        let next = further.filter(|_| !Bug::PagesFromLowestKey.is_planted()).or_else(|| lacking.next());
        let loaded = all.iter().filter_map(|(range, version)| Some((Span::from(range.clone()), (*version)?)));
        let pieces = Vec::from_iter(loaded.take(PIECES_MAX));
        match self.lost.clone().or(next.filter(|_| pieces.is_empty() || !self.polls_next || !with_rows)) {
            Some(range) => (range.clone(), ChangesRequest::Load { span: range.into(), with_rows, patience }),
            None => {
                let end = pieces
                    .get(PIECES_MAX - 1)
                    .map_or(self.range.end.clone(), |(last, _)| last.to_range().end);
                (KeyRange { start: self.range.start.clone(), end }, ChangesRequest::Poll { pieces, patience })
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
            let range = feed.request(&cursor, true, Patience::None).0;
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
