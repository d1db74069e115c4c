//! Tests three node processes under load whose disks lose power, individually or all at once, or become full.

use crate::faults::loop_disk::{LoopDisk, with_mounts};
use crate::faults::process_faults::{TABLES, await_agreement};
use crate::fixture::{GUARD, Processes, await_that, client_at, side_by_side};

use floe::{BusyReason, Client, Consistency, ScanOptions, WriteError};
use floe_checker::random::Random;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const NODES: usize = 3;
const WRITERS: u64 = 4;
/// The number of writes that each writer has in flight.
const BURST: u64 = 24;
const DEADLINE: Duration = Duration::from_secs(2);
/// Settings for in-memory state, which is snapshotted whenever a shard's Raft log has about ten commands.
const SNAPSHOTS: &str = "flush_log_bytes = \"16 KiB\"\n";
const SMALL_LOG: &str =
    "[wal]\nsegment_bytes_min = \"256 KiB\"\nsegment_bytes_max = \"1 MiB\"\nbytes_max = \"8 MiB\"\n";

/// Starts each node on its own disk.
fn start_on_disks(dir: &Path, disk_mib: u64, settings: &str) -> ([LoopDisk; NODES], Processes) {
    let disks = [1, 2, 3].map(|node| LoopDisk::create(&dir.join(format!("disk-{node}")), disk_mib).unwrap());
    let mut cluster = Processes::prepare(dir, NODES, "");
    for (node, disk) in (1..).zip(&disks) {
        cluster[node].data = disk.path().join("node");
        cluster[node].log_filter = "info";
        cluster.configure(node, &format!("shards = 4\n{settings}{SMALL_LOG}"));
        cluster[node].start();
    }
    (disks, cluster)
}

/// Cuts the power of all `victims` before any of them can react, and restarts them after the time `outage`.
fn black_out(cluster: &mut Processes, disks: &[LoopDisk], victims: &[usize], outage: Duration) {
    for &node in victims.iter() {
        disks[node - 1].cut_power();
    }
    thread::sleep(outage);
    for &node in victims {
        // A node that is still running has seen its disk fail, and acknowledges no more writes.
        cluster[node].kill();
        disks[node - 1].restore();
    }
    for &node in victims.iter() {
        cluster[node].start();
    }
}

/// Checks each node's own copy of the rows. Once all replicas agree, each node is read while the others are paused.
fn check_each_node(cluster: &Processes, ledger: &WriteLedger) {
    await_agreement(&cluster.addresses());
    for node in 1..=NODES {
        let others = || (1..=NODES).filter(|other| *other != node);
        for other in others() {
            cluster[other].signal("STOP");
        }
        let client = client_at(&cluster[node].address).with_consistency(Consistency::ANY_AGE);
        let rows = client.scan_blocking(ScanOptions::default()).unwrap();
        ledger.check(node, rows.iter().map(|row| (&row.key[..], &row.value.value[..])));
        for other in others() {
            cluster[other].signal("CONT");
        }
    }
}

/// The record of all writes. Each key is written only once, so that a write with an unknown outcome cannot hide the
/// loss of another.
#[derive(Default)]
struct WriteLedger {
    attempted: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    unknown: AtomicU64,
    busy: AtomicU64,
}

/// The first byte spreads the keys over the shards.
fn key_of(number: u64) -> Vec<u8> {
    [&[number.wrapping_mul(37) as u8][..], &number.to_be_bytes()].concat()
}

/// Each value is unique, and their lengths vary.
fn value_of(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(1 + (number % 100) as usize)
}

fn count(what: &AtomicU64) {
    what.fetch_add(1, Ordering::Relaxed);
}

impl WriteLedger {
    fn write_some(&self, client: &Client) {
        let first = self.attempted.fetch_add(BURST, Ordering::SeqCst);
        let numbers = first..first + BURST;
        let calls: Vec<_> =
            numbers.clone().map(|number| client.put(key_of(number), value_of(number))).collect();
        for (number, call) in numbers.zip(calls) {
            match call.wait() {
                Ok(_) => {
                    self.acknowledged.lock().unwrap().insert(number);
                }
                Err(WriteError::OutcomeUnknown(_)) => count(&self.unknown),
                Err(WriteError::Busy(BusyReason::DiskFull)) => count(&self.busy),
                Err(error) => assert!(error.is_surely_not_done(), "{error}"),
            }
        }
    }

    fn check<'a>(&self, at: usize, rows: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        let attempted = self.attempted.load(Ordering::SeqCst);
        let mut held = BTreeSet::new();
        for (key, value) in rows {
            let number = u64::from_be_bytes(key[1..].try_into().unwrap());
            assert!(
                number < attempted && key == key_of(number),
                "node {at} holds {key:?}, which nobody wrote"
            );
            assert!(value == value_of(number), "node {at} holds another value of {number}: {value:?}");
            held.insert(number);
        }
        let acknowledged = self.acknowledged.lock().unwrap();
        let lost: Vec<_> = acknowledged.difference(&held).collect();
        assert!(lost.is_empty(), "node {at} lost {} of {}: {lost:?}", lost.len(), acknowledged.len());
    }

    fn acknowledged(&self) -> usize {
        self.acknowledged.lock().unwrap().len()
    }
}

/// Runs `faults` while background threads write.
fn under_load(client: &Client, ledger: &WriteLedger, faults: impl FnOnce()) {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..WRITERS {
            scope.spawn(|| {
                while !done.load(Ordering::Acquire) {
                    ledger.write_some(client);
                    thread::sleep(Duration::from_millis(2));
                }
            });
        }
        let outcome = catch_unwind(AssertUnwindSafe(faults));
        done.store(true, Ordering::Release);
        outcome.unwrap_or_else(|panic| resume_unwind(panic));
    });
}

/// Cuts the power `cuts` times under load, alternating between one node and all nodes. After each cut, every node must
/// have all acknowledged writes.
fn cut_power(dir: &Path, settings: &str, cuts: u64) {
    let (disks, mut cluster) = start_on_disks(dir, 256, settings);
    let seed = std::env::var("FLOE_SEED")
        .map_or_else(|_| u64::from(std::process::id()), |seed| seed.parse().unwrap());
    println!("FLOE_SEED={seed}");
    let mut random = Random::new(seed);
    let client = cluster.client().with_timeout(DEADLINE);
    let ledger = WriteLedger::default();
    for cut in 0..cuts {
        let one = [1 + random.below(NODES as u64) as usize];
        let victims: &[usize] = if cut % 2 == 0 { &one } else { &[1, 2, 3] };
        let before = ledger.acknowledged();
        under_load(&client, &ledger, || {
            // Nodes serve before they have bootstrapped or elected leaders, which takes a while on a busy machine.
            await_that("a write is acknowledged", || ledger.acknowledged() > before);
            thread::sleep(Duration::from_millis(random.between(150, 500)));
            black_out(&mut cluster, &disks, victims, Duration::from_millis(random.below(40)));
            thread::sleep(Duration::from_millis(200));
        });
        check_each_node(&cluster, &ledger);
    }
    let kept = ledger.acknowledged();
    let unknown = ledger.unknown.into_inner();
    println!("{cuts} power cuts: {kept} acknowledged writes on every node, {unknown} unknown");
}

#[test]
fn acknowledged_writes_survive_power_cuts() {
    side_by_side([(TABLES, 4), (SNAPSHOTS, 2)], |(settings, cuts)| {
        with_mounts(move |dir| cut_power(dir, settings, cuts));
    });
}

#[test]
#[ignore = "some minutes long: cargo test -p floe-tests --test it -- --ignored --nocapture many_power_cuts"]
fn acknowledged_writes_survive_many_power_cuts() {
    with_mounts(|dir| {
        cut_power(&dir.join("tables"), TABLES, 50);
        cut_power(&dir.join("memory"), SNAPSHOTS, 50);
    });
}

/// Fills the rest of a disk with one file, and returns its path.
fn fill(disk: &LoopDisk) -> PathBuf {
    let ballast = disk.path().join("ballast");
    let error = std::fs::write(&ballast, vec![7; 64 << 20]).expect_err("64 MiB don't fit");
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull, "{error}");
    ballast
}

#[test]
fn full_disks_reject_writes_lose_nothing_and_recover() {
    with_mounts(|dir| {
        let (disks, mut cluster) = start_on_disks(dir, 64, TABLES);
        let client = cluster.client().with_timeout(DEADLINE);
        let ledger = WriteLedger::default();
        ledger.write_some(&client);
        let ballast: Vec<_> = disks.iter().map(fill).collect();
        write_until(&client, &ledger, "no write was rejected for a full disk", || {
            ledger.busy.load(Ordering::Relaxed) > 0
        });
        let kept = *ledger.acknowledged.lock().unwrap().first().unwrap();
        assert_eq!(client.get_blocking(key_of(kept)).unwrap().as_deref(), Some(&value_of(kept)[..]));
        for file in &ballast {
            std::fs::remove_file(file).unwrap();
        }
        let before = ledger.acknowledged();
        write_until(&client, &ledger, "writes do not resume", || ledger.acknowledged() > before + 500);
        check_each_node(&cluster, &ledger);
        black_out(&mut cluster, &disks, &[1, 2, 3], Duration::ZERO);
        check_each_node(&cluster, &ledger);
    });
}

fn write_until(client: &Client, ledger: &WriteLedger, failure: &str, condition: impl Fn() -> bool) {
    let until = Instant::now() + GUARD;
    while !condition() {
        assert!(Instant::now() < until, "{failure}");
        ledger.write_some(client);
        thread::sleep(Duration::from_millis(5));
    }
}
