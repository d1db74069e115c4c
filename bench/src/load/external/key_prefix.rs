//! Chooses the key prefix under which a benchmark writes in an existing cluster.
//!
//! When the benchmark splits its prefix, its last shard also receives the application's rows from the prefix to the
//! end of the original shard. A merge can only absorb a small shard. If there are many such rows, the last boundary
//! could never be removed, and the application's batches across it would fail. The prefix must therefore be near
//! the end of a shard.

use super::{failed, warn};
use crate::common::error::BenchError;
use crate::common::options::Endpoints;
use floe::{Client, KeyRange, ReadError};
use std::hash::{BuildHasher, RandomState};

/// These are tried in order unless `--prefix` is given. The second sorts after all keys that start with a letter or
/// a digit.
const DEFAULT_PREFIXES: [&str; 2] = ["floe-bench/", "~floe-bench/"];
/// The most data that may follow the prefix in its shard. This is half of what a merge can absorb, because sizes
/// are estimates and the data may grow during the run.
const BYTES_AFTER_PREFIX_MAX: u64 = 4 << 20;

/// Returns an unused prefix whose shard boundaries can be removed afterwards. Warns if there is no such prefix.
pub(super) fn choose_prefix(client: &Client, options: &Endpoints) -> Result<String, BenchError> {
    let number = RandomState::new().hash_one(0) as u32;
    let starts = options.prefix.as_deref().map_or(DEFAULT_PREFIXES.to_vec(), |start| vec![start]);
    let candidates = Vec::from_iter(starts.iter().map(|start| format!("{start}{number:08x}/")));
    let mut suitable = None;
    for prefix in &candidates {
        if has_few_rows_after(client, prefix).map_err(failed)? {
            suitable = Some(prefix);
            break;
        }
    }

    let obstacle = if suitable.is_none() {
        Some(
            "the shard has too many rows after the prefix for a merge. Choose a --prefix that sorts after them",
        )
    } else {
        None
    };
    if let Some(why) = obstacle {
        warn(format!("if the benchmark's prefix is split, a boundary will stay, because {why}"));
    }

    let prefix = suitable.unwrap_or(&candidates[0]);
    if client
        .per_shard()
        .scan_prefix(prefix)
        .limit(1)
        .into_iter()
        .next()
        .transpose()
        .map_err(failed)?
        .is_some()
    {
        return Err(failed(format!(
            "the prefix {prefix} already contains rows; run again to get a new random prefix"
        )));
    }
    Ok(prefix.clone())
}

fn has_few_rows_after(client: &Client, prefix: &str) -> Result<bool, ReadError> {
    let admin = client.admin();
    let shard = admin.shards().into_iter().find(|(_, range)| range.contains(prefix.as_bytes()));
    let end = shard.map_or_default(|(_, range)| range.end);
    match admin.size_of_blocking(KeyRange { start: prefix.to_owned().into(), end }) {
        // A role that is limited to a prefix can't see other rows. It can't merge either, so the run won't split
        // anything.
        Err(ReadError::Denied(_)) => Ok(true),
        size => Ok(size?.bytes <= BYTES_AFTER_PREFIX_MAX),
    }
}
