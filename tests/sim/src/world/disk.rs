//! A node's simulated disk. It tracks the *live* contents, which reads see, separately from the *durable* contents,
//! which survive a power failure.
//!
//! The rules for durability are:
//!
//! - A `Write` is durable when it completes. While it is in flight, any subset of its 512-byte sectors may have
//!   landed.
//! - If only the *process* is killed, the sectors that have landed are visible to the next process, but may not be
//!   durable. A later power failure can still take them away, sector by sector. This models a device's volatile
//!   cache.
//! - Data that is written through the page cache is durable after its file is synced.
//! - Changes to directory entries (creations, renames and removals) are durable after a sync of the directory that
//!   was issued after they completed. Until then, any subset of them may survive. A rename is atomic.
//!
//! A call takes effect when it completes, not when it is issued. The product's code then carries it out, with system
//! calls on `volume.rs`. Direct writes are the exception, because a driver passes those to the kernel. They go to the
//! file that the product's cache of open files has for their path.
//!
//! The disk panics if a caller breaks a contract of
//! [`DiskCall`], such as by an unaligned write or by overlapping writes in flight, because that is a bug in the
//! caller. The files of state machines are modeled separately, by [`StoreFiles`] and [`MachineFiles`].

mod copy;
mod crash;
mod loss;
mod volume;

pub use copy::DiskCopy;
pub use crash::Crash;

use crate::world::content::{Content, SECTOR, SECTOR_U64, encoded};
use crate::world::corruption::FrameLog;
use crate::world::machine::MachineFiles;
use crate::world::store::Overlap;
use crate::world::store::StoreFiles;
use bytes::Bytes;
use floe_checker::random::Random;
use floe_directory::open_segments::OpenSegments;
use floe_wal::disk::{
    BLOCK, DiskCall, DiskDone, DiskError, DiskErrorKind, DiskPath, DiskResult, OpId, OpOwner,
};
use std::collections::{BTreeMap, BTreeSet};
use volume::Mounted;

/// The longest time that a call takes to find that it has no room.
const RECLAIM_NS_MAX: u64 = 300_000_000;

/// A disk's behavior. Faults change it during a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskProfile {
    /// The typical latency of a call. The distribution has a long tail, and the transfer time is added on top.
    pub latency_ns: u64,
    /// A factor that is applied to every latency.
    pub slowness: u64,
    /// How many writes, creations, saves, syncs and jobs per million fail with an I/O error.
    pub write_error_ppm: u64,
    /// Whether creations and saves fail for lack of space.
    pub full: bool,
    /// Whether every restarted process finds the disk nearly full, rather than one in four. Some of its creations and
    /// renames then fail for lack of space.
    pub nearly_full: bool,
    /// Whether overwrites also need free space, and block until the fault ends.
    pub overwrites_wait: bool,
    /// Whether all calls block until the fault ends.
    pub stuck: bool,
}

/// The kinds of calls, for making a single call of one kind fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// Writes into files.
    Write,
    /// Creations and saves of whole files, including long background jobs.
    Create,
    /// Renames.
    Rename,
    /// Syncs of directories.
    Sync,
    /// Reads, including short background jobs.
    Read,
    /// Listings, inspections and removals.
    Other,
}

impl CallKind {
    /// Every kind.
    pub const ALL: [Self; 6] = [Self::Write, Self::Create, Self::Rename, Self::Sync, Self::Read, Self::Other];

    fn of(call: &DiskCall) -> Self {
        match call {
            DiskCall::Write { .. } => Self::Write,
            DiskCall::Create { .. }
            | DiskCall::Save { .. }
            | DiskCall::Serialize { .. }
            | DiskCall::Run { is_long: true, .. } => Self::Create,
            DiskCall::Rename { .. } => Self::Rename,
            DiskCall::SyncDir { .. } => Self::Sync,
            DiskCall::Read { .. } | DiskCall::Run { .. } => Self::Read,
            DiskCall::List { .. } | DiskCall::Identify { .. } | DiskCall::Remove { .. } => Self::Other,
        }
    }
}

impl Default for DiskProfile {
    fn default() -> Self {
        Self {
            latency_ns: 100_000,
            slowness: 1,
            write_error_ppm: 0,
            full: false,
            nearly_full: false,
            overwrites_wait: false,
            stuck: false,
        }
    }
}

pub(crate) type Inode = u64;

#[derive(Clone, Debug, Default)]
pub(crate) struct File {
    pub(crate) live: Content,
    pub(crate) durable: Content,
    /// The sectors in which the live and the durable contents may differ.
    unsynced: BTreeSet<u64>,
    /// Stands for the birth time, which is different in a copy of the file.
    born_at: u64,
}

impl File {
    fn sync(&mut self) {
        for sector in std::mem::take(&mut self.unsynced) {
            self.durable.copy_sector(&self.live, sector);
        }
        self.durable.len = self.live.len;
    }
}

/// A change of one directory that isn't durable yet.
#[derive(Clone, Debug)]
enum DirChange {
    Link { path: DiskPath, inode: Inode },
    Unlink { path: DiskPath },
    Rename { from: DiskPath, to: DiskPath, inode: Inode },
}

impl DirChange {
    fn dir(&self) -> &str {
        match self {
            Self::Link { path, .. } | Self::Unlink { path } => parent(path),
            Self::Rename { to, .. } => parent(to),
        }
    }

    fn apply(&self, names: &mut BTreeMap<DiskPath, Inode>) {
        match self {
            Self::Link { path, inode } => {
                names.insert(path.clone(), *inode);
            }
            Self::Unlink { path } => {
                names.remove(path);
            }
            Self::Rename { from, to, inode } => {
                if names.get(from) == Some(inode) {
                    names.remove(from);
                }
                names.insert(to.clone(), *inode);
            }
        }
    }
}

/// The work of a call in flight.
#[derive(Debug)]
enum PendingCall {
    /// Its file was opened when it was issued.
    Write {
        path: DiskPath,
        inode: Inode,
        offset: u64,
        data: Bytes,
    },
    /// Any other call, and the number of directory changes that were made before it was issued.
    Other(DiskCall, u64),
    Fail(DiskError),
}

/// A call in flight, with the error that was drawn for it.
#[derive(Debug)]
struct CallInFlight {
    core: u16,
    op: OpId,
    work: PendingCall,
    fault: Option<DiskErrorKind>,
}

/// One node's disk.
#[derive(Debug)]
pub struct Disk {
    pub(crate) random: Random,
    /// The current behavior.
    pub profile: DiskProfile,
    /// Makes the n-th call of this kind fail, counted from now.
    pub fails_at: Option<(CallKind, u64)>,
    /// Makes the next save of this file fail for lack of space.
    pub(crate) no_room_for: Option<&'static str>,
    pub(crate) names: BTreeMap<DiskPath, Inode>,
    durable_names: BTreeMap<DiskPath, Inode>,
    dirs: BTreeSet<DiskPath>,
    /// The directories that a power failure would remove.
    unsynced_dirs: BTreeSet<DiskPath>,
    /// Changes of directories that aren't durable, numbered in order.
    changes: BTreeMap<u64, DirChange>,
    change_next: u64,
    /// A sync by the running call covers the changes with lower numbers.
    changes_before_call: u64,
    pub(crate) files: BTreeMap<Inode, File>,
    inode_next: Inode,
    /// Errors injected so far.
    pub errors: u64,
    in_flight: BTreeMap<u64, CallInFlight>,
    pub(crate) ticket_next: u64,
    mounted: Option<Mounted>,
    /// If not, WAL writes go through the page cache.
    has_direct_io: bool,
    /// How often creations and renames fail for lack of space, as on a copy-on-write file system that is nearly full.
    no_room_percent: u64,
    /// The files that each core has open for direct writes.
    open_segments: BTreeMap<u16, OpenSegments<Inode>>,
    /// The calls that would have completed if the disk were not stuck.
    held: Vec<u64>,
    pub(crate) frames: FrameLog,
    pub(crate) corrupted_inodes: BTreeSet<Inode>,
    /// Whether files have been deleted or emptied behind the back of its node.
    pub(crate) has_lost_files: bool,
    /// The files of the real durable store, and those that a real start keeps.
    pub store_files: StoreFiles,
    /// What those were at an earlier start.
    pub(crate) older_store_files: Option<StoreFiles>,
    /// The store's work that may interrupt its other work.
    pub(crate) overlap: Overlap,
    /// The files of the node's other state machines.
    pub machine_files: MachineFiles,
    /// Every snapshot that was serialized in memory, by the name of its file. The checks use this for snapshots that
    /// are stored in a WAL.
    pub(crate) serialized: BTreeMap<DiskPath, Bytes>,
    /// The names of those that the running process has serialized.
    pub(crate) serialized_since_start: Vec<DiskPath>,
}

impl Disk {
    /// An empty disk.
    pub fn new(random: Random, profile: DiskProfile) -> Self {
        Self {
            random,
            profile,
            fails_at: None,
            no_room_for: None,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            dirs: BTreeSet::from(["".into()]),
            unsynced_dirs: BTreeSet::new(),
            changes: BTreeMap::new(),
            change_next: 0,
            changes_before_call: 0,
            files: BTreeMap::new(),
            inode_next: 1,
            errors: 0,
            in_flight: BTreeMap::new(),
            ticket_next: 0,
            mounted: None,
            has_direct_io: true,
            no_room_percent: 0,
            open_segments: BTreeMap::new(),
            held: Vec::new(),
            frames: FrameLog::default(),
            corrupted_inodes: BTreeSet::new(),
            has_lost_files: false,
            store_files: StoreFiles::default(),
            overlap: Overlap::default(),
            older_store_files: None,
            machine_files: MachineFiles::default(),
            serialized: BTreeMap::new(),
            serialized_since_start: Vec::new(),
        }
    }

    /// Starts a call. Returns its ticket, and the delay in nanoseconds after which [`Self::complete`] is due.
    pub fn issue(&mut self, core: u16, op: OpId, call: DiskCall) -> (u64, u64) {
        let mut latency = self.latency(&call);
        let fault = self.draw_fault(&call);
        // A copy-on-write file system first tries to reclaim space, and the WAL's queue grows in the meantime.
        if fault == Some(DiskErrorKind::Full) && self.no_room_percent > 0 {
            latency += self.random.below(RECLAIM_NS_MAX);
        }
        let work = self.prepare(core, call);
        self.assert_no_overlap(&work);
        let ticket = self.ticket_next;
        self.ticket_next += 1;
        self.in_flight.insert(ticket, CallInFlight { core, op, work, fault });
        (ticket, latency)
    }

    /// Completes a call, which takes effect now.
    ///
    /// Returns `None` if a crash has cancelled the call, or if the disk is stuck. In the second case,
    /// [`Self::take_held`] returns the ticket later.
    pub fn complete(&mut self, ticket: u64) -> Option<(u16, OpId, DiskResult)> {
        let is_write = |call: &CallInFlight| matches!(call.work, PendingCall::Write { .. });
        let waits = self.profile.overwrites_wait && self.in_flight.get(&ticket).is_some_and(is_write);
        if self.profile.stuck || waits {
            self.held.push(ticket);
            return None;
        }
        let CallInFlight { core, op, work, fault } = self.in_flight.remove(&ticket)?;
        let result = match fault {
            Some(kind) => {
                self.errors += 1;
                // A call that fails may still have had part of its effect, unless it is a rename that had no room.
                if kind != DiskErrorKind::Full
                    || !matches!(work, PendingCall::Other(DiskCall::Rename { .. }, _))
                {
                    self.with_store_faults(|disk| {
                        disk.store_files.fail_soon();
                        disk.apply_partially(work, Crash::Process);
                    });
                }
                Err(DiskError { kind, message: format!("injected {kind:?}") })
            }
            None => self.with_store_faults(|disk| disk.perform(work)),
        };
        Some((core, op, result))
    }

    /// Runs work during which the store's file calls fail as the profile says.
    pub(crate) fn with_store_faults<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        self.store_files.begin_faults(&self.profile);
        let result = self.overlap.clone().during(|| work(self));
        self.errors += self.store_files.end_faults();
        result
    }

    /// Cancels the planned error, and those that were drawn for calls in flight.
    pub(crate) fn cancel_errors(&mut self) {
        self.fails_at = None;
        self.no_room_percent = 0;
        for call in self.in_flight.values_mut() {
            call.fault = None;
        }
    }

    /// Returns the tickets that a stuck disk has held back, so that they can be completed now.
    pub fn take_held(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.held)
    }

    /// Drops the files that no name, pending directory change or call in flight refers to.
    fn forget_unlinked(&mut self) {
        let names = self.names.values().chain(self.durable_names.values()).copied();
        let changes = self.changes.values().filter_map(inode_of);
        let calls = self.in_flight.values().filter_map(|call| match call.work {
            PendingCall::Write { inode, .. } => Some(inode),
            _ => None,
        });
        let reachable: BTreeSet<Inode> = names.chain(changes).chain(calls).collect();
        self.files.retain(|inode, _| reachable.contains(inode));
    }

    /// Tickets of calls in flight.
    pub fn in_flight(&self) -> impl ExactSizeIterator<Item = u64> + '_ {
        self.in_flight.keys().copied()
    }

    /// Live files and their lengths, for reports.
    pub fn listing(&self) -> Vec<(String, u64)> {
        let len = |inode| self.files.get(inode).map_or(0, |file| file.live.len);
        self.names.iter().map(|(path, inode)| (path.to_string(), len(inode))).collect()
    }

    fn latency(&mut self, call: &DiskCall) -> u64 {
        let bytes = match call {
            DiskCall::Create { len, .. } => *len,
            DiskCall::Read { len, .. } => *len as u64,
            DiskCall::Write { data, .. } => data.len() as u64,
            _ => 0,
        };
        let usual = self.profile.latency_ns;
        let own = (usual / 2 + self.random.skewed(usual)).saturating_mul(self.profile.slowness);
        own.saturating_add(self.transfer_time_ns(bytes))
    }

    fn transfer_time_ns(&self, bytes: u64) -> u64 {
        (bytes / 2).saturating_mul(self.profile.slowness)
    }

    fn draw_fault(&mut self, call: &DiskCall) -> Option<DiskErrorKind> {
        if let Some((kind, left)) = &mut self.fails_at
            && *kind == CallKind::of(call)
        {
            *left = left.saturating_sub(1);
            if *left == 0 {
                self.fails_at = None;
                return Some(DiskErrorKind::Io);
            }
        }
        if let DiskCall::Save { path, .. } = call
            && self.no_room_for.take_if(|file| **file == **path).is_some()
        {
            return Some(DiskErrorKind::Full);
        }
        let grows = CallKind::of(call) == CallKind::Create;
        let writes =
            grows || matches!(call, DiskCall::Write { .. } | DiskCall::SyncDir { .. } | DiskCall::Run { .. });
        let needs_room = matches!(call, DiskCall::Create { .. } | DiskCall::Rename { .. });
        let lacks_room = needs_room && self.no_room_percent > 0 && self.random.percent(self.no_room_percent);
        if grows && self.profile.full || lacks_room {
            return Some(DiskErrorKind::Full);
        }
        (writes && self.random.chance_ppm(self.profile.write_error_ppm)).then_some(DiskErrorKind::Io)
    }

    fn prepare(&mut self, core: u16, call: DiskCall) -> PendingCall {
        let is_aligned = |number: u64| number.is_multiple_of(BLOCK as u64);
        let is_block_aligned = match &call {
            DiskCall::Create { len, .. } => is_aligned(*len),
            DiskCall::Read { offset, .. } => is_aligned(*offset),
            DiskCall::Write { offset, data, .. } => is_aligned(*offset) && is_aligned(data.len() as u64),
            _ => true,
        };
        assert!(is_block_aligned, "{call:?} is not in whole blocks");

        let open = self.open_segments.entry(core).or_default();
        open.close_affected(&call);
        let DiskCall::Write { path, offset, data } = call else {
            return PendingCall::Other(call, self.change_next);
        };
        let inode = match (open.get(&path), self.names.get(&path)) {
            (Some(inode), _) => inode,
            (None, Some(&inode)) => {
                open.insert(path.clone(), inode);
                inode
            }
            (None, None) => {
                let message = format!("{path}: no such file or directory");
                return PendingCall::Fail(DiskError { kind: DiskErrorKind::NotFound, message });
            }
        };
        PendingCall::Write { path, inode, offset, data: encoded(&*data) }
    }

    /// Panics if two writes in flight put different data into the same bytes. Either could win, so no caller may do
    /// that.
    fn assert_no_overlap(&self, new: &PendingCall) {
        let PendingCall::Write { inode, offset, data, .. } = new else { return };
        let end = offset + data.len() as u64;
        for other in self.in_flight.values() {
            let PendingCall::Write { inode: other_inode, offset: other_offset, data: other_data, .. } =
                &other.work
            else {
                continue;
            };
            let from = *offset.max(other_offset);
            let to = end.min(other_offset + other_data.len() as u64);
            if inode == other_inode && from < to {
                let part =
                    |data: &Bytes, offset: u64| data.slice((from - offset) as usize..(to - offset) as usize);
                let same = part(data, *offset) == part(other_data, *other_offset);
                assert!(same, "different writes in flight to bytes {from}..{to}: {:?}", other.op);
            }
        }
    }

    fn perform(&mut self, work: PendingCall) -> DiskResult {
        let call = match work {
            PendingCall::Fail(error) => return Err(error),
            PendingCall::Other(call, changes) => {
                self.changes_before_call = changes;
                call
            }
            PendingCall::Write { path, inode, offset, data } => {
                if let Some(file) = self.files.get(&inode) {
                    self.frames.on_write(parent(&path), inode, offset, &data, &file.live);
                }
                if self.has_direct_io {
                    self.write(inode, offset, &data, |_| (true, true));
                    return Ok(DiskDone::Done);
                }
                DiskCall::Write { path, offset, data: Box::new(data) }
            }
        };
        let serialized = if let DiskCall::Serialize { path, .. } = &call { Some(path.clone()) } else { None };
        let done = self.with_data_directory(|_, executor| executor.execute(call))?;
        if let (Some(path), DiskDone::Read(snapshot)) = (serialized, &done) {
            self.serialized.insert(path.clone(), snapshot.clone());
            self.serialized_since_start.push(path);
        }
        Ok(done)
    }

    fn make_dirs(&mut self, path: &str) {
        let mut dir = parent(path);
        while !dir.is_empty() {
            self.dirs.insert(dir.into());
            dir = parent(dir);
        }
    }

    /// Returns the file's inode, creating the file if it does not exist.
    fn open(&mut self, path: &DiskPath) -> Inode {
        if let Some(&inode) = self.names.get(path) {
            return inode;
        }
        self.make_dirs(path);
        let inode = self.inode_next;
        self.inode_next += 1;
        self.files.insert(inode, File::default());
        self.change(DirChange::Link { path: path.clone(), inode });
        inode
    }

    fn change(&mut self, change: DirChange) {
        match &change {
            DirChange::Rename { inode, .. } => self.frames.forget(*inode),
            DirChange::Unlink { path } => {
                if let Some(inode) = self.names.get(path) {
                    self.frames.forget(*inode);
                }
            }
            DirChange::Link { .. } => {}
        }
        change.apply(&mut self.names);
        self.changes.insert(self.change_next, change);
        self.change_next += 1;
    }

    /// Durably replaces a file's contents.
    fn replace(&mut self, path: &DiskPath, content: Content) -> Inode {
        let inode = self.open(path);
        self.frames.forget(inode);
        self.corrupted_inodes.remove(&inode);
        let file = File { live: content.clone(), durable: content, ..File::default() };
        self.files.insert(inode, file);
        inode
    }

    /// Makes the changes of a directory durable whose numbers are below `changes`.
    fn sync_dir(&mut self, dir: &str, changes: u64) {
        self.unsynced_dirs.retain(|child| parent(child) != dir);
        let synced: Vec<u64> = self
            .changes
            .range(..changes)
            .filter(|(_, change)| change.dir() == dir)
            .map(|(number, _)| *number)
            .collect();
        for number in synced {
            if let Some(change) = self.changes.remove(&number) {
                change.apply(&mut self.durable_names);
            }
        }
        self.forget_unlinked();
    }

    /// Writes `data` sector by sector. For each sector, `lands` returns whether it becomes visible and whether it
    /// also becomes durable.
    fn write(
        &mut self,
        inode: Inode,
        offset: u64,
        data: &[u8],
        mut lands: impl FnMut(&mut Random) -> (bool, bool),
    ) {
        let Some(file) = self.files.get_mut(&inode) else { return };
        for (sector, bytes) in (offset / SECTOR_U64..).zip(data.chunks(SECTOR)) {
            let (live, durable) = lands(&mut self.random);
            if live {
                file.live.set(sector, bytes);
                file.live.len = file.live.len.max(sector * SECTOR_U64 + bytes.len() as u64);
                file.unsynced.insert(sector);
            }
            if live && durable {
                file.durable.copy_sector(&file.live, sector);
                file.durable.len = file.durable.len.max(sector * SECTOR_U64 + bytes.len() as u64);
                file.unsynced.remove(&sector);
            }
        }
    }
}

fn inode_of(change: &DirChange) -> Option<Inode> {
    match change {
        DirChange::Link { inode, .. } | DirChange::Rename { inode, .. } => Some(*inode),
        DirChange::Unlink { .. } => None,
    }
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

/// Converts an op id into a number for the trace hash.
pub fn op_number(op: OpId) -> u64 {
    let owner = match op.owner {
        OpOwner::Boot => 0,
        OpOwner::Recovery(stream) => 1 << 32 | u64::from(stream),
        OpOwner::Wal => 2 << 32,
        OpOwner::Store => 3 << 32,
        OpOwner::Progress => 4 << 32,
    };
    owner ^ op.number.rotate_left(40)
}

#[cfg(test)]
mod tests;
