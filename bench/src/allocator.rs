//! The allocator: mimalloc, as an embedder who needs speed would choose.
//!
//! Requests are allocated on callers' threads and freed on cores, which the system's allocator handles
//! slowly. Entries are freed in bulk when a log is truncated, and as much memory is needed again within
//! seconds: an allocator that gives such memory back at once has every page of it zeroed anew by the
//! kernel, 8 % of the main job's processor time.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::CStr;
use std::os::unix::process::CommandExt;
use std::sync::LazyLock;

use libmimalloc_sys::{mi_option_set, mi_option_t};
use mimalloc::MiMalloc;

/// If this variable is set, the process uses the system's allocator instead.
const SYSTEM: &CStr = c"FLOE_BENCH_SYSTEM_ALLOCATOR";

// SAFETY: the name ends with a zero, and nothing changes the environment. Unlike `std::env`, this doesn't allocate.
static IS_SYSTEM: LazyLock<bool> = LazyLock::new(|| !unsafe { libc::getenv(SYSTEM.as_ptr()) }.is_null());

struct Chosen;

#[global_allocator]
static ALLOCATOR: Chosen = Chosen;

macro_rules! pass_on {
    ($($call:ident($($name:ident: $type:ty),+) $(-> $result:ty)?;)+) => {$(
        #[inline]
        unsafe fn $call(&self, $($name: $type),+) $(-> $result)? {
            // SAFETY: the caller has made the same promises.
            unsafe { if *IS_SYSTEM { System.$call($($name),+) } else { MiMalloc.$call($($name),+) } }
        }
    )+};
}

// SAFETY: all calls of a process go to the same allocator.
unsafe impl GlobalAlloc for Chosen {
    pass_on! {
        alloc(layout: Layout) -> *mut u8;
        alloc_zeroed(layout: Layout) -> *mut u8;
        realloc(memory: *mut u8, layout: Layout, size: usize) -> *mut u8;
        dealloc(memory: *mut u8, layout: Layout);
    }
}

/// Begins the program anew on the system's allocator, unless it has that.
pub fn change_to_system() -> std::io::Result<()> {
    if *IS_SYSTEM {
        return Ok(());
    }
    let (mut again, mut words) = (std::process::Command::new(std::env::current_exe()?), std::env::args_os());
    Err(again.arg0(words.next().unwrap_or_default()).args(words).env(&*SYSTEM.to_string_lossy(), "1").exec())
}

/// mimalloc's `mi_option_purge_delay`: how long freed pages are kept before the system gets them back. The
/// crate doesn't name it; its place among the options is the same in versions 2 and 3.
const PURGE_DELAY: mi_option_t = 15;
/// In milliseconds; the default is 1,000. It is longer than the time between two truncations of a log under load.
const PURGE_DELAY_MS: std::ffi::c_long = 10_000;

/// Sets the allocator's options, unless the environment does (`MIMALLOC_PURGE_DELAY`). Call it first.
pub fn configure() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        // SAFETY: sets a number in the allocator's table of options, which it may do at any time; the index
        // is one of that table's.
        unsafe { mi_option_set(PURGE_DELAY, PURGE_DELAY_MS) };
    }
}
