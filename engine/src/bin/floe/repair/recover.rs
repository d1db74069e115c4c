//! `floe recover` restores service after shards have permanently lost their quorum. It prints the plan and, with
//! `--accept-loss`, executes it. The algorithm is in `placement/recovery.rs` of `floe-core`.

use crate::output::counted_are;
use std::time::{Duration, Instant};

use clap::Args;
use floe::{KeyRange, RecoveryOptions, RecoveryPlan};

use crate::Failure;
use crate::admin::placement::print_line;
use crate::bytes::ByteEncoding;
use crate::cluster::Cluster;

const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Recovery is suggested only after an absence this long, which is longer than a restart takes.
const SUGGEST_RECOVERY_AFTER: Duration = Duration::from_secs(30);

/// Recovers shards that have permanently lost their majority. Without --accept-loss it only shows the plan.
///
/// Each such shard continues from the surviving replica with the newest log. Writes that only the lost nodes had are
/// lost, even if they were acknowledged, so restart those nodes instead if you can. After an interruption, run the
/// command again.
#[derive(Args)]
#[command(after_help = "Example:\n  floe recover --endpoints 127.0.0.1:7401 --lost 2,3")]
pub struct RecoverArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    encoding: ByteEncoding,
    /// The lost nodes. All other nodes must be running.
    #[arg(long, required = true, value_delimiter = ',', value_name = "NODE,...")]
    lost: Vec<u64>,
    /// Execute the plan. This also confirms that the lost nodes will stay off.
    #[arg(long)]
    accept_loss: bool,
    /// The first key of a range that no surviving replica holds and that should be recreated empty. May be repeated.
    #[arg(long, allow_negative_numbers = true, value_name = "KEY")]
    found_empty: Vec<std::ffi::OsString>,
}

pub fn run(args: &RecoverArgs) -> Result<(), Failure> {
    let connector = args.cluster.connector()?;
    let endpoints = args.cluster.require_endpoints()?;
    let mut options = RecoveryOptions::lost(args.lost.clone());
    for key in &args.found_empty {
        options.found_empty.push(args.encoding.decode_key(key.clone())?.to_vec());
    }

    let plan = connector.plan_recovery(endpoints, &options)?;
    if plan.is_empty() && !plan.is_begun {
        return print_line(
            "no majority is lost, and nothing was changed. `floe drain NODE` replaces a lost node's replicas",
        );
    }

    crate::print(&args.describe(&plan, &options))?;
    if !args.accept_loss {
        return print_line(
            "Nothing was changed. To execute this plan, make sure that the lost nodes stay off, and add --accept-loss",
        );
    }

    let mut reported_at = Instant::now();
    let left = connector.recover(endpoints, &options, |left| {
        if reported_at.elapsed() >= REPORT_EVERY {
            eprintln!("{} left", counted_are(left.shards.len(), "shard"));
            reported_at = Instant::now();
        }
    })?;

    crate::output::print_message(
        "The shards are recovered, with one voter each. Add new nodes, and repair will add the other voters\n",
    );
    if let Ok(client) = connector.connect_to_administer(endpoints) {
        crate::data::ttl::report_removed_rules(&client.admin());
    }
    let missing = Vec::from_iter(left.missing.iter().map(|range| args.missing(range)));
    missing.is_empty().ok_or_else(|| Failure::Negative(missing.join("\n      ")))
}

/// The hint that `floe status` prints about these absent nodes while shards lack a quorum.
pub fn hint(absent: &[(u64, Duration)]) -> Option<String> {
    let seconds = absent
        .iter()
        .map(|(_, absence)| *absence)
        .min()
        .filter(|absence| *absence >= SUGGEST_RECOVERY_AFTER)?
        .as_secs();
    let nodes = Vec::from_iter(absent.iter().map(|(node, _)| node.to_string())).join(",");
    Some(format!(
        "a majority has been unreachable for {seconds} s. If it is lost permanently, run `floe recover --lost {nodes}`"
    ))
}

impl RecoverArgs {
    fn key(&self, key: &[u8]) -> String {
        format!("\"{}\"", String::from_utf8_lossy(&self.encoding.encode(key)))
    }

    fn range(&self, KeyRange { start, end }: &KeyRange) -> String {
        format!("{}..{}", self.key(start), self.key(end))
    }

    fn missing(&self, range: &KeyRange) -> String {
        format!(
            "no surviving replica holds {}; it will not be served unless you add --found-empty {}",
            self.range(range),
            self.key(&range.start)
        )
    }

    fn describe(&self, plan: &RecoveryPlan, options: &RecoveryOptions) -> String {
        let mut lines = vec![format!(
            "survivors: {}",
            Vec::from_iter(plan.survivors.iter().map(u64::to_string)).join(", ")
        )];
        lines.extend(plan.emptied.iter().map(|node| {
            format!(
                "node {node} has lost its directory, so it does not count as a voter; after the recovery, run \
                 `floe evict {node}`, then `floe admit {node}`"
            )
        }));
        if plan.founds_meta {
            lines.push(
                "the meta shard will be recreated from a copy of the registry; automatic merges are turned off"
                    .into(),
            );
        }
        for lost in &plan.shards {
            let ranges = Vec::from_iter(lost.ranges.iter().map(|range| self.range(range))).join(" and ");
            let name = if lost.shard == 0 {
                "the meta shard".into()
            } else {
                format!("shard {} ({ranges})", lost.shard)
            };
            lines.push(if lost.may_be_merged {
                format!("{name} may have been merged into a lost neighbor, and then loses all later writes")
            } else {
                format!(
                    "{name} continues from node {}, with {} uncommitted entries",
                    lost.node, lost.uncommitted
                )
            });
        }
        for range in &plan.missing {
            if options.found_empty.iter().any(|key| *key == range.start) {
                lines.push(format!(
                    "no surviving replica holds {}; it will be recreated empty",
                    self.range(range)
                ));
            } else {
                lines.push(self.missing(range));
            }
        }
        lines.extend(plan.parts_in_doubt.iter().map(|(key, primary)| {
            format!(
                "the transaction on {} and {} is aborted if its commit is lost, and may be partially applied",
                self.key(primary),
                self.key(key)
            )
        }));
        lines.push(
            "Writes that only the lost nodes had are gone, including their parts of transactions.".into(),
        );
        lines.push("The lost nodes are permanently barred, and repair is turned on.\n".into());
        lines.join("\n")
    }
}
