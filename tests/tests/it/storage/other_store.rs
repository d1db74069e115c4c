//! Tests opening a data directory with a different store or state machine than the one that wrote it. The error must
//! name the mismatch, and no data may be harmed.

use crate::fixture::{side_by_side, temp_dir, wal_snapshots};
use floe::state_machine::{BadPayload, CommandResult, Dump, QueryResult, StateMachine};
use floe::{Config, Engine, KeyRange, LsmSettings, Mark, Query, Store};
use std::path::Path;
use std::sync::Arc;

fn config(dir: &Path, store: &Store) -> Config {
    let mut config = Config::embedded(dir);
    config.store = store.clone();
    config.wal.segment_bytes_min = 256 << 10;
    config.wal.segment_bytes_max = 1 << 20;
    config.wal.bytes_max = 4 << 20;
    config.flush_log_bytes = 64 << 10;
    config
}

fn stores() -> [(Store, &'static str); 2] {
    let lsm = LsmSettings { write_buffer_bytes: 1 << 20, ..LsmSettings::default() };
    [(Store::Memory, "`store.kind = \"memory\"`"), (Store::Lsm(lsm), "`store.kind = \"lsm\"`")]
}

/// Returns the error of a failed start, and checks that it gives no advice that would destroy the existing data.
fn open_error(opened: Result<Engine, floe::OpenError>) -> String {
    let error = opened.expect_err("the node must not open").to_string();
    for harmful in ["empty directory", "restore the file", "alformed"] {
        assert!(!error.contains(harmful), "{error}");
    }
    error
}

fn fill(engine: &Engine, rows: u32) {
    for at in 0..rows {
        engine.client().put_blocking(at.to_be_bytes(), [7; 700]).unwrap();
    }
}

#[test]
fn opening_with_other_store_kind_fails_clearly_and_loses_nothing() {
    side_by_side([(1, true), (2000, true), (2000, false)], |(rows, has_kind_file)| {
        for ((store, name), (other, other_name)) in stores().into_iter().zip(stores().into_iter().rev()) {
            let dir = temp_dir();
            let engine = Engine::open(config(dir.path(), &store)).unwrap();
            fill(&engine, rows);
            engine.shutdown();
            let flushed = dir.path().join("dump").read_dir().is_ok_and(|snapshots| snapshots.count() > 0);
            assert_eq!(flushed || !wal_snapshots(dir.path()).is_empty(), rows > 1, "{name}");
            if !has_kind_file {
                std::fs::remove_file(dir.path().join("machine.floe")).unwrap();
            }
            let error = open_error(Engine::open(config(dir.path(), &other)));
            assert!(error.contains(&format!("the state of {name}")) && error.contains(other_name), "{error}");
            for _ in 0..2 {
                let engine = Engine::open(config(dir.path(), &store)).unwrap();
                assert!(engine.client().get_blocking((rows - 1).to_be_bytes()).unwrap().is_some());
                engine.shutdown();
                assert!(dir.path().join("machine.floe").exists(), "a successful start must record the kind");
            }
        }
    });
}

/// A state machine with a configurable name that counts its commands.
struct Counter(&'static str, u64);

impl StateMachine for Counter {
    fn kind_name(&self) -> &'static str {
        self.0
    }

    fn check(&self, _payload: &[u8], _range: &KeyRange) -> Result<(), BadPayload> {
        Ok(())
    }

    fn apply(&mut self, _at: Mark, _payload: &[u8], _range: &KeyRange) -> CommandResult {
        self.1 += 1;
        CommandResult::Written
    }

    fn read(&self, _query: &Query, _range: &KeyRange) -> QueryResult {
        QueryResult::Value(None)
    }

    fn dump(&self) -> Box<dyn Dump> {
        Box::new(bytes::Bytes::copy_from_slice(&self.1.to_le_bytes()))
    }

    fn restore(&mut self, snapshot: &bytes::Bytes) -> Result<(), BadPayload> {
        let count = snapshot[..].try_into().map_err(|_| BadPayload::Malformed("not a count".into()))?;
        self.1 = u64::from_le_bytes(count);
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        8
    }

    fn state_hash(&self) -> u64 {
        self.1
    }
}

#[test]
fn opening_with_other_state_machine_fails_clearly_and_loses_nothing() {
    let open = |dir: &Path, name| {
        Engine::open_with(config(dir, &Store::Memory), Arc::new(move |_| Box::new(Counter(name, 0))))
    };
    for (rows, has_kind_file) in [(1, true), (500, true), (500, false)] {
        let dir = temp_dir();
        let engine = open(dir.path(), "").unwrap();
        fill(&engine, rows);
        engine.shutdown();
        if !has_kind_file {
            std::fs::remove_file(dir.path().join("machine.floe")).unwrap();
        }
        for (store, name) in stores() {
            let error = open_error(Engine::open(config(dir.path(), &store)));
            assert!(error.contains("custom state machine") && error.contains(name), "{error}");
        }
        open(dir.path(), "").expect("a machine may stay unnamed").shutdown();
        open(dir.path(), "counter").expect("an unnamed machine may get a name").shutdown();
        let error = open_error(open(dir.path(), "gauge"));
        assert!(error.contains("`counter`") && error.contains("`gauge`"), "{error}");
    }
    let dir = temp_dir();
    let engine = Engine::open(config(dir.path(), &Store::Memory)).unwrap();
    fill(&engine, 500);
    engine.shutdown();
    std::fs::remove_file(dir.path().join("machine.floe")).unwrap();
    let error = open_error(open(dir.path(), "counter"));
    assert!(error.contains("the state of `store.kind = \"memory\"`"), "{error}");
}
