//! `floe may-stop` checks whether every shard would keep its quorum if the given nodes stopped.

pub mod quorums;

use crate::Failure;
use crate::admin::placement::poll_until;
use crate::admin::status::{fetch_map, overview::listed};
use crate::cluster::Cluster;
use clap::Args;
use quorums::{QUERY_TIMEOUT, Quorums};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

/// Checks whether nodes can be stopped safely: each of their shards must keep a majority without them.
///
/// A voter counts if its node responds and its replica is caught up and healthy. The meta shard must also keep its
/// majority. The command neither changes nor reserves anything, so check the next node only after this one is back.
///
/// Exit status 0 = they may stop; 1 = they may not, and the reason is printed; 2 = the cluster could not be queried.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe may-stop 3 --wait 600 && systemctl restart floe\n  floe may-stop 5 6   # a whole zone"
)]
pub struct MayStopArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// The nodes to stop together [default: the node at the only endpoint]
    #[arg(value_name = "NODE")]
    nodes: Vec<u64>,
    /// Keep checking for up to this many seconds until the nodes may stop.
    #[arg(long, default_value = "0", value_parser = floe::cli::units::seconds, value_name = "SECONDS")]
    wait: Duration,
}

pub fn run(args: &MayStopArgs) -> Result<(), Failure> {
    let connector = args.cluster.connector()?;
    let limit = args.cluster.request_timeout();
    let nodes = match (&args.nodes[..], args.cluster.require_endpoints()?) {
        ([], [only]) => vec![connector.ask_status(only, limit).map_err(|error| error.to_string())?.node],
        ([], _) => {
            return Err("specify the node to stop, or give its address as the only endpoint".into());
        }
        (nodes, _) => nodes.to_vec(),
    };

    let members = fetch_map(&args.cluster, limit)?.nodes;
    if let Some(node) = nodes.iter().find(|node| !members.contains(node)) {
        return Err(format!("node {node} is not a member; `floe status` shows the cluster's nodes").into());
    }

    let check = || {
        let map = fetch_map(&args.cluster, limit)?;
        verdict(&Quorums::survey(&connector, &map, limit.min(QUERY_TIMEOUT))?, &nodes)
            .map_err(Failure::Negative)
    };
    let began = Instant::now();
    let message = poll_until(|| {
        Ok(match check() {
            Err(Failure::Negative(why) | Failure::Error(why)) if began.elapsed() < args.wait => {
                ControlFlow::Continue(why)
            }
            result => ControlFlow::Break(result),
        })
    })??;
    crate::output::print_message(&format!("{message}\n"));
    Ok(())
}

/// Returns a message saying that the nodes may stop (`Ok`), or why they may not (`Err`).
pub fn verdict(quorums: &Quorums, nodes: &[u64]) -> Result<String, String> {
    let subject = format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, listed(nodes));
    match quorums.check_without(nodes) {
        Ok(()) => Ok(format!("{subject} may stop now")),
        Err(why) => Err(format!("{subject} may not stop now: {why}")),
    }
}
