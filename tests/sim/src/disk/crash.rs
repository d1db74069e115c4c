//! What a disk holds after a process, or its machine, has ended in the middle of calls.

use super::{Disk, DiskPath, Later, Work};
use crate::content::{Content, SECTOR_U64, written};

/// How a process ends, as its disk sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process alone: the machine and its caches go on.
    Process,
    /// The power: what wasn't synced may be gone.
    Power,
}

impl Disk {
    /// Ends every call in flight; at a power cut, what wasn't synced too.
    pub fn crash(&mut self, crash: Crash) {
        for (_, call) in std::mem::take(&mut self.in_flight) {
            self.land_partly(call.work, crash);
        }
        self.machine_files.end(&mut self.random);
        if crash == Crash::Power {
            self.lose_unsynced();
        }
        self.forget_unlinked();
    }

    /// What a crash or an error leaves of a call in flight.
    pub(super) fn land_partly(&mut self, work: Work, crash: Crash) {
        // All, nothing, or a drawn share of it.
        let percent = *self.random.pick(&[0, 100, 50, 10, 90]);
        match work {
            Work::List { .. } | Work::Read { .. } | Work::SyncDir { .. } | Work::Fail(_) => {}
            Work::Rename { .. } | Work::Remove { .. } => {
                if self.random.percent(percent) {
                    // An error is a call that came too early or too late: it then did nothing.
                    let _ = self.perform(work);
                }
            }
            Work::Write { inode, offset, data, .. } => {
                let durable = if crash == Crash::Power { 100 } else { *self.random.pick(&[0, 50, 100]) };
                self.write(inode, offset, &data, |random| (random.percent(percent), random.percent(durable)));
            }
            Work::Run(Later(job)) => {
                // What it did may be there; what it brought is lost.
                if self.random.percent(percent) {
                    let _ = job();
                }
            }
            Work::Create { path, len } => {
                let begun = self.random.percent(percent).then(|| Content::zeros(len));
                self.land_file(&path, begun);
            }
            // What it does to a machine's files comes first, and it may not have got there.
            Work::Save { path, .. } if self.random.percent(25) => self.land_file(&path, None),
            Work::Save { path, data } => {
                let data = written(data.0);
                let landed = self.random.between(0, data.len() as u64) as usize;
                let mut content = Content::of(&data[..landed]);
                content.sectors.retain(|_, _| self.random.percent(percent));
                self.land_file(&path, Some(content));
            }
        }
    }

    /// A file that was being replaced: untouched, empty, or with `content` cut anywhere.
    fn land_file(&mut self, path: &DiskPath, content: Option<Content>) {
        if self.random.percent(25) {
            return;
        }
        let mut content = content.unwrap_or_default();
        content.len = self.random.between(0, content.len);
        let last = content.len.div_ceil(SECTOR_U64);
        content.sectors.retain(|sector, _| *sector < last);
        self.replace(path, content);
    }

    /// A power cut: each sector and directory change that isn't durable lands or doesn't.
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
        self.names = self.durable_names.clone();
    }
}
