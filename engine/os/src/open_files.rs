//! Handles running out of file descriptors. Callers report their I/O errors to `note`, which counts and logs those
//! that mean "too many open files". `patiently` retries an operation until a descriptor is available.

use crate::clock;
use floe_raft::Nanos;
use std::cell::Cell;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The delay before retrying a call that failed for lack of a descriptor.
pub const PAUSE: Duration = Duration::from_millis(50);
/// Descriptors count as exhausted for this long after a call has failed for lack of one. Waiting calls retry more
/// often than that.
const SHORTAGE_NS: Nanos = 1_000_000_000;
/// Advice that ends the messages about missing descriptors.
pub const REMEDY: &str = "; raise the limit of open files (`ulimit -n`, LimitNOFILE= in a systemd unit, --ulimit \
                                 nofile= for a container)";

/// How many calls in this process have failed for lack of a descriptor.
static SHORTAGES: AtomicU64 = AtomicU64::new(0);
/// When the last such call failed.
static LAST_SHORTAGE_AT: AtomicU64 = AtomicU64::new(0);
thread_local! {
    /// How many calls on this thread have failed for lack of a descriptor.
    static SHORTAGES_ON_THREAD: Cell<u64> = const { Cell::new(0) };
}

/// The advice to append to an error that means "too many open files"; empty for any other error. It also counts such
/// errors, for [`lacked_here`] and [`are_lacking`].
pub fn note(error: &io::Error) -> &'static str {
    if !matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) {
        return "";
    }
    SHORTAGES_ON_THREAD.set(SHORTAGES_ON_THREAD.get() + 1);
    SHORTAGES.fetch_add(1, Ordering::Relaxed);
    let now = clock::now();
    // Log only at the start of a shortage, not for every retry.
    if now.saturating_sub(LAST_SHORTAGE_AT.swap(now, Ordering::Relaxed)) > SHORTAGE_NS {
        tracing::error!(%error, "no file descriptor is left: files and connections are waiting for one{REMEDY}");
    }
    REMEDY
}

/// Returns how many calls on this thread have failed for lack of a descriptor.
pub fn lacked_here() -> u64 {
    SHORTAGES_ON_THREAD.get()
}

/// Returns how many calls in this process have failed for lack of a descriptor.
pub fn shortage_count() -> u64 {
    SHORTAGES.load(Ordering::Relaxed)
}

/// Whether a call in this process has run out of file descriptors within the last second.
pub fn are_lacking() -> bool {
    shortage_count() > 0
        && clock::now().saturating_sub(LAST_SHORTAGE_AT.load(Ordering::Relaxed)) < SHORTAGE_NS
}

/// Repeats `attempt` while it fails for lack of file descriptors, until `should_give_up` returns true. `attempt` must
/// pass its errors to [`note`].
pub fn patiently<T, E>(
    should_give_up: impl Fn() -> bool,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    loop {
        let before = lacked_here();
        match attempt() {
            Err(_) if lacked_here() > before && !should_give_up() => std::thread::sleep(PAUSE),
            done => return done,
        }
    }
}
