//! A [`Footprint`] records everything that a benchmark changes in an existing cluster, and can undo it.

use super::{REQUEST_TIMEOUT, SETUP_TIMEOUT, shards};
use floe::cli::rows::escape;
use floe::remote::Connector;
use floe::{Bytes, Client, ClusterError, KeyRange};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::Write;
use std::thread;
use std::time::{Duration, Instant};

const CONCURRENT_MERGES_MAX: usize = 32;
/// How long to wait for writes that were still in flight when the benchmark stopped. It is also the polling
/// interval.
const PAUSE: Duration = Duration::from_millis(250);

/// The original values of changed settings, by node address and setting name.
pub(super) type OriginalSettings = BTreeMap<String, BTreeMap<String, String>>;

/// The changes that a benchmark has made to a cluster. Each one is recorded before it is made, which is safe
/// because undoing a change that never happened is harmless.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Footprint {
    /// The prefix of all of the benchmark's rows and shard boundaries. It contains a random number, and was empty
    /// at the start.
    pub prefix: String,
    /// The number of shards that the prefix is split into.
    pub shards: u32,
    /// Whether to keep the rows and their shards, either on request or as evidence of a wrong value.
    pub keeps_rows: bool,
    pub settings: OriginalSettings,
}

impl Footprint {
    /// Undoes as much as possible, and prints a warning for whatever remains.
    pub fn undo(&self, connector: &Connector, client: Result<Client, String>) {
        let mut warnings = self.restore_settings(connector);
        let removed = if self.keeps_rows {
            Ok(())
        } else {
            match client {
                Ok(client) => self.remove(&client.with_timeout(SETUP_TIMEOUT), &mut warnings),
                Err(why) => Err(why.into()),
            }
        };
        if let Err(why) = &removed {
            warnings.push(format!("the cleanup is incomplete: {why}"));
        }
        // Print last and ignore errors, because the terminal may be gone or a pipe may be full.
        let mut stderr = std::io::stderr();
        for warning in warnings {
            _ = writeln!(stderr, "{:>14}  {warning}", "WARNING");
        }
        if self.keeps_rows || removed.is_err() {
            let advice = "removes them, and `floe merge` removes the boundaries between them";
            _ = writeln!(stderr, "{:>14}  `floe delete --prefix {}` {advice}", "rows kept", self.prefix);
        }
    }

    /// Restores the original settings, and returns a warning for each node on which that failed.
    fn restore_settings(&self, connector: &Connector) -> Vec<String> {
        let mut warnings = Vec::new();
        for (address, original) in self.settings.iter().filter(|(_, original)| !original.is_empty()) {
            let changes =
                Vec::from_iter(original.iter().map(|(name, value)| (name.as_str(), value.as_str())));
            if let Err(why) = connector.ask_to_tune(address, &changes, REQUEST_TIMEOUT) {
                warnings.push(format!(
                    "cannot restore {original:?} on the node at {address}; restart it to undo the change: {why}"
                ));
            }
        }
        warnings
    }

    /// Deletes the benchmark's rows, and merges its shards.
    fn remove(&self, client: &Client, warnings: &mut Vec<String>) -> Result<(), Box<dyn Error>> {
        let range = KeyRange::prefix(self.prefix.clone().into());
        delete_rows(client, &range)?;

        // Wait for pending splits, because one that finishes after the merges would leave a boundary behind.
        let began = Instant::now();
        let mut status = client.admin().status().wait()?;
        while status.splits_pending > 0 && began.elapsed() < SETUP_TIMEOUT {
            thread::sleep(PAUSE);
            status = client.admin().status().wait()?;
        }

        // The listing includes automatic splits, but it may lag behind the benchmark's own, so add those too.
        let starts = client.admin().shards().into_iter().map(|(_, shard)| shard.start);
        let mut boundaries = BTreeSet::from_iter(starts.filter(|key| range.contains(key)));
        boundaries.extend(shards::boundaries(&self.prefix, self.shards).into_iter().map(Bytes::from));
        if boundaries.is_empty() {
            return Ok(());
        }

        Ok(merge_all(client, boundaries, warnings)?)
    }
}

/// Deletes the range repeatedly until it stays empty, because late writes may still arrive.
fn delete_rows(client: &Client, range: &KeyRange) -> Result<(), Box<dyn Error>> {
    let began = Instant::now();
    while began.elapsed() < SETUP_TIMEOUT {
        client.exactly_once().delete_range_blocking(range.clone())?;
        thread::sleep(PAUSE);
        if client.per_shard().scan_range(range.clone()).limit(1).into_iter().next().transpose()?.is_none() {
            return Ok(());
        }
    }
    Err("rows are still being written under the prefix".into())
}

/// Removes the boundaries in batches. A shard can only take part in one merge at a time, so each batch removes every
/// second boundary.
fn merge_all(
    client: &Client,
    mut boundaries: BTreeSet<Bytes>,
    warnings: &mut Vec<String>,
) -> Result<(), ClusterError> {
    // First mark the boundaries as automatic. If a merge fails or the cleanup is killed, the cluster can then merge
    // the shards later on its own.
    for keys in
        Vec::from_iter(boundaries.iter().map(|key| key.to_vec())).chunks(shards::BOUNDARIES_PER_REQUEST)
    {
        client.make_automatic(keys).wait()?;
    }

    let merge = |key: &Bytes| client.admin().merge_blocking(key);
    while !boundaries.is_empty() {
        let batch = Vec::from_iter(boundaries.iter().step_by(2).take(CONCURRENT_MERGES_MAX).cloned());
        let results = thread::scope(|scope| {
            let merges = Vec::from_iter(batch.iter().map(|key| scope.spawn(|| merge(key))));
            Vec::from_iter(merges.into_iter().map(|merge| merge.join().expect("a merge doesn't panic")))
        });
        for (key, result) in batch.iter().zip(results) {
            boundaries.remove(key);
            match result {
                Err(ClusterError::Refused(why)) => {
                    warnings.push(format!("the boundary \"{}\" could not be removed: {why}", escape(key)));
                }
                result => result?,
            }
        }
    }
    Ok(())
}
