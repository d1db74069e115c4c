//! Processor time, memory and disk reads of processes, and the benchmark's other calls into C. These make it `unsafe`,
//! as in `allocator.rs`.

use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Processor time of all threads, in user and kernel mode.
pub fn cpu_time() -> Duration {
    cpu_time_of(libc::RUSAGE_SELF)
}

/// Processor time of child processes that have ended and were waited for, and of their own children.
pub fn cpu_time_of_ended_children() -> Duration {
    cpu_time_of(libc::RUSAGE_CHILDREN)
}

/// Processor time of this thread.
pub fn cpu_time_of_thread() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a live `timespec` of ours, which the call fills.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

fn cpu_time_of(whom: libc::c_int) -> Duration {
    // SAFETY: `rusage` is plain numbers, for which all zeros is a value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is to a live `rusage` of ours, which the call fills.
    let result = unsafe { libc::getrusage(whom, &mut usage) };
    assert_eq!(result, 0, "getrusage({whom}) fails only on a bad pointer or for somebody unknown");
    of_timeval(usage.ru_utime) + of_timeval(usage.ru_stime)
}

fn of_timeval(time: libc::timeval) -> Duration {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let micros = u64::try_from(time.tv_usec).unwrap_or(0);
    Duration::from_secs(seconds) + Duration::from_micros(micros)
}

/// Lets this thread's timers fire on time instead of up to 50 us late.
pub fn precise_timers() {
    // SAFETY: takes numbers only, and concerns this thread only. A failure leaves the default.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1_000 as libc::c_ulong) };
}

/// Has the kernel kill the command's process when this thread ends, so that a killed benchmark leaves no server behind.
pub fn end_with_this_thread(command: &mut Command) {
    let ask = || {
        // SAFETY: takes numbers only.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong) };
        Ok(())
    };
    // SAFETY: `ask` makes one system call. It takes no lock and allocates nothing, so it may run after a fork.
    unsafe { command.pre_exec(ask) };
}

/// Bytes that this process has had fetched from a disk; 0 if the kernel doesn't tell.
pub fn disk_bytes() -> u64 {
    proc_number("self/io", "read_bytes:")
}

/// Bytes that this process and its ended children have sent to a disk.
pub fn written_bytes() -> u64 {
    proc_number("self/io", "write_bytes:")
}

/// The system calls by which they have read.
pub fn read_calls() -> u64 {
    proc_number("self/io", "syscr:")
}

/// The part of [`disk_bytes`] that this thread has asked for. It includes read-ahead that the thread didn't wait for.
pub fn disk_bytes_of_thread() -> u64 {
    proc_number("thread-self/io", "read_bytes:")
}

/// The files of all tables below `dir`.
pub fn table_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    if dir.ends_with("tables") {
        return entries.map(|entry| entry.path()).collect();
    }
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.flat_map(|entry| table_files(&entry.path())).collect()
}

/// Drops a file's synced pages from the page cache, unless the file is gone.
pub fn drop_from_page_cache(path: &Path) {
    if let Ok(file) = std::fs::File::open(path) {
        // SAFETY: takes numbers only, and the file is open. A failure shows in `disk_bytes`.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    }
}

/// Resident memory in bytes; 0 if the kernel doesn't tell.
pub fn rss_bytes() -> u64 {
    status_bytes("self", "VmRSS:")
}

/// The most resident memory that a process ever had, in bytes; 0 if it is gone.
pub fn peak_rss_bytes(process: u32) -> u64 {
    status_bytes(&process.to_string(), "VmHWM:")
}

fn status_bytes(process: &str, name: &str) -> u64 {
    proc_number(&format!("{process}/status"), name) * 1024
}

/// The number after `name` in a file below `/proc`, or 0.
fn proc_number(file: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{file}")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_tells_what_we_use() {
        let before = cpu_time();
        let mut sum = 0u64;
        while cpu_time() == before {
            sum = std::hint::black_box(sum + 1);
        }
        assert!(rss_bytes() > 100_000 && peak_rss_bytes(std::process::id()) >= rss_bytes() / 2);
        assert_eq!(peak_rss_bytes(u32::MAX), 0);
    }
}
