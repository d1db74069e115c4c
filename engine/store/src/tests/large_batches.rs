//! Checks that the cost per item stays flat in large batches of each kind. Work is measured in allocated bytes, which
//! exposes any code that copies a list for each item. The tests of `floe_shard` count comparisons instead.

#![allow(unsafe_code)]

use super::*;
use floe_shard::{ADDITIONS_MAX, BATCH_BYTES_MAX};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local!(static ALLOCATED: Cell<usize> = const { Cell::new(0) });

struct Counting;

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get() + layout.size());
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Returns the number of bytes that `work` allocates on this thread.
fn allocated_by(work: impl FnOnce()) -> usize {
    let before = ALLOCATED.get();
    work();
    ALLOCATED.get() - before
}

/// Keys have only three bytes, so that a batch holds as many items as possible.
fn key(number: usize) -> Vec<u8> {
    (number as u32 + 1).to_be_bytes()[1..].to_vec()
}

/// Adds the item with this number to a batch. Items are added in descending order.
type Kind = fn(&mut WriteBatch, usize) -> &mut WriteBatch;

/// The name of each kind, the bytes that one item takes in a command, and the function that adds an item.
const KINDS: [(&str, usize, Kind); 7] = [
    ("conditions", 27, |batch, at| batch.if_version(key(4 * at), 1)),
    ("puts", 23, |batch, at| batch.put(key(4 * at + 1), "")),
    ("deletes", 23, |batch, at| batch.delete(key(4 * at))),
    ("range deletes", 26, |batch, at| batch.delete_range(key(4 * at), key(4 * at + 1))),
    ("range deletes and puts", 49, |batch, at| {
        batch.delete_range(key(4 * at), key(4 * at + 3)).put(key(4 * at + 1), "")
    }),
    ("one range delete over and over", 23, |batch, _| batch.delete_range(key(0), "")),
    ("range deletes over counters", 24, |batch, at| match at {
        ..ADDITIONS_MAX => batch.add(key(4 * at + 2), 1),
        _ => batch.delete_range(key(0), ""),
    }),
];

fn batch_of(kind: Kind, items: usize) -> Bytes {
    let mut batch = WriteBatch::new();
    for at in (0..items).rev() {
        kind(&mut batch, at);
    }
    payload(&batch)
}

/// Returns a batch that puts the rows to which the conditions and deletes of `items` items refer.
fn rows_for(items: usize) -> Bytes {
    batch_of(|batch, at| batch.put(key(4 * at), ""), items)
}

/// A store with these rows in its tables.
fn store_with(stores: &Arc<Stores>, rows: &[u8]) -> LsmStore {
    let mut store = LsmStore::new(shard(), stores);
    apply(&mut store, 1, rows);
    saved(store.flush(&head(1)).unwrap());
    store.flush_ended();
    store
}

#[test]
fn allocation_per_item_does_not_grow_with_batch_size() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    for (name, _, kind) in KINDS {
        let [small, large] = [2_000, 16_000].map(|items| {
            let mut store = store_with(&stores, &rows_for(items));
            let batch = batch_of(kind, items);
            allocated_by(|| assert_eq!(apply(&mut store, 2, &batch).0, CommandResult::Written)) / items
        });
        assert!(large <= 2 * small && large < 4096, "{name}: {small} and {large} bytes for each");
    }
}

#[test]
fn range_delete_under_view_copies_few_existing_range_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let [small, large] = [2_000, 64_000].map(|items| {
        let mut store = LsmStore::new(shard(), &stores);
        apply(&mut store, 1, &batch_of(KINDS[3].2, items));
        let _view = store.view();
        let one = payload(WriteBatch::new().delete_range(key(2), key(3)));
        allocated_by(|| _ = apply(&mut store, 2, &one))
    });
    assert!(large <= 2 * small, "{small} and {large} bytes");
}

/// Returns the CPU time that `work` takes on this thread, in milliseconds.
fn cpu_ms(work: impl FnOnce()) -> u64 {
    let now = || {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        text.split(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let before = now();
    work();
    (now() - before) / 1_000_000
}

#[test]
#[ignore = "prints timings without checking them"]
fn print_apply_times_of_largest_batches() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, _background) = stores(dir.path());
    let at = Mark::new(1, 2);
    let range = KeyRange::all();
    for (name, bytes, kind) in KINDS {
        let most = (BATCH_BYTES_MAX - 64) / bytes;
        for items in [most / 8, most] {
            let rows = rows_for(items);
            let batch = batch_of(kind, items);
            let mut durable = store_with(&stores, &rows);
            let mut memory = MemoryStore::new();
            memory.apply(Mark::new(1, 1), &rows, &range);
            let in_memory = cpu_ms(|| assert_eq!(memory.apply(at, &batch, &range), CommandResult::Written));
            let mut result = CommandResult::Pending;
            let mut on_core = cpu_ms(|| result = durable.apply(at, &batch, &range));
            if result == CommandResult::Pending {
                durable.fetch()().unwrap();
                on_core += cpu_ms(|| result = durable.apply(at, &batch, &range));
            }
            assert_eq!(result, CommandResult::Written);
            println!("{items} {name}: {on_core} ms durable, {in_memory} ms in memory");
        }
    }
}
