//! Disk corruption: bit rot, lost writes and misdirected writes.
//!
//! One block of any WAL frame may rot, which must lose nothing. Worse corruption strikes only data for which it can be
//! distinguished from a torn write: a frame that a later frame or the progress file declares durable, one copy of a
//! segment's header, a snapshot, or the boot record.
//!
//! A lost write is simulated retroactively. `FrameLog` remembers what each frame overwrote, and the fault restores
//! those bytes once a later frame proves that the write had been acknowledged. Nothing reads the WAL while a
//! process is running, so this cannot be told from a write that never landed.

use crate::world::content::{Content, SECTOR, SECTOR_U64, Sector};
use crate::world::disk::{Disk, Inode};
use floe_checker::random::Random;
use floe_core::boot_record::BootRecord;
use floe_core::progress::{self, ProgressFile};
use floe_wal::disk::{BLOCK, DiskPath};
use std::collections::{BTreeMap, VecDeque};

/// How many frames of each stream are remembered.
const FRAMES_MAX: usize = 64;
/// Only this many of the newest frames are struck, because older ones will soon be obsolete.
const RECENT: usize = 16;

/// A kind of corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// A few bits flip.
    BitRot,
    /// Bit rot in a snapshot only. If the WAL is corrupt as well, a start fails before it reads any snapshot.
    SnapshotRot,
    /// An acknowledged write left the previous contents in place.
    LostWrite,
    /// An acknowledged write landed at another offset, and corrupted the data there too.
    MisdirectedWrite,
}

/// A frame that was written, and what it replaced.
#[derive(Debug)]
struct WrittenFrame {
    inode: Inode,
    offset: u64,
    seq: u64,
    bytes: u64,
    has_parity: bool,
    before: Vec<(u64, Option<Sector>)>,
}

impl WrittenFrame {
    fn sectors(&self) -> impl Iterator<Item = u64> + use<> {
        self.offset / SECTOR_U64..(self.offset + self.bytes) / SECTOR_U64
    }
}

#[derive(Debug, Default)]
struct Stream {
    frames: VecDeque<WrittenFrame>,
    /// The highest sequence number that a frame or the progress file declares durable.
    proven_durable: u64,
}

/// The recent, completely written frames of each WAL stream.
#[derive(Debug, Default)]
pub(crate) struct FrameLog {
    streams: BTreeMap<DiskPath, Stream>,
}

impl FrameLog {
    /// Records a write that is about to replace part of `live`, if it is a WAL frame.
    pub(crate) fn on_write(&mut self, dir: &str, inode: Inode, offset: u64, data: &[u8], live: &Content) {
        // A frame header starts with `floe`, and a segment header with `floewal`.
        if !data.starts_with(b"floe") || data.starts_with(b"floewal") {
            return;
        }
        let word = |at: usize| data[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let seq = word(16);
        let durable = word(24);
        let stream = self.streams.entry(dir.into()).or_default();
        stream.proven_durable = stream.proven_durable.max(durable);
        let sectors = offset / SECTOR_U64..(offset + data.len() as u64) / SECTOR_U64;
        let before: Vec<_> = sectors.map(|sector| (sector, live.sector(sector).cloned())).collect();
        // Crash recovery rewrites frames with identical bytes. Losing such a write would change nothing.
        let is_new = before.iter().zip(data.chunks(SECTOR)).any(|((_, before), now)| {
            before.as_ref().map_or_else(|| now.iter().any(|byte| *byte != 0), |before| before[..] != *now)
        });
        if is_new {
            let has_parity = data[60] & 1 != 0;
            stream.frames.push_back(WrittenFrame {
                inode,
                offset,
                seq,
                bytes: data.len() as u64,
                has_parity,
                before,
            });
            if stream.frames.len() > FRAMES_MAX {
                stream.frames.pop_front();
            }
        }
    }

    /// Forgets the frames of a file that was renamed, removed or replaced, because they are no longer needed.
    pub(crate) fn forget(&mut self, inode: Inode) {
        for stream in self.streams.values_mut() {
            stream.frames.retain(|frame| frame.inode != inode);
        }
    }

    /// Removes and returns one of the newest frames that are proven durable, with its directory.
    fn take(&mut self, random: &mut Random) -> Option<(DiskPath, WrittenFrame)> {
        let mut candidates = Vec::new();
        for (dir, stream) in &self.streams {
            let proven_durable = |(at, frame): (usize, &WrittenFrame)| {
                (frame.seq <= stream.proven_durable).then_some((dir, at))
            };
            candidates.extend(stream.frames.iter().enumerate().rev().filter_map(proven_durable).take(RECENT));
        }
        if candidates.is_empty() {
            return None;
        }
        let (dir, at) = *random.pick(&candidates);
        let dir = dir.clone();
        let frame = self.streams.get_mut(&dir)?.frames.remove(at)?;
        Some((dir, frame))
    }

    /// Whether these bytes overlap a frame that is not yet proven durable. The loss of such a frame would be
    /// undetectable.
    fn overlaps_unproven_frame(&self, inode: Inode, from: u64, to: u64) -> bool {
        self.streams.values().any(|stream| {
            let overlaps = |frame: &WrittenFrame| {
                frame.inode == inode && frame.offset < to && from < frame.offset + frame.bytes
            };
            stream.frames.iter().any(|frame| frame.seq > stream.proven_durable && overlaps(frame))
        })
    }

    /// Forgets the frames that overlap these overwritten bytes.
    fn forget_within(&mut self, inode: Inode, from: u64, to: u64) {
        for stream in self.streams.values_mut() {
            stream.frames.retain(|frame| {
                frame.inode != inode || frame.offset >= to || from >= frame.offset + frame.bytes
            });
        }
    }
}

impl Disk {
    /// Corrupts some stored data. Returns the affected file, or `None` if nothing is eligible.
    pub fn corrupt(&mut self, corruption: Corruption) -> Option<DiskPath> {
        if let Some((record, progress)) = self.progress() {
            for (dir, _, reached) in progress.streams(&record) {
                let stream = self.frames.streams.entry(dir).or_default();
                stream.proven_durable = stream.proven_durable.max(reached.durable);
            }
        }
        let inode = match corruption {
            Corruption::BitRot => match self.random.below(20) {
                0 => self.rot_file(|path| path == "node.floe"),
                1..8 => match self.rot_file(|path| path.starts_with("dump/")) {
                    None => self.rot_frame(),
                    struck => struck,
                },
                8..10 => self.rot_header(),
                _ => self.rot_frame(),
            },
            Corruption::SnapshotRot => self.rot_file(|path| path.starts_with("dump/")),
            Corruption::LostWrite => self.lose_frame().map(|(_, frame, _)| frame.inode),
            Corruption::MisdirectedWrite => self.misdirect_frame(),
        }?;
        self.corrupted_inodes.insert(inode);
        self.names.iter().find(|(_, named)| **named == inode).map(|(path, _)| path.clone())
    }

    /// Flips bits in one block of the last frames of each stream. That does not count as corruption, because the parity
    /// must make up for it.
    pub(crate) fn rot_last_frames(&mut self) {
        let mut struck = Vec::new();
        for stream in self.frames.streams.values_mut() {
            let count = self.random.below(3);
            struck.extend((0..count).filter_map(|_| stream.frames.pop_back_if(|frame| frame.has_parity)));
        }
        for frame in struck {
            let block = frame.offset + self.random.below(frame.bytes / BLOCK as u64) * BLOCK as u64;
            // Most of a small frame is padding.
            let len = *self.random.pick(&[128, BLOCK as u64]);
            self.rot(frame.inode, block, block + len);
        }
    }

    /// Whether the disk has been corrupted.
    pub fn is_corrupted(&self) -> bool {
        !self.corrupted_inodes.is_empty() || self.has_lost_files
    }

    /// Whether the simulator has caused the corruption that this message reports.
    pub(crate) fn explains(&self, message: &str) -> bool {
        // A log that ends early does not show in which of its segments the first lost frame was.
        let is_truncated = message.contains(progress::FILE);
        let named = |path: &DiskPath| {
            path.rsplit_once('/').filter(|_| is_truncated).map_or(&**path, |(dir, _)| dir).to_owned()
        };
        self.has_lost_files || self.corrupted_files().any(|path| message.contains(&named(path)))
    }

    /// Whether the boot record says that the node has created its WAL.
    pub(crate) fn has_settled(&self) -> bool {
        self.boot_record()
            .is_some_and(|record| record.settled && record.has_frames && !record.stage.is_undecided())
    }

    /// Returns the boot record, and what is durable of the progress file.
    pub(crate) fn progress(&self) -> Option<(BootRecord, ProgressFile)> {
        let record = self.boot_record()?;
        let content = self.names.get(progress::FILE).map(|inode| &self.files[inode].durable);
        let progress = ProgressFile::load(
            &record,
            &content.map_or_default(|content| content.read(0, content.len as usize)),
        );
        Some((record, progress))
    }

    pub(crate) fn boot_record(&self) -> Option<BootRecord> {
        BootRecord::decode(&self.content("node.floe")?).ok()
    }

    /// Returns the corrupted files that still exist.
    pub fn corrupted_files(&self) -> impl Iterator<Item = &DiskPath> {
        self.names.iter().filter(|(_, inode)| self.corrupted_inodes.contains(inode)).map(|(path, _)| path)
    }

    /// Replaces a sector in both the live and the durable contents.
    fn put_sector(&mut self, inode: Inode, sector: u64, bytes: Option<Sector>) {
        let Some(file) = self.files.get_mut(&inode) else { return };
        for content in [&mut file.live, &mut file.durable] {
            content.put_sector(sector, bytes.clone());
        }
    }

    /// Flips a few bits of the bytes `from..to`.
    fn rot(&mut self, inode: Inode, from: u64, to: u64) -> Option<Inode> {
        for _ in 0..self.random.between(1, 3) {
            let at = self.random.between(from, to - 1);
            let bit = self.random.below(8);
            let file = self.files.get(&inode)?;
            let mut bytes = file.live.sector(at / SECTOR_U64).map_or([0; SECTOR], |sector| **sector);
            bytes[(at % SECTOR_U64) as usize] ^= 1 << bit;
            self.put_sector(inode, at / SECTOR_U64, Some(bytes.into()));
        }
        Some(inode)
    }

    fn rot_frame(&mut self) -> Option<Inode> {
        let (_, frame) = self.frames.take(&mut self.random)?;
        self.rot(frame.inode, frame.offset, frame.offset + frame.bytes)
    }

    /// Corrupts one of the two copies of a segment's header.
    fn rot_header(&mut self) -> Option<Inode> {
        let inode = self.pick_file(|path| path.ends_with(".seg"))?;
        let copy = self.random.below(2) * BLOCK as u64;
        self.rot(inode, copy, copy + BLOCK as u64)
    }

    fn rot_file(&mut self, is_eligible: impl Fn(&str) -> bool) -> Option<Inode> {
        let inode = self.pick_file(is_eligible)?;
        let len = self.files.get(&inode).map_or(0, |file| file.durable.len);
        if len > 0 { self.rot(inode, 0, len) } else { None }
    }

    fn pick_file(&mut self, is_eligible: impl Fn(&str) -> bool) -> Option<Inode> {
        let matching = self.names.iter().filter(|(path, _)| is_eligible(path)).map(|(_, inode)| *inode);
        let matching: Vec<Inode> = matching.collect();
        if matching.is_empty() { None } else { Some(*self.random.pick(&matching)) }
    }

    /// Undoes the write of a frame by restoring what it overwrote. Returns its directory, the frame and its bytes.
    fn lose_frame(&mut self) -> Option<(DiskPath, WrittenFrame, Vec<Option<Sector>>)> {
        let (dir, frame) = self.frames.take(&mut self.random)?;
        let file = self.files.get(&frame.inode)?;
        let bytes = frame.sectors().map(|sector| file.live.sector(sector).cloned()).collect();
        for (sector, before) in &frame.before {
            self.put_sector(frame.inode, *sector, before.clone());
        }
        Some((dir, frame, bytes))
    }

    /// Moves a frame to a random offset in a file of the same stream.
    fn misdirect_frame(&mut self) -> Option<Inode> {
        let (dir, frame, bytes) = self.lose_frame()?;
        let inode =
            self.pick_file(|path| path.strip_prefix(&*dir).is_some_and(|rest| rest.starts_with('/')))?;
        let len = self.files.get(&inode).map_or(0, |file| file.durable.len);
        if len >= frame.bytes {
            let offset = self.random.between(0, (len - frame.bytes) / BLOCK as u64) * BLOCK as u64;
            if !self.frames.overlaps_unproven_frame(inode, offset, offset + frame.bytes) {
                self.frames.forget_within(inode, offset, offset + frame.bytes);
                for (sector, bytes) in (offset / SECTOR_U64..).zip(bytes) {
                    self.put_sector(inode, sector, bytes);
                }
                self.corrupted_inodes.insert(inode);
            }
        }
        Some(frame.inode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::disk::{Crash, DiskProfile};
    use bytes::Bytes;
    use floe_wal::disk::{DiskCall, DiskDone, OpId, OpOwner};

    const SEGMENT: &str = "wal/00000001/0000000000000001.seg";

    fn call(disk: &mut Disk, call: DiskCall) -> DiskDone {
        let ticket = disk.issue(0, OpId { owner: OpOwner::Wal, number: 1 }, call).0;
        disk.complete(ticket).expect("nothing crashed").2.expect("nothing fails")
    }

    /// Builds a disk with one segment of one-block frames, each given as its sequence number and its durable
    /// sequence number.
    fn disk(seed: u64, frames: &[(u64, u64)]) -> Disk {
        let mut disk = Disk::new(Random::new(seed), DiskProfile::default());
        call(&mut disk, DiskCall::Create { path: SEGMENT.into(), len: 8 * BLOCK as u64 });
        call(&mut disk, DiskCall::SyncDir { dir: "wal/00000001".into() });
        for &(seq, durable) in frames {
            let mut frame = vec![seq as u8; BLOCK];
            frame[..4].copy_from_slice(b"floe");
            frame[16..24].copy_from_slice(&seq.to_le_bytes());
            frame[24..32].copy_from_slice(&durable.to_le_bytes());
            let offset = (seq + 1) * BLOCK as u64;
            let data = Box::new(Bytes::from(frame));
            call(&mut disk, DiskCall::Write { path: SEGMENT.into(), offset, data });
        }
        disk
    }

    fn block(disk: &mut Disk, at: u64) -> Bytes {
        let read = DiskCall::Read { path: SEGMENT.into(), offset: at * BLOCK as u64, len: BLOCK };
        match call(disk, read) {
            DiskDone::Read(bytes) => bytes,
            other => panic!("unexpected result of a read: {other:?}"),
        }
    }

    #[test]
    fn only_frames_proven_durable_can_be_lost() {
        for seed in 0..20 {
            let mut disk = disk(seed, &[(1, 0), (2, 0)]);
            assert_eq!(disk.corrupt(Corruption::LostWrite), None, "no later frame proves frame 1 durable");
            assert!(!disk.is_corrupted());
            let mut disk = self::disk(seed, &[(1, 0), (2, 0), (3, 1)]);
            assert_eq!(disk.corrupt(Corruption::LostWrite).as_deref(), Some(SEGMENT));
            disk.crash(Crash::Power);
            assert!(block(&mut disk, 2).iter().all(|byte| *byte == 0), "the write of frame 1 is undone");
            assert_eq!(
                (block(&mut disk, 3)[100], block(&mut disk, 4)[100]),
                (2, 3),
                "frames 2 and 3 are intact"
            );
            assert_eq!(disk.corrupted_files().count(), 1);
        }
    }

    #[test]
    fn bit_rot_flips_few_bits_and_spares_unproven_frames() {
        let mut struck = 0;
        for seed in 0..50 {
            let mut disk = disk(seed, &[(1, 0), (2, 0), (3, 1)]);
            let before: Vec<Bytes> = (0..5).map(|at| block(&mut disk, at)).collect();
            if disk.corrupt(Corruption::BitRot).is_none() {
                continue;
            }
            struck += 1;
            let flipped = |at: usize, now: &Bytes| -> u32 {
                before[at].iter().zip(now).map(|(old, new)| (old ^ new).count_ones()).sum()
            };
            let flips: Vec<u32> = (0..5).map(|at| flipped(at, &block(&mut disk, at as u64))).collect();
            assert!(flips.iter().sum::<u32>() <= 3 && flips[3] == 0 && flips[4] == 0, "{flips:?}");
        }
        assert!(struck > 30, "{struck}");
    }

    #[test]
    fn misdirected_write_spares_unproven_frames() {
        let mut elsewhere = 0;
        for seed in 0..100 {
            let mut disk = disk(seed, &[(1, 0), (2, 0), (3, 1)]);
            disk.corrupt(Corruption::MisdirectedWrite).expect("frame 1 is proven durable");
            assert_eq!((block(&mut disk, 3)[100], block(&mut disk, 4)[100]), (2, 3), "seed {seed}");
            elsewhere += u32::from([0, 1, 5, 6, 7].iter().any(|at| block(&mut disk, *at)[100] == 1));
        }
        assert!(elsewhere > 30, "{elsewhere}");
    }
}
