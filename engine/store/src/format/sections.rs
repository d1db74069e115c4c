//! The container format of SSTables, and of the table lists of releases up to 0.3.0: named sections, followed by a
//! table of contents and a trailer.
//!
//! ```text
//! sections | "TOC!" | count u32 | count x { offset u64, length u64, name's length u16, name }
//!          | "SFA!" 1 0 | XXH3-128 from "TOC!" on | offset of "TOC!" u64 | its length u64
//! ```

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_128;

use super::FileSpan;

const TRAILER_MAGIC: &[u8] = b"SFA!\x01\0";
pub(crate) const TRAILER_BYTES: u64 = 38;
/// A limit on the table of contents, far above what any valid file needs.
const CONTENTS_BYTES_MAX: u64 = 4096;

/// Encodes the table of contents and the trailer for sections with these names and lengths.
pub(crate) fn encode_footer<'a>(sections: impl ExactSizeIterator<Item = (&'a str, u64)>) -> Vec<u8> {
    let mut contents = b"TOC!".to_vec();
    let mut offset = 0;
    contents.put_u32_le(sections.len() as u32);
    for (name, len) in sections {
        contents.put_u64_le(offset);
        contents.put_u64_le(len);
        contents.put_u16_le(name.len() as u16);
        contents.put_slice(name.as_bytes());
        offset += len;
    }
    let span = [offset, contents.len() as u64].map(u64::to_le_bytes);
    [&contents, TRAILER_MAGIC, &xxh3_128(&contents).to_le_bytes(), span.as_flattened()].concat()
}

/// Decodes a trailer that starts at offset `end`. Returns the position and the checksum of the table of contents.
pub(crate) fn decode_trailer(trailer: &[u8], end: u64) -> Option<(FileSpan, u128)> {
    let mut trailer = trailer.strip_prefix(TRAILER_MAGIC)?;
    let checksum = trailer.get_u128_le();
    let offset = trailer.get_u64_le();
    let len = end.checked_sub(offset)?;
    (len <= CONTENTS_BYTES_MAX).then_some((FileSpan { offset, len }, checksum))
}

pub(crate) fn find(contents: &[u8], name: &str) -> Option<FileSpan> {
    let mut entries = contents.get(8..)?;
    loop {
        let offset = entries.try_get_u64_le().ok()?;
        let len = entries.try_get_u64_le().ok()?;
        let name_len = usize::from(entries.try_get_u16_le().ok()?);
        if entries.split_off(..name_len)? == name.as_bytes() {
            return offset.checked_add(len).map(|_| FileSpan { offset, len });
        }
    }
}
