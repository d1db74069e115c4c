//! Runs a core's blocking file calls on background threads. This covers all disk access except direct WAL writes.
//!
//! Each kind of slow call has its own threads, to avoid head-of-line blocking. For example, a rate-limited flush
//! must delay neither a read nor the creation of the next WAL segment.
//!
//! Calls may complete in any order. Dropping [`Background`] waits for all submitted calls, so nothing accesses the
//! disk on behalf of a core whose thread has ended.

use crate::mailbox::Mailbox;
use crossbeam_queue::SegQueue;
use floe_directory::calls::DiskExecutor;
use floe_os::large_reads::ReadPlaces;
use floe_os::pool::Pool;
use floe_os::vfs::DataPath;
use floe_wal::disk::{DiskCall, DiskResult, OpId};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, fence};

/// A completed call.
pub(super) struct CompletedCall {
    pub(super) op: OpId,
    pub(super) result: DiskResult,
    /// A read keeps its places until the core has taken its rows.
    _places: Option<ReadPlaces>,
}

/// The background threads of one core.
pub(super) struct Background {
    /// One per [`CallClass`].
    pools: [Arc<Pool>; CallClass::ALL.len()],
    shared: Arc<Shared>,
}

/// The state that a core shares with its background threads.
struct Shared {
    disk: DiskExecutor,
    done: SegQueue<CompletedCall>,
    mailbox: Arc<Mailbox>,
    /// Whether the core has stopped taking results.
    is_abandoned: AtomicBool,
}

/// A class of calls that has its own thread pool.
#[derive(Clone, Copy)]
enum CallClass {
    /// Directory operations and file reads.
    File,
    /// Creating WAL segments.
    Create,
    /// Buffered WAL writes. They are separate so that a write that waits for free space cannot block the calls that
    /// free it.
    Write,
    /// Deleting files, which can take a while for large ones.
    Remove,
    /// Flushes, and snapshots of in-memory state.
    Save,
    /// Writing whole snapshots for followers, and staging those from leaders.
    Long,
    /// A state machine's reads.
    Read,
    /// Flushes and checkpoints that write little.
    SmallSave,
}

impl CallClass {
    const ALL: [Self; 8] = [
        Self::File,
        Self::Create,
        Self::Write,
        Self::Remove,
        Self::Save,
        Self::Long,
        Self::Read,
        Self::SmallSave,
    ];

    fn of(call: &DiskCall) -> Self {
        match call {
            DiskCall::Save { is_long: true, .. } | DiskCall::Run { is_long: true, .. } => Self::Long,
            DiskCall::Save { is_small: true, .. } | DiskCall::Serialize { is_small: true, .. } => {
                Self::SmallSave
            }
            DiskCall::Save { .. } | DiskCall::Serialize { .. } => Self::Save,
            DiskCall::Run { .. } => Self::Read,
            DiskCall::Remove { .. } => Self::Remove,
            DiskCall::Write { .. } => Self::Write,
            DiskCall::Create { .. } => Self::Create,
            _ => Self::File,
        }
    }

    fn threads(self) -> usize {
        match self {
            Self::File | Self::Create | Self::Write | Self::Remove | Self::Long => 1,
            // Running one flush at a time leaves disk bandwidth for the WAL.
            Self::Save => 1,
            // These wait for syncs rather than for bandwidth, and a disk can serve several syncs at once.
            Self::SmallSave => 8,
            // Each thread has one read in flight. Additional threads start only while reads are queued.
            Self::Read => 16,
        }
    }
}

impl Background {
    /// Creates the thread pools. Completed calls wake the core through its mailbox.
    pub(super) fn new(name: &str, root: &DataPath, mailbox: &Arc<Mailbox>) -> Self {
        let pools = CallClass::ALL.map(|kind| Pool::new(format!("{name}-io{}", kind as u8), kind.threads()));
        let disk = DiskExecutor::new(root);
        let shared =
            Shared { disk, done: SegQueue::new(), mailbox: Arc::clone(mailbox), is_abandoned: false.into() };
        Self { pools, shared: Arc::new(shared) }
    }

    /// Records the size of a turn's WAL writes, including direct ones, in order to pace segment preallocation.
    pub(super) fn record_writes(&self, calls: &[(OpId, DiskCall)]) {
        for (_, call) in calls {
            if let DiskCall::Write { data, .. } = call {
                self.shared.disk.record_write(data.len() as u64);
            }
        }
    }

    /// Submits a call.
    pub(super) fn start_call(&self, op: OpId, call: DiskCall) {
        let shared = Arc::clone(&self.shared);
        let class = CallClass::of(&call);
        self.pools[class as usize].run_or_block(move || {
            let _guard = AbortOnPanic;
            let (result, _places) = if let CallClass::Read = class {
                let (result, places) = shared.mailbox.large_reads.run(|| shared.disk.execute(call));
                (result, Some(places))
            } else {
                (shared.disk.execute(call), None)
            };
            shared.done.push(CompletedCall { op, result, _places });
            shared.discard_if_abandoned();
            shared.mailbox.wake();
        });
    }

    /// Returns the next completed call.
    pub(super) fn take_done(&self) -> Option<CompletedCall> {
        self.shared.done.pop()
    }

    /// Whether any call has completed.
    pub(super) fn has_done(&self) -> bool {
        !self.shared.done.is_empty()
    }
}

impl Shared {
    /// Drops the results that nobody will take, because other reads may be waiting for their places.
    fn discard_if_abandoned(&self) {
        // This orders a thread's result against the flag, so that either that thread or the core discards it.
        fence(SeqCst);
        if self.is_abandoned.load(SeqCst) {
            while let Some(completed) = self.done.pop() {
                drop(completed);
            }
        }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.shared.is_abandoned.store(true, SeqCst);
        self.shared.discard_if_abandoned();
        self.shared.disk.stop_waiting();
        for pool in &self.pools {
            pool.finish();
        }
    }
}

/// Aborts the process if a call panics, for example in a `Recipe`, because its core would otherwise wait forever.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("floe: a file call panicked (see above); the process aborts");
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::state_machine::{Dump, JobDone};
    use floe_wal::disk::{DiskDone, OpOwner};
    use std::fs;
    use std::io::{self, Write};
    use std::sync::mpsc::{Receiver, channel};
    use std::time::Duration;

    /// Larger files are written and synced in several pieces.
    const PIECE: usize = 1 << 20;

    /// A snapshot whose save blocks until the test releases it.
    struct BlockingSnapshot(Receiver<()>);

    impl Dump for BlockingSnapshot {
        fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            self.0.recv().map_err(io::Error::other)?;
            (0..2 * PIECE + 1).try_for_each(|_| out.write_all(&[7]))
        }
    }

    fn next_done(background: &Background) -> Option<(u64, DiskResult)> {
        let until = std::time::Instant::now() + Duration::from_secs(10);
        loop {
            match background.take_done() {
                Some(done) => return Some((done.op.number, done.result)),
                None if std::time::Instant::now() > until => return None,
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    #[test]
    fn blocked_saves_delay_no_other_calls_and_are_written_in_full() {
        let dir = tempfile::tempdir().unwrap();
        let mailbox = Arc::new(Mailbox::new(1));
        let background = Background::new("test", &DataPath::open_root(dir.path()).unwrap(), &mailbox);
        let op = |number| OpId { owner: OpOwner::Store, number };
        let (release, blocked) =
            [channel(), channel(), channel()].into_iter().unzip::<_, _, Vec<_>, Vec<_>>();
        for (number, blocked) in (0..).zip(blocked) {
            let path = format!("save{number}").into();
            let data = Box::new(BlockingSnapshot(blocked));
            background
                .start_call(op(number), DiskCall::Save { path, data, is_long: number == 0, is_small: false });
        }
        background.start_call(op(10), DiskCall::Create { path: "segment".into(), len: 3 * PIECE as u64 });
        assert_eq!(next_done(&background), Some((10, Ok(DiskDone::Done))));
        let job = Box::new(|| Ok(JobDone::Done));
        background.start_call(op(11), DiskCall::Run { job, is_long: false });
        assert_eq!(next_done(&background), Some((11, Ok(DiskDone::Ran(JobDone::Done)))));
        // The other calls do not wait for the first, slow one.
        let mut releases: Vec<_> = (0..).zip(release).collect();
        releases.rotate_left(1);
        for (number, release) in releases {
            release.send(()).unwrap();
            let len = 2 * PIECE as u64 + 1;
            assert_eq!(next_done(&background), Some((number, Ok(DiskDone::Saved(len)))));
            let saved = fs::read(dir.path().join(format!("save{number}"))).unwrap();
            assert_eq!(saved, vec![7; len as usize]);
        }
        assert_eq!(fs::read(dir.path().join("segment")).unwrap(), vec![0; 3 * PIECE]);
    }

    #[test]
    fn eight_small_saves_run_in_parallel_beside_a_large_one() {
        let dir = tempfile::tempdir().unwrap();
        let mailbox = Arc::new(Mailbox::new(1));
        let background = Background::new("test", &DataPath::open_root(dir.path()).unwrap(), &mailbox);
        let mut releases = Vec::new();
        for number in 0..=8 {
            let (release, blocked) = channel();
            releases.push((number, release));
            let data = Box::new(BlockingSnapshot(blocked));
            let call = DiskCall::Serialize { path: "unused".into(), data, is_small: number > 0 };
            background.start_call(OpId { owner: OpOwner::Store, number }, call);
        }
        // Each call ends while all earlier ones are still blocked.
        for (number, release) in releases.into_iter().rev() {
            release.send(()).unwrap();
            assert_eq!(next_done(&background).map(|(done, _)| done), Some(number));
        }
    }
}
