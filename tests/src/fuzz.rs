//! The fuzz targets. They cover the parsers of input that comes from a disk, the network or a user.
//!
//! The `fuzz/` crate runs these functions under libFuzzer. An ordinary test also runs them on randomly mutated
//! copies of each target's examples.
//!
//! For any input, a parser must not panic, and must not allocate memory merely because a length field asks for it.
//! If it accepts the input, then encoding the result and parsing it again must give the same value.
//!
//! Most targets fix up the input's checksums first. Otherwise nearly all mutations would be rejected at the
//! checksum, and the code behind it would not be tested. That code matters because a checksum does not protect
//! against a buggy writer.

pub mod backup_manifest;
mod control;
pub mod csv;
pub mod cursor;
pub mod peers;
pub mod table_manifest;
pub mod transaction;

use bytes::Bytes;
use floe::cli::rows::{Format, Shape, line};
use floe::transport::{HELLO_LEN, Hello};
use floe::{Config, NodeId, ShardId, WriteBatch, config_file};
use floe_checker::history::{History, Model};
use floe_core::boot_record::{BootRecord, BootstrapStage, Founding, StreamSet};
use floe_core::op::Envelope;
use floe_core::op::Op;
use floe_core::placement::recovery::{RecoveryRequest, StoredPlan};
use floe_core::protocol::codec;
use floe_core::protocol::codec::{Info, check_body, decode, decode_info, encode_info, parse_client_header};
use floe_core::protocol::control::{ControlMessage, ControlRequest};
use floe_raft::{Entry, EntryKind, HardState, Mark, ReplicaId};
use floe_shard::ownership::{MergeRequest, RecoveryOrder};
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::request::{Consistency, Query};
use floe_shard::transaction::{Access, Reads, Span};
use floe_shard::{
    COMMAND_HEAD_BYTES, Descriptor, DumpHead, KeyRange, LeaderRequest, MemoryStore, Results, Route, Stamp,
    StateMachine, encode_snapshot_with, open_snapshot_with, pre_split, split_head,
};
use floe_wal::record::{Item, RECORD_HEAD, encode_item, item_len, parse_item};
use floe_wal::{Record, ShardState};
use rkyv::util::AlignedVec;
use std::time::Duration;

/// A fuzz target.
pub struct Target {
    /// The name to use in `cargo fuzz run NAME`.
    pub name: &'static str,
    /// Parses the input, and panics if a property is violated.
    pub run: fn(&[u8]),
    /// Returns valid inputs, which serve as seeds for mutation.
    pub examples: fn() -> Vec<Vec<u8>>,
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    Target { name: "frame", run: frame, examples: frames },
    Target { name: "hello", run: hello, examples: || vec![Hello::of_client(7).encode().to_vec()] },
    Target { name: "wal_record", run: wal_record, examples: wal_records },
    Target {
        name: "boot_record",
        run: boot_record,
        examples: || vec![example_boot_record().encode().to_vec()],
    },
    Target {
        name: "dump",
        run: snapshot,
        examples: || vec![example_snapshot(), example_descriptor().encode().to_vec()],
    },
    Target { name: "table_manifest", run: table_manifest::run, examples: table_manifest::examples },
    Target { name: "peers", run: peers::run, examples: peers::examples },
    Target { name: "transaction", run: transaction::run, examples: transaction::examples },
    Target { name: "csv", run: csv::run, examples: csv::examples },
    Target { name: "cursor", run: cursor::run, examples: cursor::examples },
    Target { name: "command", run: command, examples: commands },
    Target { name: "settings", run: settings, examples: all_settings },
    Target { name: "rows", run: rows, examples: all_rows },
    Target { name: "backup_manifest", run: backup_manifest::run, examples: backup_manifest::examples },
    Target { name: "history", run: history, examples: histories },
];

fn aligned(bytes: &[u8]) -> Bytes {
    let mut buffer = AlignedVec::<16>::with_capacity(bytes.len());
    buffer.extend_from_slice(bytes);
    Bytes::from_owner(buffer)
}

/// Fuzzes a network frame, which is a header followed by a body. Both checksums are fixed up.
pub fn frame(bytes: &[u8]) {
    let Some((header, body)) = bytes.split_first_chunk::<{ codec::HEADER_LEN }>() else { return };
    let _ = parse_client_header(header);
    let mut header = *header;
    header[16..20].copy_from_slice(&codec::checksum(body).to_le_bytes());
    let crc = codec::checksum(&header[..28]);
    header[28..].copy_from_slice(&crc.to_le_bytes());
    if let Ok((head, _)) = parse_client_header(&header) {
        let _ = check_body(&head, body);
    }

    // Try the body as each kind of frame, whatever the header says.
    let body = aligned(body);
    if let Ok(batch) = decode(body.clone()) {
        let again = codec::encode_batch(&batch).parts.concat();
        let again = decode(aligned(&again[codec::HEADER_LEN..])).expect("what was encoded can be decoded");
        assert_eq!(again, batch, "a batch does not round-trip");
    }
    for message in codec::decode_client_batch(body.clone()).map_or(Vec::new(), |batch| batch.messages) {
        if let codec::ClientMessage::Request { request, payload, .. } = message {
            assert!(
                request.shard() != ShardId::META && payload.end <= body.len(),
                "{request:?} at {payload:?}"
            );
        }
    }
    if let Ok(message) = ControlMessage::decode(&body) {
        let again = message.encode().expect("it came in a frame");
        assert_eq!(
            ControlMessage::decode(&aligned(&again[codec::HEADER_LEN..])),
            Ok(message),
            "a message does not round-trip"
        );
    }
    if let Ok(info) = decode_info(&body) {
        let again = encode_info(&info).expect("it came in a frame");
        assert_eq!(
            decode_info(&aligned(&again[codec::HEADER_LEN..])),
            Ok(info),
            "an info does not round-trip"
        );
    }
}

fn frames() -> Vec<Vec<u8>> {
    let request = |id, request| Envelope::Request { id, remaining_ns: 1_000_000, op: request };
    let put = floe_shard::encode_put(1, b"key", b"value").expect("a small put");
    let query =
        Query::Scan { start: "a".into(), end: "b".into(), limit: 3, bytes_max: 9, reverse: true, view: None };
    let consistency = Consistency::Stale { max: Duration::from_secs(3) };
    let read = Op::Read { shard: ShardId(2), range_epoch: 1, query, consistency };
    let messages = vec![request(1, Op::Write { shard: ShardId(1), command: put }), request(2, read)];
    let infos = [Info::ForgetStore { node: 3 }, Info::Forgotten { refusal: "it is a member".into() }];
    let infos = infos.iter().map(|info| encode_info(info).expect("it is small"));
    infos
        .chain([Envelope::encode(messages).concat(), short_rows(), short_client_rows()])
        .chain(control_frames())
        .chain(control::examples())
        .collect()
}

fn short_rows() -> Vec<u8> {
    use floe_raft::{Body, Message};
    let id = floe_raft::ReplicaId::new(1).expect("it isn't 0");
    let stamp = Default::default();
    let append =
        Body::Append { prev: Mark::new(2, 9), commit: 8, held_by_all: 7, entries: Vec::new(), stamp };
    let bodies =
        [append, Body::AppendAccepted { matched: 9, stamp: Default::default() }].into_iter().cycle().take(12);
    let messages = bodies.map(|body| PeerMessage::Raft {
        shard: ShardId(1),
        epoch: Default::default(),
        message: Message { from: id, to: id, term: 2, body },
    });
    codec::encode_for_peer(&PeerBatch { messages: messages.collect(), ..PeerBatch::default() }).parts.concat()
}

fn short_client_rows() -> Vec<u8> {
    let shard = ShardId(1);
    let get = codec::PlainRequest::Get { shard, range_epoch: 2, consistency: Consistency::Linearizable };
    let mut frames = codec::PlainFrames::default();
    frames.request(1, 1_000_000, get, b"key");
    frames.request(2, 1_000_000, codec::PlainRequest::Write { shard }, b"command");
    frames.written(3, 9);
    frames.value(4, Some((9, b"value")));
    frames.value(5, None);
    let spans = vec![(Span::Key("key".into()), Access::Read)];
    let reads = Reads { reader: Some(7), spans, accepts_unlocked: true, ..Reads::default() };
    let op = Op::Leader(Route { shard, range_epoch: 2 }, LeaderRequest::ReadMany(reads.into()).into());
    let (get, key) = codec::UnlockedGet::of(&op).expect("it reads one key");
    frames.unlocked_get(6, 1_000_000, get, key);
    frames.unlocked_value(7, Some((9, b"value")), 1_000_000);
    frames.finish().concat()
}

fn control_frames() -> [Vec<u8>; 2] {
    let mut plan = StoredPlan::default();
    plan.orders.push((1, 2, RecoveryOrder::CreateEmpty(example_descriptor().encode())));
    let request = ControlRequest::Recover(RecoveryRequest::Store(plan.into()));
    let absorb = LeaderRequest::Merge(MergeRequest::Absorb(example_snapshot().into()));
    let op = Op::Leader(Route { shard: ShardId(1), range_epoch: 2 }, absorb.into());
    [
        ControlMessage::Request { id: 1, remaining_ns: 2, request }.encode().expect("it is small"),
        Envelope::encode(vec![Envelope::Request { id: 1, remaining_ns: 2, op }]).concat(),
    ]
}

/// Fuzzes the hello, which is the first message that each end of a connection sends.
pub fn hello(bytes: &[u8]) {
    let Some(bytes) = bytes.first_chunk::<HELLO_LEN>() else { return };
    if let Ok(hello) = Hello::parse(bytes) {
        assert_eq!(Hello::parse(&hello.encode()), Ok(hello), "a hello does not round-trip");
    }
}

/// Fuzzes a WAL record, after fixing up its length and checksum. With a seed of 0, the checksum is the plain CRC.
pub fn wal_record(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    bytes.resize(bytes.len().max(RECORD_HEAD).next_multiple_of(8), 0);
    let len = u32::try_from(bytes.len()).expect("an input is short");
    bytes[8..12].copy_from_slice(&len.to_le_bytes());
    let crc = codec::checksum(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());

    match parse_item(&bytes, 0) {
        Err(_) | Ok((Item::Skipped, ..)) => {}
        // The writer never produces a record with no entries, so it need not round-trip.
        Ok((Item::Record(Record::Entries { entries, .. }), ..)) if entries.is_empty() => {}
        Ok((item, _, read)) => {
            assert_eq!(read, bytes.len());
            let mut again = vec![0; item_len(&item)];
            encode_item(&item, 0, &mut again);
            let (back, ..) = parse_item(&again, 0).expect("what was encoded can be parsed");
            assert_eq!(back, item, "a record does not round-trip");
        }
    }
}

fn wal_records() -> Vec<Vec<u8>> {
    let shard = ShardId(3);
    let replica = ReplicaId::new(4).expect("it isn't 0");
    let entry = |index| Entry {
        mark: Mark::new(2, index),
        kind: EntryKind::Command,
        version: 1,
        data: Bytes::from_static(b"0123456789"),
    };
    let hard_state = HardState { term: 2, vote: Some(replica), commit: 6 };
    let state = ShardState {
        shard,
        replica,
        home_epoch: 1,
        descriptor: example_descriptor().encode(),
        hard_state,
        flushed: Mark::new(1, 4),
        generation: 2,
        entries: vec![entry(5), entry(6)],
        lowest_replica: 4,
    };
    let part = floe_wal::record::ResetPart {
        state,
        snapshot: example_snapshot().into(),
        id: 1,
        part: 0,
        last: true,
    };
    let mark = Mark::new(2, 9);
    let descriptor = example_descriptor().encode();
    let records = [
        Record::Entries { shard, replica, entries: vec![entry(7), entry(8)] },
        Record::HardState { shard, replica, state: hard_state },
        Record::TruncatePrefix { shard, replica, flushed: mark, generation: 3 },
        Record::SnapshotInstall { shard, replica, mark, generation: 4, descriptor, keep_suffix: true },
        Record::ShardTombstone { shard, lowest_replica: 9 },
        Record::Promise { largest_ns: 5 },
    ];
    let items = records.map(Item::Record).into_iter().chain([Item::Reset(Box::new(part)), Item::Seal]);
    let encoded = items.map(|item| {
        let mut bytes = vec![0; item_len(&item)];
        encode_item(&item, 0, &mut bytes);
        bytes
    });
    encoded.collect()
}

/// Fuzzes the boot record, the file that identifies the node that owns a data directory.
pub fn boot_record(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    let _ = BootRecord::decode(&bytes);
    if let Some(body) = bytes.len().checked_sub(4) {
        let crc = codec::checksum(&bytes[..body]);
        bytes[body..].copy_from_slice(&crc.to_le_bytes());
    }
    if let Ok(record) = BootRecord::decode(&bytes) {
        assert_eq!(BootRecord::decode(&record.encode()), Ok(record), "a boot record does not round-trip");
    }
}

fn example_boot_record() -> BootRecord {
    let sets = vec![StreamSet { first: 1, cores: 2 }, StreamSet { first: 3, cores: 1 }];
    BootRecord {
        cluster: 1,
        node: NodeId(2),
        store_uuid: 3,
        boot_epoch: 4,
        settled: true,
        knew_splits: true,
        may_roll_back: true,
        has_frames: true,
        has_progress: true,
        id_cores: 8,
        founding: Founding { members: vec![NodeId(2)], shards: 2, replication: 1, boundaries: vec![vec![7]] },
        stage: BootstrapStage::Bootstrapped,
        sets,
    }
}

/// Fuzzes a snapshot and a shard descriptor. The snapshot's checksum is not fixed up, because this target checks
/// that every change to a snapshot is detected.
pub fn snapshot(bytes: &[u8]) {
    if let Ok((head, results, body)) = open_snapshot_with(&Bytes::copy_from_slice(bytes)) {
        assert_eq!(
            encode_snapshot_with(&head, &results.encode(), &body),
            bytes,
            "a changed snapshot was accepted"
        );
    }
    if let Ok(descriptor) = Descriptor::decode(bytes) {
        assert_eq!(
            Descriptor::decode(&descriptor.encode()),
            Ok(descriptor),
            "a descriptor does not round-trip"
        );
    }
}

fn example_descriptor() -> Descriptor {
    pre_split(&[NodeId(1), NodeId(2), NodeId(3)], 2, 3).remove(1)
}

fn example_snapshot() -> Vec<u8> {
    let descriptor = example_descriptor();
    let membership = descriptor.membership();
    let head = DumpHead { shard: descriptor.shard, mark: Mark::new(3, 9), descriptor, membership };
    let mut results = Results::default();
    results.note(
        Stamp { handle: 1, number: 3, lowest_open: 2 },
        &floe_shard::ShardResponse::Written { version: 8 },
    );
    encode_snapshot_with(&head, &results.encode(), &Bytes::from_static(b"any body"))
}

/// Fuzzes a command of the built-in state machine, as it is sent by a client or stored in the Raft log.
pub fn command(bytes: &[u8]) {
    let bytes = aligned(bytes);
    if let Some((_, payload)) = split_head(&bytes) {
        let mut store = MemoryStore::new();
        let all = KeyRange::all();
        let _ =
            (store.check(payload, &all), store.span(payload), store.apply(Mark::new(1, 2), payload, &all));
    }
}

fn commands() -> Vec<Vec<u8>> {
    let mut batch = WriteBatch::new();
    batch.if_equals("k", "v").if_absent("n").if_version("w", 9);
    batch.put("a", "value").delete("b").delete_range("c", "d");
    let bytes = floe_shard::encode(&batch, 1).expect("a small batch");
    assert!(bytes.len() > COMMAND_HEAD_BYTES);
    vec![
        bytes.to_vec(),
        floe_shard::encode(batch.add("c", 7).add("b", -1), 1).expect("a small batch").to_vec(),
    ]
}

/// Fuzzes a node's configuration file.
pub fn settings(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let Ok(config) = config_file::parse(text) else { return };
    let _ = config.validate();
    let again = config_file::parse(&config_file::explain(&config)).expect("what is printed can be read");
    assert_eq!(format!("{again:?}"), format!("{config:?}"), "printing changed a setting");
}

fn all_settings() -> Vec<Vec<u8>> {
    let mut other: Config = config_file::defaults();
    other.cluster = u128::MAX;
    other.quiet_after = Duration::MAX;
    other.wal.stuck_after = Some(Duration::from_millis(700));
    [config_file::defaults(), other].map(|config| config_file::explain(&config).into_bytes()).into()
}

/// Fuzzes one line of an import file, as both TSV and NDJSON.
pub fn rows(bytes: &[u8]) {
    for (format, key, value) in [(Format::Tsv, "1", "2"), (Format::Ndjson, "key", "value")] {
        for value in [Some(value), None] {
            let key = key.to_owned();
            let value = value.map(str::to_owned);
            let shape = Shape { format, key, value, escaped: true };
            let Ok((key, value)) = shape.row(bytes) else { continue };
            let written = line(format, &key, &value);
            let body = written.strip_suffix('\n').expect("a line has an end");
            let shape =
                Shape { value: Some(["2", "value"][usize::from(format == Format::Ndjson)].into()), ..shape };
            assert_eq!(shape.row(body.as_bytes()), Ok((key, value)), "a row does not round-trip");
        }
    }
}

fn all_rows() -> Vec<Vec<u8>> {
    let all_bytes: Vec<u8> = (0..=255).collect();
    let of = |format| [line(format, b"key", b"a value"), line(format, &all_bytes, b"\t\\")];
    [Format::Tsv, Format::Ndjson].into_iter().flat_map(of).map(|line| line.trim_end().into()).collect()
}

/// Fuzzes the linearizability checker's parser of EDN and JSON histories.
pub fn history(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    for model in [Model::Register, Model::Map] {
        if let Ok(history) = History::read(text, model) {
            let _ = history.summary();
        }
    }
}

fn histories() -> Vec<Vec<u8>> {
    [
        "{:process 0, :type :invoke, :f :write, :value 3}\n{:process 0, :type :ok, :f :write, :value 3}\n\
         {:process 1, :type :invoke, :f :read, :value nil}\n{:process 1, :type :ok, :f :read, :value 3}\n",
        "[{:process 0 :type :invoke :f :cas :value [0 3]} {:process 0 :type :info :f :cas :value [0 3]}]",
        "{\"process\": 0, \"type\": \"invoke\", \"f\": \"put\", \"key\": \"a\", \"value\": \"x\"}\n\
         {\"process\": 0, \"type\": \"ok\", \"f\": \"put\", \"key\": \"a\", \"value\": \"x\"}\n",
        "#_ {:a #{1 2}} ;; a comment\n[]",
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}
