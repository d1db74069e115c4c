//! Assembles a node's shard map from its pages.
//!
//! Shards may split and merge between two pages, so a page may start before the requested key. It then replaces the
//! shards that it overlaps.

use super::error::LinkError;
use bytes::Bytes;
use floe_core::protocol::control::listing::{Page, span_of};
use floe_shard::Descriptor;

/// How many times the listing may step back because a page no longer lines up with the earlier ones.
const REWINDS_MAX: usize = 64;

/// The shards collected so far, from the first key on, without gaps or overlaps.
#[derive(Default)]
pub(super) struct MapPages {
    /// Each shard, with the node that leads it.
    pub(super) shards: Vec<(Descriptor, u64)>,
    rewinds: usize,
}

impl MapPages {
    /// The key at which the next page must start, or `None` if the map is complete.
    pub(super) fn next_key(&self) -> Option<Bytes> {
        let end = self.end();
        let is_complete = !self.shards.is_empty() && end.is_empty();
        if is_complete { None } else { Some(end) }
    }

    fn end(&self) -> Bytes {
        self.shards.last().map_or_else(Bytes::new, |(last, _)| last.range.end.clone())
    }

    /// Adds the page that was requested for [`MapPages::next_key`].
    pub(super) fn add(&mut self, page: &Page) -> Result<(), LinkError> {
        let shards = page.descriptors()?;
        let span = span_of(&shards)
            .filter(|span| span.contains(&self.end()))
            .ok_or(LinkError::UnexpectedResponse)?;
        self.shards.truncate(self.shards.partition_point(|(known, _)| known.range.end <= span.start));
        if self.end() == span.start {
            self.shards.extend(shards.into_iter().zip(page.shards.iter().map(|(_, leader)| *leader)));
            return Ok(());
        }
        // The page starts inside a shard of an earlier page, so that shard has changed too. It was removed above,
        // and is fetched again.
        self.rewinds += 1;
        if self.rewinds > REWINDS_MAX {
            return Err(LinkError::MapUnstable);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use floe_shard::{KeyRange, NodeId, pre_split};

    /// Lists a map in pages of two shards. `boundaries` has the map's boundaries at the time of each page.
    fn list(boundaries: impl Fn(usize) -> &'static str) -> Result<String, LinkError> {
        let mut map = MapPages::default();
        let mut pages = 0..;
        while let Some(key) = map.next_key() {
            let inner = boundaries(pages.next().unwrap()).split(' ');
            let ends = Vec::from_iter([""].into_iter().chain(inner).chain([""]));
            let ranges =
                ends.array_windows().map(|&[start, end]| KeyRange { start: start.into(), end: end.into() });
            let shard = |range| Descriptor { range, ..pre_split(&[NodeId(1)], 1, 1).remove(0) }.encode();
            let page = ranges.skip_while(|range| !range.contains(&key)).take(2);
            map.add(&Page { shards: page.map(|range| (shard(range).to_vec(), 1)).collect() })?;
        }
        let shards = Vec::from_iter(map.shards.into_iter().map(|(shard, _)| shard));
        assert_eq!(span_of(&shards), Some(KeyRange::all()));
        Ok(Vec::from_iter(shards[1..].iter().map(|shard| str::from_utf8(&shard.range.start).unwrap()))
            .join(" "))
    }

    #[test]
    fn map_listing_follows_splits_and_merges_between_pages() {
        for later in ["b d f h", "b d e f h", "b f h", "h", "b c f h", "a"] {
            assert_eq!(list(|page| if page == 0 { "b d f h" } else { later }).unwrap(), later);
        }
    }

    #[test]
    fn map_listing_fails_if_pages_never_line_up() {
        assert_matches!(list(|page| ["b d f", "a"][page % 2]), Err(LinkError::MapUnstable));
    }
}
