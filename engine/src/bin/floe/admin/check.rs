//! `floe check` runs a consistency check that compares the rows of each shard's replicas.

use crate::Failure;
use crate::cluster::Cluster;
use crate::spinner::Spinner;
use clap::Args;
use floe::{CheckOptions, CheckReport, FindingKind, ShardId};
use serde_json::{Value, json};

/// Compares the rows of each shard's replicas at the same log index, while the cluster stays online.
///
/// A replica that differs from a majority is replaced. If no majority agrees, nothing is removed. Each node reads all
/// of its rows.
///
/// Exit status 1 if a replica differs, or couldn't be compared.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe check --endpoints 127.0.0.1:7401\n  floe check --endpoints 127.0.0.1:7401 --no-repair 4 7"
)]
pub struct CheckArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// Check only these shards; 0 is the meta shard.
    shards: Vec<u64>,
    /// Report differences without replacing any replica.
    #[arg(long)]
    no_repair: bool,
    /// Limit each node to reading this many MiB of rows per second.
    #[arg(long, value_name = "MIB", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &CheckArgs) -> Result<(), Failure> {
    let mut options = CheckOptions::default();
    options.shards = args.shards.iter().copied().map(ShardId).collect();
    options.repair = !args.no_repair;
    options.bytes_per_second = args.rate.unwrap_or(0);
    let admin = args.cluster.admin_client()?.admin();
    let mut spinner = Spinner::new();
    let report = admin.check_blocking(&options, move |progress| spinner.show(progress))?;

    let findings = String::from_iter(report.findings.iter().map(|finding| format!("{finding}\n")));
    let agree = if findings.is_empty() { ": all replicas agree" } else { "" };
    crate::print(&if args.json {
        format!("{:#}\n", json(&report))
    } else {
        format!("{findings}{report}{agree}\n")
    })?;

    let repair = if args.no_repair { "" } else { ", and are being replaced" };
    let minority = format!("differ from a majority{repair}");
    let summary = [
        (FindingKind::Minority, &*minority),
        (FindingKind::NoMajority, "differ without a majority"),
        (FindingKind::Unchecked, "weren't compared"),
    ];
    let lines = Vec::from_iter(summary.into_iter().filter_map(|(kind, what)| {
        let count = report.findings.iter().filter(|finding| finding.kind == kind).count();
        (count > 0).then(|| format!("replicas that {what}: {count}"))
    }));
    report.findings.is_empty().ok_or_else(|| Failure::Negative(lines.join("\n      ")))
}

fn json(report: &CheckReport) -> Value {
    let findings = report.findings.iter().map(|finding| {
        let kind = match finding.kind {
            FindingKind::Minority => "minority",
            FindingKind::NoMajority => "no-majority",
            _ => "unchecked",
        };
        json!({ "shard": finding.shard, "node": finding.node, "kind": kind, "reason": finding.reason })
    });
    json!({ "shards": report.shards, "rows": report.rows, "bytes": report.bytes, "findings": Vec::from_iter(findings) })
}

fn parse_rate(text: &str) -> Result<u64, String> {
    Some(floe::cli::units::mebibytes(text)?).filter(|rate| *rate > 0).ok_or_else(|| "must not be 0".into())
}
