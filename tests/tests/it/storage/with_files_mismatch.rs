//! Tests reopening a node whose custom state machine has lost or gained `with_files` since the previous run.

use crate::fixture::{await_that, temp_dir};
use floe::machine::{Files, Machine, Machines, Result, Snapshot, Task};
use floe::{Bytes, Engine, OpenError};
use std::fs;
use std::path::Path;

/// A state machine that stores its most recent short command. It accepts any bytes as a snapshot.
#[derive(Default)]
struct LastWord(Bytes);

impl Machine for LastWord {
    const NAME: &'static str = "last word";

    fn apply(&mut self, _: u64, command: &[u8]) -> Result<Bytes> {
        if command.len() < 100 {
            self.restore(command)?;
        }
        Ok(Bytes::new())
    }

    fn read(&self, _: &[u8], _: &[u8]) -> Result<Bytes> {
        Ok(self.0.clone())
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        Box::new(self.0.clone())
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<()> {
        self.0 = Bytes::copy_from_slice(snapshot);
        Ok(())
    }
}

impl Files for LastWord {
    fn flush(&mut self, dir: &Path) -> Task<()> {
        let file = dir.join("word");
        let word = self.0.clone();
        Box::new(|| Ok(fs::write(file, word)?))
    }

    fn open(&mut self, dir: &Path) -> Result<()> {
        self.restore(&fs::read(dir.join("word"))?)
    }
}

fn open(dir: &Path, has_files: bool) -> std::result::Result<Engine, OpenError> {
    let machines = Machines::new(|_| LastWord::default());
    let machines = if has_files { machines.with_files(dir.join("own")) } else { machines };
    Engine::builder(dir).set("flush_log_bytes", "64 KiB").state_machine(machines.build()).open()
}

/// Stores `word`, and then writes until the word exists only in a snapshot rather than in the WAL.
fn save(dir: &Path, has_files: bool, word: &str) {
    let engine = open(dir, has_files).unwrap();
    engine.client().execute_blocking("key", word).unwrap();
    await_that("shard 1 is saved twice", || {
        engine.client().execute_blocking("key", [0; 100_000]).unwrap();
        let mut names =
            fs::read_dir(dir.join("dump")).into_iter().flatten().map(|entry| entry.unwrap().file_name());
        names.any(|name| name.to_str().is_some_and(|name| name.contains("01-r") && !name.contains("-g1")))
    });
}

#[test]
fn open_without_with_files_fails_if_state_was_saved_in_files() {
    let dir = temp_dir();
    drop(open(dir.path(), false).unwrap());
    save(dir.path(), true, "precious");
    let error = open(dir.path(), false).map(drop).unwrap_err().to_string();
    assert!(error.contains("with_files"), "{error}");
    assert_eq!(open(dir.path(), true).unwrap().client().query_blocking("key", "").unwrap(), "precious");
}

#[test]
fn snapshot_that_resembles_file_reference_is_restored_normally() {
    let dir = temp_dir();
    let word = "0123456789abcdef-0123456789abcdef";
    save(dir.path(), false, word);
    assert_eq!(open(dir.path(), false).unwrap().client().query_blocking("key", "").unwrap(), word);
}

#[test]
fn open_with_with_files_fails_if_state_was_saved_as_snapshot() {
    let dir = temp_dir();
    save(dir.path(), false, "precious");
    let error = open(dir.path(), true).map(drop).unwrap_err().to_string();
    assert!(error.contains("with_files"), "{error}");
    assert_eq!(open(dir.path(), false).unwrap().client().query_blocking("key", "").unwrap(), "precious");
}
