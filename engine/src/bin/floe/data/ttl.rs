//! `floe ttl` sets and lists the rules that make the rows of a key range expire.

use crate::Failure;
use crate::bytes::ByteEncoding;
use crate::cluster::Cluster;
use crate::key_range::{EmptyBound, RangeArgs};
use clap::{ArgGroup, Args};
use floe::cli::rows::escape;
use floe::{Admin, Client, KeyRange, TtlRule};
use serde_json::json;
use std::ffi::OsString;
use std::time::Duration;

/// Sets a time to live (TTL) for the rows of a range, counted from their last write. Lists all TTL rules.
///
/// A row never expires early, but it may outlive its TTL by a tenth plus a few seconds.
///
/// A new or shorter rule deletes nothing immediately. For existing rows, the TTL counts from now.
#[derive(Args)]
#[command(group = ArgGroup::new("range").args(["prefix", "all"]))]
#[command(group = ArgGroup::new("change").args(["duration", "remove"]).requires("range"))]
#[command(
    after_help = "Examples:\n  floe ttl --endpoints 127.0.0.1:7401 sessions/ 30m\n  floe ttl --endpoints 127.0.0.1:7401 --all 30d"
)]
pub struct TtlArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    encoding: ByteEncoding,
    /// The key prefix of the range; with --end or --to-end, its first key.
    #[arg(allow_negative_numbers = true, requires = "change")]
    prefix: Option<OsString>,
    /// A number and a unit: s, m, h or d.
    #[arg(value_parser = parse_duration)]
    duration: Option<Duration>,
    /// The first key after the range.
    #[arg(long, requires = "range", allow_negative_numbers = true, value_name = "KEY")]
    end: Option<OsString>,
    /// Let the range extend from its first key to the end of the key space.
    #[arg(long, requires = "prefix", conflicts_with = "end")]
    to_end: bool,
    /// Set or remove the rule for every key of the cluster; with --end, for every key below that one.
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    all: Option<Option<Duration>>,
    /// Set a new or shorter rule even though the range already has rows.
    #[arg(long, requires = "range", conflicts_with = "remove")]
    accept_loss: bool,
    /// Remove the rule of this range.
    #[arg(long)]
    remove: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let valid = floe::cli::units::duration(text).ok().filter(|ttl| ttl.as_secs() >= 1);
    valid.ok_or("write at least 1 s as a number and a unit, such as 90s, 30m, 12h or 7d".into())
}

pub fn run(args: TtlArgs) -> Result<(), Failure> {
    let has_range = args.prefix.is_some() || args.all.is_some();
    let ttl = args.duration.or(args.all.flatten());
    if has_range && ttl.is_some() == args.remove {
        return Err("--all needs either a duration or --remove".into());
    }
    // Removing a rule deletes no rows and requires an exact match of the range, so empty bounds are harmless.
    let empty_bound = if ttl.is_some() { EmptyBound::Reject } else { EmptyBound::Allow };
    if ttl.is_some() && args.end.as_ref().is_some_and(|end| end.is_empty()) {
        return Err(
            "--end is empty. Is a shell variable unset? For a range without an end, use --to-end".into()
        );
    }
    let end = if args.to_end { Some(OsString::new()) } else { args.end };
    let range =
        RangeArgs::positional(args.encoding, args.prefix, end).parse(empty_bound, EmptyBound::Allow)?;

    let client = args.cluster.admin_client()?;
    report_removed_rules(&client.admin());
    if has_range {
        change(&client, range, ttl, args.accept_loss)?;
    }

    let as_json = |TtlRule { range, ttl, overdue, .. }: &TtlRule| {
        let [start, end] = [&range.start, &range.end].map(|key| escape(key));
        json!({ "start": start, "end": end, "ttl_seconds": ttl.as_secs_f64(), "overdue_seconds": overdue.as_secs() })
    };
    let as_text = |rule: &TtlRule| match rule.overdue.as_secs() {
        0 => format!("expires: {rule}\n"),
        seconds => format!("expires: {rule}, {seconds} s overdue\n"),
    };
    let rules = client.admin().ttls_blocking()?;
    let text = if args.json {
        format!("{}\n", json!({ "rules": Vec::from_iter(rules.iter().map(as_json)) }))
    } else if rules.is_empty() {
        "no rows expire\n".into()
    } else {
        rules.iter().map(as_text).collect()
    };
    Ok(crate::print(&text)?)
}

fn change(
    client: &Client,
    range: KeyRange,
    ttl: Option<Duration>,
    accepts_loss: bool,
) -> Result<(), Failure> {
    let former = client.admin().ttls_blocking()?.into_iter().find(|rule| rule.range == range);
    let is_stricter = ttl.is_some_and(|ttl| former.as_ref().is_none_or(|former| ttl < former.ttl));
    if ttl.is_none() && former.is_none() {
        return Err(Failure::Negative("no rule has this range; `floe ttl` lists them".into()));
    } else if is_stricter
        && !accepts_loss
        && let Some(row) = client.per_shard().scan_range(range.clone()).limit(1).into_iter().next()
    {
        let key = escape(&row.map_err(|error| error.to_string())?.key);
        return Err(Failure::Negative(format!(
            "the range has rows, such as \"{key}\", which would be deleted: add --accept-loss"
        )));
    }
    Ok(client.admin().set_ttl_blocking(range, ttl)?)
}

/// Prints the rules that a recovery has removed. Errors are ignored, because the command's next request reports them.
pub fn report_removed_rules(admin: &Admin) {
    for rule in admin.removed_ttls().wait().unwrap_or_default() {
        eprintln!("the recovery of the meta shard has removed the rule {rule}; `floe ttl` sets it again");
    }
}
