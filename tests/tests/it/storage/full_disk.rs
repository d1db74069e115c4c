//! Tests disks that are full or read-only, using small file systems that are filled deliberately.

use crate::fixture::{
    GUARD, Process, await_settled, client_at, drivers, eventually, floe, holds, http, on_driver, temp_dir,
    wal_snapshots,
};
use crate::node::engine::small;
use floe::{BusyReason, Config, Engine, Member, NodeId, WriteBatch, WriteError};
use floe_checker::random::Random;
use floe_tests::ports::free_ports;
use std::assert_matches;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};
use tempfile::TempDir;

/// A separate tmpfs that a test can fill or make read-only. Mounting it requires root.
pub struct Mount(TempDir);

impl Mount {
    pub fn new(bytes: u64) -> Option<Self> {
        let mount = Self(temp_dir());
        let size = format!("size={bytes}");
        if run("mount", &["-t", "tmpfs", "-o", &size, "floe-test", mount.path()]) {
            return Some(mount);
        }
        let required = std::env::var("CI").is_ok_and(|ci| ci == "true");
        assert!(!required, "can't mount a file system, which CI must be able to");
        eprintln!("skipped: mounting a small file system needs root");
        None
    }

    pub fn path(&self) -> &str {
        self.0.path().to_str().unwrap()
    }

    /// Fills the remaining space with one file, and returns its path. The write is expected to fail partway.
    pub fn fill(&self) -> PathBuf {
        let filler = self.0.path().join("filler");
        let _ = fs::write(&filler, vec![0; 64 << 20]);
        filler
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        run("umount", &["-l", self.path()]);
    }
}

fn run(program: &str, arguments: &[&str]) -> bool {
    Command::new(program).args(arguments).status().is_ok_and(|status| status.success())
}

/// Frees a filler's space immediately. Removing the file is not enough, because a child process that another test is
/// starting may still have a copy of its descriptor.
fn free(filler: &Path) {
    fs::write(filler, "").unwrap();
    fs::remove_file(filler).unwrap();
}

#[test]
fn full_disk_rejects_writes_but_serves_reads_until_space_is_freed() {
    let Some(mount) = Mount::new(6 << 20) else { return };
    let engine = Engine::open(small(Config::embedded(mount.path()))).unwrap();
    let client = engine.client().with_timeout(Duration::from_secs(5));
    client.put_blocking("first", "value").unwrap();
    let filler = mount.fill();
    let mut is_refused = false;
    for at in 0..4_000_u32 {
        match client.put_blocking(at.to_be_bytes(), vec![1; 4096]) {
            // A write has an unknown outcome if it was already in the log when the space unexpectedly ran out.
            Ok(_) | Err(WriteError::OutcomeUnknown(_)) => {}
            Err(WriteError::Busy(BusyReason::DiskFull)) => {
                is_refused = true;
                break;
            }
            Err(other) => panic!("{other:?}"),
        }
    }
    assert!(is_refused, "16 MiB don't fit");
    assert_eq!(client.get_blocking("first").unwrap().as_deref(), Some(&b"value"[..]));
    free(&filler);
    let again = (0..100).find_map(|_| match client.put_blocking("again", "value") {
        Err(WriteError::Busy(_) | WriteError::OutcomeUnknown(_)) => {
            thread::sleep(Duration::from_millis(100));
            None
        }
        other => Some(other),
    });
    assert_matches!(again, Some(Ok(_)));
    engine.shutdown();
}

#[test]
fn deleting_rows_frees_space_on_full_disk() {
    let Some(mount) = Mount::new(96 << 20) else { return };
    let engine = Engine::open(small(Config::embedded(mount.path()))).unwrap();
    let client = engine.client().with_timeout(GUARD);
    // The values are incompressible.
    let mut random = Random::new(7);
    let mut value = || (0..8192).flat_map(|_| random.next_u64().to_le_bytes()).collect::<Vec<u8>>();
    for round in 0..3 {
        let mut written = 0_u32;
        let until = Instant::now() + GUARD;
        let refused = loop {
            match client.put_blocking(written.to_be_bytes(), value()) {
                Ok(_) => written += 1,
                Err(WriteError::Busy(BusyReason::DiskFull)) if written > 200 => break engine.status(),
                // Flushes may lag and fill the write buffer, and the previous round's deleted rows may still use space.
                Err(WriteError::Busy(_)) => thread::sleep(Duration::from_millis(10)),
                Err(other) => panic!("round {round}, after {written}: {other}"),
            }
            assert!(Instant::now() < until, "round {round}: only {written} values of 64 KiB fit on 96 MiB");
        };
        assert!(refused.shards.iter().all(|shard| shard.fault.contains("disk")), "{refused:?}");
        assert_eq!(client.get_blocking(0_u32.to_be_bytes()).unwrap().unwrap().len(), 65_536);
        let until = Instant::now() + GUARD;
        // The puts may have outrun the flushes up to the WAL's size limit, which also applies to deletes.
        while let Err(error) = client.write_blocking(WriteBatch::new().delete_range("", "")) {
            assert_eq!(error, WriteError::Busy(BusyReason::LogSpace), "round {round}");
            assert!(Instant::now() < until, "round {round}: the log stays long on a full disk");
            thread::sleep(Duration::from_millis(10));
        }
        while matches!(client.put_blocking("again", "value"), Err(WriteError::Busy(_))) {
            assert!(Instant::now() < until, "round {round}: {:?}", engine.metrics().counters());
            thread::sleep(Duration::from_millis(50));
        }
    }
    engine.shutdown();
}

#[test]
fn full_disk_fails_first_start_but_not_restarts() {
    let Some(mount) = Mount::new(16 << 20) else { return };
    let config = || small(Config::embedded(Path::new(mount.path()).join("data")));
    // A new node cannot start on a full disk.
    let filler = mount.fill();
    let error = Engine::open(config()).expect_err("not even a boot record has room").to_string();
    assert!(error.contains("space"), "{error}");
    free(&filler);
    let engine = Engine::open(config()).unwrap();
    engine.client().put_blocking("k", "v").unwrap();
    engine.shutdown();
    for _ in 0..2 {
        mount.fill();
        // An existing node starts on a full disk any number of times, and becomes the leader.
        for _ in 0..4 {
            let engine = Engine::open(config()).unwrap();
            let client = engine.client().with_timeout(GUARD);
            assert_eq!(client.get_blocking("k").unwrap().as_deref(), Some(&b"v"[..]));
            engine.shutdown();
        }
        free(&filler);
        let engine = Engine::open(config()).unwrap();
        assert_eq!(engine.client().get_blocking("k").unwrap().as_deref(), Some(&b"v"[..]));
        engine.client().put_blocking("k", "v").unwrap();
        engine.shutdown();
    }
}

/// Each start uses up a spare segment, so it has to free an old one. The split puts the shards' snapshots into the WAL,
/// and the later rows would need a file to be saved.
#[test]
fn node_with_snapshots_in_wal_restarts_repeatedly_on_full_disk() {
    let Some(mount) = Mount::new(32 << 20) else { return };
    let data = Path::new(mount.path()).join("data");
    let open = || Engine::builder(&data).set("cores", "1").open().unwrap();
    let engine = open();
    let client = engine.client().with_timeout(GUARD);
    client.split_blocking("b").unwrap();
    eventually(|| holds(wal_snapshots(&data), |shards| !shards.is_empty()));
    for row in 0..100 {
        client.put_blocking(format!("b{row}"), vec![7; 1000]).unwrap();
    }
    engine.shutdown();

    mount.fill();
    for start in 1..=6 {
        let engine = open();
        assert!(engine.client().with_timeout(GUARD / 3).get_blocking("b0").is_ok(), "start {start}");
        // The old segments are freed once the shards have been copied into the new one.
        thread::sleep(Duration::from_millis(500));
        engine.shutdown();
    }
}

#[test]
fn failed_start_keeps_reserved_disk_space() {
    let dir = temp_dir();
    let reserve = || fs::metadata(dir.path().join("spare.floe")).map_or(0, |file| file.len());
    Engine::builder(dir.path()).open().unwrap().shutdown();
    let before = reserve();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    Engine::builder(dir.path()).listen(taken.local_addr().unwrap().to_string()).open().unwrap_err();
    assert!(before > 0 && reserve() == before, "{} of {before} bytes are reserved", reserve());
}

#[test]
fn read_only_directory_fails_start_with_path_and_cause() {
    let Some(mount) = Mount::new(16 << 20) else { return };
    let config = || small(Config::embedded(Path::new(mount.path()).join("data")));
    Engine::open(config()).unwrap().shutdown();
    assert!(run("mount", &["-o", "remount,ro", mount.path()]));
    let error = Engine::open(config()).err().unwrap();
    assert!(error.to_string().contains(mount.path()), "{error}");
    assert!(error.to_string().contains("ead-only"), "{error}");
    assert!(run("mount", &["-o", "remount,rw", mount.path()]));
    Engine::open(config()).unwrap().shutdown();
}

#[test]
fn status_health_and_metrics_report_full_disk_until_space_is_freed() {
    let Some(mount) = Mount::new(48 << 20) else { return };
    let ports = free_ports(2);
    let address = format!("127.0.0.1:{}", ports[0]);
    let metrics_address = format!("127.0.0.1:{}", ports[1]);
    let members = vec![Member { node: NodeId(1), address: address.clone() }];
    let data = Path::new(mount.path()).join("data");
    Engine::open(Config::member(&data, NodeId(1), members)).unwrap().shutdown();
    let file = Path::new(mount.path()).join("node.toml");
    fs::write(&file, format!("dir = {data:?}\n[[members]]\nnode = 1\naddress = \"{address}\"\n")).unwrap();
    let mut command = floe();
    command
        .env("RUST_LOG", "off")
        .arg("node")
        .arg("--config")
        .arg(&file)
        .args(["--metrics", &metrics_address]);
    let _node = Process::start_node(&mut command);
    let client = client_at(&address);
    let until = Instant::now() + GUARD;
    // On such a small disk, the WAL may need two attempts to find space for its first segments.
    while let Err(error) = client.put_blocking("k", "v") {
        assert!(error == WriteError::Busy(BusyReason::DiskFull) && Instant::now() < until, "{error}");
    }
    let status = || floe().args(["status", "--endpoints", &address]).output().unwrap();
    while !status().status.success() {
        assert!(Instant::now() < until, "{:?}", status());
    }
    let why = loop {
        // Refill the disk each time, because the WAL frees any space that it can spare.
        mount.fill();
        let output = status();
        let why = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.code() == Some(1) && why.contains("no writes") {
            break why;
        }
        assert!(Instant::now() < until, "{output:?}");
    };
    assert!(why.contains("node 1, replicas of shards 1: the node's disk is full"), "{why}");
    let health = http(&metrics_address, "/health");
    assert!(health.starts_with("HTTP/1.1 503") && health.contains("with 0 MiB left"), "{health}");
    assert!(http(&metrics_address, "/metrics").contains("\nfloe_disk_full 2\n"));
    assert_eq!(client.put_blocking("k", "w"), Err(WriteError::Busy(BusyReason::DiskFull)));
    fs::remove_file(mount.fill()).unwrap();
    while !status().status.success() {
        assert!(Instant::now() < until, "{:?}", status());
    }
    assert!(http(&metrics_address, "/health").starts_with("HTTP/1.1 200"));
    client.put_blocking("k", "w").unwrap();
}

/// Overwriting a file can fail for lack of space on btrfs, and on XFS if files share blocks. The test simulates this by
/// punching holes into the WAL segments and shrinking the file system.
#[test]
fn wal_resumes_after_overwrite_fails_for_lack_of_space() {
    for driver in drivers().iter() {
        overwrite_without_room(driver);
    }
}

fn overwrite_without_room(driver: &str) {
    let Some(mount) = Mount::new(4 << 30) else { return };
    let settings = || on_driver(small(Config::embedded(Path::new(mount.path()).join("data"))), driver);
    let engine = Engine::open_tuned(settings()).unwrap();
    let client = engine.client().with_timeout(GUARD);
    client.put_blocking("first", "value").unwrap();
    // Wait until background writes have ended: the meta shard is bootstrapped, and the WAL is sealed.
    await_settled(&client, 1);
    thread::sleep(Duration::from_millis(200));
    for segment in fs::read_dir(Path::new(mount.path()).join("data/wal/00000001")).unwrap() {
        let segment = segment.unwrap().path();
        assert!(run("fallocate", &["--dig-holes", segment.to_str().unwrap()]), "{segment:?}");
    }
    let used = || {
        let output = Command::new("df").args(["-B1", "--output=used", mount.path()]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().lines().last().unwrap().trim().to_owned()
    };
    let resize = |bytes: &str| run("mount", &["-o", &format!("remount,size={bytes}"), mount.path()]);
    // With this much free space, the node checks the disk only once per second, so the shrinking takes it by surprise.
    assert!((0..20).any(|_| resize(&used())), "the node doesn't stop writing");
    let second = client.put("second", "value");
    // Keep the disk full for longer than the first attempts to write take.
    thread::sleep(Duration::from_millis(500));
    assert!(resize("4g"));
    let second = second.wait();
    assert_matches!(second, Ok(_) | Err(WriteError::OutcomeUnknown(_) | WriteError::Busy(_)));
    let until = Instant::now() + GUARD;
    while let Err(error) = client.put_blocking("third", "value") {
        assert!(matches!(error, WriteError::Busy(_)) && Instant::now() < until, "{error}");
        thread::sleep(Duration::from_millis(50));
    }
    engine.shutdown();
    let engine = Engine::open_tuned(settings()).unwrap();
    assert_eq!(engine.client().get_blocking("first").unwrap().as_deref(), Some(&b"value"[..]));
    engine.shutdown();
}
