//! Splits a benchmark's prefix evenly into shards, just as a new cluster pre-splits the whole key space.

use super::{SETUP_TIMEOUT, warn};
use crate::common::progress::Progress;
use crate::load::prefix;
use floe::{Client, ClusterError, NodeId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The maximum number of boundaries in one request.
pub(super) const BOUNDARIES_PER_REQUEST: usize = 256;

/// Returns the keys at which to split the prefix into `shards` shards.
pub(super) fn boundaries(prefix: &str, shards: u32) -> Vec<Vec<u8>> {
    if shards == 1 {
        return Vec::new();
    }
    let suffix = |shard| (((u64::from(shard) << 32) / u64::from(shards)) as u32).to_be_bytes();
    (0..shards).map(|shard| [prefix.as_bytes(), &suffix(shard)].concat()).collect()
}

/// Fails if the client's role could split shards but not merge them again, as with a role that is limited to a
/// prefix. The check changes nothing in the cluster.
pub(super) fn check_role(client: &Client, shards: u32) -> Result<(), ClusterError> {
    if shards == 1 {
        return Ok(());
    }
    client.make_automatic(&[]).wait().inspect_err(|_| warn("--shards 1 needs no split"))
}

/// Splits the prefix, waits for the replicas to be rebalanced, and spreads the leaders over the nodes.
pub(super) fn prepare(client: &Client, shards: u32, nodes: usize) -> Result<(), ClusterError> {
    if shards == 1 {
        return Ok(());
    }
    let admin = client.admin();
    let progress = Progress::new("splitting", shards.into());
    for (done, batch) in boundaries(prefix::get(), shards).chunks(BOUNDARIES_PER_REQUEST).enumerate() {
        progress.at((done * BOUNDARIES_PER_REQUEST) as u64, String::new);
        admin.split_all_blocking(batch).inspect_err(|_| warn("--shards 1 needs no split"))?;
        client.make_automatic(batch).wait()?;
    }

    let began = Instant::now();
    while let status = admin.status().wait()?
        && !status.is_settled
    {
        if began.elapsed() > SETUP_TIMEOUT {
            warn("replicas are still moving, which slows the benchmark");
            break;
        }
        progress.at(shards.into(), || format!("{} moves", status.moves.len()));
        std::thread::sleep(Duration::from_millis(200));
    }

    // Give each shard to the voter that leads the fewest of the benchmark's shards so far.
    let own = prefix::range();
    let mut leads = BTreeMap::<u64, u32>::new();
    for (shard, _) in admin.shards().into_iter().filter(|(_, range)| own.covers(range)) {
        let voters = admin.explain(shard).wait()?.voters;
        let Some(node) = voters.into_iter().min_by_key(|node| leads.get(node)) else { continue };
        *leads.entry(node).or_default() += 1;
        // Ignore failures, because the report shows the actual distribution of leaders.
        _ = admin.transfer_leadership(shard, NodeId(node)).wait();
    }

    progress.finish(&format!("{shards} shards"));
    if leads.len() < nodes.min(shards as usize - 1) {
        warn(format!("only {} of {nodes} nodes lead these shards; see `floe balance`", leads.len()));
    }
    Ok(())
}
