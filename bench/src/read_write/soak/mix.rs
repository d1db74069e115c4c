//! The operations of the soak.
//!
//! | share | operation |
//! |---:|---|
//! | 60 % | a put that overwrites a row |
//! | 20 % | a get |
//! | 5 % | a transaction that reads ten rows |
//! | 5 % | a transaction that reads and writes two rows, usually in different shards |
//! | 5 % | a scan of ten rows |
//! | 5 % | a put of a new key that has a TTL |

use crate::harness::traffic::PAYLOAD;
use crate::load::caller::Caller;
use crate::load::tally::{ErrorKind, Operation};
use crate::load::transactions;
use crate::load::worker::Worker;
use crate::load::workload::{Verdict, id_of, key, version_of};
use floe::{Row, ScanOptions};
use std::cell::Cell;
use std::ops::Range;

/// The start of all keys that have a TTL. The callers' own keys start with a hash, so none of them does.
pub const EXPIRING_PREFIX: &str = "expiring/";
const SCAN_ROWS: usize = 10;

/// The keys that have a TTL.
pub fn expiring_range() -> Range<&'static str> {
    EXPIRING_PREFIX.."expiring0"
}

pub fn is_expiring(key: &[u8]) -> bool {
    key.starts_with(EXPIRING_PREFIX.as_bytes())
}

/// The state that all callers share.
#[derive(Default)]
pub struct Mix {
    /// The number of expiring keys that have been written.
    expiring_keys: Cell<u64>,
}

impl Mix {
    /// Runs one caller's operations until the interval ends.
    pub async fn work(&self, caller: &mut Caller, worker: &Worker<'_>) {
        worker.repeat(async || self.operate(caller, worker).await).await;
    }

    async fn operate(&self, caller: &mut Caller, worker: &Worker<'_>) -> Result<Operation, ErrorKind> {
        let index = caller.random_index();
        let next_index = (index + 1) % caller.keys.len();
        match caller.random.below(100) {
            0..60 => caller.put(index, worker).await,
            60..80 => caller.get(index, worker).await,
            80..85 => transactions::read(caller, false, worker).await,
            85..90 => transactions::update(caller, [index, next_index], worker).await,
            90..95 => scan(caller, index, worker).await,
            _ => {
                let number = self.expiring_keys.replace(self.expiring_keys.get() + 1);
                let put =
                    caller.client(index, worker).put(format!("{EXPIRING_PREFIX}{number:020}"), [0; 100]);
                put.await.map(|_| Operation::Put).map_err(|error| worker.write_failed(&error))
            }
        }
    }
}

/// Scans from one of the caller's keys. The other rows belong to other callers, so any intact version is accepted.
async fn scan(caller: &mut Caller, index: usize, worker: &Worker<'_>) -> Result<Operation, ErrorKind> {
    let start = key(caller.keys[index].id);
    let call = caller.client(index, worker).scan(ScanOptions::range(start.to_vec(), "").limit(SCAN_ROWS));
    let rows = call.await.map_err(|error| worker.read_failed(&error))?;
    let own = rows.first().filter(|row| *row.key == start);
    caller.verify_read(index, own.map(|row| &row.value.value[..]), worker);

    let is_intact = |row: &Row| {
        is_expiring(&row.key)
            || id_of(&row.key).and_then(|id| version_of(id, &row.value.value, PAYLOAD)).is_some()
    };
    if rows.len() > SCAN_ROWS || !rows.is_sorted_by(|a, b| a.key < b.key) || !rows.iter().all(is_intact) {
        let describe =
            || format!("a scan from {:?} returned corrupt, unordered or too many rows", caller.keys[index]);
        worker.tally.borrow_mut().verdict(Verdict::Wrong, describe);
    }
    Ok(Operation::Get)
}
