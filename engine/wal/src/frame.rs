//! Encodes and parses frames. A frame is one group commit, written with one aligned write. The crate's
//! documentation shows the layout.
//!
//! A record is encoded as soon as it is appended, because its entries may be borrowed. Its checksum depends on its
//! position in the file, which is not known yet. The driver therefore adds the checksums while it copies the frame
//! into an aligned buffer, and it may do that for frames in any order.
//!
//! Frames are also chained: each records the *link* of the previous one. A link can only cover what is known when
//! its frame is issued, so it is a checksum of the header without the two checksums that depend on the records.

use super::FrameSeq;
use super::layout::{all_zero, checksum, mix, put_u32, put_u64, u32_at, u64_at, xor_blocks};
use super::record::{self, Item, RECORD_HEAD, RecordFault};
use crate::Gather;
use crate::disk::{BLOCK, Recipe};
use floe_shard::ShardId;

/// The length of a frame's header. The records follow it directly.
pub const FRAME_HEAD: usize = 72;
const MAGIC: u32 = u32::from_le_bytes(*b"floe");
/// The frame ends with a parity block (`parity.rs`).
pub(super) const FLAG_PARITY: u32 = 1;
const LINK_AT: std::ops::Range<usize> = 8..68;
const _: () = assert!(FRAME_HEAD.is_multiple_of(8), "records must be aligned to 8 bytes");

/// The header of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The segment it was written to.
    pub segment: u64,
    /// Its sequence number.
    pub seq: FrameSeq,
    /// All frames up to this sequence number were durable when it was issued.
    pub durable: FrameSeq,
    /// The boot that wrote it.
    pub boot_epoch: u64,
    /// Segments below this id were no longer needed; they may be gone once this frame is durable.
    pub oldest: u64,
    /// Length of the records, without padding.
    pub body_bytes: u32,
    /// The number of records.
    pub records: u32,
    /// The limit K under which it was issued: `seq <= durable + K`.
    pub frames_in_flight: u32,
    /// Bit 0 says that it has a parity block. A version that does not know a set bit rejects the frame.
    pub flags: u32,
    /// The link of the previous frame. In a boot's first frame, that is the last frame of the earlier boots.
    pub previous: u32,
    /// Checksum of the records' checksums.
    pub records_crc: u32,
}

impl FrameHeader {
    /// Length of the frame in the file, padding and parity included.
    pub fn frame_bytes(&self) -> u64 {
        frame_bytes(self.body_bytes as usize, self.has_parity())
    }

    /// Whether the frame ends with a parity block.
    pub fn has_parity(&self) -> bool {
        self.flags & FLAG_PARITY != 0
    }

    /// Length of the frame without its parity.
    fn data_bytes(&self) -> usize {
        frame_bytes(self.body_bytes as usize, false) as usize
    }

    /// Whether this frame proves that the frame `earlier` had been durable, and so may have been acknowledged.
    pub(super) fn proves(&self, earlier: FrameSeq) -> bool {
        self.durable >= earlier || self.seq - earlier >= u64::from(self.frames_in_flight)
    }

    /// Returns this frame's link, which the next frame records as `previous`.
    pub fn link(&self, salt: u64, offset: u64) -> u32 {
        let mut bytes = [0; FRAME_HEAD];
        self.put(&mut bytes);
        checksum(mix(salt, offset), &bytes[LINK_AT])
    }

    fn put(&self, out: &mut [u8]) {
        put_u32(out, 0, MAGIC);
        put_u64(out, 8, self.segment);
        put_u64(out, 16, self.seq);
        put_u64(out, 24, self.durable);
        put_u64(out, 32, self.boot_epoch);
        put_u64(out, 40, self.oldest);
        put_u32(out, 48, self.body_bytes);
        put_u32(out, 52, self.records);
        put_u32(out, 56, self.frames_in_flight);
        put_u32(out, 60, self.flags);
        put_u32(out, 64, self.previous);
        put_u32(out, 68, self.records_crc);
    }
}

/// Length in the file of a frame with `body` bytes of records.
pub fn frame_bytes(body: usize, has_parity: bool) -> u64 {
    ((FRAME_HEAD + body).next_multiple_of(BLOCK) + usize::from(has_parity) * BLOCK) as u64
}

pub(super) fn record_seed(salt: u64, seq: FrameSeq, offset: u64) -> u64 {
    mix(mix(salt, seq), offset)
}

/// Parses the frame header at `offset` of the segment with this salt. Returns `None` if there is no valid one.
/// Never panics.
pub fn parse_frame_header(salt: u64, offset: u64, bytes: &[u8]) -> Option<FrameHeader> {
    if bytes.len() < FRAME_HEAD || u32_at(bytes, 0) != MAGIC {
        return None;
    }
    if u32_at(bytes, 4) != checksum(mix(salt, offset), &bytes[8..FRAME_HEAD]) {
        return None;
    }

    let header = FrameHeader {
        segment: u64_at(bytes, 8),
        seq: u64_at(bytes, 16),
        durable: u64_at(bytes, 24),
        boot_epoch: u64_at(bytes, 32),
        oldest: u64_at(bytes, 40),
        body_bytes: u32_at(bytes, 48),
        records: u32_at(bytes, 52),
        frames_in_flight: u32_at(bytes, 56),
        flags: u32_at(bytes, 60),
        previous: u32_at(bytes, 64),
        records_crc: u32_at(bytes, 68),
    };

    let records_max = header.body_bytes as usize / RECORD_HEAD;
    let is_valid = header.durable < header.seq
        && header.seq - header.durable <= u64::from(header.frames_in_flight)
        && header.records as usize <= records_max;
    is_valid.then_some(header)
}

/// Why a frame with a valid header cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameFault {
    /// What is wrong.
    pub fault: RecordFault,
    /// The shards named by the corrupt record and those after it, as far as they can be read.
    pub shards: Vec<ShardId>,
}

/// Parses the records of a frame, given all its bytes. Never panics.
///
/// # Errors
/// If any byte of the records or of the padding differs from what was written, or if a later version wrote the frame.
pub fn parse_frame(
    header: &FrameHeader,
    salt: u64,
    offset: u64,
    bytes: &[u8],
) -> Result<Vec<Item>, FrameFault> {
    parse_frame_for(|_| true, header, salt, offset, bytes)
}

/// Like [`parse_frame`], but may leave the `Entries` records of a shard empty unless it `has_base`. Their checksums are
/// still verified.
pub(super) fn parse_frame_for(
    has_base: impl Fn(ShardId) -> bool,
    header: &FrameHeader,
    salt: u64,
    offset: u64,
    bytes: &[u8],
) -> Result<Vec<Item>, FrameFault> {
    let body_end = FRAME_HEAD + header.body_bytes as usize;
    let corrupt = |reason, shards| Err(FrameFault { fault: RecordFault::Damaged(reason), shards });
    if bytes.len() as u64 != header.frame_bytes() {
        return corrupt("the file ends in the middle of a frame", Vec::new());
    }
    if header.flags & !FLAG_PARITY != 0 {
        let fault = RecordFault::Unknown(format!("frame flags {:#x}", header.flags));
        return Err(FrameFault { fault, shards: Vec::new() });
    }
    if !all_zero(&bytes[body_end..header.data_bytes()]) {
        return corrupt("a frame's padding is not zero", Vec::new());
    }

    let mut items = Vec::with_capacity(header.records as usize);
    let mut crcs = Vec::with_capacity(header.records as usize * 4);
    let mut at = FRAME_HEAD;
    // A reset in this frame gives its shard a base that the caller does not know of yet.
    let mut has_reset = false;
    while at < body_end {
        let seed = record_seed(salt, header.seq, offset + at as u64);
        let (item, crc, len) =
            record::parse_item_for(|shard| has_reset || has_base(shard), &bytes[at..body_end], seed)
                .map_err(|fault| FrameFault { fault, shards: claimed_shards(&bytes[at..body_end]) })?;
        has_reset |= matches!(item, Item::Reset(_));
        items.push(item);
        crcs.extend_from_slice(&crc.to_le_bytes());
        at += len;
    }

    // Each record may be valid by itself, so also check that together they are the ones that the header covers.
    if items.len() != header.records as usize || checksum(salt, &crcs) != header.records_crc {
        return corrupt("a frame's records do not match the count or checksum in its header", Vec::new());
    }
    Ok(items)
}

/// The maximum number of shards in a corruption report.
const SHARDS_NAMED_MAX: usize = 64;

/// Returns the shards named by a corrupt record and those after it, up to [`SHARDS_NAMED_MAX`]. Use this only for
/// reporting, because the bytes may be wrong.
pub(super) fn claimed_shards(mut bytes: &[u8]) -> Vec<ShardId> {
    let mut shards = Vec::new();
    while let Some(len) = record::claimed_len(bytes) {
        if let Some(shard) = record::claimed_shard(bytes)
            && !shards.contains(&shard)
            && shards.len() < SHARDS_NAMED_MAX
        {
            shards.push(shard);
        }
        bytes = &bytes[len..];
    }
    shards
}

/// An issued frame, which the driver encodes into its write buffer.
pub(super) struct FrameRecipe {
    pub header: FrameHeader,
    pub salt: u64,
    pub offset: u64,
    /// The records, without their checksums.
    pub body: Gather,
}

impl Recipe for FrameRecipe {
    fn len(&self) -> usize {
        self.header.frame_bytes() as usize
    }

    fn encode_into(&self, buffer: &mut [u8]) {
        assert_eq!(buffer.len(), self.len(), "the buffer must have the frame's length");
        let (buffer, parity) = buffer.split_at_mut(self.header.data_bytes());
        let mut at = FRAME_HEAD;
        let body_end = FRAME_HEAD + self.header.body_bytes as usize;
        self.body.copy_to(&mut buffer[at..body_end]);

        // Now that the position of each record is known, fill in its checksum.
        let mut crcs = Vec::with_capacity(self.header.records as usize * 4);
        while let Some(len) = record::claimed_len(&buffer[at..body_end]) {
            let seed = record_seed(self.salt, self.header.seq, self.offset + at as u64);
            crcs.extend_from_slice(&record::put_checksum(seed, &mut buffer[at..at + len]).to_le_bytes());
            at += len;
        }
        assert_eq!(at, body_end, "the encoded records must have their computed length");
        buffer[at..].fill(0);

        // The header comes last, because its checksum covers the checksum of the records.
        self.header.put(buffer);
        put_u32(buffer, 68, checksum(self.salt, &crcs));
        let crc = checksum(mix(self.salt, self.offset), &buffer[8..FRAME_HEAD]);
        put_u32(buffer, 4, crc);

        if self.header.has_parity() {
            xor_blocks(buffer, parity);
        }
    }
}
