//! Helpers shared by the tests. There are two fixtures with real nodes:
//!
//! - [`start_cluster`] opens nodes in this process. [`join`] opens one more.
//! - [`Processes`] runs each node as a `floe node`, for tests that send signals, read logs or mix releases.

mod artifacts;
mod command;
mod engines;
mod machines;
mod processes;
mod waiting;
mod wal;

pub use self::{artifacts::*, command::*, engines::*, machines::*, processes::*, waiting::*, wal::*};

use floe::{Client, WriteError};
use floe_tests::ports::free_ports;
use std::fs;
use std::path::Path;
use tempfile::TempDir;

pub fn temp_dir() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy_dir(&from, &to);
        } else {
            fs::copy(&from, &to).unwrap();
        }
    }
}

/// Returns an address on which nothing is listening, and that no other test gets.
pub fn address() -> String {
    format!("127.0.0.1:{}", free_ports(1)[0])
}

/// Finds `count` consecutive ports on which nothing is listening, and that no other test gets. Returns the first.
pub fn consecutive_ports(count: usize) -> u16 {
    let mut attempts = std::iter::repeat_with(|| free_ports(count)).take(1000);
    attempts.find(|ports| ports.array_windows().all(|[a, b]| *b == a + 1)).unwrap()[0]
}

/// Connects a remote client with this node as its only initial endpoint.
pub fn client_at(address: &str) -> Client {
    Client::connect(&[address]).unwrap().with_timeout(GUARD)
}

/// Checks that rows across the whole key space have the value of the previous round, and overwrites them with `round`.
/// In round 0, they must not exist yet.
pub fn verify_and_overwrite(client: &Client, round: u8) {
    for key in (0..=u8::MAX).step_by(16) {
        assert_eq!(client.get_blocking([key]).unwrap().map(|value| value[0]), round.checked_sub(1));
        client.put_blocking([key], [round]).unwrap();
    }
}

/// Puts rows with distinct keys, several at a time so that they share syncs, and returns their versions. A put that is
/// rejected as busy is retried, because a slow disk may not flush at this rate.
pub fn put_pipelined<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    client: &Client,
    rows: impl Iterator<Item = (K, V)>,
) -> Vec<u64> {
    let mut versions = Vec::new();
    for chunk in Vec::from_iter(rows).chunks(16) {
        let puts = Vec::from_iter(chunk.iter().map(|(key, value)| client.put(key, value)));
        for ((key, value), put) in chunk.iter().zip(puts) {
            versions.push(match put.wait() {
                Err(WriteError::Busy(_)) => eventually(|| client.put_blocking(key, value)),
                outcome => outcome.unwrap(),
            });
        }
    }
    versions
}
