//! An allocator that counts the bytes in use, and their peak.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A node that gets this far has failed its test, and must not exhaust the machine as well.
const BYTES_MAX: usize = 2 << 30;

static USED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

/// It keeps the default `realloc`, so a growing buffer counts twice while it is copied.
pub struct CountingAllocator;

// SAFETY: Every block comes from the system allocator, and returns to it with the same layout.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let used = USED.fetch_add(layout.size(), Relaxed) + layout.size();
        if used > PEAK.load(Relaxed) {
            PEAK.fetch_max(used, Relaxed);
            if used > BYTES_MAX {
                return std::ptr::null_mut();
            }
        }
        // SAFETY: The caller guarantees what `System::alloc` requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        USED.fetch_sub(layout.size(), Relaxed);
        // SAFETY: The caller guarantees that `alloc` returned this block for this layout.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Returns the most bytes that were in use since the last call.
pub fn take_peak() -> usize {
    PEAK.swap(USED.load(Relaxed), Relaxed)
}
