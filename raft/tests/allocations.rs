//! Checks that steady-state replication allocates per message and per batch, but never per entry. The test runs three
//! replicas under a counting allocator.

use bytes::Bytes;
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use trio::Trio;

mod trio;

/// Wraps the system allocator and counts the allocations of each thread.
struct CountingAllocator;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

// SAFETY: every call is forwarded unchanged to the system allocator, and counting does not touch the heap.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.with(|count| count.set(count.get() + 1));
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        ALLOCATIONS.with(|count| count.set(count.get() + 1));
        // SAFETY: the caller upholds the contract of `realloc`.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Replicates `batches` batches of `batch` entries each, and returns the number of allocations.
fn count_allocations(trio: &mut Trio, batches: u64, batch: u64) -> u64 {
    let before = ALLOCATIONS.get();
    for _ in 0..batches {
        trio.batch(batch, &Bytes::from_static(&[7; 128]));
    }
    ALLOCATIONS.get() - before
}

#[test]
fn steady_replication_does_not_allocate_per_entry() {
    const BATCHES: u64 = 1000;
    let mut trio = Trio::new();
    // Warm up with batches larger than any below, so that all buffers reach their final size.
    count_allocations(&mut trio, 2, 8192);
    let [few, many] = [8, 256].map(|batch| count_allocations(&mut trio, BATCHES, batch));
    // Each batch sends one append to each of the two followers, and each append allocates its list of entries.
    assert!(few <= 2 * BATCHES, "{few} allocations in {BATCHES} batches of 8 entries");
    assert_eq!(few, many, "a batch of 256 entries allocates as often as one of 8");
    assert_eq!(trio.proposed(), 2 * 8192 + BATCHES * (8 + 256));
    assert!(trio.all_have_applied(trio.proposed(), 128), "every replica must have applied every entry");
}
