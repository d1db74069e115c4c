//! Receives a leader's snapshot into a new tree. Until a state machine adopts that tree, the machine and its jobs
//! share ownership of it, and the last one to drop it removes it.

use super::export::open_manifest;
use super::files::{Flushed, OpenedFiles};
use super::model_store::{TreeRef, decode_full_snapshot};
use bytes::Bytes;
use floe_shard::{DumpHead, FilePosition, Job, JobDone, ShardId, Stage};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// A tree that no snapshot names yet.
pub(super) struct Staged {
    files: Arc<OpenedFiles>,
    pub(super) number: u64,
    is_kept: AtomicBool,
    /// The part of the snapshot that has been received.
    body: Mutex<Vec<u8>>,
    shard: ShardId,
    lacking: Mutex<Vec<(FilePosition, u64)>>,
}

impl Staged {
    pub(super) fn new(files: &Arc<OpenedFiles>, shard: ShardId) -> Arc<Self> {
        let number = files.take_number();
        let files = files.clone();
        Arc::new(Self {
            files,
            number,
            is_kept: AtomicBool::new(false),
            body: Mutex::default(),
            shard,
            lacking: Mutex::default(),
        })
    }

    /// Marks the tree as adopted by a state machine, so that it is not removed on drop.
    pub(super) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }

    fn take(&self, part: &[u8]) -> JobDone {
        self.files.begin(self.number);
        self.body.lock().expect("the lock is not poisoned").extend_from_slice(part);
        JobDone::Done
    }

    fn body(&self) -> Vec<u8> {
        self.body.lock().expect("the lock is not poisoned").clone()
    }

    /// Concatenates the files of a manifest. If some are incomplete, records them in `lacking` and returns `None`.
    fn concatenate_files(&self, manifest: &[[u64; 2]]) -> Option<Vec<u8>> {
        self.files.with_staged(self.shard, |staged| {
            staged.retain(|sum, _| manifest.iter().any(|[wanted, _]| wanted == sum));
            let mut lacking = self.lacking.lock().expect("the lock is not poisoned");
            let mut whole = Vec::new();
            for (file, &[sum, len]) in manifest.iter().enumerate() {
                let received = staged.entry(sum).or_default();
                let offset = received.len() as u64;
                lacking.extend((offset < len).then_some((FilePosition { file, offset }, len)));
                whole.extend_from_slice(received);
            }
            lacking.is_empty().then_some(whole)
        })?
    }

    fn take_chunk(&self, FilePosition { file, offset }: FilePosition, bytes: &[u8]) {
        let [sum, _] = open_manifest(&self.body()).expect("only a manifest lacks files")[file];
        self.files.with_staged(self.shard, |staged| {
            // Ignore a late chunk from an abandoned transfer.
            let file = staged.get_mut(&sum).filter(|file| file.len() as u64 == offset);
            if let Some(file) = file {
                file.extend_from_slice(bytes);
            }
        });
    }

    fn finish(&self, head: DumpHead) -> Result<JobDone, String> {
        let body = self.body();
        let Some(body) =
            open_manifest(&body).map_or(Some(body), |manifest| self.concatenate_files(&manifest))
        else {
            return Ok(JobDone::Done);
        };
        let (hash, rows) = decode_full_snapshot(&body.into()).ok_or("what came is no whole snapshot")?;
        self.files.write(self.number, Flushed { head, results: Bytes::new(), hash, rows });
        Ok(JobDone::Staged(TreeRef { tree: self.number, hash }.encode()))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed) {
            self.files.remove(self.number);
        }
    }
}

/// The receiving end of a snapshot transfer.
pub(super) struct Staging(pub(super) Arc<Staged>);

impl Stage for Staging {
    fn take(&mut self, part: Bytes) -> Job {
        let staged = self.0.clone();
        Box::new(move || Ok(staged.take(&part)))
    }

    fn take_missing(&mut self) -> Vec<(FilePosition, u64)> {
        std::mem::take(&mut self.0.lacking.lock().expect("the lock is not poisoned"))
    }

    fn take_file_chunks(&mut self, chunks: Vec<(FilePosition, Bytes)>) -> Job {
        let staged = self.0.clone();
        Box::new(move || {
            for (place, bytes) in chunks.iter() {
                staged.take_chunk(*place, bytes);
            }
            Ok(JobDone::Done)
        })
    }

    fn finish(&mut self, head: &DumpHead) -> Job {
        let staged = self.0.clone();
        let head = head.clone();
        Box::new(move || staged.finish(head))
    }
}
