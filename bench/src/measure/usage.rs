//! Reads the CPU time, memory and disk I/O of processes, and wraps the benchmark's other libc calls. Like
//! `allocator.rs`, this module needs `unsafe`.

use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The user and kernel CPU time of all threads of this process.
pub fn cpu_time() -> Duration {
    cpu_time_of(libc::RUSAGE_SELF)
}

/// The CPU time of the child processes that have exited and been waited for, including their own children.
pub fn cpu_time_of_ended_children() -> Duration {
    cpu_time_of(libc::RUSAGE_CHILDREN)
}

/// The CPU time of the current thread.
pub fn cpu_time_of_thread() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a valid local `timespec`, which the call fills in.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

fn cpu_time_of(target: libc::c_int) -> Duration {
    // SAFETY: `rusage` consists of integers, so all zeros is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer refers to a valid local `rusage`, which the call fills in.
    let result = unsafe { libc::getrusage(target, &mut usage) };
    assert_eq!(result, 0, "getrusage({target}) fails only on a bad pointer or an invalid target");
    of_timeval(usage.ru_utime) + of_timeval(usage.ru_stime)
}

fn of_timeval(time: libc::timeval) -> Duration {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let micros = u64::try_from(time.tv_usec).unwrap_or(0);
    Duration::from_secs(seconds) + Duration::from_micros(micros)
}

/// Reduces this thread's timer slack, so that its timers fire on time instead of up to 50 us late.
pub fn precise_timers() {
    // SAFETY: the call takes no pointers and only affects this thread. If it fails, the default stays in effect.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1_000 as libc::c_ulong) };
}

/// Makes the kernel kill the command's process when this thread exits, so that a killed benchmark leaves no server
/// behind.
pub fn end_with_this_thread(command: &mut Command) {
    let set_death_signal = || {
        // SAFETY: the call takes no pointers.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong) };
        Ok(())
    };
    // SAFETY: `set_death_signal` makes one system call. It takes no lock and allocates nothing, so it may run after a
    // fork.
    unsafe { command.pre_exec(set_death_signal) };
}

/// The bytes that this process has read from disk, or 0 if the kernel doesn't report it.
pub fn disk_bytes() -> u64 {
    proc_number("self/io", "read_bytes:")
}

/// The bytes that this process and its exited children have written to disk.
pub fn written_bytes() -> u64 {
    proc_number("self/io", "write_bytes:")
}

/// The number of read system calls that this process and its exited children have made.
pub fn read_calls() -> u64 {
    proc_number("self/io", "syscr:")
}

/// The bytes that those calls have returned, whether from the page cache or from the disk.
pub fn read_bytes() -> u64 {
    proc_number("self/io", "rchar:")
}

/// The current thread's share of [`disk_bytes`]. It includes read-ahead that the thread didn't wait for.
pub fn disk_bytes_of_thread() -> u64 {
    proc_number("thread-self/io", "read_bytes:")
}

/// Lists the SSTable files under `dir`.
pub fn table_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    if dir.ends_with("tables") {
        return entries.map(|entry| entry.path()).collect();
    }
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.flat_map(|entry| table_files(&entry.path())).collect()
}

/// Evicts a file's clean pages from the page cache. It does nothing if the file no longer exists.
pub fn drop_from_page_cache(path: &Path) {
    if let Ok(file) = std::fs::File::open(path) {
        // SAFETY: the call takes no pointers, and the descriptor is open. A failure would show up in `disk_bytes`.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    }
}

/// The resident memory of this process in bytes, or 0 if the kernel doesn't report it.
pub fn rss_bytes() -> u64 {
    status_bytes("self", "VmRSS:")
}

/// The resident memory of a process in bytes, or 0 if it no longer exists.
pub fn rss_bytes_of(process: u32) -> u64 {
    status_bytes(&process.to_string(), "VmRSS:")
}

/// The number of files and sockets that a process has open, or 0 if it no longer exists.
pub fn open_files_of(process: u32) -> u64 {
    std::fs::read_dir(format!("/proc/{process}/fd")).map_or(0, |files| files.count() as u64)
}

/// The peak resident memory of a process in bytes, or 0 if it no longer exists.
pub fn peak_rss_bytes(process: u32) -> u64 {
    status_bytes(&process.to_string(), "VmHWM:")
}

fn status_bytes(process: &str, name: &str) -> u64 {
    proc_number(&format!("{process}/status"), name) * 1024
}

/// Returns the number that follows `name` in a file under `/proc`, or 0 if there is none.
fn proc_number(file: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{file}")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_and_resident_memory_are_read_from_the_kernel() {
        let before = cpu_time();
        let mut sum = 0u64;
        while cpu_time() == before {
            sum = std::hint::black_box(sum + 1);
        }
        assert!(rss_bytes() > 100_000 && peak_rss_bytes(std::process::id()) >= rss_bytes() / 2);
        assert_eq!(peak_rss_bytes(u32::MAX), 0);
    }
}
