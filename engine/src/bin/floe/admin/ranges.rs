//! `floe split` and `floe merge` add and remove shard boundaries.

use crate::Failure;
use crate::admin::placement::{poll_until, print_line};
use crate::admin::status::overview::stuck_lines;
use crate::bytes::ByteEncoding;
use crate::cluster::Cluster;
use crate::output::counted_are;
use clap::Args;
use floe::ClusterError;
use serde_json::json;
use std::ffi::OsString;
use std::ops::ControlFlow;
use std::time::Duration;

/// How long the command waits for a request before it reports progress and retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Splits shards so that each key starts a shard, and waits for completion. Without keys, lists the shards' ranges.
///
/// Reads and writes continue during a split, and splits continue after Ctrl-C. A plain batch cannot span a boundary,
/// and only `floe merge` removes boundaries created this way. `floe balance` shows when shards split automatically.
#[derive(Args)]
#[command(after_help = "Example:\n  floe split --endpoints 127.0.0.1:7401 orders/ users/")]
pub struct SplitArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    encoding: ByteEncoding,
    /// Print one JSON object per shard.
    #[arg(long, conflicts_with = "raw")]
    json: bool,
    /// The boundaries.
    #[arg(allow_negative_numbers = true, value_name = "KEY")]
    keys: Vec<OsString>,
}

/// Removes the shard boundary at each key, and waits for completion.
///
/// The shard that starts at the key is merged into the preceding shard. It may hold at most 8 MiB, and its requests
/// pause briefly. `floe balance` shows when shards merge automatically.
#[derive(Args)]
#[command(after_help = "Example:\n  floe merge --endpoints 127.0.0.1:7401 orders/")]
pub struct MergeArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    encoding: ByteEncoding,
    /// The boundaries; `floe split` lists them.
    #[arg(required = true, allow_negative_numbers = true, value_name = "KEY")]
    keys: Vec<OsString>,
}

pub fn split(args: SplitArgs) -> Result<(), Failure> {
    let keys: Vec<_> =
        args.keys.into_iter().map(|key| args.encoding.decode_key(key)).collect::<Result<_, _>>()?;
    let client = args.cluster.admin_client()?;
    if !keys.is_empty() {
        // Fail early if the meta shard is unavailable. No split would be recorded, so there would be nothing to
        // wait for.
        client.admin().status().wait()?;
        poll_until(|| match client.with_timeout(REQUEST_TIMEOUT).admin().split_all_blocking(&keys) {
            Err(ClusterError::Unanswered(_)) => {
                let cluster = client.admin().status().wait()?;
                let stuck = stuck_lines(&client.admin().stuck_orders().wait()?);
                let stuck = String::from_iter(stuck.iter().flat_map(|line| ["\n", line.as_str()]));
                let left = cluster.splits_pending;
                Ok(ControlFlow::Continue(format!(
                    "{} left; each needs its shard to have a leader and no move{stuck}",
                    counted_are(left, "split")
                )))
            }
            done => done.map(ControlFlow::Break),
        })?;
    }

    for (shard, range) in client.admin().shards() {
        if keys.is_empty() || keys.iter().any(|key| range.start == key) {
            let [start, end] = [range.start, range.end]
                .map(|key| String::from_utf8_lossy(&args.encoding.encode(&key)).into_owned());
            if args.json {
                print_line(&json!({ "shard": shard.0, "start": start, "end": end }).to_string())?;
            } else {
                print_line(&format!("shard {}: \"{start}\"..\"{end}\"", shard.0))?;
            }
        }
    }
    Ok(())
}

pub fn merge(args: MergeArgs) -> Result<(), Failure> {
    let keys: Vec<_> =
        args.keys.into_iter().map(|key| args.encoding.decode_key(key)).collect::<Result<_, _>>()?;
    let client = args.cluster.admin_client()?;
    client.admin().status().wait()?;
    let before = client.admin().shards();
    for key in keys {
        poll_until(|| {
            client.with_timeout(REQUEST_TIMEOUT).admin().merge_blocking(&key).map(ControlFlow::Break)
        })?;
        let text = String::from_utf8_lossy(&args.encoding.encode(&key)).into_owned();
        crate::output::print_message(&match before.iter().find(|(_, range)| range.start == key) {
            Some((shard, _)) => format!(
                "shard {} is merged into its left neighbor: \"{text}\" is no longer a boundary\n",
                shard.0
            ),
            None => format!("\"{text}\" is not a boundary; `floe split` lists them\n"),
        });
    }
    Ok(())
}
