//! Reads, validates and rewrites the boot record ([`BootRecord`]). `Boot` is a state machine that issues one disk
//! operation at a time:
//!
//! ```text
//! list the directory -> read node.floe -> list wal/ -> replace the progress file (`progress.rs`)
//!     -> write node.floe.new -> rename it -> sync the directory
//! ```
//!
//! Each start increments the boot epoch. Afterwards `start.rs` reads the WAL streams, and `settle.rs` removes the
//! streams of earlier core counts. Once a node has settled, a missing or empty stream means lost files and never a
//! new node, so the node refuses to start.

use super::progress::ProgressRenewal;
use crate::boot_record::{
    BootRecord, BootRecordError, BootstrapStage, Founding, StreamSet, cluster_text, stream_name,
};
use crate::initial_ids::proposed_cores;
use crate::progress::{self, ProgressFile};
use crate::seam::Failure;
use floe_raft::if_planted;
use floe_shard::NodeId;
use floe_wal::LOST_DATA_ADVICE;
use floe_wal::disk::{
    DirEntry, DiskCall, DiskCalls, DiskDone, DiskError, DiskErrorKind, DiskResult, OpId, OpOwner,
};

const FILE: &str = "node.floe";
const FILE_NEW: &str = "node.floe.new";
const FILE_LEN_MAX: usize = 64 << 10;

/// The identity that the configuration gives the node, which the directory must match.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The cluster it must belong to.
    pub cluster: u128,
    /// The node it must belong to.
    pub node: NodeId,
    /// The settings from which the cluster's initial shards must have been computed.
    pub founding: Founding,
    /// The number of cores for this start.
    pub cores: u16,
    /// The directory id, if the data directory is new.
    pub new_store_uuid: u128,
    /// Whether the previous release must still be able to open the directory.
    pub may_roll_back: bool,
}

/// Why a node cannot start on its data directory. Each message says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootError {
    #[error("can't open the data directory: {0}{hint}", hint = hint_for(.0))]
    Disk(DiskError),
    /// There is no boot record, although this subdirectory has data.
    #[error(
        "{FILE} is missing but `{0}` is there: part of this node's data is lost or not mounted. Restore it. {LOST_DATA_ADVICE}"
    )]
    RecordMissing(&'static str),
    #[error("{FILE} can't be used: {0}")]
    InvalidRecord(BootRecordError),
    #[error(
        "node.floe says that this directory belongs to cluster {}, not {}: check `cluster` and `dir` in the \
         configuration",
        cluster_text(*stored),
        cluster_text(*configured)
    )]
    WrongCluster { stored: u128, configured: u128 },
    #[error(
        "node.floe says that this directory belongs to node {stored}, not {configured}: check `node` and `dir` in the \
         configuration"
    )]
    WrongNode { stored: u64, configured: u64 },
    #[error(
        "this directory was founded with {stored}, but the configuration says {configured}. Restore the old values: \
         a cluster's founders and initial shards are fixed, although addresses may change. Add nodes with \
         `floe node --join`. `floe evict` and `floe admit` change which nodes have a shard's replicas"
    )]
    WrongFounding { stored: Box<Founding>, configured: Box<Founding> },
    #[error("the WAL stream wal/{0} is missing: a disk is lost or not mounted. Mount it. {LOST_DATA_ADVICE}")]
    StreamMissing(String),
    #[error(
        "the WAL stream wal/{0} has lost its log: its segment files are missing or empty. Put them back. {LOST_DATA_ADVICE}"
    )]
    StreamEmpty(String),
}

impl From<BootError> for Failure {
    fn from(error: BootError) -> Self {
        Self::Boot(error.to_string())
    }
}

fn hint_for(error: &DiskError) -> &'static str {
    match error.kind {
        DiskErrorKind::Full => "; free some space",
        DiskErrorKind::ReadOnly => "; make it writable for this user",
        DiskErrorKind::NotFound | DiskErrorKind::Io => "",
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BootStep {
    ListRoot,
    ListTrees,
    ReadRecord,
    ListWal,
    Progress,
    Save,
    Rename,
    Sync,
    Done,
}

/// Reads, validates and rewrites the boot record. It runs on core 0.
pub struct Boot {
    identity: Identity,
    step: BootStep,
    record: Option<BootRecord>,
    /// The length of the previous progress file, if there is one.
    progress_bytes: Option<u64>,
    progress: Option<Box<ProgressRenewal>>,
}

impl Boot {
    /// Starts by listing the data directory.
    pub fn new(identity: Identity, calls: &mut DiskCalls) -> Self {
        let mut boot =
            Self { identity, step: BootStep::ListRoot, record: None, progress_bytes: None, progress: None };
        boot.issue(BootStep::ListRoot, DiskCall::List { dir: "".into() }, calls);
        boot
    }

    /// Rewrites the record without the old stream sets, once every core has settled.
    pub fn settle(record: &BootRecord, calls: &mut DiskCalls) -> Self {
        Self::rewrite(
            BootRecord { settled: true, has_frames: true, sets: vec![record.current()], ..record.clone() },
            calls,
        )
    }

    /// Replaces the boot record on disk with this one.
    pub fn rewrite(record: BootRecord, calls: &mut DiskCalls) -> Self {
        let identity = Identity {
            cluster: record.cluster,
            node: record.node,
            founding: record.founding.clone(),
            cores: record.current().cores,
            new_store_uuid: record.store_uuid,
            may_roll_back: record.may_roll_back,
        };
        let mut boot = Self {
            identity,
            step: BootStep::Save,
            record: Some(record),
            progress_bytes: None,
            progress: None,
        };
        boot.save(calls);
        boot
    }

    /// Handles the result of a disk operation. Returns the record once it is durable.
    ///
    /// # Errors
    /// The directory cannot be used. The message says why, and what to do.
    pub fn on_disk(
        &mut self,
        result: DiskResult,
        calls: &mut DiskCalls,
    ) -> Result<Option<BootRecord>, BootError> {
        if let (BootStep::Progress, Some(renewal)) = (self.step, &mut self.progress) {
            match renewal.on_disk(result).map_err(BootError::Disk)? {
                Some(call) => self.issue(BootStep::Progress, call, calls),
                None => self.save(calls),
            }
            return Ok(None);
        }
        let done = result.map_err(BootError::Disk)?;
        match (self.step, done) {
            (BootStep::ListRoot, DiskDone::Listed(entries)) => self.on_root(&entries, calls)?,
            // Opening the store creates its directory, so an empty one is not a sign of earlier data.
            (BootStep::ListTrees, DiskDone::Listed(trees)) if trees.is_empty() => self.create_record(calls),
            (BootStep::ListTrees, DiskDone::Listed(_)) => return Err(BootError::RecordMissing("store")),
            (BootStep::ReadRecord, DiskDone::Read(bytes)) => {
                let record = BootRecord::decode(&bytes).map_err(BootError::InvalidRecord)?;
                self.check(&record)?;
                self.record = Some(record);
                self.issue(BootStep::ListWal, DiskCall::List { dir: "wal".into() }, calls);
            }
            (BootStep::ListWal, DiskDone::Listed(entries)) => {
                let record = self.record.take().expect("read in the step before");
                Self::check_streams(&record, |name| entries.iter().any(|entry| entry.name == name))?;
                let next = self.next_boot_record(record.clone());
                self.renew_progress(record, next, calls);
            }
            (BootStep::Save, DiskDone::Saved(_)) => {
                let call = DiskCall::Rename { from: FILE_NEW.into(), to: FILE.into() };
                self.issue(BootStep::Rename, call, calls);
            }
            (BootStep::Rename, DiskDone::Done) => {
                self.issue(BootStep::Sync, DiskCall::SyncDir { dir: "".into() }, calls)
            }
            (BootStep::Sync, DiskDone::Done) => {
                self.step = BootStep::Done;
                return Ok(self.record.take());
            }
            (step, done) => panic!("boot step {step:?} got {done:?}"),
        }
        Ok(None)
    }

    /// Takes the new progress file, once [`Boot::on_disk`] has returned the record of a start.
    pub(crate) fn take_progress(&mut self) -> ProgressFile {
        self.progress.take().expect("every start replaces the progress file").file
    }

    fn renew_progress(&mut self, previous: BootRecord, next: BootRecord, calls: &mut DiskCalls) {
        let next = self.record.insert(BootRecord { has_progress: true, ..next }).clone();
        let (renewal, call) = ProgressRenewal::begin(previous, next, self.progress_bytes);
        self.progress = Some(Box::new(renewal));
        self.issue(BootStep::Progress, call, calls);
    }

    /// Decides from the listing of the data directory whether the node is new. A directory without a boot record
    /// counts as new only if it holds no data. Otherwise a disk has been lost or is not mounted.
    fn on_root(&mut self, entries: &[DirEntry], calls: &mut DiskCalls) -> Result<(), BootError> {
        let has_dir = |name: &str| entries.iter().any(|entry| entry.is_dir && entry.name == name);
        self.progress_bytes =
            entries.iter().find(|entry| entry.name == progress::FILE).map(|entry| entry.len);
        if entries.iter().any(|entry| entry.name == FILE) {
            let call = DiskCall::Read { path: FILE.into(), offset: 0, len: FILE_LEN_MAX };
            self.issue(BootStep::ReadRecord, call, calls);
        } else if let Some(dir) = ["wal", "dump"].into_iter().find(|dir| has_dir(dir)) {
            return Err(BootError::RecordMissing(dir));
        } else if has_dir("store") {
            self.issue(BootStep::ListTrees, DiskCall::List { dir: "store".into() }, calls);
        } else {
            self.create_record(calls);
        }
        Ok(())
    }

    fn issue(&mut self, step: BootStep, call: DiskCall, calls: &mut DiskCalls) {
        self.step = step;
        calls.push((OpId { owner: OpOwner::Boot, number: step as u64 }, call));
    }

    fn save(&mut self, calls: &mut DiskCalls) {
        let bytes = self.record.as_ref().expect("set before it is saved").encode();
        self.issue(
            BootStep::Save,
            DiskCall::Save { path: FILE_NEW.into(), data: Box::new(bytes), is_long: false, is_small: false },
            calls,
        );
    }

    /// Creates and saves the record for a new node's first start.
    fn create_record(&mut self, calls: &mut DiskCalls) {
        let Identity { cluster, node, founding, cores, new_store_uuid: store_uuid, may_roll_back } =
            self.identity.clone();
        let sets = vec![StreamSet { first: 1, cores }];
        // A single founder has no other node to ask, so it bootstraps the cluster immediately.
        let mut bootstraps_now = founding.members.len() == 1;
        if_planted!(Bug::FoundedBeside if !bootstraps_now => bootstraps_now = true);
        let stage = if !founding.members.contains(&node) {
            BootstrapStage::Joined
        } else if bootstraps_now {
            BootstrapStage::Bootstrapped
        } else {
            BootstrapStage::New
        };
        let id_cores =
            if stage == BootstrapStage::Bootstrapped { proposed_cores(founding.shards, cores) } else { 0 };
        let record = BootRecord {
            cluster,
            node,
            founding,
            stage,
            id_cores,
            store_uuid,
            boot_epoch: 1,
            settled: false,
            knew_splits: true,
            // A founder starts a cluster with the newest version.
            may_roll_back: may_roll_back && stage == BootstrapStage::Joined,
            has_frames: false,
            has_progress: false,
            sets,
        };
        self.renew_progress(record.clone(), record, calls);
    }

    /// Increments the boot epoch, and adds a new stream set if the number of cores has changed.
    fn next_boot_record(&self, mut record: BootRecord) -> BootRecord {
        record.boot_epoch += 1;
        // `check` allows different bootstrap settings only while nothing has been created from the old ones.
        record.founding = self.identity.founding.clone();
        // The record is durable before any other file is written, so no release opens files that it would misread.
        record.may_roll_back &= self.identity.may_roll_back;
        if record.may_roll_back && record.founding.members == [record.node] {
            // The cluster version of a node without an address is not known yet. Ids that are chosen for one core are
            // the sequential ones, so this changes nothing but the record's version, which releases before 0.6 reject.
            record.id_cores = record.id_cores.max(1);
        }
        let current = record.current();
        if current.cores != self.identity.cores {
            let first = current.first + u32::from(current.cores);
            record.sets.push(StreamSet { first, cores: self.identity.cores });
        }
        record
    }

    fn check(&self, record: &BootRecord) -> Result<(), BootError> {
        if record.cluster != self.identity.cluster {
            return Err(BootError::WrongCluster {
                stored: record.cluster,
                configured: self.identity.cluster,
            });
        }
        if record.node != self.identity.node {
            return Err(BootError::WrongNode { stored: record.node.0, configured: self.identity.node.0 });
        }
        if record.founding != self.identity.founding && record.stage != BootstrapStage::New {
            let stored = record.founding.clone().into();
            let configured = self.identity.founding.clone().into();
            return Err(BootError::WrongFounding { stored, configured });
        }
        Ok(())
    }

    /// Checks that no required stream's directory is missing. `start.rs` checks what is in them.
    fn check_streams(record: &BootRecord, exists: impl Fn(&str) -> bool) -> Result<(), BootError> {
        for stream in record.settled_streams() {
            let name = stream_name(stream);
            if !exists(&name) {
                return Err(BootError::StreamMissing(name));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::boot_record::tests::record;

    fn boot(change: impl Fn(&mut Identity)) -> Boot {
        let BootRecord { cluster, node, founding, store_uuid: new_store_uuid, .. } = record();
        let mut identity =
            Identity { cluster, node, founding, cores: 4, new_store_uuid, may_roll_back: true };
        change(&mut identity);
        Boot::new(identity, &mut DiskCalls::default())
    }

    /// Builds the listing of a data directory that contains these directories and files.
    fn listed(names: &[&str]) -> DiskResult {
        let entry = |name: &&str| DirEntry { name: name.to_string(), len: 0, is_dir: !name.contains('.') };
        Ok(DiskDone::Listed(names.iter().map(entry).collect()))
    }

    #[test]
    fn start_fails_if_data_exists_without_boot_record() {
        for dir in ["wal", "dump"] {
            let error = boot(|_| {})
                .on_disk(listed(&["LOCK.", dir]), &mut DiskCalls::default())
                .unwrap_err()
                .to_string();
            assert!(error.contains(&format!("`{dir}` is there")) && error.contains("stay down"), "{error}");
        }
        let boot_with = |trees: &[&str]| {
            let mut boot = boot(|_| {});
            let mut calls = DiskCalls::default();
            boot.on_disk(listed(&["store"]), &mut calls)?;
            assert_matches!(&calls[..], [(_, DiskCall::List { dir })] if &**dir == "store", "{calls:?}");
            calls.clear();
            boot.on_disk(listed(trees), &mut calls)?;
            assert_matches!(&calls[..], [(_, DiskCall::Create { .. })], "{calls:?}");
            Ok::<_, BootError>(())
        };
        boot_with(&[]).expect("a store that was just opened holds no tree");
        assert_eq!(boot_with(&["t1"]), Err(BootError::RecordMissing("store")));
    }

    /// Starts with a changed configuration, and returns the error if the start is rejected.
    fn start_error(change: impl Fn(&mut Identity)) -> Option<String> {
        start_error_with(&record(), change)
    }

    fn start_error_with(record: &BootRecord, change: impl Fn(&mut Identity)) -> Option<String> {
        let mut boot = boot(change);
        let mut calls = DiskCalls::default();
        boot.on_disk(listed(&[FILE]), &mut calls).expect("the listing has a boot record");
        boot.on_disk(Ok(DiskDone::Read(record.encode())), &mut calls).err().map(|error| error.to_string())
    }

    #[test]
    fn start_fails_if_bootstrap_settings_changed_after_bootstrap() {
        assert_eq!(start_error(|_| {}), None);
        assert_eq!(start_error(|identity| identity.cores = 1), None, "cores may change");
        let changes: [fn(&mut Founding); 4] = [
            |founding| founding.members.push(NodeId(8)),
            |founding| {
                founding.members.pop();
            },
            |founding| founding.shards += 1,
            |founding| founding.replication += 1,
        ];
        for change in changes {
            let error = start_error(|identity| change(&mut identity.founding))
                .expect("changed bootstrap settings are rejected");
            assert!(error.contains("founded with members n3 n4 n7, 8 shards, 2 replicas"), "{error}");
            let new = BootRecord { stage: BootstrapStage::New, ..record() };
            assert_eq!(
                start_error_with(&new, |identity| change(&mut identity.founding)),
                None,
                "the settings may change until the node has bootstrapped"
            );
        }
    }
}
