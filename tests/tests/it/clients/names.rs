//! Tests a host name that resolves to several addresses, of which the first ones hang. Each command runs with its own
//! `/etc/hosts`.

use crate::docs::containers::in_namespaces;
use crate::fixture::{Process, address, stdout_of, temp_dir};
use floe::transport::{HELLO_LEN, RESPONSE_LEN};
use floe_tests::ports::free_ports;
use std::fs;
use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use tempfile::TempDir;

const MOUNTS: &str =
    "mount --bind hosts /etc/hosts; mount --bind nss /etc/nsswitch.conf; export RESOLV_MULTI=on";

struct HostName {
    dir: TempDir,
    /// The host name and the port.
    name: String,
    /// Listeners on all addresses but the last. They never respond, but the kernel still completes connections to them,
    /// as it does for a stopped process.
    hung: Vec<TcpListener>,
    /// The last address, on which a test can start a node.
    free: String,
}

impl HostName {
    fn new() -> Option<Self> {
        let dir = temp_dir();
        let port = free_ports(1)[0];
        let hosts = String::from_iter((11..15).map(|host| format!("127.0.0.{host} pods\n")));
        fs::write(dir.path().join("hosts"), hosts).unwrap();
        fs::write(dir.path().join("nss"), "hosts: files\n").unwrap();
        // By default `getent` hides IPv4 addresses on a machine that has only a loopback interface. Older versions
        // can't turn that off, but don't filter as long as no address family is named.
        let lookup = "getent --no-addrconfig ahosts pods || getent ahosts pods";
        let listed = in_namespaces(dir.path(), &format!("{MOUNTS}; {lookup}"))?.output().unwrap();
        let lines = str::from_utf8(&listed.stdout).unwrap().lines().filter(|line| line.contains("STREAM"));
        let mut all = Vec::from_iter(lines.map(|line| format!("{}:{port}", line.split(' ').next().unwrap())));
        assert_eq!(all.len(), 4, "{listed:?}");
        let free = all.pop().unwrap();
        let hung = all.iter().map(|address| TcpListener::bind(address).unwrap()).collect();
        Some(Self { dir, name: format!("pods:{port}"), hung, free })
    }

    fn floe(&self, words: &str) -> Command {
        in_namespaces(self.dir.path(), &format!("{MOUNTS}; exec floe {words}")).unwrap()
    }

    fn node(&self, words: &str) -> Process {
        Process::start_node(&mut self.floe(&format!("node --set cores=1 {words}")))
    }

    #[track_caller]
    fn succeeds(&self, words: &str) {
        let output = self.floe(&format!("{words} --endpoints {}", self.name)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn clients_and_joining_nodes_skip_unresponsive_addresses() {
    let Some(pods) = HostName::new() else { return };
    let _first = pods.node(&format!("--dir 1 --new --listen {}", pods.free));
    pods.succeeds("put key value");
    pods.succeeds("status");
    pods.node(&format!("--dir 2 --join {} --listen {}", pods.name, address()));
}

#[test]
fn client_skips_node_that_hangs_after_hello() {
    let Some(mut pods) = HostName::new() else { return };
    let _node = pods.node(&format!("--dir 1 --new --listen {}", pods.free));
    let first = pods.hung.remove(0);
    let node = pods.free.clone();
    std::thread::spawn(move || -> io::Result<u64> {
        let mut client = first.accept()?.0;
        let mut node = TcpStream::connect(node)?;
        io::copy(&mut (&client).take(HELLO_LEN as u64), &mut node)?;
        io::copy(&mut (&node).take(RESPONSE_LEN as u64), &mut client)?;
        io::copy(&mut client, &mut io::sink())
    });
    // The relayed hello identifies the leader, so a write might be sent to the hung connection and end with an unknown
    // outcome. A read is retried elsewhere, so only the read uses the host name.
    stdout_of(&pods.free, &["put", "key", "value"]);
    pods.succeeds("get key");
}

#[test]
fn peers_skip_unresponsive_addresses() {
    let Some(pods) = HostName::new() else { return };
    let first = address();
    let name = &pods.name;
    let members =
        format!("[[members]]\nnode = 1\naddress = {first:?}\n[[members]]\nnode = 2\naddress = {name:?}");
    let _nodes = [(1, &first), (2, &pods.free)].map(|(node, listen)| {
        let settings = format!("dir = \"{node}\"\nnode = {node}\nlisten = {listen:?}\n{members}");
        fs::write(pods.dir.path().join(format!("{node}.toml")), settings).unwrap();
        pods.node(&format!("--config {node}.toml"))
    });
    stdout_of(&first, &["put", "key", "value", "--timeout", "30"]);
}
