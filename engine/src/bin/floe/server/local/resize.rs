//! `floe local --add` and `--drain` resize a local cluster that is running in another terminal.

use super::{ConfigFiles, addresses, admin_tls, certs, check_ports, config_files, config_path, write};
use crate::Failure;
use floe::remote::Connector;
use floe::{Balance, Client, config_file};
use std::path::Path;

fn connect(dir: &Path, files: &ConfigFiles) -> Result<Client, String> {
    let advice = format!("start the cluster first: floe local --dir {}", dir.display());
    if files.is_empty() {
        return Err(format!("{} has no cluster; {advice}", dir.display()));
    }
    let connector =
        admin_tls(dir)?.as_ref().map(Connector::with_tls).transpose().map_err(|error| error.to_string())?;
    connector
        .unwrap_or_default()
        .connect_to_administer(&addresses(files)?)
        .map_err(|error| format!("{error}; {advice}"))
}

/// Writes the configuration of a new node, and returns it as the only node to start.
pub(super) fn add(dir: &Path) -> Result<ConfigFiles, Failure> {
    let files = config_files(dir);
    let client = connect(dir, &files)?;
    let others = addresses(&files)?;
    let number =
        (1..).find(|&number| !config_path(dir, number).exists()).ok_or("no node number is available")?;
    let mut settings = config_file::read_settings(&config_path(dir, 1))?;
    let first_port =
        settings.config.listen_address().and_then(|address| address.rsplit(':').next()?.parse::<u16>().ok());
    let port = first_port
        .and_then(|port| port.checked_add(number - 1))
        .ok_or("node 1 has no port from which to derive the new node's port")?;
    let listen = format!("127.0.0.1:{port}");
    check_ports(std::slice::from_ref(&listen))?;

    let mut policy = client.admin().status().wait()?.policy;
    if std::mem::replace(&mut policy.balance, Balance::Full) != Balance::Full {
        client.admin().set_policy(policy).wait()?;
        crate::output::print_message(
            "the cluster's balance mode is now full, so that the new node receives its share of the replicas\n",
        );
    }

    if settings.config.members.len() == 1 {
        // Once others have joined, a node that bootstrapped the cluster alone must be configured to join as well.
        settings.config.join_at(&[&listen]);
        write(&config_path(dir, 1), &config_file::explain_settings(&settings))?;
    }

    if settings.tls().is_some() {
        settings = settings.with_tls(certs::node_tls(dir, number)?);
    }
    settings.config.join_at(&others);
    settings.config.dir = dir.join(format!("node-{number}"));
    settings.config.listen = Some(listen);
    write(&config_path(dir, number), &config_file::explain_settings(&settings))?;
    Ok([(number, config_path(dir, number))].into())
}

/// Drains a node, and leaves a marker file so that it is not started again.
pub(super) fn drain(dir: &Path, node: u64) -> Result<(), Failure> {
    let files = config_files(dir);
    let client = connect(dir, &files)?;
    let address = client.admin().status().wait()?.node(node).map(|node| node.address.clone());
    crate::admin::placement::drain_node(&client, node)?;
    let own = files.values().zip(addresses(&files)?).find(|(_, listen)| Some(listen) == address.as_ref());
    Ok(own.map_or(Ok(()), |(file, _)| write(&file.with_extension("drained"), ""))?)
}
