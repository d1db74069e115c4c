//! Checks that a batch of n items takes O(n log n) key comparisons, and reads no more values than it needs.

use super::*;
use crate::message::command::{COMMAND_HEAD_BYTES, WriteBatch, encode, with_batch};
use crate::message::descriptor::KeyRange;
use crate::message::query::{Query, Versioned};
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

/// Rows that all hold the number 7 at version 1. It counts how many values are read.
#[derive(Default)]
struct Sevens(AtomicUsize);

impl View for Sevens {
    fn get(&self, _: &[u8]) -> Result<Option<Versioned>, String> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(Some(Versioned { version: 1, value: "7".into() }))
    }

    fn version(&self, _: &[u8]) -> Result<Option<u64>, String> {
        Ok(Some(1))
    }

    fn read(&self, _: &Query, _: &KeyRange) -> Result<QueryResult, String> {
        unreachable!("a batch scans nothing")
    }
}

/// Evaluates a batch whose rows are all on disk, and whose conditions hold. Returns the number of values read.
fn values_read_from_disk(payload: &[u8]) -> usize {
    let mut fetched = Fetched::default();
    let judge = |fetched: &mut Fetched| {
        with_batch(payload, |batch| fetched.judge(Mark::new(1, 2), batch, |_, _| None).err())
    };
    assert_eq!(judge(&mut fetched), Ok(Some(CommandResult::Pending)));
    let rows = Arc::new(Sevens::default());
    assert_eq!((fetched.job(rows.clone())(), judge(&mut fetched)), (Ok(JobDone::Done), Ok(None)));
    rows.0.load(Ordering::Relaxed)
}

#[test]
fn condition_on_a_version_reads_no_value() {
    assert_eq!(values_read_from_disk(&batch_of(|batch, at| batch.if_version(key(at), 1), 1_000)), 0);
}

#[test]
fn counter_with_many_additions_is_read_once() {
    assert_eq!(values_read_from_disk(&batch_of(|batch, at| batch.add(key(at % 3), 1), 1_000)), 3);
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
