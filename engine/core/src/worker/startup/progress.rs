//! Replaces the progress file at the beginning of a boot, with one disk operation at a time:
//!
//! ```text
//! read progress.floe -> identify it -> create progress.floe.new -> identify it -> write it -> rename -> sync
//! ```
//!
//! The new file is durable before the boot record has the new boot epoch. A file that is older than the record can
//! therefore not be the result of a crash.
//!
//! Finally `progress.floe.new` is created again, in the space that the old file has left. The next start reuses it, and
//! so works on a full disk.

use crate::boot_record::BootRecord;
use crate::progress::{FILE, FileIdentity, ProgressFile};
use floe_wal::disk::{DiskCall, DiskDone, DiskError, DiskResult};

const FILE_NEW: &str = "progress.floe.new";

#[derive(Clone, Copy, Debug)]
enum Step {
    Read,
    IdentifyOld,
    Create,
    IdentifyNew,
    Write,
    Rename,
    Sync,
    Reserve,
}

/// The replacement of the progress file.
pub(super) struct ProgressRenewal {
    step: Step,
    previous: BootRecord,
    next: BootRecord,
    pub file: ProgressFile,
}

impl ProgressRenewal {
    /// Begins the replacement, and returns its first call. `previous` and `next` are the boot record before and after
    /// this start. `old_bytes` is the length of the file, if there is one.
    pub fn begin(previous: BootRecord, next: BootRecord, old_bytes: Option<u64>) -> (Self, DiskCall) {
        let old_bytes = old_bytes.filter(|_| previous.has_progress);
        let mut renewal = Self { step: Step::Read, file: ProgressFile::load(&previous, &[]), previous, next };
        let call = match old_bytes {
            Some(len) => DiskCall::Read { path: FILE.into(), offset: 0, len: len as usize },
            None => renewal.create(),
        };
        (renewal, call)
    }

    fn create(&mut self) -> DiskCall {
        self.step = Step::Create;
        self.file = std::mem::take(&mut self.file).into_next(&self.next);
        DiskCall::Create { path: FILE_NEW.into(), len: self.file.file_bytes() }
    }

    /// Handles the result of the last call. Returns the next one, or `None` once the new file is durable.
    pub fn on_disk(&mut self, result: DiskResult) -> Result<Option<DiskCall>, DiskError> {
        // This start does not need the reserve.
        if matches!(self.step, Step::Reserve) {
            return Ok(None);
        }
        let call;
        (self.step, call) = match (self.step, result?) {
            (Step::Read, DiskDone::Read(bytes)) => {
                self.file = ProgressFile::load(&self.previous, &bytes);
                (Step::IdentifyOld, DiskCall::Identify { path: FILE.into() })
            }
            (Step::IdentifyOld, DiskDone::Identified { inode, born_at_ns }) => {
                self.file.check_identity(FileIdentity { inode, born_at_ns });
                return Ok(Some(self.create()));
            }
            (Step::Create, DiskDone::Done) => {
                (Step::IdentifyNew, DiskCall::Identify { path: FILE_NEW.into() })
            }
            (Step::IdentifyNew, DiskDone::Identified { inode, born_at_ns }) => {
                let data = Box::new(self.file.encode_header(FileIdentity { inode, born_at_ns }));
                (Step::Write, DiskCall::Write { path: FILE_NEW.into(), offset: 0, data })
            }
            (Step::Write, DiskDone::Done) => {
                (Step::Rename, DiskCall::Rename { from: FILE_NEW.into(), to: FILE.into() })
            }
            (Step::Rename, DiskDone::Done) => (Step::Sync, DiskCall::SyncDir { dir: "".into() }),
            (Step::Sync, DiskDone::Done) => {
                (Step::Reserve, DiskCall::Create { path: FILE_NEW.into(), len: self.file.file_bytes() })
            }
            (step, done) => panic!("step {step:?} of the progress file got {done:?}"),
        };
        Ok(Some(call))
    }
}
