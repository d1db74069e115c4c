//! Waits for many descriptors at once, and wakes the thread that waits.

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

/// Events that one look at an [`Epoll`] brings. The others come first at the next look.
const EVENTS_MAX: usize = 256;

/// What somebody wants to do with a descriptor. Its end is always reported.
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

/// An eventfd that wakes a waiting thread: it is readable from [`Bell::ring`] until [`Bell::silence`].
pub struct Bell(File);

impl Bell {
    pub fn new() -> io::Result<Self> {
        Ok(Self(eventfd(0, EventfdFlags::CLOEXEC)?.into()))
    }

    pub fn ring(&self) {
        // It can't fail: the count would have to reach 2^64.
        let _ = (&self.0).write(&1_u64.to_ne_bytes());
    }

    /// Silences a bell that was rung. Waits if it wasn't.
    pub fn silence(&self) {
        // After a failure the bell is merely heard once more.
        let _ = (&self.0).read(&mut [0; 8]);
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.ring();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.ring();
    }
}

impl AsFd for Bell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Waits until one of a few descriptors is ready, for `limit` at the most. Returns for each whether a read would
/// return at once.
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

/// A limit of at most a day, which every system call takes.
fn timespec(limit: Duration) -> Timespec {
    Timespec { tv_sec: limit.as_secs().min(86_400) as _, tv_nsec: limit.subsec_nanos() as _ }
}

/// A set of any number of descriptors. Its own descriptor can be read as long as one of them is ready.
pub struct Epoll(OwnedFd);

/// A descriptor of an [`Epoll`] that is ready.
pub struct Ready {
    /// The number under which it was added.
    pub token: u64,
    pub is_readable: bool,
    pub is_writable: bool,
    /// The connection has ended in both directions.
    pub is_over: bool,
}

impl Epoll {
    pub fn new() -> io::Result<Self> {
        Ok(Self(epoll::create(CreateFlags::CLOEXEC)?))
    }

    /// Adds a descriptor that is to be read.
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

    /// The descriptors that are ready. Waits for one, but no longer than the whole milliseconds of `limit`.
    pub fn ready(&self, limit: Duration) -> impl ExactSizeIterator<Item = Ready> + use<> {
        let limit = timespec(Duration::new(limit.as_secs(), limit.subsec_millis() * 1_000_000));
        let mut events = Vec::with_capacity(EVENTS_MAX);
        // With a sound descriptor, the only error is an interruption.
        let _ = epoll::wait(&self.0, spare_capacity(&mut events), Some(&limit));
        events.into_iter().map(|epoll::Event { flags, data, .. }| Ready {
            token: data.u64(),
            is_readable: flags.contains(EventFlags::IN),
            is_writable: flags.contains(EventFlags::OUT),
            is_over: flags.intersects(EventFlags::HUP | EventFlags::ERR),
        })
    }
}

impl AsFd for Epoll {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
