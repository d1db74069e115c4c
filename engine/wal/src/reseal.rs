//! Makes a frame readable again if only the snapshots in it are corrupt. `floe salvage` uses this.
//!
//! A corrupt record stops the recovery of its whole stream, although a `SnapshotReset` concerns only one shard. A
//! snapshot has a checksum of its own, so the record can be given a new checksum without hiding the corruption. The
//! stream is then replayed, and only that shard finds its state lost.
//!
//! The other records are not guessed at. Each must have a valid checksum, and the frame's header must confirm that none
//! is missing.

use super::frame::{FRAME_HEAD, FrameRecipe, parse_frame, parse_frame_header, record_seed};
use super::layout::{checksum, u32_at};
use super::record::{self, Item};
use super::{ShardState, salt};
use crate::Gather;
use crate::disk::Recipe;
use floe_shard::open_snapshot;

/// A frame with new checksums. Its link is unchanged, so the following frames stay valid.
pub struct ResealedFrame {
    /// The whole frame, including its padding.
    pub bytes: Vec<u8>,
    /// The replicas whose snapshots are corrupt. Their records cannot be verified, so these fields may be wrong too.
    pub replicas: Vec<ShardState>,
}

/// Reseals the frame at `offset`, given its segment's bytes from there on. Returns `None` if anything but snapshots is
/// found to be corrupt.
///
/// Write the frame's header durably before the rest. The frame can then be resealed again after a crash.
pub fn reseal(
    store_uuid: u128,
    stream: u32,
    segment: u64,
    offset: u64,
    bytes: &[u8],
) -> Option<ResealedFrame> {
    let salt = salt(store_uuid, stream, segment);
    let header = parse_frame_header(salt, offset, bytes)?;
    let body_end = FRAME_HEAD + header.body_bytes as usize;
    let mut replicas = Vec::new();
    let mut stored_crcs = Vec::new();
    let mut at = FRAME_HEAD;
    while at < body_end {
        let rest = bytes.get(at..body_end)?;
        let stored = &rest[..record::claimed_len(rest)?];
        let seed = record_seed(salt, header.seq, offset + at as u64);
        if record::parse_item(stored, seed).is_err() {
            let mut resealed = stored.to_vec();
            record::put_checksum(seed, &mut resealed);
            let (Item::Reset(part), ..) = record::parse_item(&resealed, seed).ok()? else { return None };
            if part.snapshot.is_empty() || open_snapshot(&part.snapshot).is_ok() {
                return None;
            }
            replicas.push(part.state);
        }
        stored_crcs.extend_from_slice(&stored[..4]);
        at += stored.len();
    }

    let mut body = Gather::default();
    body.put(&bytes[FRAME_HEAD..body_end]);
    let recipe = FrameRecipe { header: header.clone(), salt, offset, body };
    let mut resealed = vec![0; recipe.len()];
    recipe.encode_into(&mut resealed);

    // The second case is that of a header that has been resealed already.
    let is_complete =
        header.records_crc == checksum(salt, &stored_crcs) || header.records_crc == u32_at(&resealed, 68);
    parse_frame(&parse_frame_header(salt, offset, &resealed)?, salt, offset, &resealed).ok()?;
    (is_complete && !replicas.is_empty()).then_some(ResealedFrame { bytes: resealed, replicas })
}
