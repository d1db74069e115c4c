//! Decides what is left on a disk after a process crash or a power failure. The header of `disk.rs` has the rules.

use super::{Disk, DiskCall, DiskPath, PendingCall, parent};
use crate::world::content::{Content, SECTOR_U64, serialize};
use std::path::Path;

/// How a process ends, as its disk sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Only the process dies. The machine and its caches keep running.
    Process,
    /// The machine loses power, so anything that was not synced may be lost.
    Power,
}

impl Disk {
    /// Aborts every call in flight. A power failure also loses some of the data that was not synced.
    pub fn crash(&mut self, crash: Crash) {
        self.store_files.clone().until_crash(|| {
            for (_, call) in std::mem::take(&mut self.in_flight) {
                self.apply_partially(call.work, crash);
            }
        });
        self.store_files.end(crash);
        self.mounted = None;
        self.open_segments.clear();
        self.serialized_since_start.clear();
        self.machine_files.end(&mut self.random);
        if crash == Crash::Power {
            self.lose_unsynced();
        }
        self.forget_unlinked();
    }

    /// Applies a random part of a call that was interrupted by a crash or an error.
    pub(super) fn apply_partially(&mut self, work: PendingCall, crash: Crash) {
        // The share of the call that lands: all, nothing, or something in between.
        let percent = *self.random.pick(&[0, 100, 50, 10, 90]);
        match work {
            PendingCall::Fail(_)
            | PendingCall::Other(
                DiskCall::List { .. }
                | DiskCall::Identify { .. }
                | DiskCall::Read { .. }
                | DiskCall::SyncDir { .. },
                _,
            ) => {}
            PendingCall::Other(DiskCall::Rename { .. } | DiskCall::Remove { .. }, _) => {
                if self.random.percent(percent) {
                    // An error means that the call was too early or too late to have any effect.
                    let _ = self.perform(work);
                }
            }
            PendingCall::Write { inode, offset, data, .. } => {
                // After a power failure, whatever has landed is durable. Otherwise it may be only in the device's
                // cache.
                let durable = if crash == Crash::Power { 100 } else { *self.random.pick(&[0, 50, 100]) };
                self.write(inode, offset, &data, |random| (random.percent(percent), random.percent(durable)));
            }
            PendingCall::Other(DiskCall::Write { .. }, _) => unreachable!("a write has its own variant"),
            PendingCall::Other(DiskCall::Run { job, .. }, _) => {
                // The job's side effects may have happened, but its result is lost.
                if self.random.percent(percent) {
                    let _ = job();
                }
            }
            PendingCall::Other(DiskCall::Serialize { data, .. }, _) => {
                // The flush may have changed the state machine's files.
                if self.random.percent(percent) {
                    let _ = serialize(data);
                }
            }
            PendingCall::Other(DiskCall::Create { path, len }, _) => {
                let content = self.random.percent(percent).then(|| Content::zeros(len));
                self.leave_partial_file(&path, content);
            }
            // A save changes the state machine's files first, and may not have got even that far.
            PendingCall::Other(DiskCall::Save { path, .. }, _) if self.random.percent(25) => {
                self.leave_partial_file(&path, None)
            }
            PendingCall::Other(DiskCall::Save { path, data, .. }, _) => {
                let data = serialize(data).unwrap_or_default();
                let landed = self.random.between(0, data.len() as u64) as usize;
                let mut content = Content::of(&data[..landed]);
                for (sector, bytes) in std::mem::take(&mut content.sectors) {
                    if self.random.percent(percent) {
                        content.sectors.insert(sector, bytes);
                    }
                }
                self.leave_partial_file(&path, Some(content));
            }
        }
    }

    /// Leaves a file that was being replaced untouched, empty, or with a random prefix of `content`.
    fn leave_partial_file(&mut self, path: &DiskPath, content: Option<Content>) {
        if self.random.percent(25) {
            return;
        }
        if !self.dirs.contains(parent(path)) {
            return self.leave_unsynced_dir(parent(path));
        }
        let mut content = content.unwrap_or_default();
        content.len = self.random.between(0, content.len);
        let last = content.len.div_ceil(SECTOR_U64);
        content.sectors.retain(|sector, _| *sector < last);
        self.replace(path, content);
    }

    /// Creates the first missing directory of a path, as a call does that ends before it has synced the parent.
    fn leave_unsynced_dir(&mut self, dir: &str) {
        if !self.dirs.contains(parent(dir)) {
            return self.leave_unsynced_dir(parent(dir));
        }
        self.dirs.insert(dir.into());
        self.unsynced_dirs.insert(dir.into());
    }

    /// Simulates a power failure: each sector and each directory change that is not durable either survives or is
    /// lost.
    fn lose_unsynced(&mut self) {
        for file in self.files.values_mut() {
            for sector in std::mem::take(&mut file.unsynced) {
                if self.random.percent(50) {
                    file.durable.copy_sector(&file.live, sector);
                    file.durable.len = file.durable.len.max((sector + 1) * SECTOR_U64).min(file.live.len);
                }
            }
            file.live = file.durable.clone();
        }
        let percent = *self.random.pick(&[0, 50, 100]);
        for (_, change) in std::mem::take(&mut self.changes) {
            if self.random.percent(percent) {
                change.apply(&mut self.durable_names);
            }
        }
        for dir in std::mem::take(&mut self.unsynced_dirs) {
            let is_outside = |path: &DiskPath| !Path::new(&**path).starts_with(&*dir);
            self.dirs.retain(is_outside);
            self.durable_names.retain(|path, _| is_outside(path));
        }
        self.names = self.durable_names.clone();
    }
}
