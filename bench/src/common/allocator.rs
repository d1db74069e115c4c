//! The global allocator. It is mimalloc by default, which is what a performance-sensitive application would choose.
//!
//! Requests are allocated on the callers' threads and freed on Floe's cores, and the system allocator is slow at
//! such cross-thread frees.
//!
//! This module also lengthens mimalloc's purge delay. Truncating a Raft log frees entries in bulk, and the same
//! amount of memory is needed again within seconds. If the allocator returns that memory to the kernel right away,
//! every page has to be zeroed again, which costs 8 % of the CPU time of the default put benchmark.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::CStr;
use std::os::unix::process::CommandExt;
use std::sync::LazyLock;

use mimalloc::MiMalloc;

/// If this environment variable is set, the process uses the system allocator instead.
const SYSTEM: &CStr = c"FLOE_BENCH_SYSTEM_ALLOCATOR";

// SAFETY: the name is NUL-terminated, and nothing modifies the environment. Unlike `std::env`, `getenv` doesn't
// allocate, so it can be called from the allocator.
static IS_SYSTEM: LazyLock<bool> = LazyLock::new(|| !unsafe { libc::getenv(SYSTEM.as_ptr()) }.is_null());

/// Forwards every call to mimalloc or to the system allocator, depending on `IS_SYSTEM`.
struct SelectedAllocator;

#[global_allocator]
static ALLOCATOR: SelectedAllocator = SelectedAllocator;

macro_rules! forward {
    ($($call:ident($($name:ident: $type:ty),+) $(-> $result:ty)?;)+) => {$(
        #[inline]
        unsafe fn $call(&self, $($name: $type),+) $(-> $result)? {
            // SAFETY: the caller upholds the contract of `GlobalAlloc`, which is the same for both allocators.
            unsafe { if *IS_SYSTEM { System.$call($($name),+) } else { MiMalloc.$call($($name),+) } }
        }
    )+};
}

// SAFETY: `IS_SYSTEM` never changes, so memory is always freed by the allocator that allocated it.
unsafe impl GlobalAlloc for SelectedAllocator {
    forward! {
        alloc(layout: Layout) -> *mut u8;
        alloc_zeroed(layout: Layout) -> *mut u8;
        realloc(memory: *mut u8, layout: Layout, size: usize) -> *mut u8;
        dealloc(memory: *mut u8, layout: Layout);
    }
}

/// Re-executes the program with the system allocator, unless that is already in use. It only returns if there is
/// nothing to do or `exec` fails.
pub fn change_to_system() -> std::io::Result<()> {
    if *IS_SYSTEM {
        return Ok(());
    }
    let mut again = std::process::Command::new(std::env::current_exe()?);
    let mut words = std::env::args_os();
    Err(again.arg0(words.next().unwrap_or_default()).args(words).env(&*SYSTEM.to_string_lossy(), "1").exec())
}

/// How long mimalloc keeps freed pages before it returns them to the kernel, in milliseconds. Its default is 1,000.
/// This value is longer than the interval between two log truncations under load.
const PURGE_DELAY_MS: std::ffi::c_long = 10_000;

/// Sets the purge delay, unless `MIMALLOC_PURGE_DELAY` overrides it. Call this at the start of `main`.
pub fn configure() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, PURGE_DELAY_MS);
    }
}
