//! Measures the latency of each way to read the same ten adjacent rows, which are all in one shard.

use super::Nodes;
use crate::common::progress::Progress;
use crate::measure::latency::{Latency, histogram, latency};
use floe::{Client, Error, KeyRange, Row, ScanOptions, TransactError, WriteBatch};
use serde::Serialize;
use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

const PREFIX: &str = "costs/";
const ROWS: usize = 10;
/// Each kind of read gets this many slices of the time.
const SLICES: u32 = 10;
/// While rows change, a client rests between its snapshots. Waiting this many times as long as a call took keeps that
/// rest out of the next call's latency.
const REST_PER_CALL: u32 = 10;
/// The key whose change causes a conflict. It is in the shard of the rows, but not among them.
const CONTENDED: &str = "costs0";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadKind {
    Transact,
    Read,
    ReadAfterConflict,
    Snapshot,
    SnapshotAll,
    SnapshotAllShared,
}

impl ReadKind {
    const ALL: [Self; 6] = [
        Self::Transact,
        Self::Read,
        Self::ReadAfterConflict,
        Self::Snapshot,
        Self::SnapshotAll,
        Self::SnapshotAllShared,
    ];

    pub fn label(self) -> &'static str {
        match self {
            Self::Transact => "transact",
            Self::Read => "read",
            Self::ReadAfterConflict => "read, with a conflict",
            Self::Snapshot => "snapshot of their range",
            Self::SnapshotAll => "snapshot_all(0)",
            Self::SnapshotAllShared => "snapshot_all(1 s)",
        }
    }

    /// Returns the latency of one call.
    fn time(self, client: &Client) -> Result<Duration, Error> {
        let mut begun = Instant::now();
        let rows = self.run(client, &mut begun)?;
        let latency = begun.elapsed();
        assert_eq!(rows.len(), ROWS, "{} has missed rows", self.label());
        if self == Self::ReadAfterConflict {
            thread::sleep(latency * REST_PER_CALL);
        }
        Ok(latency)
    }

    /// Reads the rows. Moves `begun` forward by any time that is not part of the read.
    fn run(self, client: &Client, begun: &mut Instant) -> Result<Vec<Row>, Error> {
        let rows = || ScanOptions::prefix(PREFIX);
        let snapshot = match self {
            Self::Transact => return Ok(client.transact_blocking(|tx| tx.scan_blocking(rows()))?),
            Self::Read => return Ok(client.read_blocking(|tx| tx.scan_blocking(rows()))?),
            Self::ReadAfterConflict => return Ok(read_after_conflict(client, begun)?),
            Self::Snapshot => client.snapshot_blocking(&[KeyRange::prefix(PREFIX.into())])?,
            Self::SnapshotAll => client.snapshot_all_blocking(Duration::ZERO)?,
            Self::SnapshotAllShared => client.snapshot_all_blocking(Duration::from_secs(1))?,
        };
        Ok(snapshot.scan_blocking(rows())?)
    }
}

/// The first attempt reads a key before and after a put of it, which is a conflict. The second one reads the rows.
fn read_after_conflict(client: &Client, begun: &mut Instant) -> Result<Vec<Row>, TransactError> {
    let mut is_first = true;
    client.read_blocking(|tx| {
        if std::mem::take(&mut is_first) {
            tx.get_blocking(CONTENDED)?;
            let put_begun = Instant::now();
            client.put_blocking(CONTENDED, "")?;
            *begun += put_begun.elapsed();
            tx.get_blocking(CONTENDED)?;
        }
        tx.scan_blocking(ScanOptions::prefix(PREFIX))
    })
}

/// Returns the latency of each kind of read. The rows are deleted afterwards, so that other parts do not scan them.
pub(super) fn measure(nodes: &Nodes, duration: Duration) -> Result<BTreeMap<ReadKind, Latency>, Error> {
    let mut batch = WriteBatch::new();
    for row in 0..ROWS {
        batch.put(format!("{PREFIX}{row}"), vec![0; nodes.target.payload]);
    }
    nodes.client_for(PREFIX.as_bytes()).write_blocking(&batch)?.written()?;

    let slice = duration / (SLICES * ReadKind::ALL.len() as u32);
    let mut times = BTreeMap::from(ReadKind::ALL.map(|kind| (kind, histogram())));
    let progress = Progress::new("costs", SLICES.into());
    for round in 0..SLICES {
        progress.at(round.into(), String::new);
        let client = nodes.client_for(PREFIX.as_bytes());
        for (kind, times) in &mut times {
            // The first call may have to take the shared snapshot, and the second may wait for the rest after that.
            for _ in 0..2 {
                kind.time(client)?;
            }
            let end = Instant::now() + slice;
            while times.is_empty() || Instant::now() < end {
                times.saturating_record(kind.time(client)?.as_nanos() as u64);
            }
        }
    }
    progress.finish(&format!("{} reads", times.values().map(|times| times.len()).sum::<u64>()));

    let client = nodes.client_for(PREFIX.as_bytes());
    client.write_blocking(WriteBatch::new().delete_range(PREFIX, "costs1"))?.written()?;
    Ok(times.iter().map(|(kind, times)| (*kind, latency(times))).collect())
}
