//! The format of a snapshot file.
//!
//! A header identifies the snapshot, the state machine's own bytes follow, and a checksum comes last. A snapshot of
//! any size can therefore be written, sent and parsed as a stream.
//!
//! ```text
//!  0  magic "FLOEDUMP"
//!  8  version u32 = 2, 3 or 4 | head_len u32
//! 16  shard u64
//! 24  mark.term u64 | mark.index u64
//! 40  descriptor_len u32 | membership_len u32
//! 48  descriptor | membership | from version 3: table_len u32, session table | zeros up to head_len, a multiple of 8
//! ..  body: what the state machine's `Dump` wrote
//! end-8  checksum u64: CRC-64/NVME over all before it
//! ```
//!
//! The same bytes are sent to a follower and may become its file, which is why they contain neither the replica id
//! nor the generation.
//!
//! A snapshot is written in the lowest version that can represent it. Version 2
//! has no sessions. Version 3 has a session table that has not applied an [`Expiry`](crate::Expiry), and no other
//! system state. Version 4 covers everything else.

use crate::machine::{Dump, DumpHead};
use crate::message::cursor::Cursor;
use crate::message::descriptor::Descriptor;
use crate::message::ids::ShardId;
use crate::state::system_state::{ENCODED_BYTES_MAX, Results, SystemState, is_extended};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use floe_raft::{Mark, Membership, if_planted};
use std::io::{self, BufWriter, Write};

const MAGIC: &[u8; 8] = b"FLOEDUMP";
const VERSION: u32 = 2;
const VERSION_WITH_SESSIONS: u32 = 3;
const VERSION_WITH_EXPIRY: u32 = 4;
/// The size of the magic, the version and the header length.
const OPENING_BYTES: usize = 16;
const FIXED_BYTES: usize = 48;
const FOOTER_BYTES: usize = 8;

/// The maximum length of a header. The descriptor and the membership, with two keys and some tens of replicas, take
/// less than 1 MiB.
fn head_bytes_max(version: u32) -> usize {
    (1 << 20) + if version == VERSION_WITH_EXPIRY { ENCODED_BYTES_MAX } else { 0 }
}

/// The reason why some bytes are not a valid snapshot. None of their content may be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The bytes do not begin with the snapshot magic.
    #[error("not a snapshot")]
    NotASnapshot,
    /// The snapshot has a format version that this release does not know.
    #[error("snapshot version {0} is unknown to this build")]
    Version(u32),
    /// The bytes end within the header, or before the checksum.
    #[error("{is} bytes are too few for a snapshot")]
    Length {
        /// The number of bytes that are present.
        is: u64,
    },
    /// The snapshot is corrupt or truncated.
    #[error("checksum {is:016x} instead of {should:016x}")]
    Checksum {
        /// The checksum that was computed.
        is: u64,
        /// The checksum that is stored in the file.
        should: u64,
    },
    /// The header is malformed.
    #[error("the snapshot's header is invalid")]
    Head,
}

impl DumpHead {
    pub(crate) fn at(mark: Mark, descriptor: &Descriptor) -> Self {
        let shard = descriptor.shard;
        let membership = descriptor.membership();
        Self { shard, mark, descriptor: descriptor.clone(), membership }
    }
}

/// A complete snapshot file, ready to be written on a background thread.
pub(crate) struct SnapshotFile {
    head: Vec<u8>,
    body: Box<dyn Dump>,
}

impl SnapshotFile {
    pub(crate) fn new(head: &DumpHead, sessions: &[u8], body: Box<dyn Dump>) -> Self {
        Self { head: encode_head(head, sessions), body }
    }
}

impl Dump for SnapshotFile {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        // Bodies write a few bytes at a time, and each update of the checksum has a high fixed cost.
        let mut writer = BufWriter::new(ChecksumWriter { out, digest: new_digest() });
        writer.write_all(&self.head)?;
        self.body.write(&mut writer)?;
        let sum = writer.into_inner()?.digest.finalize();
        out.write_all(&sum.to_le_bytes())
    }
}

/// A writer that computes the checksum of what passes through it.
struct ChecksumWriter<'a> {
    out: &'a mut dyn Write,
    digest: Digest,
}

impl Write for ChecksumWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.digest.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn new_digest() -> Digest {
    Digest::new(CrcAlgorithm::Crc64Nvme)
}

/// Builds a snapshot file from a header and a body that is already in memory.
pub fn encode_snapshot(head: &DumpHead, body: &Bytes) -> Vec<u8> {
    encode_snapshot_with(head, &[], body)
}

/// Like [`encode_snapshot`], but includes an encoded session table ([`Results`]).
pub fn encode_snapshot_with(head: &DumpHead, results: &[u8], body: &Bytes) -> Vec<u8> {
    let file = Box::new(SnapshotFile::new(head, results, Box::new(body.clone())));
    let mut bytes = Vec::new();
    file.write(&mut bytes).expect("writing to memory cannot fail");
    bytes
}

fn version_for(sessions: &[u8]) -> u32 {
    match sessions {
        [] => VERSION,
        _ if is_extended(sessions) => VERSION_WITH_EXPIRY,
        _ => VERSION_WITH_SESSIONS,
    }
}

fn encode_head(head: &DumpHead, sessions: &[u8]) -> Vec<u8> {
    let version = version_for(sessions);
    let sessions_len = (sessions.len() as u32).to_le_bytes();
    let sessions_len = if version == VERSION { &[][..] } else { &sessions_len };
    let descriptor = head.descriptor.encode();
    let membership = head.membership.encode(b"");
    let parts = [&descriptor[..], &membership[..], sessions_len, sessions];
    let head_len = (FIXED_BYTES + parts.iter().map(|part| part.len()).sum::<usize>()).next_multiple_of(8);
    assert!(head_len <= head_bytes_max(version), "a snapshot's head of {head_len} bytes");

    let mut out = Vec::with_capacity(head_len);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&(head_len as u32).to_le_bytes());
    for number in [head.shard.0, head.mark.term, head.mark.index] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&(descriptor.len() as u32).to_le_bytes());
    out.extend_from_slice(&(membership.len() as u32).to_le_bytes());
    assert_eq!(out.len(), FIXED_BYTES, "the fixed part of a snapshot's head");
    for part in parts.iter() {
        out.extend_from_slice(part);
    }
    out.resize(head_len, 0);
    out
}

/// Verifies a complete snapshot file in one pass, and returns its header and body. The body is not copied.
///
/// # Errors
/// A [`SnapshotError`] if the bytes are not exactly what was written.
pub fn open_snapshot(bytes: &Bytes) -> Result<(DumpHead, Bytes), SnapshotError> {
    open_snapshot_with(bytes).map(|(head, _, body)| (head, body))
}

/// Like [`open_snapshot`], but also returns the snapshot's session table.
///
/// # Errors
/// As for `open_snapshot`.
pub fn open_snapshot_with(bytes: &Bytes) -> Result<(DumpHead, Results, Bytes), SnapshotError> {
    let mut reader = SnapshotReader::new(bytes.len() as u64);
    let body = reader.take(bytes)?;
    Ok((reader.finish()?.clone(), Results(reader.system), body))
}

/// A streaming parser for a snapshot file. The input may be divided at any offsets. Only the header is buffered.
pub(crate) struct SnapshotReader {
    len: u64,
    read: u64,
    /// The header's bytes, until all of them have arrived.
    head_bytes: Vec<u8>,
    head: Option<DumpHead>,
    /// The system state from the header.
    pub(super) system: SystemState,
    head_len: usize,
    digest: Digest,
    footer: Vec<u8>,
}

impl SnapshotReader {
    pub(crate) fn new(len: u64) -> Self {
        Self {
            len,
            read: 0,
            head_bytes: Vec::new(),
            head: None,
            system: SystemState::default(),
            head_len: 0,
            digest: new_digest(),
            footer: Vec::new(),
        }
    }

    /// Bytes read so far.
    pub(crate) fn read(&self) -> u64 {
        self.read
    }

    /// The snapshot's header, once it has arrived. It is unverified until [`SnapshotReader::finish`] succeeds.
    pub(crate) fn head(&self) -> Option<&DumpHead> {
        self.head.as_ref()
    }

    /// Consumes the next part of the file, and returns the slice of it that belongs to the body.
    ///
    /// # Errors
    /// The header is invalid.
    pub(crate) fn take(&mut self, part: &Bytes) -> Result<Bytes, SnapshotError> {
        let left = self.len.saturating_sub(FOOTER_BYTES as u64).saturating_sub(self.read);
        let checksummed_len = part.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        self.digest.update(&part[..checksummed_len]);
        self.footer.extend_from_slice(&part[checksummed_len..]);
        self.read += part.len() as u64;
        let head_part_len = if self.head.is_none() { self.take_head(&part[..checksummed_len])? } else { 0 };
        Ok(part.slice(head_part_len..checksummed_len))
    }

    /// Consumes the header bytes in this part, and returns their number.
    fn take_head(&mut self, part: &[u8]) -> Result<usize, SnapshotError> {
        let before = self.head_bytes.len();
        let opening = part.len().min(OPENING_BYTES.saturating_sub(before));
        self.head_bytes.extend_from_slice(&part[..opening]);
        let Some(head_len) = head_len(&self.head_bytes)? else { return Ok(part.len()) };
        self.head_bytes.extend_from_slice(&part[opening..part.len().min(head_len - before)]);
        if self.head_bytes.len() < head_len {
            return Ok(part.len());
        }
        let (head, sessions) = decode_head(&self.head_bytes).ok_or(SnapshotError::Head)?;
        self.head = Some(head);
        self.system = sessions.0;
        self.head_len = head_len;
        self.head_bytes = Vec::new();
        Ok(head_len - before)
    }

    /// The body of `file`. Call it only after the whole file was read.
    pub(crate) fn body_of(&self, file: &Bytes) -> Bytes {
        file.slice(self.head_len..file.len() - FOOTER_BYTES)
    }

    /// Verifies the checksum after the whole file was read, and returns the header.
    ///
    /// # Errors
    /// The file is truncated or corrupt.
    pub(crate) fn finish(&self) -> Result<&DumpHead, SnapshotError> {
        let Ok(should) = <[u8; FOOTER_BYTES]>::try_from(&self.footer[..]) else {
            return Err(SnapshotError::Length { is: self.read });
        };
        let head = self.head.as_ref().ok_or(SnapshotError::Length { is: self.read })?;
        let is = self.digest.finalize();
        let should = u64::from_le_bytes(should);
        if is != should {
            if_planted!(Bug::SnapshotNotChecked => return Ok(head));
            return Err(SnapshotError::Checksum { is, should });
        }
        Ok(head)
    }
}

/// The length of the header that begins with `bytes`, or `None` if too few bytes have arrived to tell.
fn head_len(bytes: &[u8]) -> Result<Option<usize>, SnapshotError> {
    if !MAGIC.starts_with(&bytes[..bytes.len().min(MAGIC.len())]) {
        return Err(SnapshotError::NotASnapshot);
    }
    let mut cursor = Cursor::new(bytes);
    let (Some(_), Some(version), Some(len)) = (cursor.take(MAGIC.len()), cursor.u32(), cursor.len32()) else {
        return Ok(None);
    };
    match version {
        VERSION..=VERSION_WITH_EXPIRY if (FIXED_BYTES..=head_bytes_max(version)).contains(&len) => {
            Ok(Some(len))
        }
        VERSION..=VERSION_WITH_EXPIRY => Err(SnapshotError::Head),
        _ => Err(SnapshotError::Version(version)),
    }
}

/// Decodes a complete header whose magic, version and length were already checked.
fn decode_head(bytes: &[u8]) -> Option<(DumpHead, Results)> {
    let mut cursor = Cursor::new(bytes);
    cursor.take(MAGIC.len())?;
    let version = cursor.u32()?;
    let _head_len = cursor.u32()?;
    let shard = ShardId(cursor.u64()?);
    let mark = Mark::new(cursor.u64()?, cursor.u64()?);
    let descriptor_len = cursor.len32()?;
    let membership_len = cursor.len32()?;
    let descriptor = Descriptor::decode(cursor.take(descriptor_len)?).ok()?;
    let membership = decode_membership(cursor.take(membership_len)?)?;
    let sessions_len = if version == VERSION { 0 } else { cursor.len32()? };
    let sessions =
        Results::decode(cursor.take(sessions_len).filter(|sessions| version_for(sessions) == version)?)?;
    let is_padding_valid = cursor.rest().len() < 8 && cursor.rest().iter().all(|&byte| byte == 0);
    (is_padding_valid && descriptor.shard == shard)
        .then_some((DumpHead { shard, mark, descriptor, membership }, sessions))
}

/// Decodes a membership in the format of a log entry ([`Membership::encode`]), and rejects trailing bytes.
fn decode_membership(bytes: &[u8]) -> Option<Membership> {
    let (membership, rest) = Membership::decode(&Bytes::copy_from_slice(bytes))?;
    rest.is_empty().then_some(membership)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::message::descriptor::pre_split;
    use crate::{MemoryStore, NodeId, StateMachine};

    fn sample() -> (DumpHead, Bytes) {
        let descriptor = pre_split(&[NodeId(1), NodeId(2)], 1, 2).remove(0);
        let membership = descriptor.membership();
        let head = DumpHead { shard: descriptor.shard, mark: Mark::new(3, 17), descriptor, membership };
        let mut bytes = Vec::new();
        Box::new(SnapshotFile::new(&head, &[], MemoryStore::new().dump())).write(&mut bytes).unwrap();
        (head, Bytes::from(bytes))
    }

    #[test]
    fn saved_snapshot_opens_with_same_header_and_body() {
        let (head, bytes) = sample();
        let (opened, body) = open_snapshot(&bytes).unwrap();
        assert_eq!(opened, head);
        MemoryStore::new().restore(&body).unwrap();
    }

    #[test]
    fn reader_accepts_input_divided_at_any_offsets() {
        let (head, bytes) = sample();
        let whole = open_snapshot(&bytes).unwrap().1;
        for first in 0..bytes.len() {
            for second in [first, first + 3, first + 9].map(|at| at.min(bytes.len())) {
                let mut reader = SnapshotReader::new(bytes.len() as u64);
                let parts = [0..first, first..second, second..bytes.len()].map(|part| bytes.slice(part));
                let body: Vec<u8> = parts.iter().flat_map(|part| reader.take(part).unwrap()).collect();
                assert_eq!((reader.read(), reader.head()), (bytes.len() as u64, Some(&head)));
                assert_eq!(reader.body_of(&bytes), whole);
                assert_eq!(
                    (reader.finish(), body),
                    (Ok(&head), whole.to_vec()),
                    "divided at {first} and {second}"
                );
            }
        }
    }

    #[test]
    fn corrupt_or_truncated_snapshot_is_a_typed_error() {
        let (_, bytes) = sample();
        for at in 0..bytes.len() {
            let mut corrupted = bytes.to_vec();
            corrupted[at] ^= 0x10;
            assert!(open_snapshot(&Bytes::from(corrupted)).is_err(), "byte {at} flipped");
            assert!(open_snapshot(&bytes.slice(..at)).is_err(), "cut at {at}");
        }
        let longer = Bytes::from([&bytes[..], &[0]].concat());
        assert_matches!(open_snapshot(&longer), Err(SnapshotError::Checksum { .. }));
        assert_eq!(open_snapshot(&Bytes::new()), Err(SnapshotError::Length { is: 0 }));
        assert_eq!(open_snapshot(&bytes.slice(..50)), Err(SnapshotError::Length { is: 50 }));
        assert_eq!(open_snapshot(&Bytes::from_static(b"something else")), Err(SnapshotError::NotASnapshot));
    }

    #[test]
    fn oversized_header_is_rejected_from_its_first_bytes() {
        let (_, bytes) = sample();
        let mut endless = bytes.to_vec();
        endless[12..16].copy_from_slice(&u32::MAX.to_le_bytes());
        let mut reader = SnapshotReader::new(u64::MAX);
        assert_eq!(reader.take(&Bytes::from(endless).slice(..16)), Err(SnapshotError::Head));
    }
}
