//! Tests mutual TLS on real nodes. Every server and certificate here is created by the test that uses it.

mod commands;
mod prefixes;
mod rejections;
mod revocations;
mod roles;
mod rollout;
mod secrets;

use crate::fixture::{
    GUARD, address, await_settled, drain, drivers, eventually, holds, small, temp_dir, verify_and_overwrite,
};
use floe::cli::authority::{Authority, DAY_S};
use floe::remote::Connector;
use floe::tls::{Certificate, Holder};
use floe::{Client, Config, Consistency, Engine, Member, NodeId, ScanOptions, Settings, Tls};
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

const YEAR_S: i64 = 365 * DAY_S;

/// A certificate authority in a temporary directory, which also holds the nodes' data directories.
pub struct Ca {
    authority: Authority,
    dir: TempDir,
}

impl Ca {
    pub fn new() -> Self {
        let dir = temp_dir();
        Self { authority: Authority::create(&dir.path().join("certs"), 2 * YEAR_S).unwrap(), dir }
    }

    fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn node(&self, node: u64) -> Tls {
        self.authority.issue(&Holder::Node(NodeId(node)), &["127.0.0.1".into()], YEAR_S).unwrap()
    }

    pub fn client(&self, name: &str, role: Option<&str>) -> Tls {
        let holder = Holder::Client { name: name.into(), role: role.map(Into::into) };
        self.authority.issue(&holder, &[], YEAR_S).unwrap()
    }

    fn revoke(&self, files: &Tls) {
        self.authority.revoke(&[self.authority.serial_of(&files.cert).unwrap()]).unwrap();
    }

    /// Returns the settings for each of `nodes` founders of a new cluster.
    fn settings(&self, nodes: u64) -> Vec<Settings> {
        let members =
            Vec::from_iter((1..=nodes).map(|node| Member { node: NodeId(node), address: address() }));
        let of = |&Member { node, .. }: &Member| {
            let config = Config::member(self.dir().join(node.to_string()), node, members.clone());
            with_long_elections(Config { shards: 4, ..config }).tls(self.node(node.0))
        };
        members.iter().map(of).collect()
    }

    fn cluster(&self, nodes: u64) -> Vec<Engine> {
        self.settings(nodes).into_iter().map(|settings| Engine::open_tuned(settings).unwrap()).collect()
    }
}

/// Lengthens the election timeouts, so that load from other tests does not cause elections.
fn with_long_elections(config: Config) -> Config {
    let election_timeout_min = Duration::from_secs(1);
    let election_timeout_max = Duration::from_secs(2);
    small(Config { election_timeout_min, election_timeout_max, ..config })
}

fn connect(engine: &Engine, files: &Tls) -> Client {
    Client::connect_with(&[engine.address().unwrap()], files).unwrap().with_timeout(GUARD)
}

#[test]
fn values_of_all_sizes_pass_over_tls_with_every_driver() {
    let ca = Ca::new();
    let mut all = ca.settings(3);
    all[0].config.cores = 2;
    for (settings, driver) in all.iter_mut().zip(drivers()) {
        settings.set("driver", driver).unwrap();
    }
    let engines = Vec::from_iter(all.into_iter().map(|settings| Engine::open_tuned(settings).unwrap()));
    let client = connect(&engines[0], &ca.client("app", None)).exactly_once();
    let value = |len: usize| Vec::from_iter((0..len).map(|at| (at % 251) as u8));
    let lens = [0, 1, 16 << 10, (64 << 10) + 1, 1_000_000, 8 << 20];
    let key = |at: usize| [(at * 50) as u8];
    let calls = Vec::from_iter(lens.iter().enumerate().map(|(at, &len)| client.put(key(at), value(len))));
    for call in calls {
        call.wait().unwrap();
    }
    for engine in &engines {
        let local = engine.client().with_consistency(Consistency::LinearizableLocal);
        assert!((0..lens.len()).all(|at| local.get_blocking(key(at)).unwrap().unwrap() == value(lens[at])));
    }
    let rows = client.scan_blocking(ScanOptions::default()).unwrap();
    assert!(rows.iter().map(|row| row.value.value.to_vec()).eq(lens.map(value)));
}

#[test]
fn node_joins_only_under_the_id_in_its_certificate() {
    let ca = Ca::new();
    let founder = Config { listen: Some(address()), shards: 4, ..Config::embedded(ca.dir().join("1")) };
    let first = Engine::open_tuned(small(founder).tls(ca.node(1))).unwrap();
    let client = connect(&first, &ca.client("app", None)).exactly_once();
    verify_and_overwrite(&client, 0);
    let join = |name: &str, files: Tls| {
        let config = Config::joining(ca.dir().join(name), address(), &[first.address().unwrap()]);
        Engine::open_tuned(small(config).tls(files)).map_err(|error| error.to_string())
    };
    let early = join("2", ca.node(3)).err().unwrap();
    assert!(early.contains("the next node gets number 2") && early.contains("`floe cert node 2`"), "{early}");
    assert_eq!(
        client.admin().status().wait().unwrap().nodes.len(),
        1,
        "the rejected node must not be registered"
    );
    let second = join("2", ca.node(2)).unwrap();
    let third = join("3", ca.node(3)).unwrap();
    await_settled(&client, 3);
    verify_and_overwrite(&second.client().with_consistency(Consistency::LinearizableLocal).exactly_once(), 1);
    drop(third);
    assert!(join("3", ca.node(4)).err().unwrap().contains("belongs to node 4, but this is node 3"));
    let _again = (join("3", ca.node(3)).unwrap(), join("4", ca.node(4)).unwrap());
    drain(&client, second);
    assert!(join("5", ca.node(2)).err().unwrap().contains("the next node gets number 5"));
    verify_and_overwrite(&client, 2);
}

#[test]
fn certificates_can_be_renewed_while_nodes_and_clients_run() {
    let ca = Ca::new();
    let settings = ca.settings(2);
    let app = ca.client("app", None);
    let open = |at: usize| Engine::open_tuned(settings[at].clone()).unwrap();
    let first = open(0);
    let second = open(1);
    let client = connect(&first, &app);
    let connector = Connector::with_tls(&app).unwrap();
    verify_and_overwrite(&client, 0);
    let serial_of = |files: &Tls| ca.authority.serial_of(&files.cert).unwrap();
    let old = [&settings[0].tls().unwrap(), &settings[1].tls().unwrap(), &app].map(serial_of);
    ca.client("app", None);
    for (engine, files) in [(&first, ca.node(1)), (&second, ca.node(2))] {
        let new = Certificate::read(&files.cert).unwrap().remove(0);
        let reported =
            eventually(|| holds(engine.tls_status().unwrap(), |status| status.serial == new.serial));
        assert_eq!(reported.expires_at, new.expires_at);
    }
    verify_and_overwrite(&client, 1);
    // From here on, only the new certificates are accepted, and a majority needs both nodes.
    ca.authority.revoke(&old).unwrap();
    drop(second);
    let _second = open(1);
    verify_and_overwrite(&client.exactly_once(), 2);
    let reported = connector.ask_tls(first.address().unwrap(), GUARD).unwrap().unwrap();
    let own = first.tls_status().unwrap();
    assert_eq!(reported, own);
}
