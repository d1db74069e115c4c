//! The client workload. It is the cluster's only writer, so a map can model the rows, and every read must match that
//! model exactly.

use super::within_guard;
use crate::fixture::{GUARD, temp_dir};
use floe::watch::{Change, Cursor, Event};
use floe::{
    Bytes, Client, Consistency, Engine, KeyRange, ReadError, Row, ScanOptions, Snapshot, WriteBatch, backup,
};
use floe_checker::random::Random;
use std::collections::BTreeMap;
use std::time::Duration;

pub const KEYS: u64 = 300;
/// Rows with this prefix expire, so they are not in the model.
const EXPIRING: &str = "temp/";

pub fn key(number: u64) -> String {
    format!("row {number:03}")
}

type Rows = BTreeMap<String, Bytes>;

pub struct Caller {
    client: Client,
    random: Random,
    model: Rows,
    /// An open snapshot, and the rows that it must return.
    snapshot: Option<(Snapshot, Rows)>,
    /// The rows as reconstructed from a watch, up to `cursor`.
    watched: Rows,
    cursor: Option<Cursor>,
}

/// Retries a call until it succeeds, and panics on an error that is not retryable.
#[track_caller]
fn retry<T, E: Into<floe::Error>>(what: &str, mut call: impl FnMut() -> Result<T, E>) -> T {
    within_guard(what, || {
        call().map_err(E::into).inspect_err(|error| assert!(error.is_retryable(), "{what}: {error}"))
    })
}

#[track_caller]
fn assert_rows(mut found: Vec<Row>, model: &Rows) {
    found.retain(|row| !row.key.starts_with(EXPIRING.as_bytes()));
    let count = found.len();
    let found =
        Rows::from_iter(found.into_iter().map(|row| (row.key.escape_ascii().to_string(), row.value.value)));
    let wrong =
        Vec::from_iter(found.keys().chain(model.keys()).filter(|&key| found.get(key) != model.get(key)));
    assert!(
        wrong.is_empty() && count == model.len(),
        "{count} of {} rows; these are wrong: {wrong:?}",
        model.len()
    );
}

fn apply_event(rows: &mut Rows, event: Event) {
    let text = |key: &Bytes| key.escape_ascii().to_string();
    match event {
        Event::Rows { range, rows: found } => {
            rows.retain(|key, _| !range.contains(key.as_bytes()));
            rows.extend(found.into_iter().map(|row| (text(&row.key), row.value.value)));
        }
        Event::Changes { changes, .. } => {
            for change in changes {
                match change {
                    Change::Put { key, value } => _ = rows.insert(text(&key), value),
                    Change::Delete { key } => _ = rows.remove(&text(&key)),
                    Change::DeleteRange { range } => rows.retain(|key, _| !range.contains(key.as_bytes())),
                    other => panic!("{other:?}"),
                }
            }
        }
        _ => {}
    }
}

impl Caller {
    pub fn new(client: Client, random: Random) -> Self {
        let ttl = Some(Duration::from_secs(1));
        within_guard("the TTL", || client.admin().set_ttl_blocking(EXPIRING.."temp0", ttl));
        let client = client.exactly_once();
        Self { client, random, model: Rows::new(), snapshot: None, watched: Rows::new(), cursor: None }
    }

    pub fn call(&mut self) {
        let number = self.random.below(KEYS);
        let other = key(self.random.below(KEYS));
        let key = key(number);
        let value = self.value();
        match self.random.below(100) {
            0..4 => {
                _ = retry("put with a TTL", || {
                    self.client.put_blocking(format!("{EXPIRING}{number}"), &value)
                })
            }
            4..8 => self.catch_up_watch(),
            8..30 => {
                retry("put", || self.client.put_blocking(&key, &value));
                self.model.insert(key, value);
            }
            30..60 => self.write_batch(number),
            60..68 => {
                let read = retry("transaction", || {
                    self.client.transact_blocking(|tx| {
                        let read = tx.get_blocking(&key)?;
                        tx.delete(&key);
                        tx.put(&other, &value);
                        Ok::<_, floe::TransactError>(read)
                    })
                });
                assert!(read == self.model.remove(&key), "a transaction has misread {key}");
                self.model.insert(other, value);
            }
            68..90 => {
                let reader = self.client.with_consistency(
                    *self.random.pick(&[Consistency::Linearizable, Consistency::LinearizableLocal]),
                );
                assert!(
                    retry("get", || reader.get_blocking(&key)).as_ref() == self.model.get(&key),
                    "{key} is wrong"
                );
            }
            90..93 => self.read_all(),
            93..95 => self.read_prefix(&key[..key.len() - 1]),
            95..99 => self.renew_snapshot(),
            _ => self.back_up(),
        }
    }

    fn value(&mut self) -> Bytes {
        // A value of more than 4 KiB is stored in a block of its own.
        let words_max = if self.random.one_in(16) { 2000 } else { 400 };
        (0..self.random.below(words_max)).flat_map(|_| self.random.next_u64().to_le_bytes()).collect()
    }

    fn write_batch(&mut self, first: u64) {
        let mut batch = WriteBatch::new();
        let deleted = key(first)..key(first + self.random.between(1, 6));
        batch.delete_range(&deleted.start, &deleted.end);
        self.model.retain(|key, _| !deleted.contains(key));
        for _ in 0..8 {
            let key = key(self.random.below(KEYS));
            let value = self.value();
            batch.put(&key, &value);
            self.model.insert(key, value);
        }
        retry("batch", || self.client.write_across_blocking(&batch)).committed().unwrap();
    }

    /// Checks the final state: the watch has seen everything, and exactly the rows with a TTL expire.
    pub fn finish(&mut self) {
        self.catch_up_watch();
        within_guard("rows don't expire", || {
            match self.client.scan_blocking(ScanOptions::prefix(EXPIRING)) {
                Ok(rows) if rows.is_empty() => Ok(()),
                left => Err(left.map(|rows| rows.len())),
            }
        });
        self.read_all();
    }

    /// Resumes the watch until it has caught up. A gap is fine, because the rows of its range follow.
    fn catch_up_watch(&mut self) {
        retry("watch", || {
            let mut watch = self.client.watch_prefix("row ");
            if let Some(cursor) = &self.cursor {
                watch = watch.resume(cursor.clone());
            }
            let mut events = watch.into_iter();
            loop {
                let event = events.next().expect("a watch has no end")?;
                self.cursor = Some(events.cursor());
                if event == Event::CaughtUp {
                    return Ok::<_, ReadError>(());
                }
                apply_event(&mut self.watched, event);
            }
        });
        assert!(self.watched == self.model, "the watch has other rows than the model");
    }

    fn read_all(&self) {
        assert_rows(retry("scan", || self.client.scan_blocking(ScanOptions::default())), &self.model);
    }

    fn read_prefix(&self, prefix: &str) {
        let mut expected = self.model.clone();
        expected.retain(|key, _| key.starts_with(prefix));
        assert_rows(
            retry("scan", || self.client.scan_blocking(ScanOptions::prefix(prefix.to_owned()))),
            &expected,
        );
    }

    /// Checks the previous snapshot, and takes a new one. A snapshot may be lost along with the replica that holds it,
    /// but it must never return wrong rows.
    fn renew_snapshot(&mut self) {
        if let Some((snapshot, rows)) = self.snapshot.take() {
            match snapshot.scan_blocking(ScanOptions::default()) {
                Ok(found) => assert_rows(found, &rows),
                Err(error) => {
                    assert!(error == ReadError::SnapshotGone || error.is_retryable(), "snapshot: {error}")
                }
            }
        }
        let impatient = self.client.with_timeout(Duration::from_secs(3));
        self.snapshot =
            Some((retry("snapshot", || impatient.snapshot_blocking(&[KeyRange::all()])), self.model.clone()));
    }

    fn back_up(&self) {
        let dir = temp_dir();
        let mut options = backup::Options::default();
        options.patience = GUARD;
        let files = dir.path().join("backup");
        let impatient = self.client.with_timeout(Duration::from_secs(3));
        backup::create(&impatient, &files, &options, |_| {}).unwrap();
        let target = Engine::builder(dir.path().join("restored")).set("store.kind", "memory").open().unwrap();
        backup::restore(&target.client(), &files, &options, |_| {}).unwrap();
        assert_rows(target.client().scan_blocking(ScanOptions::default()).unwrap(), &self.model);
    }
}
