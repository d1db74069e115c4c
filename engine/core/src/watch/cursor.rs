//! [`Cursor`] is the position of a watch. It divides the range into *pieces*, each with the version up to which the
//! consumer has its changes. It names keys rather than shards, so it stays valid when shards split or move.
//!
//! In its text form, all fields are hexadecimal. A piece without a version has not been loaded yet.
//!
//! ```text
//! floe1.origin.end.start-version.start-version.CRC-64 of everything before this dot
//! ```

use bytes::Bytes;
use floe_os::sys::crc64;
use floe_shard::KeyRange;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::str::FromStr;

const MAGIC: &str = "floe1.";

/// The position of a watch.
///
/// Save its text form together with your own state, and pass the parsed cursor to `Watch::resume` to continue. It
/// stays valid across restarts, splits and moves. Its size grows with the number of shards in the range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The cluster's identity, or 0 before the first response.
    pub(super) origin: u128,
    pub(super) range: KeyRange,
    /// The version of each piece, by its first key. Each piece extends to the next, and adjacent pieces have
    /// different versions.
    pieces: BTreeMap<Bytes, Option<u64>>,
}

/// The reason why a string is not a valid [`Cursor`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cursor {0}; watch without it to reload all rows")]
#[non_exhaustive]
pub struct BadCursor(&'static str);

fn bounds(range: &KeyRange) -> (std::ops::Bound<&Bytes>, std::ops::Bound<&Bytes>) {
    (Included(&range.start), if range.end.is_empty() { Unbounded } else { Excluded(&range.end) })
}

impl Cursor {
    pub(super) fn new(range: KeyRange) -> Self {
        Self { origin: 0, pieces: [(range.start.clone(), None)].into(), range }
    }

    fn at(&self, key: &Bytes) -> Option<u64> {
        *self.pieces.range::<Bytes, _>(..=key).next_back()?.1
    }

    /// Returns the pieces that overlap `range`, clipped to it.
    pub(super) fn within(&self, range: &KeyRange) -> Vec<(KeyRange, Option<u64>)> {
        let mut all = Vec::new();
        let mut start = range.start.clone();
        let mut version = self.at(&range.start);
        for (next_start, next_version) in self.pieces.range::<Bytes, _>(bounds(range)) {
            if *next_start > range.start {
                all.push((KeyRange { start, end: next_start.clone() }, version));
                start = next_start.clone();
                version = *next_version;
            }
        }
        all.push((KeyRange { start, end: range.end.clone() }, version));
        all
    }

    /// Sets the version of a part of the range, merging it with equal neighbours. `None` marks it as not loaded.
    pub(super) fn set(&mut self, range: &KeyRange, version: Option<u64>) {
        // The keys after the range keep their version, so they need a piece of their own unless it is the same.
        if range.end != self.range.end {
            match self.at(&range.end) {
                after if after == version => self.pieces.remove(&range.end),
                after => self.pieces.insert(range.end.clone(), after),
            };
        }
        self.pieces.extract_if(bounds(range), |_, _| true).for_each(drop);
        if range.start == self.range.start || self.at(&range.start) != version {
            self.pieces.insert(range.start.clone(), version);
        }
        debug_assert_eq!(
            self.pieces.keys().next(),
            Some(&self.range.start),
            "the pieces must cover the range"
        );
    }

    /// Raises the loaded pieces in a range to `version`. Returns whether any has changed.
    pub(super) fn raise(&mut self, range: &KeyRange, version: u64) -> bool {
        let mut lower = self.within(range);
        lower.retain(|(_, own)| own.is_some_and(|own| own < version));
        for (piece, _) in &lower {
            self.set(piece, Some(version));
        }
        !lower.is_empty()
    }

    fn parse(body: &str) -> Option<Self> {
        let key = |text: &str| -> Option<Bytes> {
            (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok()).collect()
        };
        let mut fields = body.strip_prefix(MAGIC)?.split('.');
        let origin = u128::from_str_radix(fields.next()?, 16).ok()?;
        let end = key(fields.next()?)?;
        let piece = |text: &str| {
            text.split_once('-')
                .and_then(|(start, version)| Some((key(start)?, u64::from_str_radix(version, 16).ok())))
        };
        let pieces: BTreeMap<_, _> = fields.map(piece).collect::<Option<_>>()?;
        let range = KeyRange { start: pieces.keys().next()?.clone(), end };
        let fits =
            pieces.iter().all(|(start, version)| range.contains(start) && (origin > 0 || version.is_none()));
        fits.then_some(Self { origin, range, pieces })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut body = format!("{MAGIC}{:x}.{:x}", self.origin, self.range.end);
        for (start, version) in &self.pieces {
            body +=
                &version.map_or_else(|| format!(".{start:x}-"), |version| format!(".{start:x}-{version:x}"));
        }
        write!(f, "{body}.{:016x}", crc64(body.as_bytes()))
    }
}

impl FromStr for Cursor {
    type Err = BadCursor;

    /// Parses a cursor, ignoring surrounding white space and a byte order mark.
    fn from_str(text: &str) -> Result<Self, BadCursor> {
        match text.trim_start_matches('\u{feff}').trim() {
            "" => Err(BadCursor("is empty")),
            text if !text.starts_with(MAGIC) => {
                Err(BadCursor("doesn't begin with `floe1.`, so it is corrupt or from a later release"))
            }
            // Formatting the result again verifies both the checksum and the order of the pieces.
            text => text
                .rsplit_once('.')
                .and_then(|(body, _)| Self::parse(body))
                .filter(|cursor| cursor.to_string() == text)
                .ok_or(BadCursor("is corrupt")),
        }
    }
}
