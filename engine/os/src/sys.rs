//! System calls that the standard library does not offer. They go through rustix where possible. Unsafe code is
//! needed for the calls that rustix lacks, for adopting a raw descriptor, and for instructions that a CPU may not
//! have.

#![allow(unsafe_code)]

#[cfg(target_arch = "x86_64")]
mod crc64;
pub mod poll;

use bytes::Bytes;
use rustix::net::{SendAncillaryBuffer, SendFlags, Shutdown, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit};
use rustix::thread::CpuSet;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

/// The maximum number of buffers in one `sendmsg`. The kernel's limit is 1024.
pub const PARTS_MAX: usize = 256;

/// A connection counts as dead after this long without an acknowledgement of sent bytes. Without this limit,
/// retransmission backs off for minutes after a partition.
const SEND_TIMEOUT_MS: u32 = 5_000;
/// The maximum TCP segment size, which is larger than an Ethernet packet. Linux never shrinks a window below four
/// of the receiver's segments.
const SEGMENT_BYTES_MAX: libc::c_int = 16 << 10;
/// The kernel accepts no more data for a connection while this many bytes are unsent, because an urgent message
/// cannot overtake bytes in its queue. At 100 Mbit/s, they take 10 ms to send.
const UNSENT_BYTES_MAX: libc::c_int = 128 << 10;
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// CRC-64/NVME.
#[inline]
pub fn crc64(bytes: &[u8]) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if crc64::is_preferred_for(bytes.len()) && is_x86_feature_detected!("pclmulqdq") {
        // SAFETY: the CPU has the only feature that the function enables.
        return unsafe { crc64::checksum(bytes) };
    }
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes)
}

/// Sends the parts in order without blocking, and returns how many bytes were sent, which is at least 1.
///
/// # Errors
/// `WouldBlock` if nothing can be sent now.
pub fn send_parts<'a>(socket: BorrowedFd<'_>, parts: impl Iterator<Item = &'a Bytes>) -> io::Result<usize> {
    let slots: Vec<_> = parts.take(PARTS_MAX).map(|part| IoSlice::new(part)).collect();
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    Ok(rustix::net::sendmsg(socket, &slots, &mut SendAncillaryBuffer::default(), flags)?)
}

/// Shuts a connection down in both directions, or frees a listener's port. Any thread that is waiting on the socket
/// wakes up.
pub fn shutdown(socket: BorrowedFd<'_>) {
    // An error means that the connection is already gone.
    let _ = rustix::net::shutdown(socket, Shutdown::Both);
}

/// Configures a connection so that a dead peer is detected within seconds, and so that urgent messages do not wait
/// behind a long queue in the kernel.
pub fn configure_connection(socket: BorrowedFd<'_>) -> io::Result<()> {
    sockopt::set_tcp_user_timeout(socket, SEND_TIMEOUT_MS)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(socket, true)?;
    set_tcp_option(socket, libc::TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
}

fn set_tcp_option(socket: BorrowedFd<'_>, name: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let level = libc::IPPROTO_TCP;
    let len = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the option's value is a c_int that lives across the call, and `len` is its size.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), len) })
        .map(drop)
}

/// Limits the TCP segment size of all connections that `listener` will accept, in both directions. On a loopback
/// device, segments could otherwise reach 64 KiB, which is more than the window of a receiver that was short of
/// buffers: see `connections.rs`.
pub fn limit_tcp_segment_size(listener: BorrowedFd<'_>) -> io::Result<()> {
    set_tcp_option(listener, libc::TCP_MAXSEG, SEGMENT_BYTES_MAX)
}

/// Waits for earlier writeback of a file, and then starts to write back its dirty pages, from offset `from` onward.
/// This makes nothing durable, because it flushes neither the file's metadata nor the disk's own cache.
pub(crate) fn write_back(file: BorrowedFd<'_>, from: i64) -> io::Result<()> {
    let how = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: no pointers. A length of 0 means up to the end.
    check(unsafe { libc::sync_file_range(file.as_raw_fd(), from, 0, how) }).map(drop)
}

/// Whether this is the only open descriptor of the file, in any process. Returns false if the file system cannot
/// tell.
pub(crate) fn is_only_opener(file: BorrowedFd<'_>) -> bool {
    /// The libc crate does not define this constant.
    const F_SETSIG: libc::c_int = 10;
    // The kernel grants a write lease only to the sole opener. If another process opens the file during the lease,
    // the holder gets a signal. The default signal would kill this process, so it is changed to SIGURG.
    let calls =
        [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_WRLCK), (libc::F_SETLEASE, libc::F_UNLCK)];
    // SAFETY: these commands take a number, and no pointer.
    calls.into_iter().all(|(command, number)| unsafe { libc::fcntl(file.as_raw_fd(), command, number) } == 0)
}

/// Whether all these bytes of a file are in the page cache, or are being read into it. This starts no read.
///
/// # Errors
/// If Linux is older than 6.5, or the call is not permitted. A process with a seccomp filter does not even try,
/// because the call is new, and systemd's filters kill a process that makes an unlisted call.
pub fn is_in_page_cache(file: &std::fs::File, offset: u64, len: u64) -> io::Result<bool> {
    /// The libc crate defines this for only a few architectures.
    const SYS_CACHESTAT: libc::c_long = 451;
    // SAFETY: no pointers.
    static IS_FILTERED: LazyLock<bool> = LazyLock::new(|| unsafe { libc::prctl(libc::PR_GET_SECCOMP) } > 0);
    if *IS_FILTERED {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    let range = [offset, len];
    let mut pages = [0_u64; 5];
    let file = libc::c_long::from(file.as_raw_fd());
    let flags = libc::c_long::from(0);
    // SAFETY: the kernel reads a `cachestat_range`, which is two u64, and writes a `cachestat`, which is five.
    if unsafe { libc::syscall(SYS_CACHESTAT, file, range.as_ptr(), pages.as_mut_ptr(), flags) } < 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64;
    Ok(pages[0] >= (offset + len).div_ceil(page_bytes) - offset / page_bytes)
}

/// Pins the calling thread to a CPU.
pub fn pin(cpu: usize) -> io::Result<()> {
    if cpu >= CpuSet::MAX_CPU {
        return Err(rustix::io::Errno::INVAL.into());
    }
    let mut set = CpuSet::new();
    set.set(cpu);
    Ok(rustix::thread::sched_setaffinity(None, &set)?)
}

/// Converts an owned descriptor into a runtime's own type.
pub fn adopt<T: std::os::fd::FromRawFd>(descriptor: std::os::fd::OwnedFd) -> T {
    // SAFETY: the descriptor is open and has no other owner, because `into_raw_fd` gave up its ownership.
    unsafe { T::from_raw_fd(std::os::fd::IntoRawFd::into_raw_fd(descriptor)) }
}

/// Returns the raw hardware clock in nanoseconds since the machine started. No time service changes its rate.
/// Reading it takes about 35 ns, like any other clock, and does not enter the kernel.
pub(crate) fn raw_clock_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::MonotonicRaw);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Soft limit of locked memory in bytes; `u64::MAX` = none.
pub fn locked_memory_max() -> u64 {
    getrlimit(Resource::Memlock).current.unwrap_or(u64::MAX)
}

/// Soft limit of open files; `u64::MAX` = none.
pub fn open_files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the soft limit of open files to the hard one, which it returns.
pub fn raise_open_files() -> io::Result<u64> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    rustix::process::setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    Ok(maximum.unwrap_or(u64::MAX))
}

/// Returns the bytes available to this user, and the total bytes, of the file system that `dir` is on.
#[allow(clippy::disallowed_methods, reason = "this is for a directory that is not open yet")]
pub fn disk_bytes(dir: &Path) -> io::Result<(u64, u64)> {
    let found = rustix::fs::statvfs(dir)?;
    Ok((found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    fn segment_bytes(socket: &TcpStream) -> libc::c_int {
        let mut value = 0;
        let mut len = size_of::<libc::c_int>() as libc::socklen_t;
        let into = (&raw mut value).cast();
        let fd = socket.as_raw_fd();
        // SAFETY: the kernel writes at most `len` bytes, the size of `value`, to `value`.
        check(unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_MAXSEG, into, &raw mut len) })
            .unwrap();
        value
    }

    #[test]
    fn node_clock_is_the_raw_monotonic_clock() {
        let raw_ns = || {
            let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
            // SAFETY: the kernel writes a single `timespec`, and the pointer refers to one.
            check(unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_RAW, &raw mut time) }).unwrap();
            Duration::new(time.tv_sec as u64, time.tv_nsec as u32).as_nanos() as u64
        };
        // `now` has its own origin, and the other clocks have drifted from this one over the machine's uptime.
        let before = raw_ns();
        let now = crate::clock::now() - 1_000_000_000;
        let after = raw_ns();
        assert!((before..=after).contains(&now), "{now} isn't between {before} and {after}");
    }

    #[test]
    fn tcp_segment_size_of_accepted_connections_is_limited_in_both_directions() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        limit_tcp_segment_size(listener.as_fd()).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        for socket in [client, server] {
            let bytes = segment_bytes(&socket);
            assert!((536..=SEGMENT_BYTES_MAX).contains(&bytes), "{bytes}");
        }
    }
}
