//! System calls that std doesn't offer: the only unsafe code of the drivers.

#![allow(unsafe_code)]

pub(crate) mod poll;

use bytes::Bytes;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Parts that one `sendmsg` takes.
pub(crate) const PARTS_MAX: usize = 64;

/// A connection counts as dead after this long without an acknowledgement of sent bytes. Without this limit,
/// retransmission backs off for minutes after a partition.
const SEND_TIMEOUT_MS: libc::c_int = 5_000;
/// Largest TCP segment, above the size of Ethernet's packets. Linux never shrinks a window below four of the receiver's
/// segments.
const SEGMENT_BYTES_MAX: libc::c_int = 16 << 10;
/// While this many bytes of a connection haven't left yet, the kernel takes no more of them, because nothing can
/// overtake bytes in its queue. At 100 Mbit/s they take 10 ms.
const UNSENT_BYTES_MAX: libc::c_int = 128 << 10;
const KEEPALIVE_IDLE_S: libc::c_int = 5;
const KEEPALIVE_INTERVAL_S: libc::c_int = 2;
const KEEPALIVE_PROBES: libc::c_int = 3;

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Sends parts back to back without waiting; returns how many bytes went, at least 1.
///
/// # Errors
/// `WouldBlock` if nothing can be sent now.
pub(crate) fn send_parts<'a>(
    socket: BorrowedFd<'_>,
    parts: impl Iterator<Item = &'a Bytes>,
) -> io::Result<usize> {
    let mut slots = [libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 }; PARTS_MAX];
    let mut count = 0;
    for (slot, part) in slots.iter_mut().zip(parts) {
        *slot = libc::iovec { iov_base: part.as_ptr().cast_mut().cast(), iov_len: part.len() };
        count += 1;
    }
    // SAFETY: all-zero bytes are a valid msghdr: no name, no control data, null pointers.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = slots.as_mut_ptr();
    message.msg_iovlen = count;
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the first `count` slots point to bytes borrowed for 'a, which outlive this call, and the
    // kernel only reads them.
    let sent = unsafe { libc::sendmsg(socket.as_raw_fd(), &message, flags) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(sent as usize) }
}

/// Shuts a connection down in both directions. Whoever waits on the socket wakes up.
pub(crate) fn shutdown(socket: BorrowedFd<'_>) {
    // SAFETY: the descriptor is open for as long as it is borrowed. An error means that the
    // connection is already gone.
    unsafe { libc::shutdown(socket.as_raw_fd(), libc::SHUT_RDWR) };
}

/// Makes dead connections be noticed within seconds, and keeps what is urgent from waiting in the kernel's queue.
pub(crate) fn watch_connection(socket: BorrowedFd<'_>) -> io::Result<()> {
    let tcp = libc::IPPROTO_TCP;
    for (level, name, value) in [
        (tcp, libc::TCP_USER_TIMEOUT, SEND_TIMEOUT_MS),
        (tcp, libc::TCP_KEEPIDLE, KEEPALIVE_IDLE_S),
        (tcp, libc::TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S),
        (tcp, libc::TCP_KEEPCNT, KEEPALIVE_PROBES),
        (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1),
        (tcp, libc::TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX),
    ] {
        set_option(socket, level, name, value)?;
    }
    Ok(())
}

fn set_option(
    socket: BorrowedFd<'_>,
    level: libc::c_int,
    name: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    let len = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the option's value is a c_int that lives across the call, and `len` is its size.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), len) })
        .map(drop)
}

/// Bounds the segments of all connections that `listener` will accept, in both directions. On a loopback device they
/// have up to 64 KiB otherwise, more than the window of a receiver that was short of buffers: see `connections.rs`.
pub(crate) fn bound_segments(listener: BorrowedFd<'_>) -> io::Result<()> {
    set_option(listener, libc::IPPROTO_TCP, libc::TCP_MAXSEG, SEGMENT_BYTES_MAX)
}

/// Starts to write those bytes of a file that only the page cache holds, and waits for writes that were started before.
/// This makes nothing durable, because neither the file's metadata nor the disk's own cache is flushed. Bytes before
/// `from` are left alone.
pub(crate) fn write_back(file: BorrowedFd<'_>, from: i64) -> io::Result<()> {
    let how = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: no pointers. A length of 0 means up to the end.
    check(unsafe { libc::sync_file_range(file.as_raw_fd(), from, 0, how) }).map(drop)
}

/// A counter that wakes its reader once it isn't 0. Reading sets it back to 0.
pub(crate) fn event_counter() -> io::Result<OwnedFd> {
    // SAFETY: no pointers.
    let descriptor = check(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) })?;
    // SAFETY: it was opened right above, and nobody else knows it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

/// Binds the calling thread to a processor.
pub(crate) fn pin(cpu: usize) -> io::Result<()> {
    if cpu >= libc::CPU_SETSIZE as usize {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: all-zero bytes are the empty set; `cpu` is within the set's size.
    let set = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut set);
        set
    };
    // SAFETY: the set lives across the call and has the size that is named; 0 is the calling thread.
    check(unsafe { libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const set) }).map(drop)
}

/// Hands a descriptor to a runtime's type.
pub(crate) fn adopt<T: FromRawFd>(descriptor: OwnedFd) -> T {
    // SAFETY: the descriptor is open and nobody else's: `into_raw_fd` gave up its ownership.
    unsafe { T::from_raw_fd(descriptor.into_raw_fd()) }
}

/// The hardware's counter since the machine started, in nanoseconds: no time service changes its rate. It takes as
/// long to read as any other clock, about 35 ns, without entering the kernel.
pub(crate) fn raw_clock_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel fills the one struct that is pointed to.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_RAW, &raw mut time) };
    assert!(result == 0, "Linux has had this clock since 2.6.28: {}", io::Error::last_os_error());
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Lets everything else run before the calling thread.
pub(crate) fn lower_priority() -> io::Result<()> {
    // SAFETY: no pointers. On Linux, id 0 means the calling thread alone.
    check(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 19) }).map(drop)
}

/// Soft limit of locked memory in bytes; `u64::MAX` = none.
pub(crate) fn locked_memory_max() -> io::Result<u64> {
    limit(libc::RLIMIT_MEMLOCK).map(|limit| limit.rlim_cur)
}

/// Soft limit of open files.
pub(crate) fn open_files_max() -> io::Result<u64> {
    limit(libc::RLIMIT_NOFILE).map(|limit| limit.rlim_cur)
}

/// Raises the soft limit of open files to the hard one, which it returns.
pub(crate) fn raise_open_files() -> io::Result<u64> {
    let mut limit = limit(libc::RLIMIT_NOFILE)?;
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: the kernel reads the one struct that is pointed to.
    check(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) })?;
    Ok(limit.rlim_cur)
}

fn limit(of: libc::__rlimit_resource_t) -> io::Result<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel fills the one struct that is pointed to.
    check(unsafe { libc::getrlimit(of, &raw mut limit) })?;
    Ok(limit)
}

/// Bytes that are free for this user, and all bytes, of the file system that a directory is on.
pub(crate) fn disk_bytes(dir: &Path) -> io::Result<(u64, u64)> {
    let dir = CString::new(dir.as_os_str().as_bytes())?;
    // SAFETY: all-zero bytes are a valid value of this struct of numbers.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel reads the path up to its end, and fills the one struct that is pointed to.
    check(unsafe { libc::statvfs(dir.as_ptr(), &raw mut found) })?;
    Ok((found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize))
}

/// Makes a file `len` bytes long, and takes room on the disk for them. New bytes read as zeros.
pub(crate) fn reserve(file: &std::fs::File, len: u64) -> io::Result<()> {
    let len = libc::off_t::try_from(len).map_err(io::Error::other)?;
    // SAFETY: the call takes an open descriptor and numbers.
    match unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, len) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::time::Duration;

    fn segment_bytes(socket: &TcpStream) -> libc::c_int {
        let (mut value, mut len) = (0, size_of::<libc::c_int>() as libc::socklen_t);
        let (into, fd) = ((&raw mut value).cast(), socket.as_raw_fd());
        // SAFETY: the kernel writes at most `len` bytes, the size of `value`, to `value`.
        check(unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_MAXSEG, into, &raw mut len) })
            .unwrap();
        value
    }

    #[test]
    fn nodes_go_by_a_clock_that_no_time_service_slews() {
        let raw_ns = || {
            let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
            // SAFETY: the kernel fills the one struct that is pointed to.
            check(unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_RAW, &raw mut time) }).unwrap();
            Duration::new(time.tv_sec as u64, time.tv_nsec as u32).as_nanos() as u64
        };
        // `now` has an origin of its own; over all the time that the machine has run, other clocks have parted from
        // this one.
        let (before, now, after) = (raw_ns(), crate::clock::now() - 1_000_000_000, raw_ns());
        assert!((before..=after).contains(&now), "{now} isn't between {before} and {after}");
    }

    #[test]
    fn segments_of_accepted_connections_are_bounded_both_ways() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        bound_segments(listener.as_fd()).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        for socket in [client, server] {
            let bytes = segment_bytes(&socket);
            assert!((536..=SEGMENT_BYTES_MAX).contains(&bytes), "{bytes}");
        }
    }
}
