//! Waits for many descriptors at once, and wakes the thread that waits.

use super::check;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::time::Duration;

/// Events that one look at an [`Epoll`] brings. The others come first at the next look.
const EVENTS_MAX: usize = 256;

/// What somebody wants to do with a descriptor. Its end is always reported.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Interest {
    pub(crate) read: bool,
    pub(crate) write: bool,
}

impl Interest {
    pub(crate) const READ: Self = Self { read: true, write: false };

    /// `poll` and `epoll` use the same bits.
    fn bits(self) -> libc::c_short {
        (if self.read { libc::POLLIN } else { 0 }) | (if self.write { libc::POLLOUT } else { 0 })
    }
}

/// A descriptor that can be read once somebody has rung.
pub(crate) struct Doorbell(File);

impl Doorbell {
    pub(crate) fn new() -> io::Result<Self> {
        super::event_counter().map(|counter| Self(counter.into()))
    }

    pub(crate) fn ring(&self) {
        // It can't fail: the count would have to reach 2^64.
        let _ = (&self.0).write(&1_u64.to_ne_bytes());
    }

    /// Silences a bell that was rung. Waits if it wasn't.
    pub(crate) fn silence(&self) {
        // After a failure the bell is merely heard once more.
        let _ = (&self.0).read(&mut [0; 8]);
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Waits until one of a few descriptors is ready, for `limit` at the most. Returns for each whether a read would
/// return at once.
pub(crate) fn wait<'a>(
    descriptors: impl IntoIterator<Item = (BorrowedFd<'a>, Interest)>,
    limit: Duration,
) -> io::Result<Vec<bool>> {
    let entry = |(descriptor, interest): (BorrowedFd<'_>, Interest)| libc::pollfd {
        fd: descriptor.as_raw_fd(),
        events: interest.bits(),
        revents: 0,
    };
    let mut entries: Vec<_> = descriptors.into_iter().map(entry).collect();
    let tv_sec = i32::try_from(limit.as_secs()).unwrap_or(i32::MAX).into();
    let limit = libc::timespec { tv_sec, tv_nsec: limit.subsec_nanos().into() };
    let (first, count) = (entries.as_mut_ptr(), entries.len() as libc::nfds_t);
    // SAFETY: `count` entries and the limit live across the call. No signal mask is given.
    match check(unsafe { libc::ppoll(first, count, &raw const limit, std::ptr::null()) }) {
        Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
        _ => Ok(entries.iter().map(|entry| entry.revents & !libc::POLLOUT != 0).collect()),
    }
}

/// A set of any number of descriptors. Its own descriptor can be read as long as one of them is ready.
pub(crate) struct Epoll(OwnedFd);

/// A descriptor of an [`Epoll`] that is ready.
pub(crate) struct Ready {
    /// The number under which it was added.
    pub(crate) token: u64,
    pub(crate) is_readable: bool,
    /// The connection has ended in both directions.
    pub(crate) is_over: bool,
}

impl Epoll {
    pub(crate) fn new() -> io::Result<Self> {
        // SAFETY: no pointers.
        let descriptor = check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) })?;
        // SAFETY: it was opened right above, and nobody else knows it.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(descriptor) }))
    }

    pub(crate) fn add(&self, descriptor: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_ADD, descriptor, token, Interest::READ)
    }

    pub(crate) fn change(&self, descriptor: BorrowedFd<'_>, token: u64, to: Interest) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_MOD, descriptor, token, to)
    }

    pub(crate) fn remove(&self, descriptor: BorrowedFd<'_>) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_DEL, descriptor, 0, Interest::READ)
    }

    fn control(&self, op: libc::c_int, of: BorrowedFd<'_>, token: u64, interest: Interest) -> io::Result<()> {
        let mut event = libc::epoll_event { events: interest.bits() as u32, u64: token };
        // SAFETY: the kernel reads the one struct that is pointed to.
        check(unsafe { libc::epoll_ctl(self.0.as_raw_fd(), op, of.as_raw_fd(), &raw mut event) }).map(drop)
    }

    /// The descriptors that are ready. With `waits` there is at least one, unless a signal comes.
    pub(crate) fn ready(&self, waits: bool) -> impl ExactSizeIterator<Item = Ready> + use<> {
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX];
        let (room, limit_ms) = (EVENTS_MAX as libc::c_int, if waits { -1 } else { 0 });
        // SAFETY: the kernel fills at most `room` events, which is the array's length.
        let count = unsafe { libc::epoll_wait(self.0.as_raw_fd(), events.as_mut_ptr(), room, limit_ms) };
        // With a sound descriptor and array, the only error is an interruption.
        events.into_iter().take(count.max(0) as usize).map(|event| Ready {
            token: event.u64,
            is_readable: event.events & libc::EPOLLIN as u32 != 0,
            is_over: event.events & (libc::EPOLLHUP | libc::EPOLLERR) as u32 != 0,
        })
    }
}

impl AsFd for Epoll {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
