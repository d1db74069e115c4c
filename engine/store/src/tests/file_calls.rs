//! Intercepts the file system calls of an operation, so that a test can inspect each call before it runs, or make it
//! fail.
//!
//! The operation runs on its own thread, with a seccomp filter that forwards its file calls to the test's thread. This
//! needs no privileges and affects no other thread. While the test inspects a call, the files are in the state that a
//! `kill -9` would leave, so a copy of them is what a restart would find.

#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::mpsc::channel;
use std::{io, thread};

/// The system calls that open, read, write, sync, link, rename or remove files.
const CALLS: &[libc::c_long] = &[
    libc::SYS_openat,
    libc::SYS_read,
    libc::SYS_pread64,
    libc::SYS_getdents64,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_ftruncate,
    libc::SYS_sync_file_range,
    libc::SYS_fdatasync,
    libc::SYS_fsync,
    libc::SYS_mkdirat,
    libc::SYS_linkat,
    libc::SYS_renameat,
    libc::SYS_renameat2,
    libc::SYS_unlinkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_mkdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rmdir,
];

/// This list and the next two are subsets of `CALLS`: the calls that open, that rename, and that only read or sync.
const OPENS: &[libc::c_long] = &[
    libc::SYS_openat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
];
const READS_AND_SYNCS: &[libc::c_long] = &[
    libc::SYS_read,
    libc::SYS_pread64,
    libc::SYS_getdents64,
    libc::SYS_sync_file_range,
    libc::SYS_fdatasync,
    libc::SYS_fsync,
];

/// A file call that is about to be made.
pub(super) struct Call {
    /// The call's sequence number, starting at 1.
    pub(super) number: u64,
    /// Whether the call can change what a kill leaves behind. A sync cannot, because the page cache survives a kill.
    pub(super) is_change: bool,
    pub(super) is_sync: bool,
    pub(super) is_read: bool,
    /// The file or directory that it makes durable.
    pub(super) synced: Option<PathBuf>,
    /// Whether it creates or truncates a file.
    pub(super) creates: bool,
}

impl Call {
    fn new(number: u64, data: &libc::seccomp_data) -> Self {
        let call = libc::c_long::from(data.nr);
        let flags = if call == libc::SYS_openat { data.args[2] } else { data.args[1] } as libc::c_int;
        let is_open = OPENS.contains(&call);
        let creates = is_open && flags & (libc::O_CREAT | libc::O_TRUNC) != 0;
        let is_change = creates || !is_open && !READS_AND_SYNCS.contains(&call);
        let is_sync = [libc::SYS_sync_file_range, libc::SYS_fdatasync, libc::SYS_fsync].contains(&call);
        let is_durable = is_sync && call != libc::SYS_sync_file_range;
        let synced =
            is_durable.then(|| std::fs::read_link(format!("/proc/self/fd/{}", data.args[0])).unwrap());
        let is_read = [libc::SYS_read, libc::SYS_pread64].contains(&call);
        Self { number, is_change, is_sync, is_read, synced, creates }
    }
}

/// Runs `work` and passes each of its file calls to `on_call`. If that returns an errno, the call fails with it.
/// Returns `None` if the kernel does not support intercepting calls.
pub(super) fn watch<T: Send>(
    work: impl FnOnce() -> T + Send,
    mut on_call: impl FnMut(&Call) -> Option<libc::c_int>,
) -> Option<T> {
    let (filter, filtered) = channel();
    thread::scope(|scope| {
        let worker = scope.spawn(move || {
            let listener = listen();
            let is_watched = listener.is_ok();
            filter.send(listener).expect("the test's thread waits for the listener");
            is_watched.then(work)
        });
        match filtered.recv().expect("the worker reports whether it has a listener") {
            Ok(listener) => {
                let mut number = 1;
                while respond_to_next(&listener, |call| on_call(&Call::new(number, call))).is_some() {
                    number += 1;
                }
            }
            Err(error) => skip(&error),
        }
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn skip(reason: &io::Error) {
    let is_required = std::env::var("CI").is_ok_and(|ci| ci == "true");
    assert!(!is_required, "file calls can't be watched, which CI must be able to: {reason}");
    eprintln!("skipped, file calls can't be watched here: {reason}");
}

/// Installs the filter on the calling thread. Each of its file calls then blocks until it gets a response through the
/// returned descriptor.
fn listen() -> io::Result<OwnedFd> {
    let jump = |code: u32, k: u32, jt: usize| libc::sock_filter { code: code as u16, jt: jt as u8, jf: 0, k };
    // The first word of the filter's input is the system call number.
    let mut program = vec![jump(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    let compare = |(at, call): (usize, &libc::c_long)| {
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, *call as u32, CALLS.len() - at)
    };
    program.extend(CALLS.iter().enumerate().map(compare));
    program.push(jump(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW, 0));
    program.push(jump(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_USER_NOTIF, 0));
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the first call has no pointers; the second reads the program, which lives until the end of the function.
    let listener = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
        libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program)
    };
    match listener {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the kernel has just opened this descriptor, and nothing else owns it.
        listener => Ok(unsafe { OwnedFd::from_raw_fd(listener as libc::c_int) }),
    }
}

/// Waits for the next call and responds to it. Returns `None` once the thread has exited.
fn respond_to_next(
    listener: &OwnedFd,
    verdict: impl FnOnce(&libc::seccomp_data) -> Option<libc::c_int>,
) -> Option<()> {
    let mut poll = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: all zeros are a valid value of this struct, and the kernel requires it to be zeroed.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: `poll` gets a pointer to exactly one element, and the `ioctl` writes a single struct to `call`.
    let received = unsafe {
        libc::poll(&raw mut poll, 1, -1);
        poll.revents & libc::POLLIN != 0
            && libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) == 0
    };
    if !received {
        return None;
    }
    let (error, flags) = match verdict(&call.data) {
        Some(error) => (-error, 0),
        None => (0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
    };
    let response = libc::seccomp_notif_resp { id: call.id, val: 0, error, flags };
    // SAFETY: the kernel reads a single struct from `response`.
    let sent =
        unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response) };
    assert_eq!(sent, 0, "answering a file call: {}", io::Error::last_os_error());
    Some(())
}
