//! `floe upgrade` finalizes a rolling upgrade by raising the cluster version.

use crate::Failure;
use crate::cluster::Cluster;
use clap::Subcommand;

#[derive(Subcommand)]
pub enum UpgradeCommand {
    /// Allows the cluster to write the formats of the release that all of its nodes run.
    ///
    /// Until then, a node can be rolled back to its previous release. Afterwards, older nodes are permanently rejected.
    /// All nodes must be up. `floe status` shows the cluster version and each node's release.
    #[command(after_help = "Example:\n  floe upgrade finish --endpoints 127.0.0.1:7401")]
    Finish(Cluster),
}

pub fn run(UpgradeCommand::Finish(cluster): &UpgradeCommand) -> Result<(), Failure> {
    let admin = cluster.admin_client()?.admin();
    admin.finish_upgrade().wait()?;
    let version = admin.status().wait()?.version;
    crate::output::print_message(&format!("the cluster's version is {version}\n"));
    // The meta shard's leader chooses the version, and it knows only the versions up to its own release.
    let newest = floe::ClusterVersion::NEWEST;
    if version < newest {
        eprintln!(
            "warning: the meta shard's leader runs release {version}. To reach version {newest}, upgrade all nodes and \
             run this command again"
        );
    }
    Ok(())
}
