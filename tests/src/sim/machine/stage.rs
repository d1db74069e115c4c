//! A leader's snapshot on its way into a tree of its own. Until a machine takes the tree over, it belongs to whoever
//! holds it, the machine or a job; the last of them removes it.

use super::files::{Flushed, Opened};
use super::shelf::{Name, open_whole};
use bytes::Bytes;
use floe_shard::{DumpHead, Job, JobDone, Stage};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// A tree that nothing names yet.
pub(super) struct Staged {
    files: Arc<Opened>,
    pub(super) number: u64,
    is_kept: AtomicBool,
    /// What has come of the snapshot.
    body: Mutex<Vec<u8>>,
}

impl Staged {
    pub(super) fn new(files: &Arc<Opened>) -> Arc<Self> {
        let (files, number) = (files.clone(), files.take_number());
        Arc::new(Self { files, number, is_kept: AtomicBool::new(false), body: Mutex::default() })
    }

    /// It is a machine's own from now on.
    pub(super) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }

    fn take(&self, part: &[u8]) -> JobDone {
        self.files.begin(self.number);
        self.body.lock().expect("nobody panics with it").extend_from_slice(part);
        JobDone::Done
    }

    fn finish(&self, head: DumpHead) -> Result<JobDone, String> {
        let body = std::mem::take(&mut *self.body.lock().expect("nobody panics with it"));
        let (hash, rows) = open_whole(&body.into()).ok_or("what came is no whole snapshot")?;
        self.files.write(self.number, Flushed { head, results: Bytes::new(), hash, rows });
        Ok(JobDone::Staged(Name { tree: self.number, hash }.encode()))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed) {
            self.files.remove(self.number);
        }
    }
}

/// Takes a snapshot in.
pub(super) struct Staging(pub(super) Arc<Staged>);

impl Stage for Staging {
    fn take(&mut self, part: Bytes) -> Job {
        let staged = self.0.clone();
        Box::new(move || Ok(staged.take(&part)))
    }

    fn finish(&mut self, head: &DumpHead) -> Job {
        let (staged, head) = (self.0.clone(), head.clone());
        Box::new(move || staged.finish(head))
    }
}
