//! Finds a core's replicas at startup, by reading the WAL and the snapshots. `restore.rs` then builds the running
//! replicas from them.
//!
//! After the number of cores has changed, a shard's history can be in an old stream, in the core's own stream, or
//! in both. So the core reads every stream that may contain its shards. For each shard it takes the newest replica,
//! and that replica's newest history, and then reads the snapshot that this history names. A replica that any
//! stream records as destroyed is ignored in all of them.
//!
//! Snapshot files that no history names are removed, before a new snapshot could get the same name. Nothing else is
//! written here.
//!
//! Invariant: a WAL that has lost its segments never passes for a new one. The core would forget its votes and entries,
//! and the node would delete all files that no history names. The boot record says which streams must have a log. If it
//! is from before the node settled, snapshots and LSM trees still prove that there was one.

use super::boot::BootError;
use crate::boot_record::{BootRecord, StreamSet, stream_name};
use crate::progress::NodeProgress;
use crate::seam::Failure;
use crate::worker::replicas::snapshots::{SNAPSHOT_DIR, snapshot_name, snapshot_path, snapshot_shard};
use bytes::Bytes;
use floe_os::throttled;
use floe_raft::if_planted;
use floe_shard::ShardId;
use floe_shard::ShardState;
use floe_wal::disk::{DirEntry, DiskCall, DiskCalls, DiskDone, DiskErrorKind, DiskResult, OpId, OpOwner};
use floe_wal::{Recovered, Recovery, RecoveryError};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Reading a snapshot must fail this many times before the start is given up.
const READ_TRIES: u8 = 3;

/// One shard as it was found on disk.
pub struct FoundShard {
    /// The shard's state according to the WAL.
    pub state: ShardState,
    /// The contents of the snapshot that the WAL names, or the reason why it cannot be read. `None` if the WAL
    /// names no snapshot.
    pub dump: Option<Result<Bytes, String>>,
    /// Whether that snapshot was in the WAL itself, and has no file.
    pub is_snapshot_in_wal: bool,
    /// Whether the state comes from a stream other than this core's own.
    pub moved: bool,
}

/// Everything that a core found.
pub struct FoundAtStart {
    /// The shards, ordered by id.
    pub shards: Vec<FoundShard>,
    /// This core's own stream, if it has one already. Its entries and snapshots have been moved to `shards`.
    pub own: Option<Recovered>,
    /// For each shard whose replica here was destroyed and not replaced, the lowest replica id that is still
    /// accepted.
    pub tombstones: BTreeMap<ShardId, u64>,
    /// The longest lease promise in any stream.
    pub promise_ns: u64,
    /// The number of frames and of bytes replayed, and the number of bytes discarded from torn tails.
    pub replayed: (u64, u64, u64),
}

/// A disk operation on snapshots that is in flight.
#[derive(Clone, Copy)]
enum StartOp {
    /// Lists the snapshots.
    ListSnapshots,
    /// Lists the LSM trees, because the WAL is empty.
    ListTrees,
    /// Reads the snapshot of the shard `found[at]`, which has `len` bytes.
    ReadSnapshot { at: usize, len: usize, tries: u8 },
    /// Removes a snapshot that no history names.
    RemoveUnused,
}

/// A core's start in progress.
#[derive(Default)]
pub struct Start {
    core: u16,
    cores: u16,
    own_stream: u32,
    record: Option<Arc<BootRecord>>,
    progress: Arc<NodeProgress>,
    running: BTreeMap<u32, Recovery>,
    recovered: BTreeMap<u32, Recovered>,
    found: Vec<FoundShard>,
    ops_in_flight: BTreeMap<u64, StartOp>,
    last_op_number: u64,
}

impl Start {
    /// Starts to read all streams of older sets, and this core's own stream of the current set.
    pub fn new(
        core: u16,
        cores: u16,
        record: &Arc<BootRecord>,
        progress: Arc<NodeProgress>,
        calls: &mut DiskCalls,
    ) -> Self {
        let own_stream = record.current().first + u32::from(core);
        let mut streams: Vec<u32> = record.old_sets().iter().flat_map(StreamSet::ids).collect();
        streams.push(own_stream);
        let running = streams
            .into_iter()
            .map(|stream| {
                let dir = format!("wal/{}", stream_name(stream)).into();
                (stream, Recovery::new(dir, stream, record.store_uuid, calls))
            })
            .collect();
        Self { core, cores, own_stream, record: Some(record.clone()), progress, running, ..Self::default() }
    }

    /// Handles the result of a disk operation. Returns what was found once everything has been read.
    ///
    /// # Errors
    /// A stream is corrupt, or a stream or the snapshot directory cannot be read.
    pub fn on_disk(
        &mut self,
        op: OpId,
        result: DiskResult,
        calls: &mut DiskCalls,
    ) -> Result<Option<FoundAtStart>, Failure> {
        match op.owner {
            OpOwner::Recovery(stream) => self.on_recovery(stream, op.number, result, calls)?,
            _ => self.on_snapshot(op.number, result, calls)?,
        }
        let reading_streams = !self.running.is_empty();
        Ok((!reading_streams && self.ops_in_flight.is_empty()).then(|| self.finish()))
    }

    fn on_recovery(
        &mut self,
        stream: u32,
        number: u64,
        result: DiskResult,
        calls: &mut DiskCalls,
    ) -> Result<(), Failure> {
        let recovery = self.running.get_mut(&stream).expect("a completion names a running recovery");
        if let Some(recovered) =
            recovery.on_disk(number, result, calls).map_err(|error| failure_of(&error))?
        {
            let has_segments = recovered.end.segment > 0;
            let mut is_lost = self
                .record
                .as_ref()
                .is_some_and(|record| record.has_lost(stream, recovered.frames, has_segments));
            if_planted!(Bug::LostWalTakenForNew if is_lost => is_lost = false);
            if is_lost {
                return Err(BootError::StreamEmpty(stream_name(stream)).into());
            }
            let dir = format!("wal/{}", stream_name(stream)).into();
            let checked = self.progress.stream(stream).check(&dir, recovered.end, &recovered.segment_ids);
            checked.map_err(|error| failure_of(&error))?;
            self.running.remove(&stream);
            self.recovered.insert(stream, recovered);
            if self.running.is_empty() {
                self.choose_histories();
                self.issue(StartOp::ListSnapshots, DiskCall::List { dir: SNAPSHOT_DIR.into() }, calls);
                if self.has_no_trace_of_wal() {
                    self.issue(StartOp::ListTrees, DiskCall::List { dir: "store".into() }, calls);
                }
            }
        }
        Ok(())
    }

    /// Whether the node has restarted, and neither the boot record nor a frame shows that this core has had a WAL.
    fn has_no_trace_of_wal(&self) -> bool {
        self.record.as_ref().is_some_and(|record| !record.settled && record.boot_epoch > 1)
            && self.recovered.values().all(|recovered| recovered.frames == 0)
    }

    fn is_own_snapshot(&self, entry: &DirEntry) -> bool {
        snapshot_shard(&entry.name).is_some_and(|shard| shard.core(self.cores) == self.core)
    }

    /// Picks each shard's newest replica, and of that replica the history with the highest home epoch. It skips a
    /// replica that any stream records as destroyed. An older stream may still contain such a replica, because old
    /// streams are kept until all cores have settled.
    fn choose_histories(&mut self) {
        debug_assert!(self.running.is_empty(), "streams {:?} have not been read yet", self.running.keys());
        let lowest = self.lowest_replica_ids();
        let mut best: BTreeMap<ShardId, FoundShard> = BTreeMap::new();
        for (&stream, recovered) in &mut self.recovered {
            for (&shard, state) in &mut recovered.shards {
                // The entries may take hundreds of megabytes, so they are either moved or freed.
                let entries = std::mem::take(&mut state.entries);
                let snapshot = recovered.snapshots.remove(&shard);
                let Some(&lowest) = lowest.get(&shard) else { continue };
                let recency = |state: &ShardState| (state.replica, state.home_epoch);
                let newer = best.get(&shard).is_none_or(|found| {
                    if_planted!(
                        Bug::HomeEpochIgnored if stream != self.own_stream
                            => return state.replica > found.state.replica
                    );
                    recency(state) > recency(&found.state)
                });
                if state.replica.get() >= lowest && newer {
                    let state = ShardState { lowest_replica: lowest, entries, ..state.clone() };
                    let is_snapshot_in_wal = snapshot.is_some();
                    let moved = stream != self.own_stream;
                    best.insert(
                        shard,
                        FoundShard { state, dump: snapshot.map(Ok), is_snapshot_in_wal, moved },
                    );
                }
            }
        }
        self.found = best.into_values().collect();
    }

    /// For each of this core's shards, the lowest replica id that may still exist. If the streams disagree, the
    /// highest value applies.
    fn lowest_replica_ids(&self) -> BTreeMap<ShardId, u64> {
        let mut all = BTreeMap::new();
        for recovered in self.recovered.values() {
            let of_states = recovered.shards.iter().map(|(&shard, state)| (shard, state.lowest_replica));
            let mut tombstones = recovered.tombstones.iter();
            if_planted!(Bug::TombstoneIgnored if tombstones.len() > 0 => tombstones = Default::default());
            let of_tombstones = tombstones.map(|(&shard, &lowest)| (shard, lowest));
            for (shard, lowest) in of_states.chain(of_tombstones) {
                if shard.core(self.cores) == self.core {
                    let known = all.entry(shard).or_insert(lowest);
                    *known = lowest.max(*known);
                }
            }
        }
        all
    }

    fn on_snapshot(&mut self, number: u64, result: DiskResult, calls: &mut DiskCalls) -> Result<(), Failure> {
        let op = self.ops_in_flight.remove(&number).expect("a completion names a call in flight");
        match (op, result) {
            (StartOp::ListSnapshots, Ok(DiskDone::Listed(entries)))
                if self.has_no_trace_of_wal() && entries.iter().any(|entry| self.is_own_snapshot(entry)) =>
            {
                return Err(BootError::StreamEmpty(stream_name(self.own_stream)).into());
            }
            (StartOp::ListSnapshots, Ok(DiskDone::Listed(entries))) => self.load_snapshots(&entries, calls),
            (StartOp::ListTrees, Ok(DiskDone::Listed(entries))) => {
                if entries.iter().any(|entry| entry.is_dir) {
                    return Err(BootError::StreamEmpty(stream_name(self.own_stream)).into());
                }
            }
            (StartOp::ListSnapshots | StartOp::ListTrees, Err(error)) => {
                return Err(Failure::Disk(format!("the snapshots can't be listed: {error}")));
            }
            (StartOp::ReadSnapshot { at, .. }, Ok(DiskDone::Read(bytes))) => {
                self.found[at].dump = Some(Ok(bytes))
            }
            (StartOp::ReadSnapshot { at, len, tries }, Err(_)) if tries < READ_TRIES => {
                self.read(at, len, tries + 1, calls)
            }
            (StartOp::ReadSnapshot { at, .. }, Err(error)) if error.kind == DiskErrorKind::NotFound => {
                self.found[at].dump = Some(Err("the file is missing".into()))
            }
            // Any other error says nothing about the file's contents, so its replica must not be replaced.
            (StartOp::ReadSnapshot { .. }, Err(error)) => {
                return Err(Failure::Disk(format!("a snapshot can't be read: {error}")));
            }
            (StartOp::RemoveUnused, Ok(DiskDone::Done)) => {}
            (StartOp::RemoveUnused, Err(error)) => {
                throttled!(WARN, "cannot remove an unused snapshot", %error)
            }
            (_, other) => panic!("a snapshot disk call completed with {other:?}"),
        }
        Ok(())
    }

    fn read(&mut self, at: usize, len: usize, tries: u8, calls: &mut DiskCalls) {
        let state = &self.found[at].state;
        let path = snapshot_path(state.shard, state.replica, state.generation);
        self.issue(StartOp::ReadSnapshot { at, len, tries }, DiskCall::Read { path, offset: 0, len }, calls);
    }

    /// Reads the snapshot files that the chosen histories name, and removes this core's other snapshot files.
    fn load_snapshots(&mut self, entries: &[DirEntry], calls: &mut DiskCalls) {
        let mut named = BTreeMap::new();
        let has_file = |found: &FoundShard| found.state.generation > 0 && !found.is_snapshot_in_wal;
        for (at, found) in self.found.iter().enumerate().filter(|(_, found)| has_file(found)) {
            let state = &found.state;
            named.insert(snapshot_name(state.shard, state.replica, state.generation), at);
        }
        for entry in entries {
            match named.remove(&entry.name) {
                Some(at) => {
                    let len = usize::try_from(entry.len).expect("files fit the address space");
                    self.read(at, len, 1, calls);
                }
                None => {
                    if self.is_own_snapshot(entry) {
                        let path = format!("{SNAPSHOT_DIR}/{}", entry.name).into();
                        self.issue(StartOp::RemoveUnused, DiskCall::Remove { path }, calls);
                    }
                }
            }
        }
        for at in named.into_values() {
            self.found[at].dump = Some(Err("the file is missing".into()));
        }
    }

    fn issue(&mut self, op: StartOp, call: DiskCall, calls: &mut DiskCalls) {
        self.last_op_number += 1;
        self.ops_in_flight.insert(self.last_op_number, op);
        calls.push((OpId { owner: OpOwner::Store, number: self.last_op_number }, call));
    }

    fn finish(&mut self) -> FoundAtStart {
        let mut tombstones = self.lowest_replica_ids();
        for found in &self.found {
            tombstones.remove(&found.state.shard);
        }
        let mut all = FoundAtStart {
            shards: std::mem::take(&mut self.found),
            own: self.recovered.remove(&self.own_stream),
            tombstones,
            promise_ns: 0,
            replayed: (0, 0, 0),
        };
        for recovered in self.recovered.values().chain(&all.own) {
            let (frames, bytes, torn) = all.replayed;
            all.replayed = (frames + recovered.frames, bytes + recovered.bytes, torn + recovered.torn_bytes);
        }
        let mut older = self.recovered.values();
        if_planted!(Bug::OldStreamPromiseForgotten if older.len() > 0 => older = Default::default());
        all.promise_ns = older.chain(&all.own).map(|recovered| recovered.promise_ns).max().unwrap_or(0);
        all
    }
}

fn failure_of(error: &RecoveryError) -> Failure {
    match error {
        RecoveryError::Disk(error) => Failure::Disk(format!("the WAL can't be read: {error}")),
        other => Failure::Corrupt(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use floe_raft::{HardState, Mark, ReplicaId};
    use floe_wal::StreamEnd;

    const SHARD: ShardId = ShardId(4);
    /// The core's own stream, in the newest set. Lower numbers belong to older sets.
    const OWN: u32 = 9;

    /// The history of one replica in a stream.
    #[derive(Clone, Copy, Debug, PartialEq)]
    struct History {
        replica: u64,
        home_epoch: u64,
    }

    /// What a start has found of the shard.
    #[derive(Debug, Default, PartialEq)]
    struct Choice {
        history: Option<History>,
        /// Whether the history has to move into the core's own stream.
        moved: bool,
        tombstone: Option<u64>,
    }

    impl Choice {
        fn from_own_stream(history: History) -> Self {
            Self { history: Some(history), ..Self::default() }
        }

        fn from_old_stream(history: History) -> Self {
            Self { moved: true, ..Self::from_own_stream(history) }
        }
    }

    const ORIGINAL: History = History { replica: 3, home_epoch: 1 };
    const SUCCESSOR: History = History { replica: 5, home_epoch: 1 };

    /// Builds a stream. `tombstone` is the lowest replica id that the shard's tombstone accepts.
    fn stream(live: Option<History>, tombstone: Option<u64>) -> Recovered {
        let state = live.map(|History { replica, home_epoch }| ShardState {
            shard: SHARD,
            replica: ReplicaId::new(replica).unwrap(),
            home_epoch,
            descriptor: Bytes::new(),
            hard_state: HardState::default(),
            flushed: Mark::ZERO,
            generation: 0,
            entries: Vec::new(),
            lowest_replica: replica,
        });
        Recovered {
            shards: state.map(|state| (SHARD, state)).into_iter().collect(),
            snapshots: BTreeMap::new(),
            tombstones: tombstone.map(|lowest| (SHARD, lowest)).into_iter().collect(),
            promise_ns: 0,
            boot_epoch: 1,
            end: StreamEnd::START,
            segment_ids: Vec::new(),
            seq_next: 1,
            segments: Default::default(),
            frames: 0,
            bytes: 0,
            torn_bytes: 0,
        }
    }

    fn chosen(streams: &[(u32, Recovered)]) -> Choice {
        let mut start = Start {
            core: 0,
            cores: 1,
            own_stream: OWN,
            recovered: streams.iter().cloned().collect(),
            ..Start::default()
        };
        start.choose_histories();
        let all = start.finish();
        let found = all.shards.first();
        Choice {
            history: found.map(|found| History {
                replica: found.state.replica.get(),
                home_epoch: found.state.home_epoch,
            }),
            moved: found.is_some_and(|found| found.moved),
            tombstone: all.tombstones.get(&SHARD).copied(),
        }
    }

    #[test]
    fn snapshot_io_error_fails_start_instead_of_marking_replica_corrupt() {
        let mut start = Start::default();
        start.ops_in_flight.insert(1, StartOp::ReadSnapshot { at: 0, len: 1, tries: READ_TRIES });
        let error = floe_wal::disk::DiskError { kind: DiskErrorKind::Io, message: "out of memory".into() };
        let failure = start.on_snapshot(1, Err(error), &mut Vec::new()).unwrap_err();
        assert_matches!(&failure, Failure::Disk(why) if why.contains("out of memory"));
    }

    #[test]
    fn empty_wal_stream_fails_start_of_settled_node() {
        let list_nothing = |settled| {
            let sets = vec![StreamSet { first: 1, cores: 1 }];
            let record = BootRecord { settled, sets, ..crate::boot_record::tests::record() };
            let mut calls = DiskCalls::default();
            let mut start = Start::new(0, 1, &Arc::new(record), Arc::default(), &mut calls);
            while let Some((op, _)) = calls.pop() {
                start.on_disk(op, Ok(DiskDone::Listed(Vec::new())), &mut calls)?;
            }
            Ok::<_, Failure>(())
        };
        assert_eq!(list_nothing(false), Ok(()));
        assert_eq!(list_nothing(true), Err(BootError::StreamEmpty(stream_name(1)).into()));
    }

    #[test]
    #[cfg(feature = "planted")]
    #[should_panic = "has lost its log"]
    fn planted_lost_wal_is_taken_for_a_new_one() {
        floe_raft::Bug::plant(Some(floe_raft::Bug::LostWalTakenForNew));
        empty_wal_stream_fails_start_of_settled_node();
    }

    #[test]
    fn history_with_higher_home_epoch_is_chosen() {
        let old = stream(Some(ORIGINAL), None);
        assert_eq!(chosen(&[(1, old.clone())]), Choice::from_old_stream(ORIGINAL));
        let rehomed = History { home_epoch: 2, ..ORIGINAL };
        let moved = stream(Some(rehomed), None);
        assert_eq!(chosen(&[(1, old), (OWN, moved)]), Choice::from_own_stream(rehomed));
    }

    #[test]
    fn tombstone_in_any_stream_prevents_restoring_replica() {
        let live = stream(Some(ORIGINAL), None);
        let gone = stream(None, Some(4));
        assert_eq!(
            chosen(&[(1, live.clone()), (OWN, gone.clone())]),
            Choice { tombstone: Some(4), ..Choice::default() }
        );
        // The tombstone counts in an old stream, too.
        assert_eq!(
            chosen(&[(1, live), (2, gone), (OWN, stream(None, None))]),
            Choice { tombstone: Some(4), ..Choice::default() }
        );
    }

    #[test]
    fn newer_replica_is_chosen_regardless_of_home_epoch() {
        for home_epoch in [1, 2, 7] {
            let old = stream(Some(History { home_epoch, ..ORIGINAL }), None);
            assert_eq!(
                chosen(&[(1, old), (OWN, stream(Some(SUCCESSOR), None))]),
                Choice::from_own_stream(SUCCESSOR)
            );
        }
    }

    #[test]
    fn tombstone_does_not_affect_newer_replica() {
        let gone = stream(None, Some(4));
        assert_eq!(
            chosen(&[(1, gone.clone()), (OWN, stream(Some(SUCCESSOR), None))]),
            Choice::from_own_stream(SUCCESSOR)
        );
        // That holds even if the successor has to move first.
        assert_eq!(
            chosen(&[(1, gone), (2, stream(Some(SUCCESSOR), None)), (OWN, stream(None, None))]),
            Choice::from_old_stream(SUCCESSOR)
        );
    }

    #[test]
    fn core_keeps_only_tombstones_of_its_own_shards() {
        let streams = BTreeMap::from([(1, stream(None, Some(4)))]);
        let at =
            |core| Start { core, cores: 2, own_stream: OWN, recovered: streams.clone(), ..Start::default() };
        let kept = |core| at(core).finish().tombstones.contains_key(&SHARD);
        assert_eq!([0, 1].map(kept), [0, 1].map(|core| SHARD.core(2) == core));
    }
}
