//! Tests the real engine on real disks and sockets, including with deliberately bad input. Nothing here depends on the
//! machine's speed, and the engine's own deadlines bound all waits.

use crate::fixture::{address, eventually, holds, put_pipelined, side_by_side, start_cluster, temp_dir};
use crate::storage::disk_space::has_tables;
use floe::testing::Cluster;
use floe::transport::{HelloIdentity, HelloResponse, RESPONSE_LEN};
use floe::{
    BusyReason, Client, CommandError, Config, Consistency, Engine, LsmSettings, MemberChange, NodeId,
    OpenError, ReadError, ScanOptions, Seat, ShardId, Store, UnknownReason, WriteBatch, WriteError,
    WriteOutcome,
};
use floe_core::boot_record::BootRecord;
use floe_core::op::{Envelope, OpClass, Response};
use std::assert_matches;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

pub fn small(mut config: Config) -> Config {
    config.wal.segment_bytes_min = 256 << 10;
    config.wal.segment_bytes_max = 1 << 20;
    config.wal.bytes_max = 4 << 20;
    config.flush_log_bytes = 64 << 10;
    config
}

/// Starts a cluster with eight shards, small logs and the default timeout.
fn cluster_on(nodes: u64, cores: u16, store: &str) -> Cluster {
    start_cluster(nodes, |node| {
        let node = node.configure(|config| *config = small(config.clone()));
        node.set("shards", 8).set("cores", cores).set("store.kind", store).set("timeout", "10s")
    })
}

fn cluster(cores: u16) -> Cluster {
    cluster_on(3, cores, "lsm")
}

/// Stops all nodes, and reopens them with this number of cores.
fn restart_all(cluster: &mut Cluster, cores: u16) {
    let nodes = 1..=cluster.addresses().len() as u64;
    for node in nodes.clone() {
        cluster.stop(node);
    }
    for node in nodes {
        cluster.restart_with(node, |builder| builder.set("cores", cores)).unwrap();
    }
}

fn keys(count: u8) -> impl Iterator<Item = Vec<u8>> {
    // The first byte spreads the keys over the shards.
    (0..count).map(|at| vec![at.wrapping_mul(37), b'k', at])
}

fn write_all(client: &Client, value: &[u8]) {
    let puts = Vec::from_iter(keys(64).map(|key| client.put(key, value)));
    for put in puts {
        put.wait().unwrap();
    }
}

/// Like `write_all`, but tolerates leader changes. A write whose outcome is unknown because of one is retried, which is
/// safe here.
fn write_all_with_retries(client: &Client, value: &[u8]) {
    for key in keys(64) {
        let mut tries = 0;
        while let Err(error) = client.put_blocking(&key, value) {
            let unknown = WriteError::OutcomeUnknown(UnknownReason::LeadershipLost);
            assert_eq!(error, unknown, "{key:?}: a write waits for the next leader");
            tries += 1;
            assert!(tries < 100, "{key:?}: {error}, after 100 attempts");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn read_all(client: &Client, value: &[u8]) {
    for key in keys(64) {
        assert_eq!(client.get_blocking(&key).unwrap().as_deref(), Some(value), "{key:?}");
    }
}

#[test]
fn basic_operations_work_through_every_node() {
    let cluster = cluster(1);
    write_all(&cluster.client(1), b"one");
    for engine in cluster.engines() {
        read_all(&engine.client(), b"one");
    }
    let client = cluster.client(2);
    let rows = client.scan_blocking(ScanOptions::default()).unwrap();
    assert_eq!(rows.len(), 64);
    assert!(rows.is_sorted_by_key(|row| row.key.clone()));
    let backwards = client.scan_blocking(ScanOptions::default().reverse().limit(5)).unwrap();
    let last: Vec<_> = rows.iter().rev().take(5).cloned().collect();
    assert_eq!(backwards, last);
    let key = keys(1).next().unwrap();
    let mut batch = WriteBatch::new();
    batch.if_equals(key.clone(), "other").put(key.clone(), "two");
    assert_eq!(client.write_blocking(&batch).unwrap(), WriteOutcome::ConditionFailed { condition: 0 });
    client.delete_blocking(&key).unwrap();
    assert_eq!(client.get_blocking(&key).unwrap(), None);
}

#[test]
fn local_reads_see_every_write_and_are_not_forwarded() {
    let cluster = cluster(2);
    let locals: Vec<_> = cluster
        .engines()
        .map(|engine| engine.client().with_consistency(Consistency::LinearizableLocal))
        .collect();
    write_all(&cluster.client(1), b"zero");
    let forwarded = || cluster.engines().map(|engine| engine.metrics().forwarded).collect::<Vec<_>>();
    for round in 0..5 {
        let value = format!("{round}").into_bytes();
        write_all(&cluster.client(round as u64 % 3 + 1), &value);
        let before = forwarded();
        for client in &locals {
            read_all(client, &value);
        }
        let rows = locals[round % 3].scan_blocking(ScanOptions::default()).unwrap();
        assert!(rows.len() == 64 && rows.iter().all(|row| row.value.value == value), "{rows:?}");
        assert_eq!(forwarded(), before, "each node reads its own replicas");
    }
}

/// With a staleness bound that any healthy replica meets, reads contact no other node. With a bound of zero, they see
/// every write.
#[test]
fn stale_reads_are_local_within_bound_and_fresh_with_zero_bound() {
    let cluster = cluster(2);
    let client = |engine: &Engine, max| engine.client().with_consistency(Consistency::Stale { max });
    write_all(&cluster.client(1), b"first");
    let exact: Vec<_> = cluster.engines().map(|engine| client(engine, Duration::ZERO)).collect();
    let read_fresh = |value: &[u8]| {
        for client in &exact {
            for key in keys(64) {
                // On a busy machine, the leader may not respond within an election timeout.
                let result = eventually(|| {
                    holds(client.get_blocking(&key), |result| !matches!(result, Err(ReadError::TooStale(_))))
                });
                assert_eq!(result.unwrap().as_deref(), Some(value), "{key:?}");
            }
        }
    };
    read_fresh(b"first");
    let minutes: Vec<_> = cluster.engines().map(|engine| client(engine, Duration::from_secs(120))).collect();
    let remote_requests = || {
        let sums = cluster.engines().map(|engine| engine.metrics());
        sums.map(|sum| sum.read_rounds + sum.forwarded).sum::<u64>()
    };
    let before = remote_requests();
    for _ in 0..20 {
        for client in &minutes {
            read_all(client, b"first");
        }
    }
    assert_eq!(remote_requests(), before);
    write_all(&cluster.client(2), b"second");
    read_fresh(b"second");
}

#[test]
fn lease_reads_need_no_round_see_every_write_and_fail_after_shutdown() {
    let mut cluster = cluster(2);
    let client = cluster.client(1);
    write_all(&client, b"first");
    read_all(&client, b"first");
    let led: Vec<_> = {
        let leaders = cluster.engine(1).leaders();
        keys(64).filter(|key| leaders[&client.shard_of(key)] == Some(NodeId(1))).collect()
    };
    let read = |value: &[u8]| {
        for key in &led {
            assert_eq!(client.get_blocking(key).unwrap().as_deref(), Some(value), "{key:?}");
        }
    };
    let began = cluster.engine(1).metrics();
    for _ in 0..50 {
        read(b"first");
    }
    let rounds = cluster.engine(1).metrics().read_rounds - began.read_rounds;
    // Allow a few ReadIndex rounds, because one is needed to confirm a follower that missed a term's first append.
    let most = led.len() as u64;
    assert!(!led.is_empty() && rounds <= most, "{rounds} rounds for {} reads", 50 * led.len());
    for round in 0..20 {
        let value = format!("{round}").into_bytes();
        write_all(&client, &value);
        read(&value);
    }
    cluster.stop(1);
    assert!(led.iter().all(|key| client.get_blocking(key).is_err()), "reads must fail after the shutdown");
}

#[test]
fn restart_with_different_core_count_loses_no_rows() {
    let mut cluster = cluster(1);
    for (round, cores) in (1..).zip([3, 2, 2, 1]) {
        write_all(&cluster.client(1), &[round; 200]);
        restart_all(&mut cluster, cores);
        read_all(&cluster.client(u64::from(round) % 3 + 1), &[round; 200]);
    }
}

/// Retries a membership change until no earlier change is in progress, and until the leader has heard from any learner
/// that is to be promoted and that learner has caught up.
fn change_members(client: &Client, shard: ShardId, changes: &[MemberChange]) {
    for _ in 0..600 {
        match client.admin().change_members(shard, changes, false).wait() {
            Ok(()) => return,
            Err(WriteError::Busy(BusyReason::MemberChange)) => {}
            Err(WriteError::Unavailable(why))
                if why.contains("caught up") || why.contains("promote it later") => {}
            Err(error) => panic!("{shard}, {changes:?}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    panic!("{shard}: {changes:?} was never accepted");
}

#[test]
fn moved_replicas_keep_their_rows_and_survive_restart() {
    side_by_side(["memory", "lsm"], check_replica_moves);
}

fn check_replica_moves(store: &str) {
    let mut cluster = cluster_on(4, 1, store);
    let client = cluster.client(1);
    write_all(&client, b"before");
    // With 4 nodes and 3 replicas, exactly one node has no replica of a given shard. Move one replica to that node.
    for shard in (1..=8).map(ShardId) {
        let of_founder = |at: u64| NodeId((shard.0 - 1 + at) % 4 + 1);
        let seat = |node, to| MemberChange { node, to };
        change_members(&client, shard, &[seat(of_founder(3), Seat::Learner)]);
        let swap = [seat(of_founder(3), Seat::Voter), seat(of_founder(1), Seat::Vacant)];
        change_members(&client, shard, &swap);
    }
    write_all_with_retries(&client, b"after");
    for engine in cluster.engines() {
        read_all(&engine.client(), b"after");
    }
    restart_all(&mut cluster, 2);
    read_all(&cluster.client(4), b"after");
    write_all(&cluster.client(2), b"again");
    read_all(&cluster.client(3), b"again");
}

#[test]
fn leader_sends_snapshot_without_flushing_its_memtable() {
    let cluster = start_cluster(4, |node| node.configure(|config| config.flush_log_bytes = 2 << 20));
    let client = cluster.client(1);
    let begun = Instant::now();
    let buffered = || [1, 2, 3].map(|node| cluster.engine(node).metrics().write_buffer_bytes);
    let wait_for = |what: &str, is_done: &dyn Fn() -> bool| {
        while !is_done() {
            assert!(begun.elapsed() < Duration::from_secs(60), "{what}: {:?}", buffered());
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    let rows = [("flushed", vec![7; 3 << 20]), ("in memory", vec![8; 100 << 10])];
    client.put_blocking(rows[0].0, &rows[0].1).unwrap();
    wait_for("flushes", &|| {
        (1..=3).all(|node| has_tables(&cluster.dir(node).join("store"))) && buffered() == [0; 3]
    });
    client.put_blocking(rows[1].0, &rows[1].1).unwrap();
    wait_for("memtables", &|| !buffered().contains(&0));

    change_members(&client, ShardId(1), &[MemberChange { node: NodeId(4), to: Seat::Learner }]);
    wait_for("the transfer", &|| cluster.engine(4).metrics().dumps_installed > 0);
    let local = cluster.client(4).with_consistency(Consistency::LinearizableLocal);
    for (key, value) in rows.iter() {
        assert!(local.get_blocking(key).unwrap().unwrap() == value, "{key}");
    }
    assert!(!buffered().contains(&0), "the leader has flushed");
}

#[test]
fn installing_large_snapshot_stays_within_write_buffer() {
    let settings = LsmSettings { write_buffer_bytes: 4 << 20, ..LsmSettings::default() };
    let cluster = start_cluster(4, |node| node.configure(|config| config.store = Store::Lsm(settings)));
    let client = cluster.client(1);
    let key = |at: u32| format!("{at:03}").into_bytes();
    let value = vec![7; 64 << 10];
    for at in 0..320 {
        while let Err(error) = client.put_blocking(key(at), &value) {
            assert_eq!(error, WriteError::Busy(BusyReason::WriteBuffer), "{at}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    // Nodes 1 to 3 have the only shard.
    change_members(&client, ShardId(1), &[MemberChange { node: NodeId(4), to: Seat::Learner }]);
    let begun = Instant::now();
    let mut buffered_max = 0;
    while cluster.engine(4).metrics().dumps_installed == 0 {
        buffered_max = buffered_max.max(cluster.engine(4).metrics().write_buffer_bytes);
        assert!(begun.elapsed() < Duration::from_secs(60), "no snapshot came");
        std::thread::sleep(Duration::from_millis(1));
    }
    buffered_max = buffered_max.max(cluster.engine(4).metrics().write_buffer_bytes);
    assert!(buffered_max <= settings.write_buffer_bytes, "{buffered_max} bytes were buffered");
    let local = cluster.client(4).with_consistency(Consistency::LinearizableLocal);
    for at in 0..320 {
        assert_eq!(local.get_blocking(key(at)).unwrap().unwrap(), value, "{at}");
    }
    // The full snapshot was made only for the learner, so no node may keep a snapshot file that contains rows.
    let holds_rows = |node| {
        let snapshots = std::fs::read_dir(cluster.dir(node).join("dump")).into_iter().flatten();
        snapshots
            .flatten()
            .any(|snapshot| snapshot.metadata().is_ok_and(|metadata| metadata.len() > 64 << 10))
    };
    while (1..=4).any(holds_rows) {
        assert!(begun.elapsed() < Duration::from_secs(60), "a whole snapshot stays");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn flushed_rows_serve_reads_and_conditions_before_and_after_restart() {
    let dir = temp_dir();
    let mut config = small(Config::embedded(dir.path()));
    config.store = Store::Lsm(LsmSettings { write_buffer_bytes: 1 << 20, ..LsmSettings::default() });
    let mut engine = Engine::open(config.clone()).unwrap();
    let key = |at: u32| format!("key-{at:05}").into_bytes();
    let versions = put_pipelined(&engine.client(), (0..3000).map(|at| (key(at), [at as u8; 700])));
    for round in 0..2 {
        let client = engine.client();
        let stale = client.with_consistency(Consistency::ANY_AGE);
        for at in (0..3000).step_by(173) {
            let found = client.get_versioned_blocking(key(at)).unwrap().unwrap();
            assert_eq!((found.version, &found.value[..]), (versions[at as usize], &[at as u8; 700][..]));
            assert_eq!(stale.get_blocking(key(at)).unwrap().unwrap(), found.value);
            let moved =
                WriteBatch::new().if_version(key(at), found.version + 1).put(key(at), "wrong").clone();
            assert_eq!(
                client.write_blocking(&moved).unwrap(),
                WriteOutcome::ConditionFailed { condition: 0 }
            );
        }
        let rows = client.scan_blocking(ScanOptions::default()).unwrap();
        assert_eq!(rows.len(), 3000, "round {round}");
        engine.shutdown();
        assert!(
            dir.path().join("store").read_dir().unwrap().count() >= 1,
            "2 MiB don't fit in half of 1 MiB"
        );
        engine = Engine::open(config.clone()).unwrap();
    }
    let client = engine.client();
    client.write_blocking(WriteBatch::new().delete_range(key(100), key(2900))).unwrap().written().unwrap();
    assert_eq!(client.scan_blocking(ScanOptions::default()).unwrap().len(), 200);
}

#[test]
fn random_bytes_on_node_port_do_not_disrupt_cluster() {
    let cluster = cluster(1);
    let mut random = floe_checker::random::Random::new(0xBAD);
    let mut awaiting_response = Vec::new();
    for at in 0..40 {
        let mut socket = TcpStream::connect(cluster.address(at % 3 + 1)).unwrap();
        let bytes: Vec<u8> = (0..random.below(300)).map(|_| random.below(256) as u8).collect();
        socket.write_all(&bytes).unwrap();
        if at % 4 == 0 {
            // This client goes silent but stays connected, which must not block others.
            std::mem::forget(socket);
        } else if at % 4 == 1 {
            awaiting_response.push(socket);
        }
    }
    for mut socket in awaiting_response {
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let _ = socket.read(&mut [0; 64]);
    }
    write_all(&cluster.client(3), b"still here");
    read_all(&cluster.client(1), b"still here");
}

/// Connects as core 0 of the node that owns this data directory to node 3, and checks that the hello is accepted.
fn connect_as(dir: &Path, to: &str) -> TcpStream {
    let record = BootRecord::decode(&std::fs::read(dir.join("node.floe")).unwrap()).unwrap();
    let BootRecord { cluster, node, store_uuid, boot_epoch, .. } = record;
    let hello = HelloIdentity { cluster, node, store_uuid, boot_epoch, cores: 1 }.hello(0, 0);
    let hello = floe::transport::Hello { has_postscript: true, target: NodeId(3), ..hello };
    let mut socket = TcpStream::connect(to).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut reply = [0; RESPONSE_LEN];
    for part in [&hello.encode()[..], &hello.postscript()] {
        socket.write_all(part).unwrap();
        socket.read_exact(&mut reply).unwrap();
    }
    let reply = HelloResponse::parse(&reply).unwrap();
    assert_matches!(reply, HelloResponse::Accepted(_));
    socket
}

#[test]
fn truncated_peer_frame_closes_only_its_connection() {
    let mut cluster = cluster(1);
    write_all(&cluster.client(3), b"before");
    let first = cluster.dir(1);
    // The test connects in node 1's place. If that node were running, it would reconnect and replace the connection.
    cluster.stop(1);
    let messages = vec![Envelope::Response { id: u64::MAX, class: OpClass::Shard, response: Response::Done }];
    let frame = Envelope::encode(messages).concat();
    let mut fastest = Duration::MAX;
    for cut in (1..frame.len()).step_by(3) {
        let mut socket = connect_as(&first, cluster.address(3));
        let begun = Instant::now();
        socket.write_all(&frame).unwrap();
        socket.write_all(&frame[..cut]).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        let mut rest = Vec::new();
        let end = socket.read_to_end(&mut rest).map_err(|error| error.kind());
        assert_matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset), "cut at {cut}: still open, {end:?}");
        fastest = fastest.min(begun.elapsed());
    }
    let silent = 5 * Config::embedded("").election_timeout_max;
    assert!(
        fastest < silent,
        "closed because they ended, not because they were silent for {silent:?}: {fastest:?}"
    );
    assert!(cluster.engines().all(|engine| engine.status().cores.iter().all(|core| core.runs)));
    write_all_with_retries(&cluster.client(3), b"after");
    read_all(&cluster.client(2), b"after");
}

#[test]
fn node_of_another_cluster_cannot_form_quorum() {
    let mut cluster = start_cluster(3, |node| node.set("timeout", "10s"));
    let dir = temp_dir();
    cluster.client(1).put_blocking("founded", "v").unwrap();
    for node in 1..=3 {
        cluster.stop(node);
    }
    let stranger = Engine::builder(dir.path()).founders(3, (1..).zip(cluster.addresses())).set("cluster", 2);
    let stranger = stranger.open().unwrap();
    cluster.restart(1).unwrap();
    // Wait for ten election timeouts. If node 1 accepted the stranger, they would form a quorum and elect leaders.
    let until = Instant::now() + 10 * Config::embedded("").election_timeout_max;
    while Instant::now() < until {
        for node in [cluster.engine(1), &stranger] {
            let leaders = node.leaders();
            assert!(leaders.values().all(Option::is_none), "no quorum: {leaders:?}");
            assert_eq!(node.metrics().frames_received, 0, "no frame of another cluster may be accepted");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let alone = cluster.client(1).with_timeout(Duration::from_millis(300)).put_blocking("k", "v");
    assert_matches!(alone, Err(WriteError::TimedOut), "no quorum with a stranger: {alone:?}");
    cluster.restart(2).unwrap();
    cluster.client(1).put_blocking("k", "v").unwrap();
    assert_eq!(cluster.client(2).get_blocking("k").unwrap().as_deref(), Some(&b"v"[..]));
    drop(stranger);
}

#[test]
fn directory_with_other_cluster_node_or_shard_count_is_rejected() {
    let dir = temp_dir();
    Engine::open(small(Config::embedded(dir.path()))).unwrap().shutdown();
    let other = Engine::open(Config { cluster: 7, ..small(Config::embedded(dir.path())) }).err().unwrap();
    assert!(other.to_string().contains("belongs to cluster 1, not 7"), "{other}");
    let other =
        Engine::open(Config { node: NodeId(9), ..small(Config::embedded(dir.path())) }).err().unwrap();
    assert!(other.to_string().contains("belongs to node 1, not 9"), "{other}");
    let more = Config { shards: 2, ..small(Config::embedded(dir.path())) };
    let other = Engine::open(more).err().unwrap();
    assert!(other.to_string().contains("founded with members n1, 1 shards, 1 replicas"), "{other}");
    Engine::open(small(Config::embedded(dir.path()))).unwrap().shutdown();
}

#[test]
fn changed_member_list_is_rejected_but_changed_addresses_are_accepted() {
    let mut cluster = cluster(1);
    write_all(&cluster.client(1), b"founded");
    for node in 1..=3 {
        cluster.stop(node);
    }
    let mut open_among =
        |nodes| cluster.restart_with(2, |node| node.founders(2, (1..=nodes).map(|node| (node, address()))));
    for nodes in [2, 4] {
        let error = open_among(nodes).unwrap_err().to_string();
        assert!(
            error.contains("founded with members n1 n2 n3") && error.contains("Restore the old values"),
            "{error}"
        );
    }
    open_among(3).unwrap();
}

#[test]
fn directory_with_sstables_but_no_wal_is_rejected_and_left_intact() {
    let dir = temp_dir();
    let mut config = small(Config::embedded(dir.path()));
    config.store = Store::Lsm(LsmSettings { write_buffer_bytes: 1 << 20, ..LsmSettings::default() });
    let engine = Engine::open(config.clone()).unwrap();
    put_pipelined(&engine.client(), (0..2000_u32).map(|at| (at.to_be_bytes(), [1; 700])));
    engine.shutdown();
    let trees = || dir.path().join("store").read_dir().unwrap().count();
    let before = trees();
    assert!(before > 0, "1.4 MB don't fit in half of 1 MiB");
    std::fs::remove_file(dir.path().join("node.floe")).unwrap();
    std::fs::remove_dir_all(dir.path().join("wal")).unwrap();
    // This directory does not exist if all snapshots were in the WAL.
    _ = std::fs::remove_dir_all(dir.path().join("dump"));
    for _ in 0..2 {
        let error =
            Engine::open(config.clone()).expect_err("a node without its WAL must not open").to_string();
        assert!(error.contains("node.floe is missing but `store` is there"), "{error}");
        assert_eq!(trees(), before, "nothing is removed");
    }
}

#[test]
fn second_open_of_directory_fails_and_names_owning_process() {
    let dir = temp_dir();
    let engine = Engine::open(small(Config::embedded(dir.path()))).unwrap();
    let second = Engine::open(small(Config::embedded(dir.path()))).err().unwrap();
    assert_matches!(&second, OpenError::Locked { .. }, "{second}");
    assert!(second.to_string().contains(&format!("process {}", std::process::id())), "{second}");
    engine.client().put_blocking("k", "v").unwrap();
}

#[test]
fn invalid_sizes_are_rejected_and_maximum_sizes_survive_restart() {
    let dir = temp_dir();
    let engine = Engine::open(small(Config::embedded(dir.path()))).unwrap();
    let client = engine.client();
    let invalid = |outcome: Result<u64, WriteError>| match outcome {
        Err(WriteError::Invalid(error)) => error,
        other => panic!("{other:?}"),
    };
    assert_eq!(invalid(client.put_blocking("", "v")), CommandError::EmptyKey);
    assert_eq!(invalid(client.put_blocking([1; 16_385], "v")), CommandError::KeyTooLong(16_385));
    let big = vec![1; (8 << 20) + 1];
    assert_eq!(invalid(client.put_blocking("k", &big)), CommandError::ValueTooLong(big.len()));
    assert_eq!(client.get_blocking(""), Err(ReadError::Invalid(CommandError::EmptyKey)));
    let empty = client.write_blocking(&WriteBatch::new());
    assert_eq!(empty, Err(WriteError::Invalid(CommandError::EmptyBatch)));
    // The largest allowed key and value are accepted, and survive a restart.
    let key = vec![7; 16_384];
    let value = vec![9; 8 << 20];
    client.put_blocking(&key, &value).unwrap();
    engine.shutdown();
    let engine = Engine::open(small(Config::embedded(dir.path()))).unwrap();
    assert_eq!(engine.client().get_blocking(&key).unwrap().as_deref(), Some(&value[..]));
}
