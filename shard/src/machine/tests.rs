//! Checks that a batch of n items takes O(n log n) key comparisons.

use super::*;
use crate::command::{COMMAND_HEAD_BYTES, WriteBatch, encode, with_batch};
use crate::descriptor::KeyRange;
use bytes::Bytes;
use floe_raft::Mark;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

thread_local!(static COMPARISONS: Cell<usize> = const { Cell::new(0) });

pub(super) fn count_comparison() {
    COMPARISONS.set(COMPARISONS.get() + 1);
}

/// Adds the item with this number to a batch.
type AddItem = fn(&mut WriteBatch, usize) -> &mut WriteBatch;

fn key(number: usize) -> String {
    format!("{number:07}")
}

/// Builds a batch whose item numbers are in descending order.
fn batch_of(kind: AddItem, items: usize) -> Bytes {
    let mut batch = WriteBatch::new();
    for at in (0..items).rev() {
        kind(&mut batch, at);
    }
    encode(&batch, 1).unwrap().slice(COMMAND_HEAD_BYTES..)
}

/// Checks that the comparisons per item at most double when there are sixteen times as many items.
fn assert_n_log_n(name: &str, work: impl Fn(usize)) {
    let [small, large] = [1_000, 16_000].map(|items| {
        COMPARISONS.set(0);
        work(items);
        COMPARISONS.get() / items
    });
    assert!(small > 0 && large <= 2 * small, "{name}: {small} and {large} comparisons for each");
}

/// Evaluates the conditions of a batch whose keys are neither in memory nor on disk. Returns the number of disk reads.
fn evaluate_from_disk(payload: &[u8]) -> usize {
    let mut fetched = Fetched::default();
    let reads = Arc::new(AtomicUsize::new(0));
    let judge = |fetched: &mut Fetched| with_batch(payload, |batch| fetched.judge(batch, |_| None).err());
    assert_eq!(judge(&mut fetched), Ok(Some(CommandResult::Pending)));
    let counted = reads.clone();
    let job = fetched.job(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(None)
    });
    assert_eq!((job(), judge(&mut fetched)), (Ok(JobDone::Done), Ok(None)));
    reads.load(Ordering::Relaxed)
}

#[test]
fn conditions_on_fetched_rows_take_n_log_n_comparisons() {
    assert_n_log_n("conditions", |items| {
        assert_eq!(evaluate_from_disk(&batch_of(|batch, at| batch.if_absent(key(at)), items)), items);
    });
}

#[test]
fn row_with_many_conditions_is_fetched_once() {
    assert_eq!(evaluate_from_disk(&batch_of(|batch, at| batch.if_absent(key(at % 3)), 1_000)), 3);
}

#[test]
fn memory_store_applies_each_kind_of_batch_in_n_log_n_comparisons() {
    let kinds: [(&str, AddItem); 5] = [
        ("conditions", |batch, at| batch.if_version(key(2 * at), 1)),
        ("puts", |batch, at| batch.put(key(2 * at + 1), "")),
        ("deletes", |batch, at| batch.delete(key(2 * at))),
        ("range deletes", |batch, at| batch.delete_range(key(2 * at), key(2 * at + 1))),
        ("growing range deletes", |batch, at| batch.delete_range(key(2 * at), "")),
    ];
    for (name, kind) in kinds {
        assert_n_log_n(name, |items| {
            let mut store = MemoryStore::new();
            let all = KeyRange::all();
            store.apply(Mark::new(1, 1), &batch_of(|batch, at| batch.put(key(2 * at), ""), items), &all);
            COMPARISONS.set(0);
            assert_eq!(store.apply(Mark::new(1, 2), &batch_of(kind, items), &all), CommandResult::Written);
        });
    }
}
