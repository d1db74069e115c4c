//! Removes the WAL streams of earlier core counts after a start. This is called *settling*, and has three steps:
//!
//! 1. Every core writes all the shards that it has recovered into its own stream.
//! 2. When that is durable on all cores, the old streams are dropped from the boot record.
//! 3. Only then are their files removed.
//!
//! A crash at any point therefore leaves either the old streams or new ones with the same contents. If files of
//! dropped streams remain, the next start removes them.
//!
//! Until step 2, a start cannot tell a lost new stream from one that was never created. So that step is retried if the
//! disk is full, rather than left to the next start.

use super::boot::Boot;
use crate::boot_record::{BootRecord, stream_name};
use crate::seam::Failure;
use floe_os::throttled;
use floe_raft::{Nanos, if_planted};
use floe_wal::disk::{DiskCall, DiskCalls, DiskDone, DiskErrorKind, DiskResult, OpId, OpOwner};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Disk operations with numbers above this one list or remove old streams. Those below it belong to `Boot`.
const REMOVAL_NUMBERS_FROM: u64 = 1 << 32;
/// The directory that holds the streams' directories.
const WAL_DIR: &str = "wal";
/// The time between two attempts to rewrite the boot record on a full disk.
const RETRY_AFTER_NS: Nanos = 10_000_000_000;

/// The rewrite of the boot record.
enum Rewrite {
    /// It has not begun, or is complete.
    Idle,
    Running(Box<Boot>),
    /// The disk was full. The next tick schedules another attempt.
    Failed,
    RetryAt(Nanos),
}

/// The state of a node's settling. It runs on core 0, and the other cores report to it.
pub struct Settling {
    record: Arc<BootRecord>,
    waiting_for: usize,
    rewrite: Rewrite,
    last_op_number: u64,
    /// Directories that are being listed.
    listings: BTreeMap<u64, String>,
}

impl Settling {
    /// Waits for all cores of the node.
    pub fn new(record: Arc<BootRecord>) -> Self {
        let mut waiting_for = usize::from(record.current().cores);
        if_planted!(Bug::SettledEarly => waiting_for = 1);
        Self {
            record,
            waiting_for,
            rewrite: Rewrite::Idle,
            last_op_number: REMOVAL_NUMBERS_FROM,
            listings: BTreeMap::new(),
        }
    }

    /// Records that one more core has settled. After the last one, rewrites the boot record if necessary.
    pub fn core_settled(&mut self, calls: &mut DiskCalls) {
        if_planted!(Bug::SettledEarly if self.waiting_for == 0 => return);
        assert!(self.waiting_for > 0, "a core settles once per start");
        self.waiting_for -= 1;
        if self.waiting_for > 0 {
            return;
        }
        if self.record.settled && self.record.has_frames && self.record.old_sets().is_empty() {
            self.list(WAL_DIR.to_owned(), calls);
        } else {
            self.begin_rewrite(calls);
        }
    }

    fn begin_rewrite(&mut self, calls: &mut DiskCalls) {
        self.rewrite = Rewrite::Running(Box::new(Boot::settle(&self.record, calls)));
    }

    /// Retries a rewrite that found the disk full. Called during housekeeping.
    pub(crate) fn tick(&mut self, now: Nanos, calls: &mut DiskCalls) {
        match self.rewrite {
            Rewrite::Failed => self.rewrite = Rewrite::RetryAt(now + RETRY_AFTER_NS),
            Rewrite::RetryAt(at) if at <= now => self.begin_rewrite(calls),
            Rewrite::Idle | Rewrite::Running(_) | Rewrite::RetryAt(_) => {}
        }
    }

    /// Handles the result of a disk operation.
    ///
    /// # Errors
    /// The boot record cannot be rewritten. A full disk is not an error, because the rewrite is then retried. Files
    /// that cannot be removed are not an error either.
    pub fn on_disk(&mut self, number: u64, result: DiskResult, calls: &mut DiskCalls) -> Result<(), Failure> {
        if number < REMOVAL_NUMBERS_FROM
            && let Rewrite::Running(boot) = &mut self.rewrite
        {
            if let Some(error) = result.as_ref().err().filter(|error| error.kind == DiskErrorKind::Full) {
                throttled!(WARN, "the disk is full; keeping any old WAL streams until there is space", %error);
                self.rewrite = Rewrite::Failed;
            } else if boot.on_disk(result, calls)?.is_some() {
                self.rewrite = Rewrite::Idle;
                self.list(WAL_DIR.to_owned(), calls);
            }
        } else if let (Some(dir), Ok(DiskDone::Listed(entries))) = (self.listings.remove(&number), result) {
            for entry in entries {
                let path = format!("{dir}/{}", entry.name);
                if dir != WAL_DIR {
                    self.issue(DiskCall::Remove { path: path.into() }, calls);
                } else if self.is_old_stream(&entry.name) {
                    self.list(path, calls);
                }
            }
        }
        Ok(())
    }

    fn list(&mut self, dir: String, calls: &mut DiskCalls) {
        // A listing leads to removals, which are safe only once the boot record no longer names the old streams.
        debug_assert!(
            self.waiting_for == 0 && matches!(self.rewrite, Rewrite::Idle),
            "listing {dir} before the node has settled, with {} cores to go",
            self.waiting_for
        );
        let number = self.issue(DiskCall::List { dir: dir.as_str().into() }, calls);
        self.listings.insert(number, dir);
    }

    /// Whether a directory belongs to a stream older than those in use.
    fn is_old_stream(&self, name: &str) -> bool {
        let stream = u32::from_str_radix(name, 16).ok().filter(|stream| stream_name(*stream) == name);
        stream.is_some_and(|stream| stream < self.record.current().first)
    }

    fn issue(&mut self, call: DiskCall, calls: &mut DiskCalls) -> u64 {
        self.last_op_number += 1;
        calls.push((OpId { owner: OpOwner::Boot, number: self.last_op_number }, call));
        self.last_op_number
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::boot_record::{BootstrapStage, Founding, StreamSet};
    use floe_shard::NodeId;
    use floe_wal::disk::{DirEntry, DiskError};

    /// A node with one core, which writes stream 3 and has settled.
    fn settled(old: Option<StreamSet>, calls: &mut DiskCalls) -> Settling {
        let record = BootRecord {
            cluster: 7,
            node: NodeId(3),
            founding: Founding {
                members: vec![NodeId(3)],
                shards: 1,
                replication: 1,
                boundaries: Vec::new(),
            },
            stage: BootstrapStage::Bootstrapped,
            id_cores: 0,
            store_uuid: 9,
            boot_epoch: 4,
            settled: true,
            knew_splits: true,
            may_roll_back: true,
            has_frames: true,
            has_progress: true,
            sets: old.into_iter().chain([StreamSet { first: 3, cores: 1 }]).collect(),
        };
        let mut settling = Settling::new(Arc::new(record));
        settling.core_settled(calls);
        settling
    }

    fn settling(calls: &mut DiskCalls) -> Settling {
        let settling = settled(Some(StreamSet { first: 1, cores: 2 }), calls);
        assert_eq!(calls.len(), 1, "the boot record is saved");
        settling
    }

    #[test]
    fn old_streams_left_by_crash_are_removed_at_next_start() {
        let mut calls = DiskCalls::default();
        let mut settling = settled(None, &mut calls);
        let mut answer = |names: &[&str]| {
            let (op, _) = calls.pop().expect("a listing was requested");
            let entry = |name: &&str| DirEntry { name: name.to_string(), len: 0, is_dir: true };
            let entries = names.iter().map(entry).collect();
            settling
                .on_disk(op.number, Ok(DiskDone::Listed(entries)), &mut calls)
                .expect("a listing cannot fail the core");
            format!("{:?}", calls.iter().map(|(_, call)| call).collect::<Vec<_>>())
        };
        let own_and_foreign = ["00000003", "00000004", "1", "notes"];
        assert_eq!(answer(&[&own_and_foreign[..], &["00000002"]].concat()), "[List wal/00000002]");
        assert_eq!(answer(&["a.seg"]), "[Remove wal/00000002/a.seg]");
    }

    fn failed(kind: DiskErrorKind) -> DiskResult {
        Err(DiskError { kind, message: "saving node.floe.new".into() })
    }

    #[test]
    fn full_disk_while_settling_is_not_fatal_and_removes_nothing() {
        let mut calls = DiskCalls::default();
        let mut settling = settling(&mut calls);
        calls.clear();
        assert_eq!(settling.on_disk(0, failed(DiskErrorKind::Full), &mut calls), Ok(()));
        assert!(calls.is_empty(), "nothing is removed while the record still names the old streams");
    }

    #[test]
    fn boot_record_is_saved_again_some_time_after_the_disk_was_full() {
        let mut calls = DiskCalls::default();
        let mut settling = settling(&mut calls);
        for failed_at in [0, RETRY_AFTER_NS] {
            let (op, _) = calls.pop().expect("the record is being saved");
            assert_eq!(settling.on_disk(op.number, failed(DiskErrorKind::Full), &mut calls), Ok(()));
            settling.tick(failed_at, &mut calls);
            settling.tick(failed_at + RETRY_AFTER_NS - 1, &mut calls);
            assert!(calls.is_empty(), "{calls:?}");
            settling.tick(failed_at + RETRY_AFTER_NS, &mut calls);
            assert_matches!(&calls[..], [(_, DiskCall::Save { .. })], "{calls:?}");
        }
    }

    #[test]
    fn io_error_while_saving_boot_record_fails_with_file_name() {
        let mut calls = DiskCalls::default();
        let mut settling = settling(&mut calls);
        let failure = settling.on_disk(0, failed(DiskErrorKind::Io), &mut calls).unwrap_err();
        assert!(failure.to_string().contains("node.floe.new"), "{failure}");
    }
}
