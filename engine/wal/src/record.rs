//! Encodes and parses the records in a frame. Each belongs either to one replica or to the stream as a whole.
//!
//! The documentation of [`super`] shows the layout. Each record has its own checksum, seeded with its position, so
//! it can be read and verified by itself. Parsing never panics, and its allocations are bounded by the size of its
//! input.

use super::layout::{aligned, checksum, put_u32, put_u64, u32_at, u64_at};
use super::{Record, ShardState};
use crate::Gather;
use bytes::Bytes;
use floe_raft::{Entries, Entry, EntryKind, HardState, Mark, ReplicaId};
use floe_shard::ShardId;

/// The length of a record's fixed header.
pub const RECORD_HEAD: usize = 48;
/// Length of one row of an entry table.
pub const TABLE_ROW: usize = 16;
/// The highest index that a record may contain. No log gets this long, and adding to such an index cannot overflow.
pub(super) const INDEX_MAX: u64 = u64::MAX / 2;
const RESET_FIXED_BYTES: usize = 80;
/// Bytes of a tombstone.
pub(super) const TOMBSTONE_BYTES: u64 = RECORD_HEAD as u64 + 8;
const MUST_UNDERSTAND: u8 = 1;
/// A payload of at least this size is shared until its frame is issued. A smaller one is copied twice: when it is
/// appended, and when the frame is issued.
const SHARED_BYTES_MIN: usize = 512;

/// Kind numbers; part of the format. 7 and 9 are reserved.
mod kind {
    pub const ENTRIES: u8 = 1;
    pub const HARD_STATE: u8 = 2;
    pub const TRUNCATE_PREFIX: u8 = 3;
    pub const SNAPSHOT_INSTALL: u8 = 4;
    pub const SHARD_RESET: u8 = 5;
    pub const SHARD_TOMBSTONE: u8 = 6;
    pub const PROMISE: u8 = 8;
    pub const SEAL: u8 = 10;
    pub const SNAPSHOT_RESET: u8 = 11;
}

/// One record as it is stored in a frame: a caller's record, one part of a shard's complete state, or the writer's
/// own seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// Any record but a reset.
    Record(Record),
    /// One part of a `ShardReset`. It has no effect until the last part has been read.
    Reset(Box<ResetPart>),
    /// Everything before it in the stream is durable.
    Seal,
    /// A record that a later version wrote and marked as safe to skip.
    Skipped,
}

impl Item {
    /// Returns the name of the item's kind in the format.
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::Record(record) => record.kind_name(),
            Self::Reset(part) if part.snapshot.is_empty() => "ShardReset",
            Self::Reset(_) => "SnapshotReset",
            Self::Seal => "Seal",
            Self::Skipped => "of a later version",
        }
    }
}

/// One part of a reset. Part 0 holds the descriptor and the snapshot; all parts repeat the fixed fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResetPart {
    /// The fixed fields, and this part's share of the entries.
    pub state: ShardState,
    /// The snapshot of a `SnapshotReset`, and otherwise empty.
    pub snapshot: Bytes,
    /// The reset's id. All of its parts have the same one, and the shard's other resets have others.
    pub id: u64,
    /// The part's number, counted from 0.
    pub part: u32,
    /// Whether the reset is complete with this part.
    pub last: bool,
}

/// Why a record can't be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordFault {
    /// The record's bytes aren't those that were written.
    Damaged(&'static str),
    /// The record is intact, but a later version wrote it, and this version must not skip it.
    Unknown(String),
}

use RecordFault::Damaged;

/// Length of the entries of a record: table and payloads, each padded to 8.
pub(super) fn entries_len(entries: &[Entry]) -> usize {
    entries.iter().map(entry_len).sum()
}

/// Bytes of one entry in a record.
pub(super) fn entry_len(entry: &Entry) -> usize {
    TABLE_ROW + aligned(entry.data.len())
}

/// Length of a record, a multiple of 8.
pub fn item_len(item: &Item) -> usize {
    RECORD_HEAD
        + match item {
            Item::Record(Record::Entries { entries, .. }) => entries_len(entries),
            Item::Record(Record::SnapshotInstall { descriptor, .. }) => 16 + aligned(descriptor.len()),
            Item::Reset(part) => {
                let payloads = aligned(part.state.descriptor.len()) + aligned(part.snapshot.len());
                RESET_FIXED_BYTES + payloads + entries_len(&part.state.entries)
            }
            Item::Record(
                Record::HardState { .. }
                | Record::TruncatePrefix { .. }
                | Record::ShardTombstone { .. }
                | Record::Promise { .. },
            ) => 8,
            Item::Seal => 0,
            Item::Record(Record::ShardReset(_) | Record::SnapshotReset(..)) | Item::Skipped => {
                unreachable!("{item:?} is never written")
            }
        }
}

/// Bytes of a shard's reset without its snapshot and its entries.
pub(super) fn bare_reset_len(state: &ShardState) -> usize {
    RECORD_HEAD + RESET_FIXED_BYTES + aligned(state.descriptor.len())
}

/// Writes a record into exactly [`item_len`] bytes and returns its checksum.
pub fn encode_item(item: &Item, seed: u64, out: &mut [u8]) -> u32 {
    let mut record = Gather::default();
    put_item(item, &mut record);
    record.copy_to(out);
    put_checksum(seed, out)
}

/// Writes the checksum into an encoded record, and returns it.
pub(super) fn put_checksum(seed: u64, record: &mut [u8]) -> u32 {
    let crc = checksum(seed, &record[4..]);
    put_u32(record, 0, crc);
    crc
}

/// Encodes a record, except for its checksum.
pub(super) fn put_item(item: &Item, out: &mut Gather) {
    let len = item_len(item);
    match item {
        Item::Record(record) => put_record(record, len, out),
        Item::Reset(part) => put_reset(part, len, out),
        Item::Seal => RecordHeader::of_stream(kind::SEAL).put(len, out),
        Item::Skipped => unreachable!("a skipped record is never written"),
    }
}

/// [`put_item`] for a [`Record::Entries`] of `len` bytes.
#[inline(always)]
pub(super) fn put_entries_record(
    shard: ShardId,
    replica: ReplicaId,
    entries: Entries<'_>,
    len: usize,
    out: &mut Gather,
) {
    let (Some(first), Some(last)) = (entries.iter().next(), entries.iter().next_back()) else {
        panic!("{shard}: an entries record is empty");
    };
    let mark = Mark::new(last.mark.term, first.mark.index);
    RecordHeader { count: entries.len() as u32, ..RecordHeader::of(kind::ENTRIES, shard, replica, mark) }
        .put(len, out);
    put_entries(entries, out);
}

struct RecordHeader {
    kind: u8,
    count: u32,
    shard: ShardId,
    replica: u64,
    mark: Mark,
}

impl RecordHeader {
    fn of_stream(kind: u8) -> Self {
        Self { kind, count: 0, shard: ShardId(0), replica: 0, mark: Mark::ZERO }
    }

    fn of(kind: u8, shard: ShardId, replica: ReplicaId, mark: Mark) -> Self {
        Self { kind, count: 0, shard, replica: replica.get(), mark }
    }

    /// Writes the header of a record of `len` bytes.
    fn put(self, len: usize, out: &mut Gather) {
        let mut head = [0; RECORD_HEAD];
        head[4] = self.kind;
        head[5] = MUST_UNDERSTAND;
        put_u32(&mut head, 8, u32::try_from(len).expect("a record is at most 17 MiB long"));
        put_u32(&mut head, 12, self.count);
        put_u64(&mut head, 16, self.shard.0);
        put_u64(&mut head, 24, self.replica);
        put_u64(&mut head, 32, self.mark.index);
        put_u64(&mut head, 40, self.mark.term);
        out.put(&head);
    }
}

fn put_record(record: &Record, len: usize, out: &mut Gather) {
    let (head, number) = match record {
        Record::Entries { shard, replica, entries } => {
            return put_entries_record(*shard, *replica, Entries::of(entries), len, out);
        }
        Record::HardState { shard, replica, state } => {
            let head =
                RecordHeader::of(kind::HARD_STATE, *shard, *replica, Mark::new(state.term, state.commit));
            (head, state.vote.map_or(0, ReplicaId::get))
        }
        Record::TruncatePrefix { shard, replica, flushed, generation } => {
            (RecordHeader::of(kind::TRUNCATE_PREFIX, *shard, *replica, *flushed), *generation)
        }
        Record::SnapshotInstall { shard, replica, mark, generation, .. } => {
            (RecordHeader::of(kind::SNAPSHOT_INSTALL, *shard, *replica, *mark), *generation)
        }
        Record::ShardTombstone { shard, lowest_replica } => (
            RecordHeader { shard: *shard, ..RecordHeader::of_stream(kind::SHARD_TOMBSTONE) },
            *lowest_replica,
        ),
        Record::Promise { largest_ns } => (RecordHeader::of_stream(kind::PROMISE), *largest_ns),
        Record::ShardReset(_) | Record::SnapshotReset(..) => unreachable!("a reset is written in parts"),
    };
    head.put(len, out);
    out.put(&number.to_le_bytes());
    if let Record::SnapshotInstall { descriptor, keep_suffix, .. } = record {
        out.put(&u32::from(*keep_suffix).to_le_bytes());
        out.put(&(descriptor.len() as u32).to_le_bytes());
        out.put_payload(descriptor, SHARED_BYTES_MIN);
    }
}

fn put_reset(part: &ResetPart, len: usize, out: &mut Gather) {
    let state = &part.state;
    let count = state.entries.len() as u32;
    let kind = if part.snapshot.is_empty() { kind::SHARD_RESET } else { kind::SNAPSHOT_RESET };
    RecordHeader { count, ..RecordHeader::of(kind, state.shard, state.replica, state.flushed) }.put(len, out);
    let body = &mut [0; RESET_FIXED_BYTES];
    put_u64(body, 0, part.id);
    put_u32(body, 8, part.part);
    put_u32(body, 12, u32::from(part.last));
    put_u64(body, 16, state.generation);
    put_u64(body, 24, state.home_epoch);
    put_u64(body, 32, state.hard_state.term);
    put_u64(body, 40, state.hard_state.vote.map_or(0, ReplicaId::get));
    put_u64(body, 48, state.hard_state.commit);
    put_u64(body, 56, state.lowest_replica);
    put_u64(body, 64, state.entries.first().map_or(0, |entry| entry.mark.index));
    put_u32(body, 72, state.descriptor.len() as u32);
    put_u32(body, 76, part.snapshot.len() as u32);
    out.put(body);
    out.put_payload(&state.descriptor, SHARED_BYTES_MIN);
    out.put_payload(&part.snapshot, SHARED_BYTES_MIN);
    put_entries(Entries::of(&state.entries), out);
}

#[inline(always)]
fn put_entries(entries: Entries<'_>, out: &mut Gather) {
    for entry in entries.iter() {
        let row = &mut [0; TABLE_ROW];
        put_u64(row, 0, entry.mark.term);
        put_u32(row, 8, entry.data.len() as u32);
        put_u32(row, 12, u32::from(entry.kind as u8) | u32::from(entry.version) << 8);
        out.put(row);
    }
    for entry in entries.iter() {
        out.put_payload(&entry.data, SHARED_BYTES_MIN);
    }
}

/// Returns the length that the record at the start of `bytes` claims to have, if it is plausible.
pub(super) fn claimed_len(bytes: &[u8]) -> Option<usize> {
    if bytes.len() < RECORD_HEAD {
        return None;
    }
    let len = u32_at(bytes, 8) as usize;
    (len >= RECORD_HEAD && len.is_multiple_of(8) && len <= bytes.len()).then_some(len)
}

/// Returns the shard that a record names, or `None` if it concerns the whole stream. The result may be wrong if the
/// bytes are corrupt.
pub(super) fn claimed_shard(bytes: &[u8]) -> Option<ShardId> {
    let is_of_a_shard = !matches!(bytes[4], kind::SEAL | kind::PROMISE);
    is_of_a_shard.then(|| shard_field(bytes))
}

fn shard_field(bytes: &[u8]) -> ShardId {
    ShardId(u64_at(bytes, 16))
}

/// Parses the record at the start of `bytes`. Returns it with its checksum and its length.
///
/// # Errors
/// If the record is corrupt, or of an unknown kind that this version must not skip.
pub fn parse_item(bytes: &[u8], seed: u64) -> Result<(Item, u32, usize), RecordFault> {
    parse_item_for(|_| true, bytes, seed)
}

/// Like [`parse_item`], but leaves an `Entries` record empty unless its shard `needs_entries`.
pub(super) fn parse_item_for(
    needs_entries: impl FnOnce(ShardId) -> bool,
    bytes: &[u8],
    seed: u64,
) -> Result<(Item, u32, usize), RecordFault> {
    let len = claimed_len(bytes).ok_or(Damaged("a record has an invalid length"))?;
    let bytes = &bytes[..len];
    let crc = checksum(seed, &bytes[4..]);
    if u32_at(bytes, 0) != crc {
        return Err(Damaged("a record's checksum does not match"));
    }
    Ok((parse_verified(bytes, needs_entries(shard_field(bytes)))?, crc, len))
}

fn parse_verified(bytes: &[u8], needs_entries: bool) -> Result<Item, RecordFault> {
    let shard = shard_field(bytes);
    let mark = Mark::new(u64_at(bytes, 40), u64_at(bytes, 32));
    let body = &bytes[RECORD_HEAD..];
    let record = match bytes[4] {
        kind::SEAL => return Ok(Item::Seal),
        kind::PROMISE => Record::Promise { largest_ns: parse_u64(body, 0)? },
        kind::SHARD_TOMBSTONE => Record::ShardTombstone { shard, lowest_replica: parse_u64(body, 0)? },
        kind::ENTRIES if !needs_entries => {
            Record::Entries { shard, replica: parse_replica(bytes)?, entries: Vec::new() }
        }
        kind::ENTRIES => {
            let entries = parse_entries(body, u32_at(bytes, 12), mark.index)?;
            Record::Entries { shard, replica: parse_replica(bytes)?, entries }
        }
        kind::HARD_STATE => {
            let vote = ReplicaId::new(parse_u64(body, 0)?);
            let state = HardState { term: mark.term, vote, commit: mark.index };
            Record::HardState { shard, replica: parse_replica(bytes)?, state }
        }
        kind::TRUNCATE_PREFIX => {
            let generation = parse_u64(body, 0)?;
            Record::TruncatePrefix { shard, replica: parse_replica(bytes)?, flushed: mark, generation }
        }
        kind::SNAPSHOT_INSTALL => parse_install(body, shard, parse_replica(bytes)?, mark)?,
        kind::SHARD_RESET | kind::SNAPSHOT_RESET => return parse_reset(bytes, shard, mark),
        _ if bytes[5] & MUST_UNDERSTAND == 0 => return Ok(Item::Skipped),
        other => return Err(RecordFault::Unknown(format!("record kind {other}"))),
    };
    Ok(Item::Record(record))
}

fn parse_u64(body: &[u8], at: usize) -> Result<u64, RecordFault> {
    if body.len() < at + 8 {
        return Err(Damaged("a record is too short for its kind"));
    }
    Ok(u64_at(body, at))
}

fn parse_replica(bytes: &[u8]) -> Result<ReplicaId, RecordFault> {
    ReplicaId::new(u64_at(bytes, 24)).ok_or(Damaged("a record has no replica id"))
}

fn parse_install(body: &[u8], shard: ShardId, replica: ReplicaId, mark: Mark) -> Result<Record, RecordFault> {
    let generation = parse_u64(body, 0)?;
    let keep_suffix = u32::try_from(parse_u64(body, 8)? & 0xffff_ffff).is_ok_and(|flags| flags & 1 != 0);
    let descriptor = slice(&body[16..], u32_at(body, 12))?;
    let descriptor = Bytes::copy_from_slice(descriptor);
    Ok(Record::SnapshotInstall { shard, replica, mark, generation, descriptor, keep_suffix })
}

fn slice(bytes: &[u8], len: u32) -> Result<&[u8], RecordFault> {
    bytes.get(..len as usize).ok_or(Damaged("a record contains an invalid field length"))
}

/// Splits `bytes` into a payload of `len` bytes, and what follows its padding.
fn split_payload(bytes: &[u8], len: u32) -> Result<(&[u8], &[u8]), RecordFault> {
    let payload = slice(bytes, len)?;
    let rest = bytes.get(aligned(payload.len())..).ok_or(Damaged("a reset record's padding is missing"))?;
    Ok((payload, rest))
}

fn parse_reset(bytes: &[u8], shard: ShardId, flushed: Mark) -> Result<Item, RecordFault> {
    let body = &bytes[RECORD_HEAD..];
    if body.len() < RESET_FIXED_BYTES {
        return Err(Damaged("a reset record is too short"));
    }
    let snapshot_len = if bytes[4] == kind::SNAPSHOT_RESET { u32_at(body, 76) } else { 0 };
    let (descriptor, rest) = split_payload(&body[RESET_FIXED_BYTES..], u32_at(body, 72))?;
    let (snapshot, entries) = split_payload(rest, snapshot_len)?;
    let hard_state = HardState {
        term: u64_at(body, 32),
        vote: ReplicaId::new(u64_at(body, 40)),
        commit: u64_at(body, 48),
    };
    let state = ShardState {
        shard,
        replica: parse_replica(bytes)?,
        home_epoch: u64_at(body, 24),
        descriptor: Bytes::copy_from_slice(descriptor),
        hard_state,
        flushed,
        generation: u64_at(body, 16),
        entries: parse_entries(entries, u32_at(bytes, 12), u64_at(body, 64))?,
        lowest_replica: u64_at(body, 56),
    };
    let id = u64_at(body, 0);
    let part = u32_at(body, 8);
    let last = u32_at(body, 12) & 1 != 0;
    let snapshot = Bytes::copy_from_slice(snapshot);
    Ok(Item::Reset(Box::new(ResetPart { state, snapshot, id, part, last })))
}

/// Parses an entry table and its payloads. All payloads of a record are copied into one buffer, so the read buffer
/// can be freed immediately, and a live entry keeps no more than its own record in memory.
fn parse_entries(body: &[u8], count: u32, first: u64) -> Result<Vec<Entry>, RecordFault> {
    let count = count as usize;
    if count > body.len() / TABLE_ROW {
        return Err(Damaged("an entry table is longer than its record"));
    }
    if first > INDEX_MAX {
        return Err(Damaged("an entry's index exceeds the maximum index"));
    }

    let (table, payloads) = body.split_at(count * TABLE_ROW);
    let payloads = Bytes::copy_from_slice(payloads);
    let mut entries = Vec::with_capacity(count);
    let mut at = 0;
    for (index, row) in (first..).zip(table.as_chunks::<TABLE_ROW>().0) {
        let len = u32_at(row, 8) as usize;
        if len > payloads.len() - at || aligned(len) > payloads.len() - at {
            return Err(Damaged("an entry is longer than its record"));
        }
        let kind = EntryKind::from_u8(row[12])
            .ok_or_else(|| RecordFault::Unknown(format!("entry kind {}", row[12])))?;
        let data = payloads.slice(at..at + len);
        entries.push(Entry { mark: Mark::new(u64_at(row, 0), index), kind, version: row[13], data });
        at += aligned(len);
    }

    if at != payloads.len() {
        return Err(Damaged("a record has trailing bytes after its entries"));
    }
    Ok(entries)
}
