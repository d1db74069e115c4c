//! `floe local --add` and `--drain` resize a local cluster that is running in another terminal.

use super::{Files, addresses, admin_of, certs, check_ports, file_of, files_in, write};
use crate::Failure;
use floe::remote::Connector;
use floe::{Balance, Client, config_file};
use std::path::Path;

fn connect(dir: &Path, files: &Files) -> Result<Client, String> {
    let advice = format!("start the cluster first: floe local --dir {}", dir.display());
    if files.is_empty() {
        return Err(format!("{} has no cluster; {advice}", dir.display()));
    }
    let connector =
        admin_of(dir)?.as_ref().map(Connector::with_tls).transpose().map_err(|error| error.to_string())?;
    connector
        .unwrap_or_default()
        .connect_to_administer(&addresses(files)?)
        .map_err(|error| format!("{error}; {advice}"))
}

/// Writes the configuration of a new node, and returns it as the only node to start.
pub(super) fn add(dir: &Path) -> Result<Files, Failure> {
    let files = files_in(dir);
    let client = connect(dir, &files)?;
    let others = addresses(&files)?;
    let number = (1..).find(|&number| !file_of(dir, number).exists()).ok_or("no number is left")?;
    let mut settings = config_file::read_settings(&file_of(dir, 1))?;
    let first_port =
        settings.config.listen_address().and_then(|address| address.rsplit(':').next()?.parse::<u16>().ok());
    let port = first_port
        .and_then(|port| port.checked_add(number - 1))
        .ok_or("node 1 has no port from which to derive the new node's port")?;
    let listen = format!("127.0.0.1:{port}");
    check_ports(std::slice::from_ref(&listen))?;

    let mut policy = client.cluster().wait()?.policy;
    if std::mem::replace(&mut policy.balance, Balance::Full) != Balance::Full {
        client.set_policy(policy).wait()?;
        crate::output::tell(
            "the cluster's balance mode is now full, so that the new node receives its share of the replicas\n",
        );
    }

    if settings.config.members.len() == 1 {
        // Once others have joined, a node that bootstrapped the cluster alone must be configured to join as well.
        settings.config.join_at(&[&listen]);
        write(&file_of(dir, 1), &config_file::explain_settings(&settings))?;
    }

    if settings.tls().is_some() {
        settings = settings.with_tls(certs::of_node(dir, number)?);
    }
    settings.config.join_at(&others);
    settings.config.dir = dir.join(format!("node-{number}"));
    settings.config.listen = Some(listen);
    write(&file_of(dir, number), &config_file::explain_settings(&settings))?;
    Ok([(number, file_of(dir, number))].into())
}

/// Drains a node, and leaves a marker file so that it is not started again.
pub(super) fn drain(dir: &Path, node: u64) -> Result<(), Failure> {
    let files = files_in(dir);
    let client = connect(dir, &files)?;
    let address = client.cluster().wait()?.node(node).map(|node| node.address.clone());
    crate::placement::drain_node(&client, node)?;
    let own = files.values().zip(addresses(&files)?).find(|(_, listen)| Some(listen) == address.as_ref());
    Ok(own.map_or(Ok(()), |(file, _)| write(&file.with_extension("drained"), ""))?)
}
