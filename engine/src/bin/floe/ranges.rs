//! `floe split`, `floe merge` and `floe pin`: where shards end, and what holds for a range.

use crate::Failure;
use crate::bytes::Form;
use crate::cluster::Cluster;
use crate::placement::{say, watch};
use crate::status::overview::{pin_json, stuck_lines, unless_older};
use clap::Args;
use floe::rows::escape;
use floe::{ClusterError, RangePin};
use serde_json::json;
use std::ffi::OsString;
use std::ops::ControlFlow;
use std::time::Duration;

/// How long the command waits for splits before it looks how far they are.
const ASK_FOR: Duration = Duration::from_secs(3);

/// Makes each key the first key of a shard, and waits until that is done. Without a key, lists the shards' ranges.
///
/// Reads and writes go on meanwhile, and the splits go on after Ctrl-C. No plain batch can span a boundary, and
/// only `floe merge` removes these. `floe balance` says when shards split by themselves.
#[derive(Args)]
#[command(after_help = "Example:\n  floe split --endpoints 127.0.0.1:7401 orders/ users/")]
pub struct SplitArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    form: Form,
    /// Print one JSON object per shard.
    #[arg(long, conflicts_with = "raw")]
    json: bool,
    /// The boundaries.
    #[arg(allow_negative_numbers = true, value_name = "KEY")]
    keys: Vec<OsString>,
}

/// Removes the boundary at each key, and waits until that is done.
///
/// The shard that begins at the key becomes a part of the one before it. It may have 8 MiB at most. Its callers wait
/// for a moment. `floe balance` says when shards merge by themselves.
#[derive(Args)]
#[command(after_help = "Example:\n  floe merge --endpoints 127.0.0.1:7401 orders/")]
pub struct MergeArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    form: Form,
    /// The boundaries; `floe split` lists them.
    #[arg(required = true, allow_negative_numbers = true, value_name = "KEY")]
    keys: Vec<OsString>,
}

/// Sets rules for a range of keys, and lists all pins. Both ends of the range become boundaries of shards.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe pin --endpoints 127.0.0.1:7401 accounts/ --no-split --replication 5\n  floe pin --endpoints 127.0.0.1:7401 a --end n --label disk=ssd\n  floe pin --endpoints 127.0.0.1:7401 accounts/ --remove"
)]
pub struct PinArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    form: Form,
    /// What the range's keys begin with; with --end, its first key.
    #[arg(allow_negative_numbers = true)]
    start: Option<OsString>,
    /// The first key after the range; "" = it has no end.
    #[arg(long, requires = "start", allow_negative_numbers = true)]
    end: Option<OsString>,
    /// No shard splits within the range.
    #[arg(long, requires = "start")]
    no_split: bool,
    /// Voters of each shard: 1 to 7.
    #[arg(long, requires = "start")]
    replication: Option<u32>,
    /// Only nodes with all these labels get replicas. May be given several times.
    #[arg(long, requires = "start", value_delimiter = ',', value_name = "NAME=VALUE,...")]
    label: Vec<String>,
    /// Voters on nodes with this label lead, as long as one of them can.
    #[arg(long, requires = "start", value_name = "NAME=VALUE")]
    leader: Option<String>,
    /// Remove the pin that begins at this key. Its boundaries stay.
    #[arg(long, requires = "start", conflicts_with_all = ["no_split", "replication", "label", "leader"])]
    remove: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn split(args: SplitArgs) -> Result<(), Failure> {
    let keys: Vec<_> = args.keys.into_iter().map(|key| args.form.key(key)).collect::<Result<_, _>>()?;
    let client = args.cluster.administer()?;
    if !keys.is_empty() {
        // Without a meta shard nothing is noted, so there is nothing to wait for.
        client.cluster().wait()?;
        watch(|| match client.with_timeout(ASK_FOR).split_all_blocking(&keys) {
            Err(ClusterError::Unanswered(_)) => {
                let cluster = client.cluster().wait()?;
                let stuck = stuck_lines(&unless_older(client.stuck_orders().wait())?);
                let stuck = String::from_iter(stuck.iter().flat_map(|line| ["\n", line.as_str()]));
                let left = cluster.splits_pending;
                Ok(ControlFlow::Continue(format!(
                    "{left} splits are left; each needs its shard to have a leader and no move{stuck}"
                )))
            }
            done => done.map(ControlFlow::Break),
        })?;
    }
    for (shard, range) in client.shards() {
        if keys.is_empty() || keys.iter().any(|key| range.start == key) {
            let [start, end] = [range.start, range.end]
                .map(|key| String::from_utf8_lossy(&args.form.write(&key)).into_owned());
            say(&match args.json {
                true => json!({ "shard": shard.0, "start": start, "end": end }).to_string(),
                false => format!("shard {}: \"{start}\"..\"{end}\"", shard.0),
            })?;
        }
    }
    Ok(())
}

pub fn merge(args: MergeArgs) -> Result<(), Failure> {
    let keys: Vec<_> = args.keys.into_iter().map(|key| args.form.key(key)).collect::<Result<_, _>>()?;
    let client = args.cluster.administer()?;
    client.cluster().wait()?;
    let before = client.shards();
    for key in keys {
        watch(|| client.with_timeout(ASK_FOR).admin().merge_blocking(&key).map(ControlFlow::Break))?;
        let text = String::from_utf8_lossy(&args.form.write(&key)).into_owned();
        crate::output::tell(&match before.iter().find(|(_, range)| range.start == key) {
            Some((shard, _)) => format!(
                "shard {} is merged into its left neighbour: \"{text}\" is no boundary any more\n",
                shard.0
            ),
            None => format!("\"{text}\" is no boundary; `floe split` lists them\n"),
        });
    }
    Ok(())
}

pub fn pin(args: PinArgs) -> Result<(), Failure> {
    let client = args.cluster.administer()?;
    let [start, end] = [args.start, args.end].map(|key| key.map(|key| args.form.key(key)).transpose());
    match start? {
        Some(start) if args.remove => {
            if client.cluster().wait()?.pins.iter().all(|pin| pin.start != start) {
                return Err(Failure::No(format!(
                    "no pin begins at \"{}\"; `floe pin` lists them",
                    escape(&start)
                )));
            }
            client.unpin(start).wait()?;
        }
        Some(start) => {
            let mut pin = end?.map_or_else(|| RangePin::prefix(&start), |end| RangePin::range(&start, end));
            (pin.may_split, pin.replication) = (!args.no_split, args.replication);
            // As the setting `labels` reads them.
            pin.labels = args.label.iter().map(|label| label.trim().into()).collect();
            pin.leader = args.leader.map(|label| label.trim().into());
            client.pin(pin).wait()?;
        }
        None => {}
    }
    match client.cluster().wait()?.pins {
        pins if args.json => say(&json!({ "pins": Vec::from_iter(pins.iter().map(pin_json)) }).to_string()),
        pins if pins.is_empty() => say("no range is pinned"),
        pins => pins.iter().try_for_each(|pin| say(&format!("pinned: {pin}"))),
    }
}
