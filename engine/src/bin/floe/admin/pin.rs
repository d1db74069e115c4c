//! `floe pin` sets placement rules for a key range.

use crate::Failure;
use crate::admin::placement::print_line;
use crate::admin::status::overview::pin_json;
use crate::bytes::ByteEncoding;
use crate::cluster::Cluster;
use crate::key_range::{EmptyBound, RangeArgs};
use clap::{ArgGroup, Args};
use floe::cli::rows::escape;
use floe::{Client, ClusterNode, ClusterStatus, NodeState, RangePin};
use serde_json::json;
use std::ffi::OsString;

/// Sets rules for a key range, and lists all pins. Both ends of the range become shard boundaries.
///
/// A new pin replaces an existing pin of the same range, with a warning if that drops any of its rules. With
/// --keep-rules, the rules that you don't name stay in force.
#[derive(Args)]
#[command(group = ArgGroup::new("range").args(["start", "all"]))]
#[command(
    after_help = "Examples:\n  floe pin --endpoints 127.0.0.1:7401 accounts/ --no-split --replication 5\n  floe pin --endpoints 127.0.0.1:7401 accounts/ --leader zone=a --keep-rules\n  floe pin --endpoints 127.0.0.1:7401 a --end n --label disk=ssd\n  floe pin --endpoints 127.0.0.1:7401 accounts/ --remove"
)]
pub struct PinArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    encoding: ByteEncoding,
    /// The key prefix of the range; with --end, its first key.
    #[arg(allow_negative_numbers = true)]
    start: Option<OsString>,
    /// The first key after the range; "" = no upper bound.
    #[arg(long, requires = "range", allow_negative_numbers = true)]
    end: Option<OsString>,
    /// Pin every key of the cluster; with --end, every key below that one.
    #[arg(long)]
    all: bool,
    /// Never split a shard within the range.
    #[arg(long, requires = "range")]
    no_split: bool,
    /// Number of voters per shard: 1 to 7.
    #[arg(long, requires = "range")]
    replication: Option<u32>,
    /// Place replicas only on nodes that have all of these labels. May be repeated.
    #[arg(long, requires = "range", value_delimiter = ',', value_name = "NAME=VALUE,...")]
    label: Vec<String>,
    /// Prefer leaders on nodes with this label, as long as one of their voters is able to lead.
    #[arg(long, requires = "range", value_name = "NAME=VALUE")]
    leader: Option<String>,
    /// Add these rules to the range's existing pin instead of replacing it.
    #[arg(long, requires = "range")]
    keep_rules: bool,
    /// Remove the pin that begins at this key. Its boundaries are kept.
    #[arg(
        long,
        requires = "range",
        conflicts_with_all = ["no_split", "replication", "label", "leader", "keep_rules"]
    )]
    remove: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: PinArgs) -> Result<(), Failure> {
    let client = args.cluster.admin_client()?;
    let range = RangeArgs::positional(args.encoding, args.start.clone(), args.end.clone());
    if args.remove {
        remove(&client, &range.parse_unchecked()?.start)?;
    } else if args.start.is_some() || args.all {
        let range = range.parse(EmptyBound::Reject, EmptyBound::Allow)?;
        let mut pin = RangePin::range(range.start, range.end);
        pin.may_split = !args.no_split;
        pin.replication = args.replication;
        // Trim the labels in the same way as the `labels` setting.
        pin.labels = args.label.iter().map(|label| label.trim().into()).collect();
        pin.leader = args.leader.map(|label| label.trim().into());
        set(&client, pin, args.keep_rules)?;
    }

    let cluster = client.admin().status().wait()?;
    for warning in unmatched_labels(&cluster) {
        eprintln!("warning: {warning}");
    }
    let pins = cluster.pins;
    if args.json {
        return print_line(&json!({ "pins": Vec::from_iter(pins.iter().map(pin_json)) }).to_string());
    }
    if pins.is_empty() {
        return print_line("no range is pinned");
    }
    for pin in &pins {
        print_line(&format!("pinned: {pin}"))?;
    }
    Ok(())
}

fn remove(client: &Client, start: &[u8]) -> Result<(), Failure> {
    if client.admin().status().wait()?.pins.iter().all(|pin| pin.start != start) {
        return Err(Failure::Negative(format!(
            "no pin begins at \"{}\"; `floe pin` lists them",
            escape(start)
        )));
    }
    Ok(client.admin().unpin(start).wait()?)
}

fn set(client: &Client, pin: RangePin, keeps_rules: bool) -> Result<(), Failure> {
    let pins = client.admin().status().wait()?.pins;
    let Some(former) = pins.iter().find(|former| former.start == pin.start && former.end == pin.end) else {
        return Ok(client.admin().pin(pin).wait()?);
    };
    let dropped = DroppedRules::between(former, &pin);
    if keeps_rules {
        return Ok(client.admin().pin(dropped.add_to(pin)).wait()?);
    }
    client.admin().pin(pin).wait()?;
    let options = dropped.options();
    if !options.is_empty() {
        eprintln!(
            "warning: this replaced the pin {former} and dropped some of its rules, so replicas may move and shards \
             may split. To get them back, run the command again with: {}\n\
             Next time, --keep-rules adds to an existing pin.",
            options.join(" ")
        );
    }
    Ok(())
}

/// The rules of a pin that its replacement omits. A rule that only gets a new value is not included.
struct DroppedRules {
    no_split: bool,
    replication: Option<u32>,
    labels: Vec<String>,
    leader: Option<String>,
}

impl DroppedRules {
    fn between(former: &RangePin, new: &RangePin) -> Self {
        let is_mentioned =
            |label: &str| new.labels.iter().any(|other| other.split('=').next() == label.split('=').next());
        Self {
            no_split: !former.may_split && new.may_split,
            replication: if new.replication.is_none() { former.replication } else { None },
            labels: former.labels.iter().filter(|label| !is_mentioned(label)).cloned().collect(),
            leader: if new.leader.is_none() { former.leader.clone() } else { None },
        }
    }

    fn add_to(self, mut pin: RangePin) -> RangePin {
        pin.may_split &= !self.no_split;
        pin.replication = pin.replication.or(self.replication);
        pin.labels = [self.labels, pin.labels].concat();
        pin.leader = pin.leader.or(self.leader);
        pin
    }

    /// The command-line options that set these rules.
    fn options(&self) -> Vec<String> {
        let mut options = Vec::from_iter(self.no_split.then(|| "--no-split".to_owned()));
        options.extend(self.replication.map(|voters| format!("--replication {voters}")));
        options.extend(self.labels.iter().map(|label| format!("--label {label}")));
        options.extend(self.leader.as_ref().map(|label| format!("--leader {label}")));
        options
    }
}

/// A message for each pin rule whose labels no node can satisfy, which is usually a typo.
pub fn unmatched_labels(cluster: &ClusterStatus) -> Vec<String> {
    let members = || cluster.nodes.iter().filter(|node| node.state != NodeState::Gone);
    let mut messages = Vec::new();
    for pin in &cluster.pins {
        let may_host = |node: &&ClusterNode| pin.labels.iter().all(|label| node.labels.contains(label));
        if !members().any(|node| may_host(&node)) {
            let labels = pin.labels.join(",");
            messages.push(format!("no node has {labels}, so the pin {pin} can't place its replicas"));
        } else if let Some(label) = &pin.leader
            && !members().filter(may_host).any(|node| node.labels.contains(label))
        {
            let labels = [&pin.labels[..], std::slice::from_ref(label)].concat().join(",");
            messages.push(format!("no node has {labels}, so the pin {pin} can't choose its leaders"));
        }
    }
    messages
}
