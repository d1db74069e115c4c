//! Tests custom state machines on real nodes, through `floe::machine`, `Client::execute` and `Client::query`.

use crate::fixture::{
    GUARD, NamedCounters, address, await_settled, await_that, client_of, side_by_side, small, temp_dir,
};
use floe::machine::Machines;
use floe::transport::{Hello, RESPONSE_LEN};
use floe::{
    Bytes, Client, Consistency, Engine, EngineBuilder, ReadError, ScanOptions, ShardId, VALUE_BYTES_MAX,
    WriteError,
};
use floe_core::op::{Envelope, Op, Response};
use floe_core::protocol::codec;
use floe_core::protocol::codec::HEADER_LEN;
use floe_shard::{CommandHead, Stamp};
use std::assert_matches;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Configures a node in `dir` that snapshots a shard after 64 KiB of commands.
fn node(dir: &Path, has_files: bool) -> EngineBuilder {
    let machines = Machines::new(|_| NamedCounters::default()).with_splits();
    let machines = if has_files { machines.with_files(dir.join("tally")) } else { machines };
    let builder = Engine::builder(dir).state_machine(machines.build()).set("shards", 1).set("cores", 1);
    builder.configure(|config| {
        *config = small(config.clone());
        config.flush_log_bytes = 64 << 10;
        config.log_bytes_max = 128 << 10;
    })
}

/// Opens one of three founders. `at` is its zero-based index.
fn founder(dir: &Path, addresses: &[String; 3], at: usize, has_files: bool) -> Engine {
    node(&dir.join(at.to_string()), has_files).founders(at as u64 + 1, (1..).zip(addresses)).open().unwrap()
}

fn add(client: &Client, name: &str) -> Bytes {
    client.exactly_once().execute_blocking(name, name).unwrap().reply
}

/// Increments the counter `commands` times, with commands of 16 KiB.
fn fill_log(client: &Client, name: &str, commands: u32) {
    let client = client.exactly_once();
    let command = format!("{name} {}", "x".repeat(16 << 10));
    for _ in 0..commands {
        client.execute_blocking(name, &command).unwrap();
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn commands_and_queries_work_through_every_node_and_follow_splits() {
    let dir = temp_dir();
    let addresses = [address(), address(), address()];
    let nodes = [0, 1, 2].map(|at| founder(dir.path(), &addresses, at, false));
    await_settled(&nodes[0].client(), 3);
    let clients = Vec::from_iter(nodes.iter().flat_map(|node| [node.client(), client_of(node)]));
    let mut versions = Vec::new();
    for (count, client) in (1..).zip(&clients) {
        let executed = client.execute_blocking("z", "z").unwrap();
        assert_eq!(executed.reply, count.to_string());
        versions.push(executed.version);
        for consistency in [Consistency::Linearizable, Consistency::LinearizableLocal] {
            let reads =
                clients.iter().map(|client| client.with_consistency(consistency).query_blocking("z", ""));
            for read in reads {
                assert_eq!(read.unwrap(), count.to_string());
            }
        }
    }
    assert!(versions.is_sorted_by(|one, next| one < next), "{versions:?}");
    assert!(nodes.iter().filter(|node| node.metrics().forwarded > 0).count() >= 2);

    add(&clients[0], "a");
    clients[0].split_blocking("m").unwrap();
    // The remote clients still have the route from before the split.
    for client in &clients {
        assert_eq!(client.query_blocking("z", "all").unwrap(), "z 6\n");
        assert_eq!(client.query_blocking("a", "all").unwrap(), "a 1\n");
        assert_eq!(client.execute_blocking("a", "z"), Err(WriteError::Rerouted));
    }
    assert_eq!(add(&clients[5], "z"), "7");

    let [alone, others @ ..] = nodes;
    let local = alone.client().with_consistency(Consistency::LinearizableLocal);
    assert_eq!(local.query_blocking("z", "").unwrap(), "7");
    drop(others);
    let impatient = alone.client().with_timeout(Duration::from_millis(200));
    await_that("without a majority, linearizable queries end", || impatient.query_blocking("z", "").is_err());
    assert_eq!(alone.client().with_consistency(Consistency::ANY_AGE).query_blocking("z", "").unwrap(), "7");
}

#[test]
fn machine_errors_and_oversized_replies_fail_only_that_call() {
    let dir = temp_dir();
    let engine = node(dir.path(), false).listen(address()).open().unwrap();
    for client in [engine.client(), client_of(&engine), client_of(&engine).exactly_once()] {
        let is_refused =
            |read: ReadError, why: &str| matches!(read, ReadError::Refused(reason) if reason.contains(why));
        assert_eq!(client.execute_blocking("a", "a bad"), Err(WriteError::Refused("a bad command".into())));
        assert!(is_refused(client.query_blocking("a", "x").unwrap_err(), "invalid digit"));
        assert!(is_refused(client.get_blocking("a").unwrap_err(), "no rows"));
        assert!(is_refused(client.scan_blocking(ScanOptions::default()).unwrap_err(), "no rows"));

        assert_eq!(client.execute_blocking("a", "a 8192").unwrap().reply.len(), 8192);
        for command in ["a 8193", "a 30000000"] {
            let error = client.execute_blocking("a", command).unwrap_err();
            assert_matches!(error, WriteError::ReplyTooLong { .. }, "{error}");
            assert!(!error.is_surely_not_done() && !error.is_retryable());
        }
        assert_eq!(client.query_blocking("a", VALUE_BYTES_MAX.to_string()).unwrap().len(), VALUE_BYTES_MAX);
        assert!(is_refused(client.query_blocking("a", "30000000").unwrap_err(), "over the limit"));
        assert_matches!(client.query_blocking("a", vec![0; VALUE_BYTES_MAX + 1]), Err(ReadError::Invalid(_)));
    }
    assert_eq!(engine.client().query_blocking("a", "").unwrap(), "9");
}

#[test]
fn built_in_store_rejects_custom_queries() {
    let dir = temp_dir();
    let engine =
        Engine::builder(dir.path()).listen(address()).configure(|config| *config = small(config.clone()));
    let engine = engine.open().unwrap();
    engine.client().put_blocking("a", "1").unwrap();
    for client in [engine.client(), client_of(&engine)] {
        // The get makes the core publish a view, from which other threads then serve reads.
        client.get_blocking("a").unwrap();
        let refusal = ReadError::Refused("the state machine answers no queries".into());
        assert_eq!(client.query_blocking("a", "b"), Err(refusal));
    }
}

/// Sends the same exactly-once command on every call, like a client that retries after a lost response.
fn send_duplicate(engine: &Engine) -> Response {
    let stamp = Some(Stamp { handle: 7, number: u64::MAX / 2, lowest_open: u64::MAX / 2 });
    let command = CommandHead { range_epoch: 1, wants_reply: true, stamp }.join(b"once");
    let request = Op::Write { shard: ShardId(1), command };
    let remaining_ns = GUARD.as_nanos() as u64;
    let messages = vec![Envelope::Request { id: 1, remaining_ns, op: request }];
    let mut stream = std::net::TcpStream::connect(engine.address().unwrap()).unwrap();
    stream.write_all(&Hello::of_client(0).encode()).unwrap();
    stream.read_exact(&mut [0; RESPONSE_LEN]).unwrap();
    stream.write_all(&Envelope::encode(messages).concat()).unwrap();
    let mut header = [0; HEADER_LEN];
    let mut body = rkyv::util::AlignedVec::<16>::new();
    stream.read_exact(&mut header).unwrap();
    body.resize(codec::parse_header(&header).unwrap().body_len(), 0);
    stream.read_exact(&mut body).unwrap();
    match codec::decode_client_batch(Bytes::from_owner(body)).unwrap().messages.remove(0).into_envelope() {
        Some(Envelope::Response { response: answer, .. }) => answer,
        other => panic!("{other:?}"),
    }
}

#[test]
fn duplicate_command_returns_first_reply_even_after_snapshot_and_restart() {
    side_by_side([false, true], |has_files| {
        let dir = temp_dir();
        let open = || node(dir.path(), has_files).listen(address()).open().unwrap();
        let engine = open();
        assert_eq!(client_of(&engine).exactly_once().execute_blocking("a", "a slow").unwrap().reply, "1");
        let first = send_duplicate(&engine);
        assert_matches!(&first, Response::Value(Some(reply)) if reply.value == "1");
        assert_eq!(add(&engine.client(), "once"), "2");
        assert_eq!(send_duplicate(&engine), first);
        fill_log(&engine.client(), "b", 20);
        await_that("the shard is saved", || engine.status().shards[0].flushed > 10);
        drop(engine);
        let engine = open();
        assert_eq!(engine.client().query_blocking("a", "all").unwrap(), "a 1\nb 20\nonce 2\n");
        assert_eq!(send_duplicate(&engine), first);
    });
}

#[test]
fn follower_state_from_snapshot_survives_split_and_restart() {
    side_by_side([false, true], |has_files| {
        let dir = temp_dir();
        let addresses = [address(), address(), address()];
        let open = |at| founder(dir.path(), &addresses, at, has_files);
        let [first, second, third] = [0, 1, 2].map(open);
        await_settled(&first.client(), 3);
        let read = |engine: &Engine, key: &str| {
            engine
                .client()
                .with_consistency(Consistency::LinearizableLocal)
                .query_blocking(key, "all")
                .unwrap()
        };
        fill_log(&first.client(), "a", 10);
        await_that("the follower has a state of its own", || third.status().shards[0].flushed > 3);
        drop(third);
        fill_log(&first.client(), "z", 60);
        let third = open(2);
        assert_eq!(read(&third, "a"), "a 10\nz 60\n");
        await_that("a snapshot is installed", || third.metrics().dumps_installed > 0);
        if has_files {
            await_that("the replaced files are deleted", || {
                entries(&dir.path().join("2/tally/1")).len() == 1
            });
        }
        first.client().split_blocking("m").unwrap();
        assert_eq!(add(&third.client(), "z"), "61");
        drop((first, second, third));
        for engine in &[0, 1, 2].map(open) {
            assert_eq!([read(engine, "a"), read(engine, "z")], ["a 10\n", "z 61\n"]);
        }
    });
}

#[test]
fn machine_with_files_reads_from_disk_and_old_flushes_are_deleted() {
    let dir = temp_dir();
    let open = || node(dir.path(), true).open();
    let shard_dir = dir.path().join("tally/1");
    let leftover = shard_dir.join("0-0");
    std::fs::create_dir_all(&leftover).unwrap();
    let engine = open().unwrap();
    let client = engine.client();
    assert_eq!(
        client.query_blocking("a", "flushed"),
        Err(ReadError::Unavailable("nothing is flushed".into()))
    );
    assert_eq!([(); 2].map(|()| client.execute_blocking("a", "a cold").unwrap().reply), ["1", "2"]);
    fill_log(&client, "b", 30);
    await_that("a flush is read", || {
        client.query_blocking("a", "flushed").is_ok_and(|reply| reply.starts_with(b"a 2"))
    });
    await_that(
        "one flush and `CURRENT` are left",
        || matches!(&entries(&shard_dir)[..], [history] if *history != leftover && entries(history).len() == 2),
    );
    drop(engine);

    let history = entries(&shard_dir).into_iter().find(|history| history.join("CURRENT").exists()).unwrap();
    std::fs::write(history.join("CURRENT"), "corrupt").unwrap();
    let error = open().map(drop).unwrap_err().to_string();
    assert!(error.contains(&format!("{}: CURRENT", history.display())), "{error}");
}

/// A flush becomes the current one before the WAL has its record, so a crash in between leaves the files ahead of the
/// WAL. The test simulates this by preventing the snapshot from being saved.
#[test]
fn commands_are_not_reapplied_to_files_that_are_ahead_of_the_wal() {
    let dir = temp_dir();
    let open = || node(dir.path(), true).listen(address()).open().unwrap();
    let engine = open();
    fill_log(&engine.client(), "a", 5);
    await_that("the shard is saved", || engine.status().shards[0].flushed > 3);
    let saved = engine.status().shards[0].flushed;
    let hidden = dir.path().join("hidden");
    std::fs::create_dir(&hidden).unwrap();
    let first = send_duplicate(&engine);
    fill_log(&engine.client(), "a", 10);
    let flushed = || engine.client().query_blocking("a", "flushed");
    await_that("the files have the command", || flushed().is_ok_and(|reply| reply.ends_with(b"once 1\n")));
    assert_eq!(engine.status().shards[0].flushed, saved);
    drop(engine);
    std::fs::rename(hidden.join("dump"), dir.path().join("dump")).unwrap();
    std::fs::remove_dir(hidden).unwrap();

    let engine = open();
    assert_eq!(engine.client().query_blocking("a", "all").unwrap(), "a 15\nonce 1\n");
    assert_eq!(send_duplicate(&engine), first);
}
