//! Uses the documented API as an application does, to check its behavior and its type inference. `.ci/names` checks
//! that no documented name disappears.

use bytes::Bytes;
use floe::state_machine::{BadPayload, CommandResult, Dump, QueryResult, StateMachine};
use floe::{
    BATCH_BYTES_MAX, BusyReason, Call, Client, CommandError, Config, ConfigError, ConnectError, Consistency,
    CoreStatus, Driver, Engine, KEY_BYTES_MAX, KeyRange, LsmSettings, MEMBER_CHANGES_MAX, MachineFactory,
    Mark, Member, MemberChange, Metrics, NodeId, NodeStatus, OpenError, Pages, Query, ReadError,
    ReplicaStatus, Row, ScanOptions, Seat, ShardId, StartReport, Store, TransferError, UnknownReason,
    VALUE_BYTES_MAX, Versioned, WalSettings, WriteBatch, WriteError, WriteOutcome,
};
use std::assert_matches;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

/// Every setting, as a program sets it.
fn config(dir: &std::path::Path) -> Config {
    let mut config = Config::embedded(dir);
    config.cluster = 7;
    config.node = NodeId(1);
    config.members = Vec::<Member>::new();
    config.listen = None;
    config.store = Store::Lsm(LsmSettings {
        write_buffer_bytes: 64 << 20,
        cache_bytes: 16 << 20,
        open_files_max: 64,
        background_bytes_per_second: 64 << 20,
    });
    config.driver = Driver::Ring;
    (config.cores, config.shards, config.replication) = (2, 4, 3);
    (config.pin_cores, config.spin_before_park) = (false, Duration::ZERO);
    config.election_timeout_min = Duration::from_millis(150);
    config.election_timeout_max = Duration::from_millis(300);
    config.heartbeat_interval = Duration::from_millis(30);
    (config.quiet_after, config.leases) = (Duration::from_secs(1), true);
    (config.timeout, config.requests_max, config.clients_max) = (Duration::from_secs(10), 1 << 16, 128);
    (config.send_queue_bytes_max, config.flush_log_bytes) = (64 << 20, 4 << 20);
    (config.log_bytes_max, config.log_memory_bytes) = (32 << 20, 512 << 20);
    config.wal = WalSettings {
        segment_bytes_min: 1 << 20,
        segment_bytes_max: 4 << 20,
        frames_in_flight: 4,
        frame_bytes_max: 4 << 20,
        spares: 1,
        bytes_max: 64 << 20,
        queued_bytes_max: 64 << 20,
        stuck_after: None,
    };
    config
}

#[test]
fn application_with_a_complete_config_works() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let checked: Result<(), ConfigError> = config(dir.path()).validate();
    checked.expect("all is within its bounds");
    let opened: Result<Engine, OpenError> = Engine::open(config(dir.path()));
    let engine = opened.expect("nothing is wrong");
    let client: Client =
        engine.client().with_timeout(Duration::from_secs(20)).with_consistency(Consistency::Linearizable);
    write(&client);
    read(&client);
    change(&client);
    let (report, metrics, status): (&StartReport, Metrics, NodeStatus) =
        (engine.start_report(), engine.metrics(), engine.status());
    assert_eq!((report.boot_epoch, report.torn_bytes), (1, 0));
    assert!(metrics.commits > 0 && !metrics.request_latency.is_empty() && !metrics.counters().is_empty());
    assert_eq!(metrics.dumps_installed, 0);
    let (cores, replicas): (&[CoreStatus], &[ReplicaStatus]) = (&status.cores, &status.shards);
    assert!(cores.iter().all(|core| core.runs) && replicas.iter().all(|replica| replica.fault.is_empty()));
    let leaders: BTreeMap<ShardId, Option<NodeId>> = engine.leaders();
    assert_eq!(leaders.len(), 4);
    engine.shutdown();
}

fn write(client: &Client) {
    let put: Call<u64, WriteError> = client.put("ice/floe", "drifts");
    let version: u64 = put.wait().expect("nothing is wrong");
    client.put_blocking("ice/berg", "towers").expect("nothing is wrong");
    let mut batch = WriteBatch::new();
    batch.if_equals("ice/floe", "drifts").if_version("ice/floe", version).if_absent("ice/none");
    batch.put("ice/floe", "melts").delete("ice/berg").delete_range("ice/x", "ice/z");
    assert!(!batch.is_empty() && batch.first_key().is_some() && batch.keys().count() > 0);
    assert_matches!(
        client.write(&batch).wait(),
        Ok(WriteOutcome::Written { version: later }) if later > version
    );
    assert_eq!(client.write_blocking(&batch), Ok(WriteOutcome::ConditionFailed { condition: 0 }));
    client.delete("ice/none").wait().expect("nothing is wrong");
    client.delete_blocking("ice/none").expect("nothing is wrong");
    let long = [1; KEY_BYTES_MAX + 1];
    assert_matches!(
        client.put_blocking(long, "").expect_err("it is too long"),
        WriteError::Invalid(CommandError::KeyTooLong { .. })
    );
    const { assert!(VALUE_BYTES_MAX > 1 << 20 && BATCH_BYTES_MAX >= VALUE_BYTES_MAX && MEMBER_CHANGES_MAX > 1) };
    let spans: Result<WriteOutcome, WriteError> =
        client.write_blocking(WriteBatch::new().put("\u{1}", "").put("\u{7f}", ""));
    assert_matches!(spans, Err(error @ WriteError::SpansShards { .. }) if error.is_surely_not_done());
}

fn read(client: &Client) {
    let value: Result<Option<Bytes>, ReadError> = client.get("ice/floe").wait();
    assert_eq!(value.expect("nothing is wrong").as_deref(), Some(&b"melts"[..]));
    assert_eq!(client.get_blocking("ice/berg"), Ok(None));
    let versioned: Option<Versioned> = client.get_versioned("ice/floe").wait().expect("nothing is wrong");
    assert_eq!(client.get_versioned_blocking("ice/floe"), Ok(versioned));
    for consistency in
        [Consistency::LinearizableLocal, Consistency::ANY_AGE, Consistency::Stale { max: Duration::MAX }]
    {
        let client = client.with_consistency(consistency);
        assert_eq!(
            client.get_blocking("ice/floe").expect("nothing is wrong").as_deref(),
            Some(&b"melts"[..])
        );
    }
    let rows: Vec<Row> = client.scan_blocking(ScanOptions::prefix("ice/")).expect("nothing is wrong");
    assert_eq!(rows.len(), 1);
    let options = ScanOptions { limit: 10, ..ScanOptions::range("a", "z").reverse().limit(5) };
    let mut pages: Pages = client.pages(options);
    let page = pages.next_blocking().expect("there is a row").expect("nothing is wrong");
    assert_eq!((&page[..], pages.next_blocking().is_none()), (&rows[..], true));
}

fn change(client: &Client) {
    let shard: ShardId = client.shard_of("ice/floe");
    let moved: Result<(), TransferError> = client.admin().transfer_leadership(shard, NodeId(1)).wait();
    moved.expect("it leads already");
    let change = MemberChange { node: NodeId(1), to: Seat::Learner };
    client.admin().change_members(shard, &[change], true).wait().expect_err("somebody must vote");
    let nobody: Result<Client, ConnectError> = Client::connect(&["not an address"]);
    assert!(nobody.is_err());
}

/// A key of the program's own: its bytes can be looked at, and a reference to it becomes `Bytes`.
struct Name(&'static str);

impl AsRef<[u8]> for Name {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl From<&Name> for Bytes {
    fn from(name: &Name) -> Self {
        Self::from_static(name.0.as_bytes())
    }
}

fn put_all<K: Into<Bytes>>(batch: &mut WriteBatch, keys: Vec<K>) {
    for key in keys {
        batch.put(key, "");
    }
}

fn delete<'a, K: AsRef<[u8]>>(batch: &mut WriteBatch, key: &'a K) -> ScanOptions
where
    &'a K: Into<Bytes>,
{
    batch.delete(key);
    ScanOptions::prefix(key)
}

#[test]
fn generic_key_types_compile() {
    let (name, mut batch) = (Name("name"), WriteBatch::new());
    batch.put(&name, "").if_absent(&name).delete_range("a", &name);
    assert_eq!(delete(&mut batch, &name), ScanOptions::prefix(&name));
    put_all(&mut batch, vec![String::from("a")]);
    put_all(&mut batch, vec![Bytes::new()]);
    put_all(&mut batch, vec![b"b".as_slice(), &b"c"[..]]);
    batch.put(Vec::new(), vec![]).put(Vec::with_capacity(1), (1..3).collect::<Vec<_>>());
    batch.put(&[1, 2][..], vec![1].into_boxed_slice());
    ["d", "e"].into_iter().fold(&mut batch, WriteBatch::delete);
    let add: for<'a> fn(&'a mut WriteBatch, &'static str, String) -> &'a mut WriteBatch = WriteBatch::put;
    add(&mut batch, "f", String::new());
    let ranges = [("a", "b")].map(|(start, end)| ScanOptions::range(start, end));
    assert_eq!((batch.keys().count(), ranges[0].end.clone()), (14, Bytes::from("b")));
}

/// What callers match on.
#[test]
fn busy_error_is_surely_not_done_and_unknown_outcome_is_not() {
    let busy = WriteError::Busy(BusyReason::WriteBuffer);
    let unknown = WriteError::OutcomeUnknown(UnknownReason::DeadlinePassed);
    assert!(busy.is_surely_not_done() && !unknown.is_surely_not_done());
}

/// The required methods, and no others.
#[derive(Default)]
struct Last(Vec<u8>, u64);

impl StateMachine for Last {
    fn check(&self, _: &[u8], _: &KeyRange) -> Result<(), BadPayload> {
        Ok(())
    }

    fn apply(&mut self, at: Mark, payload: &[u8], _: &KeyRange) -> CommandResult {
        (self.0, self.1) = (payload.to_vec(), at.index);
        CommandResult::Written
    }

    fn read(&self, query: &Query, _: &KeyRange) -> QueryResult {
        let value = Versioned { version: self.1, value: self.0.clone().into() };
        match query {
            Query::Get { key } if key == "last" => QueryResult::Value(Some(value)),
            Query::Get { .. } => QueryResult::Value(None),
            Query::Scan { .. } => QueryResult::Rows(vec![Row { key: "last".into(), value }], false),
        }
    }

    fn dump(&self) -> Box<dyn Dump> {
        Box::new(Picture([&self.1.to_le_bytes()[..], &self.0].concat()))
    }

    fn restore(&mut self, dump: &Bytes) -> Result<(), BadPayload> {
        let (version, last) =
            dump.split_first_chunk().ok_or_else(|| BadPayload::Malformed("short".into()))?;
        (self.0, self.1) = (last.to_vec(), u64::from_le_bytes(*version));
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn state_hash(&self) -> u64 {
        self.1
    }
}

struct Picture(Vec<u8>);

impl Dump for Picture {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0)
    }
}

#[test]
fn state_machine_with_only_the_required_methods_works() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let machines: MachineFactory = Arc::new(|_shard| Box::new(Last::default()));
    for round in 0..2_u8 {
        let engine =
            Engine::open_with(Config::embedded(dir.path()), machines.clone()).expect("nothing is wrong");
        let client = engine.client();
        if round == 1 {
            assert_eq!(client.get_blocking("last").expect("nothing is wrong").as_deref(), Some(&[0][..]));
        }
        client.command_blocking("any", &[round]).expect("nothing is wrong").written().unwrap();
        client.command("any", &[round]).wait().expect("nothing is wrong").written().unwrap();
        engine.shutdown();
    }
}
