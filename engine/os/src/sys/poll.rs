//! Thin wrappers around `poll` and `epoll`, and an `EventFd` for waking the thread that waits on them.

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

/// The maximum number of events that one wait on an [`Epoll`] returns. Any others come first in the next wait.
const EVENTS_MAX: usize = 256;

/// The events to wait for on a descriptor. A hangup is always reported.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Interest {
    pub read: bool,
    pub write: bool,
}

impl Interest {
    pub const READ: Self = Self { read: true, write: false };

    fn for_poll(self) -> PollFlags {
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::IN, self.read);
        flags.set(PollFlags::OUT, self.write);
        flags
    }

    /// `poll` and `epoll` use the same bits.
    fn for_epoll(self) -> EventFlags {
        EventFlags::from_bits_retain(self.for_poll().bits().into())
    }
}

/// An eventfd that wakes a waiting thread: it is readable from [`EventFd::ring`] until [`EventFd::reset`].
pub struct EventFd(File);

impl EventFd {
    pub fn new() -> io::Result<Self> {
        Ok(Self(eventfd(0, EventfdFlags::CLOEXEC)?.into()))
    }

    pub fn ring(&self) {
        // This cannot fail, because the counter would have to reach 2^64.
        let _ = (&self.0).write(&1_u64.to_ne_bytes());
    }

    /// Resets the eventfd after it was rung. Blocks if it has not been rung.
    pub fn reset(&self) {
        // If this fails, the only effect is one more wakeup.
        let _ = (&self.0).read(&mut [0; 8]);
    }
}

impl Wake for EventFd {
    fn wake(self: Arc<Self>) {
        self.ring();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.ring();
    }
}

impl AsFd for EventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Waits up to `limit` until one of a few descriptors is ready. Returns, for each descriptor, whether a read would
/// return immediately.
pub fn wait<'a>(
    descriptors: impl IntoIterator<Item = (BorrowedFd<'a>, Interest)>,
    limit: Duration,
) -> io::Result<Vec<bool>> {
    let entry =
        |(descriptor, interest): (_, Interest)| PollFd::from_borrowed_fd(descriptor, interest.for_poll());
    let mut entries: Vec<_> = descriptors.into_iter().map(entry).collect();
    match rustix::event::poll(&mut entries, Some(&timespec(limit))) {
        Err(error) if error != Errno::INTR => Err(error.into()),
        _ => Ok(entries.iter().map(|entry| !(entry.revents() - PollFlags::OUT).is_empty()).collect()),
    }
}

/// Converts a timeout, capping it at one day so that every system call accepts it.
fn timespec(limit: Duration) -> Timespec {
    Timespec { tv_sec: limit.as_secs().min(86_400) as _, tv_nsec: limit.subsec_nanos() as _ }
}

/// An epoll instance. Its own descriptor is readable as long as one of its descriptors is ready.
pub struct Epoll(OwnedFd);

/// A descriptor of an [`Epoll`] that is ready.
pub struct Ready {
    /// The token with which the descriptor was added.
    pub token: u64,
    pub is_readable: bool,
    pub is_writable: bool,
    /// The connection has ended in both directions.
    pub is_hung_up: bool,
}

impl Epoll {
    pub fn new() -> io::Result<Self> {
        Ok(Self(epoll::create(CreateFlags::CLOEXEC)?))
    }

    /// Adds a descriptor, and waits for it to become readable.
    pub fn add(&self, descriptor: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        self.add_for(descriptor, token, Interest::READ)
    }

    pub fn add_for(&self, descriptor: BorrowedFd<'_>, token: u64, interest: Interest) -> io::Result<()> {
        Ok(epoll::add(&self.0, descriptor, EventData::new_u64(token), interest.for_epoll())?)
    }

    pub fn change(&self, descriptor: BorrowedFd<'_>, token: u64, to: Interest) -> io::Result<()> {
        Ok(epoll::modify(&self.0, descriptor, EventData::new_u64(token), to.for_epoll())?)
    }

    pub fn remove(&self, descriptor: BorrowedFd<'_>) -> io::Result<()> {
        Ok(epoll::delete(&self.0, descriptor)?)
    }

    /// Returns the descriptors that are ready. If none is, it waits up to `limit`, rounded down to whole
    /// milliseconds.
    pub fn ready(&self, limit: Duration) -> impl ExactSizeIterator<Item = Ready> + use<> {
        let limit = timespec(Duration::new(limit.as_secs(), limit.subsec_millis() * 1_000_000));
        let mut events = Vec::with_capacity(EVENTS_MAX);
        // With a valid descriptor, the only possible error is an interruption by a signal.
        let _ = epoll::wait(&self.0, spare_capacity(&mut events), Some(&limit));
        events.into_iter().map(|epoll::Event { flags, data, .. }| Ready {
            token: data.u64(),
            is_readable: flags.contains(EventFlags::IN),
            is_writable: flags.contains(EventFlags::OUT),
            is_hung_up: flags.intersects(EventFlags::HUP | EventFlags::ERR),
        })
    }
}

impl AsFd for Epoll {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
