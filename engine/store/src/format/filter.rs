//! One partition of an SSTable's Bloom filter.
//!
//! ```text
//! "LSM" 3 | layout u8 | n u8 | bits u64 | probes u64 | n x prefix length u16
//! if the layout has bit 7 set: marker byte u8 | its distance u8
//! the bits, highest of a byte first
//! ```
//!
//! Besides the keys, the filter contains their prefixes of each listed length, if the key is at least that long and the
//! prefix has the marker (`prefixes.rs`). The lengths are ascending. A table may have no lengths, or no marker.

use bytes::{Buf, BufMut};
pub(crate) use xxhash_rust::xxh3::xxh3_64 as hash_of;

use super::MAGIC;
use super::prefixes::{Marker, PrefixRule, hash_of_prefix};

/// This gives a false positive rate of about 1 %.
const BITS_PER_KEY: usize = 10;
const PROBES: u64 = 6;
const HAS_MARKER: u8 = 1 << 7;
const LINE_BYTES: usize = 64;
const LINE_BITS: u64 = 8 * LINE_BYTES as u64;
/// The maximum number of keys per partition. Their bits take 4 KiB.
pub(super) const KEYS_MAX: usize = 3276;

/// How the bits of one key are distributed.
#[derive(Clone, Copy)]
enum FilterLayout {
    /// Across the whole partition. Only old SSTables have this layout.
    Spread = 0,
    /// Within one CPU cache line (a blocked Bloom filter).
    OneLine = 2,
}

impl FilterLayout {
    /// Calls `visitor` with the byte offset and mask of each bit of a key, until it returns false. Returns whether all
    /// calls returned true.
    #[inline]
    fn all_bits(self, hash: u64, bits: u64, probes: u64, mut visitor: impl FnMut(usize, u8) -> bool) -> bool {
        let mut visitor = |bit: u64| visitor((bit / 8) as usize, 0x80 >> (bit % 8));
        match self {
            Self::Spread => {
                let mut at = hash;
                let mut stride = (hash >> 32).wrapping_mul(0x517C_C1B7_2722_0A95);
                (1..probes + 1).all(|probe| {
                    let bit = at % bits;
                    at = at.wrapping_add(stride);
                    stride = stride.wrapping_mul(probe);
                    visitor(bit)
                })
            }
            Self::OneLine => {
                // The hash's upper half selects the line, and each probe uses nine bits to select one of the line's
                // 512.
                let line = ((hash >> 32) * (bits / LINE_BITS)) >> 32;
                (0..PROBES).all(|probe| visitor(line * LINE_BITS + (hash >> (9 * probe)) % LINE_BITS))
            }
        }
    }
}

/// Encodes a partition with these keys and prefixes.
pub(super) fn encode(hashes: &[u64], prefixes: &PrefixRule) -> Vec<u8> {
    debug_assert!(
        prefixes.lens.is_sorted() && prefixes.lens.len() <= u8::MAX.into(),
        "invalid prefix lengths {:?}",
        prefixes.lens
    );
    let bits = ((hashes.len() * BITS_PER_KEY) as u64).next_multiple_of(LINE_BITS);
    let marker_flag = if prefixes.marker.is_some() { HAS_MARKER } else { 0 };
    let kind = [FilterLayout::OneLine as u8 | marker_flag, prefixes.lens.len() as u8];
    let mut out = [&MAGIC[..], &kind, &bits.to_le_bytes(), &PROBES.to_le_bytes()].concat();
    for &len in &prefixes.lens {
        out.put_u16_le(len);
    }
    if let Some(Marker { byte, distance }) = prefixes.marker {
        out.extend([byte, distance]);
    }
    let start = out.len();
    out.put_bytes(0, bits as usize / 8);
    let mut set = |byte: usize, mask| {
        out[start + byte] |= mask;
        true
    };
    for &hash in hashes {
        FilterLayout::OneLine.all_bits(hash, bits, PROBES, &mut set);
    }
    out
}

#[repr(align(64))]
#[derive(Clone)]
struct CacheLine([u8; LINE_BYTES]);

pub(crate) struct Filter {
    lines: Box<[CacheLine]>,
    layout: FilterLayout,
    bits: u64,
    probes: u64,
    prefixes: PrefixRule,
}

impl Filter {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut bytes = bytes.strip_prefix(MAGIC)?;
        let layout = bytes.try_get_u8().ok()?;
        let prefix_count = bytes.try_get_u8().ok()?;
        let bits = bytes.try_get_u64_le().ok()?;
        let probes = bytes.try_get_u64_le().ok()?;
        let lens = (0..prefix_count).map(|_| bytes.try_get_u16_le().ok()).collect::<Option<_>>()?;
        let marker = match layout & HAS_MARKER {
            0 => None,
            _ => Some(Marker { byte: bytes.try_get_u8().ok()?, distance: bytes.try_get_u8().ok()? }),
        };
        let layout = [FilterLayout::Spread, FilterLayout::OneLine]
            .into_iter()
            .find(|known| *known as u8 == layout & !HAS_MARKER)?;
        let mut lines = vec![CacheLine([0; LINE_BYTES]); bytes.len().div_ceil(LINE_BYTES)].into_boxed_slice();
        for (line, chunk) in lines.iter_mut().zip(bytes.chunks(LINE_BYTES)) {
            line.0[..chunk.len()].copy_from_slice(chunk);
        }
        if bits == 0 || bits > 8 * bytes.len() as u64 {
            return None;
        }
        Some(Self { lines, layout, bits, probes, prefixes: PrefixRule { lens, marker } })
    }

    pub(crate) fn may_have(&self, hash: u64) -> bool {
        let is_set = |byte: usize, mask: u8| self.lines[byte / LINE_BYTES].0[byte % LINE_BYTES] & mask != 0;
        self.layout.all_bits(hash, self.bits, self.probes, is_set)
    }

    /// Whether a key that starts with `prefix` may be among this partition's keys.
    pub(crate) fn may_have_prefix(&self, prefix: &[u8]) -> bool {
        // Such a key also starts with every shorter part of `prefix`, and the longest part says the most.
        let known = self.prefixes.select(prefix).next_back();
        floe_raft::if_planted!(Bug::PrefixHashedWrongly if known.is_some() => return self.may_have(!hash_of_prefix(prefix)));
        known.is_none_or(|known| self.may_have(hash_of_prefix(known)))
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.lines)
    }
}
