//! The proactor on plain io_uring. A single system call submits a turn's sends, receives and WAL writes, and waits
//! for the next event. WAL writes are passed to the kernel's worker threads, because ext4 may block the submitter
//! on its journal.
//!
//! Invariant: from `Proactor::start` until its completion, an operation owns its buffers and its descriptor, and
//! nothing else can access them. If a ring is dropped with operations in flight, it leaks their resources, because
//! the kernel may still use them.

#![allow(unsafe_code)]

use super::CoreSetup;
use super::proactor::{self, Completion, IoOperation, Proactor};
use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{Builder, EnterFlags, IoUring, cqueue, opcode, squeue};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::thread::JoinHandle;
use std::time::Duration;

/// The size of the submission queue. Further operations wait for the next call.
const ENTRIES: u32 = 256;
/// `IORING_RECVSEND_POLL_FIRST`: the socket is expected to be empty, so poll it before the first attempt.
const POLL_FIRST: u16 = 1;

/// Starts a core; see [`super::spawn`].
pub(super) fn spawn(setup: CoreSetup) -> io::Result<JoinHandle<()>> {
    proactor::spawn(setup, || Uring::new().map_err(|error| super::probe::ring_error(&error)))
}

/// A slot for an operation in flight.
#[derive(Default)]
struct OpSlot {
    work: Option<IoOperation>,
    message: Box<SendMessage>,
}

/// The `msghdr` and `iovec` array of a send, which must stay in place while the kernel uses them.
struct SendMessage {
    iovecs: Vec<libc::iovec>,
    header: libc::msghdr,
}

impl Default for SendMessage {
    fn default() -> Self {
        // SAFETY: all-zero bytes are a valid msghdr: no name, no control data, null pointers.
        let header = unsafe { std::mem::zeroed() };
        Self { iovecs: Vec::new(), header }
    }
}

/// The proactor on io_uring: a ring, and the operations in flight on it.
pub(super) struct Uring {
    ring: IoUring,
    /// The operations in flight. An operation's index is its `user_data`.
    op_slots: Vec<OpSlot>,
    free: Vec<usize>,
    /// The indexes of the operations that are not in the submission queue yet.
    unsubmitted: VecDeque<usize>,
    /// Whether the kernel supports hints for receives, which Linux has done since 5.19. This is assumed if it
    /// supports deferred task work, which was added in 6.1.
    supports_hints: bool,
    /// On Linux 6.15 and later, these flags keep the wait from being accounted as iowait.
    wait_flags: EnterFlags,
}

/// How the kernel delivers completions to the thread. Newer kernels offer cheaper ways.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskRunMode {
    /// Only when the thread asks for them (Linux 6.1).
    Deferred,
    /// When the thread enters the kernel anyway (Linux 5.19).
    Cooperative,
    /// By interrupting the thread.
    Plain,
}

impl TaskRunMode {
    fn builder(self) -> Builder {
        let mut builder = IoUring::builder();
        if self != Self::Plain {
            builder.setup_coop_taskrun().setup_taskrun_flag();
        }
        if self == Self::Deferred {
            builder.setup_single_issuer().setup_defer_taskrun();
        }
        builder
    }
}

impl Uring {
    /// Creates a ring for use by the calling thread only, at the best [`TaskRunMode`] that the kernel supports.
    pub(super) fn new() -> io::Result<Self> {
        let mut refused = None;
        for mode in [TaskRunMode::Deferred, TaskRunMode::Cooperative, TaskRunMode::Plain] {
            match mode.builder().build(ENTRIES) {
                Ok(ring) => {
                    let op_slots = Vec::new();
                    let free = Vec::new();
                    let unsubmitted = VecDeque::new();
                    let supports_hints = mode == TaskRunMode::Deferred;
                    let mut wait_flags = EnterFlags::empty();
                    wait_flags.set(EnterFlags::NO_IOWAIT, ring.params().is_feature_no_iowait());
                    return Ok(Self { ring, op_slots, free, unsubmitted, supports_hints, wait_flags });
                }
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => refused = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(refused.expect("the kernel has rejected every mode"))
    }

    fn fill_queue(&mut self) {
        let mut queue = self.ring.submission();
        while !queue.is_full()
            && let Some(index) = self.unsubmitted.pop_front()
        {
            let OpSlot { work, message } = &mut self.op_slots[index];
            let work = work.as_mut().expect("a slot is freed only by a completion");
            let entry = submission_entry(work, message, self.supports_hints).user_data(index as u64);
            // SAFETY: The memory that the entry points to is on the heap and is owned by `op_slots[index]`, so it stays
            // in place until the completion is taken, or forever if the ring is dropped first. The descriptor stays
            // open for just as long.
            unsafe { queue.push(&entry) }.expect("the queue was not full");
        }
    }
}

impl Proactor for Uring {
    fn start(&mut self, work: IoOperation) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.op_slots.push(OpSlot::default());
            self.op_slots.len() - 1
        });
        // Replacing an operation would free buffers that the kernel may still write to.
        assert!(self.op_slots[index].work.is_none(), "slot {index} still has an operation in flight");
        self.op_slots[index].work = Some(work);
        self.unsubmitted.push_back(index);
    }

    fn in_flight(&self) -> usize {
        self.op_slots.len() - self.free.len()
    }

    fn enter(&mut self, pause: Option<Duration>) -> io::Result<()> {
        self.fill_queue();
        // Do not sleep while operations are still waiting for room in the submission queue.
        let pause = if self.unsubmitted.is_empty() { pause } else { None };
        let submitter = self.ring.submitter();
        let result = match pause {
            None => submitter.submit(),
            Some(Duration::MAX) => {
                submitter.submit_with_args_and_flags(1, &SubmitArgs::new(), self.wait_flags)
            }
            Some(pause) => {
                let limit = Timespec::from(pause);
                submitter.submit_with_args_and_flags(1, &SubmitArgs::new().timespec(&limit), self.wait_flags)
            }
        };
        match result.map_err(|error| (error.raw_os_error(), error)) {
            // The timeout expired, a signal arrived, or completions must be taken first. The next call submits the
            // rest.
            Ok(_) | Err((Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN), _)) => Ok(()),
            Err((_, error)) => Err(error),
        }
    }

    fn take_completed(&mut self, into: &mut Vec<Completion>) {
        for entry in self.ring.completion() {
            let index = entry.user_data() as usize;
            let work = self.op_slots[index].work.take().expect("one completion per operation");
            self.free.push(index);
            let result = match entry.result() {
                error if error < 0 => Err(io::Error::from_raw_os_error(-error)),
                count => Ok(count as usize),
            };
            into.push(Completion { work, result, more: cqueue::sock_nonempty(entry.flags()) });
        }
    }
}

impl Drop for Uring {
    fn drop(&mut self) {
        let left = self.in_flight();
        if left > 0 {
            tracing::error!(left, "a ring is closed with operations in flight; their memory is not freed");
            // The kernel may still write to these buffers, because it cancels only after the ring's descriptor is
            // closed.
            std::mem::forget(std::mem::take(&mut self.op_slots));
        }
    }
}

/// Builds the submission queue entry for an operation.
fn submission_entry(
    work: &mut IoOperation,
    message: &mut SendMessage,
    supports_hints: bool,
) -> squeue::Entry {
    match work {
        IoOperation::Wake { event_fd, count } => {
            opcode::Read::new(Fd(event_fd.as_fd().as_raw_fd()), count.as_mut_ptr(), len(count.len())).build()
        }
        IoOperation::Clients(poller_handle) => {
            opcode::PollAdd::new(Fd(poller_handle.as_fd().as_raw_fd()), libc::POLLIN as u32).build()
        }
        IoOperation::Receive { socket, receive_buffer, wait, .. } => {
            let into = &mut receive_buffer.buffer[receive_buffer.from..];
            let flags = if receive_buffer.is_frame_body { libc::MSG_WAITALL } else { 0 };
            let hints = if *wait && supports_hints { POLL_FIRST } else { 0 };
            let receive = opcode::Recv::new(Fd(socket.as_raw_fd()), into.as_mut_ptr(), len(into.len()));
            receive.flags(flags).ioprio(hints).build()
        }
        IoOperation::Send { socket, parts, .. } => {
            let SendMessage { iovecs, header } = message;
            iovecs.clear();
            iovecs.extend(
                parts.iter().map(|part| libc::iovec {
                    iov_base: part.as_ptr().cast_mut().cast(),
                    iov_len: part.len(),
                }),
            );
            header.msg_iov = iovecs.as_mut_ptr();
            header.msg_iovlen = iovecs.len() as _;
            let flags = libc::MSG_NOSIGNAL as u32;
            opcode::SendMsg::new(Fd(socket.as_raw_fd()), header).flags(flags).build()
        }
        IoOperation::Write(write) => {
            let (offset, rest) = write.rest();
            // `ASYNC` makes a kernel thread submit the write. Otherwise ext4 may block the core on its journal, to
            // update the file's timestamp or extents. It does so despite RWF_NOWAIT, and for as long as the disk
            // stalls. The detour adds 6 us to a 130 us synced write (measured with ext4 on virtio).
            let file =
                write.file().descriptor().expect("a file that is open for direct writes has a descriptor");
            opcode::Write::new(Fd(file.as_raw_fd()), rest.as_ptr(), len(rest.len()))
                .offset(offset)
                .build()
                .flags(squeue::Flags::ASYNC)
        }
    }
}

fn len(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("frames and buffers are far below 4 GiB")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::probe;
    use floe_os::sys::poll::EventFd;
    use std::sync::Arc;

    /// A busy core never waits in the ring, but must still receive its completions.
    #[test]
    fn completions_reach_a_core_that_never_waits() {
        if probe::tests::is_skipped() {
            return;
        }
        let mut ring = Uring::new().unwrap();
        let event_fd = Arc::new(EventFd::new().unwrap());
        ring.start(IoOperation::wake(&event_fd));
        ring.enter(None).unwrap();
        event_fd.ring();
        let mut completed = Vec::new();
        for _ in 0..100_000 {
            ring.enter(None).unwrap();
            ring.take_completed(&mut completed);
            if !completed.is_empty() {
                return;
            }
        }
        panic!("a ready read has not completed after 100,000 turns");
    }
}
