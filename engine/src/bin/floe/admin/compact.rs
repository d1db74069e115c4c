//! `floe compact` triggers a manual compaction of a key range.

use clap::Args;

use crate::Failure;
use crate::cluster::Cluster;
use crate::key_range::{EmptyBound, RangeArgs};
use crate::spinner::Spinner;

/// Compacts the SSTables of all shards, or of the shards that overlap a key range, on all of their nodes.
///
/// This frees the space of deleted and overwritten rows, compresses old tables, and speeds up scans. The cluster stays
/// online, and `store.background_bytes_per_second` limits the rate.
///
/// Exit status 1 if a replica wasn't compacted.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe compact --endpoints 127.0.0.1:7401\n  floe compact --endpoints 127.0.0.1:7401 --prefix orders/"
)]
pub struct CompactArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    range: RangeArgs,
}

pub fn run(args: CompactArgs) -> Result<(), Failure> {
    let range = args.range.parse(EmptyBound::Allow, EmptyBound::Allow)?;
    let admin = args.cluster.admin_client()?.admin();
    let mut spinner = Spinner::new();
    let report = admin.compact_blocking(range, move |so_far| spinner.show(so_far))?;
    crate::print(&format!("{report}\n"))?;
    report.failures.is_empty().ok_or_else(|| Failure::Negative(report.failures.join("\n      ")))
}
