//! [`FileReads`] serves one follower's pulls of exported files on the leader.
//!
//! It reads one chunk at a time, in the order of the pulls, so that the machine can verify a file while it streams
//! past.

use crate::machine::job::{JobResult, job};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;

use crate::machine::{Dump, Export, FilePosition};
use crate::message::ids::ShardId;
use crate::state::outbox::{TurnOutbox, Waiter};

/// The most pulls that may be queued. Further ones are dropped.
pub(super) const WAITING_MAX: usize = 8;

/// The body of a snapshot that is a manifest.
pub(crate) struct Manifest(pub(crate) Arc<dyn Export>);

impl Dump for Manifest {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        self.0.write_manifest(out)
    }
}

pub(super) struct FileReads {
    export: Arc<dyn Export>,
    waiting: VecDeque<(FilePosition, u32)>,
    /// The running job's token, the position that it reads, and its result.
    reading: Option<(u64, FilePosition, JobResult<Bytes>)>,
    pub(super) percent: u8,
    has_pulled: bool,
    /// Whether the follower has requested the last byte of the last file.
    pub(super) has_pulled_all: bool,
}

impl FileReads {
    pub(super) fn new(export: Arc<dyn Export>) -> Self {
        Self {
            export,
            waiting: VecDeque::new(),
            reading: None,
            percent: 0,
            has_pulled: false,
            has_pulled_all: false,
        }
    }

    /// Whether the follower has requested nothing but the manifest so far.
    pub(super) fn is_untouched(&self) -> bool {
        !self.has_pulled
    }

    pub(super) fn on_pull(
        &mut self,
        shard: ShardId,
        position: FilePosition,
        len: u32,
        outbox: &mut TurnOutbox,
    ) {
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back((position, len));
        }
        self.has_pulled = true;
        self.percent = self.export.percent_before(position);
        let end = FilePosition { offset: position.offset + u64::from(len), ..position };
        self.has_pulled_all = self.export.percent_before(end) == 100;
        self.maybe_read(shard, outbox);
    }

    /// Returns the chunk that a job has read, or `None` if the job belongs to another transfer. The bytes are empty
    /// if the read failed.
    pub(super) fn on_job(
        &mut self,
        shard: ShardId,
        job: u64,
        outbox: &mut TurnOutbox,
    ) -> Option<(FilePosition, Bytes)> {
        let (_, position, data) = self.reading.take_if(|(own, ..)| *own == job)?;
        if data.get().is_some() {
            self.maybe_read(shard, outbox);
        }
        Some((position, data.get().cloned().unwrap_or_default()))
    }

    fn maybe_read(&mut self, shard: ShardId, outbox: &mut TurnOutbox) {
        if self.reading.is_some() {
            return;
        }
        let Some((position, len)) = self.waiting.pop_front() else { return };
        let export = Arc::clone(&self.export);
        let (job, data) = job(move || export.read(position, len));
        self.reading = Some((outbox.start_job(Waiter::FileRead(shard), job), position, data));
    }
}
