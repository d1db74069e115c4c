//! Tests that an application needs no dependency other than `floe`. Apart from that crate, they use the standard
//! library and `tempfile`.

use floe::state_machine::DumpHead;
use floe::state_machine::{
    BadPayload, CommandResult, Dump, Job, JobDone, Pressure, QueryResult, Stage, StateMachine, View,
};
use floe::{
    Bytes, Client, Config, Data, Engine, KeyRange, Mark, Query, ReadError, Row, ScanOptions, Versioned,
    WriteBatch, WriteError,
};
use std::assert_matches;
use std::borrow::Cow;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::thread;

/// Every type that appears in a public signature, field or variant must be nameable.
#[test]
fn every_type_in_the_public_api_can_be_named() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let engine = Engine::open(Config::embedded(dir.path())).expect("nothing is wrong");
    let found: Option<Bytes> = engine.client().get_blocking("none").expect("nothing is wrong");
    let floe::Metrics { request_latency, turn_lengths, .. } = engine.metrics();
    let (_, _): (floe::Histogram<u64>, Vec<floe::metrics::TurnsCounted>) = (request_latency, turn_lengths);
    assert_eq!(
        (found, floe::Driver::Ring.needs()),
        (None::<Bytes>, floe::driver::probe::FOR_RING as &[floe::driver::probe::Need])
    );
    let _ = |error: floe::OpenError| match error {
        floe::OpenError::Start(failure) => {
            let _: floe_core::seam::Failure = failure;
        }
        floe::OpenError::Uring(refusal) => {
            let _: floe::driver::probe::ProbeError = refusal;
        }
        _ => {}
    };
    let _ = |head: DumpHead| {
        let DumpHead { descriptor: floe::Descriptor { epoch, replicas, .. }, membership, .. } = head;
        let place: &floe::ReplicaPlace = &replicas[0];
        let _: (floe::Epoch, floe::Membership) = (epoch, membership);
        let _: (floe::ReplicaId, floe::ReplicaRole) = (place.replica, place.role);
    };
    let _ = |query: Query| {
        let Query::Scan { view, .. } = query else { return };
        let _: Option<floe::ViewId> = view;
    };
}

/// Any type that a client accepts as a key or a value must also work in a batch and in a scan.
#[test]
fn clients_batches_and_scans_accept_the_same_key_and_value_types() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let engine = Engine::open(Config::embedded(dir.path())).expect("nothing is wrong");
    let client = engine.client();
    let text = String::from("text");
    let list = vec![b'l'; 3];
    let number = 7_u64.to_be_bytes();
    let shared = Bytes::from_static(b"shared");
    let cow = Cow::Borrowed(&b"cow"[..]);
    write(&client, &text, &list);
    write(&client, &number, b"array");
    write(&client, &shared, &cow);
    write(&client, &"twice", &&list);
    write_slice(&client, &list, "a slice").expect("nothing is wrong").written().unwrap();
    let end = String::from("u");
    let whole = text.clone();
    let rows = |options| client.scan_blocking(options).expect("nothing is wrong").len();
    assert_eq!((rows(ScanOptions::prefix(&text)), rows(ScanOptions::prefix(whole))), (1, 1));
    assert_eq!((rows(ScanOptions::range(&text, &end)), rows(ScanOptions::range(&number, b"\x01"))), (2, 1));
    let owned = Bytes::from(vec![1; 100]);
    let mut batch = WriteBatch::new();
    let at = owned.as_ptr();
    batch.put(&owned, &number).put(owned, list);
    assert!(batch.keys().all(|key| key.as_ptr() == at), "no copy was made");
}

fn write<K: AsRef<[u8]>, V: AsRef<[u8]>, F, G>(client: &Client, key: &K, value: &V)
where
    for<'a> &'a K: Data<F>,
    for<'a> &'a V: Data<G>,
{
    client.put_blocking(key, value).expect("nothing is wrong");
    let mut batch = WriteBatch::new();
    batch.if_equals(key, value).delete(key).put(key, value);
    let written = client.write_blocking(&batch).expect("nothing is wrong");
    assert_matches!(
        written,
        floe::WriteOutcome::Written { .. },
        "the batch encodes keys and values as the client does"
    );
}

fn write_slice(client: &Client, key: &[u8], value: &str) -> Result<floe::WriteOutcome, WriteError> {
    client.write_blocking(WriteBatch::new().put(&key, &value))
}

/// Two threads stop a shared engine while a third is writing. When `stop` returns in either thread, the directory
/// must be free to open again, and no acknowledged write may be missing.
#[test]
fn concurrent_stops_release_the_directory_and_keep_acknowledged_writes() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let open = || Engine::open(Config::embedded(dir.path()));
    let engine = Arc::new(open().expect("nothing is wrong"));
    let client = engine.client();
    client.put_blocking("before", "it").expect("nothing is wrong");
    let writer = thread::spawn({
        let client = client.clone();
        move || (0_u64..).find_map(|n| client.put_blocking(n.to_be_bytes(), "").err().map(|error| (n, error)))
    });
    let again = Mutex::new(None);
    let stop = || {
        engine.stop();
        let reopen = || open().expect("the directory is free once `stop` returns");
        again.lock().expect("no thread panics").get_or_insert_with(reopen);
    };
    thread::scope(|scope| [scope.spawn(stop), scope.spawn(stop)].map(|_| ()));
    let (written, refused) = writer.join().expect("no thread panics").expect("the writer ends with an error");
    assert_matches!(
        refused,
        WriteError::Stopped | WriteError::Unavailable(_) | WriteError::OutcomeUnknown(_),
        "{refused}"
    );
    engine.stop();
    assert_matches!(client.put_blocking("late", ""), Err(WriteError::Stopped));
    assert_matches!(client.get_blocking("late"), Err(ReadError::Stopped));
    assert!(engine.status().cores.is_empty() && engine.failure().is_none() && engine.notice().is_none());
    assert!(engine.metrics().commits >= written);
    drop(engine);
    let again: Engine =
        again.into_inner().expect("no thread panics").expect("a thread has reopened the node");
    let rows = again.client().scan_blocking(ScanOptions::default()).expect("nothing is wrong");
    assert!(rows.len() as u64 > written, "{} rows are left of {written}", rows.len());
}

/// A stateless state machine that implements the trait's methods, to show that all their types can be named.
struct Nothing;

impl StateMachine for Nothing {
    fn kind_name(&self) -> &'static str {
        "nothing"
    }

    fn check(&self, _: &[u8], _: &KeyRange) -> Result<(), BadPayload> {
        Ok(())
    }

    fn apply(&mut self, _: Mark, _: &[u8], _: &KeyRange) -> CommandResult {
        CommandResult::Written
    }

    fn fetch(&mut self) -> Job {
        Box::new(|| Ok(JobDone::Done))
    }

    fn read(&self, query: &Query, _: &KeyRange) -> QueryResult {
        match query {
            Query::Get { .. } => QueryResult::Value(None),
            Query::Scan { .. } => QueryResult::Rows(Vec::<Row>::new(), false),
        }
    }

    fn read_job(&self, _: &Query, _: &KeyRange) -> Option<Job> {
        None
    }

    fn view(&self) -> Option<Arc<dyn View>> {
        Some(Arc::new(Self))
    }

    fn dump(&self) -> Box<dyn Dump> {
        Box::new(Self)
    }

    fn flush(&mut self, _: &DumpHead) -> Option<Box<dyn Dump>> {
        None
    }

    fn stage(&mut self) -> Box<dyn Stage> {
        Box::new(Self)
    }

    fn pressure(&self) -> Pressure {
        Pressure::None
    }

    fn restore(&mut self, _: &Bytes) -> Result<(), BadPayload> {
        Ok(())
    }

    fn newer(&self) -> Option<DumpHead> {
        None
    }

    fn size_bytes(&self) -> u64 {
        0
    }

    fn state_hash(&self) -> u64 {
        0
    }
}

impl View for Nothing {
    fn get(&self, _: &[u8]) -> Result<Option<Versioned>, String> {
        Ok(None)
    }

    fn read(&self, query: &Query, range: &KeyRange) -> Result<QueryResult, String> {
        Ok(StateMachine::read(self, query, range))
    }
}

impl Stage for Nothing {
    fn take(&mut self, _: Bytes) -> Job {
        Box::new(|| Ok(JobDone::Done))
    }

    fn finish(&mut self, _: &DumpHead) -> Job {
        Box::new(|| Ok(JobDone::Staged(Bytes::new())))
    }
}

impl Dump for Nothing {
    fn write(self: Box<Self>, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn custom_state_machine_needs_only_the_floe_crate() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let machines: floe::MachineFactory = Arc::new(|_shard| Box::new(Nothing));
    let engine = Engine::open_with(Config::embedded(dir.path()), machines).expect("nothing is wrong");
    engine.client().command_blocking("any", b"thing").expect("nothing is wrong").written().unwrap();
    assert_eq!(engine.client().get_blocking("any"), Ok(None));
}
