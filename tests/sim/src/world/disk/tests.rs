//! Tests of what the simulated disk keeps, loses and corrupts.

use super::*;

struct TestDisk {
    disk: Disk,
    op: u64,
}

impl TestDisk {
    fn new(seed: u64) -> Self {
        Self { disk: Disk::new(Random::new(seed), DiskProfile::default()), op: 0 }
    }

    fn begin(&mut self, call: DiskCall) -> u64 {
        self.op += 1;
        self.disk.issue(0, OpId { owner: OpOwner::Wal, number: self.op }, call).0
    }

    fn call(&mut self, call: DiskCall) -> DiskResult {
        let ticket = self.begin(call);
        self.disk.complete(ticket).expect("nothing crashed").2
    }

    fn content(&mut self, path: &str) -> Option<Bytes> {
        match self.call(DiskCall::Read { path: path.into(), offset: 0, len: 1 << 20 }) {
            Ok(DiskDone::Read(bytes)) => Some(bytes),
            _ => None,
        }
    }
}

fn write(path: &str, byte: u8, blocks: usize) -> DiskCall {
    let data = Box::new(Bytes::from(vec![byte; blocks * BLOCK]));
    DiskCall::Write { path: path.into(), offset: 0, data }
}

fn create(path: &str) -> DiskCall {
    DiskCall::Create { path: path.into(), len: 4 * BLOCK as u64 }
}

fn sync(dir: &str) -> DiskCall {
    DiskCall::SyncDir { dir: dir.into() }
}

#[test]
fn completed_write_in_synced_directory_survives_power_cut() {
    for seed in 0..50 {
        let mut fixture = TestDisk::new(seed);
        for call in [create("wal/a"), sync("wal"), write("wal/a", 7, 4)] {
            fixture.call(call).unwrap();
        }
        fixture.disk.crash(Crash::Power);
        assert_eq!(fixture.content("wal/a").unwrap(), vec![7; 4 * BLOCK]);
    }
}

/// Another core, or a process that was killed, has created the directories but has not synced their parents.
#[test]
fn file_in_directory_that_someone_else_created_survives_power_cut() {
    for seed in 0..50 {
        let mut fixture = TestDisk::new(seed);
        fixture.disk.with_data_directory(|root, _| root.join("wal/0").create_dir_all()).unwrap();
        for call in [create("wal/0/a"), sync("wal/0"), write("wal/0/a", 7, 4)] {
            fixture.call(call).unwrap();
        }
        fixture.disk.crash(Crash::Power);
        assert_eq!(fixture.content("wal/0/a"), Some(vec![7; 4 * BLOCK].into()), "seed {seed}");
    }
}

#[test]
fn write_in_flight_may_land_fully_partly_or_not_at_all() {
    let mut torn = 0;
    let mut all = 0;
    let mut none = 0;
    for seed in 0..200 {
        let mut fixture = TestDisk::new(seed);
        fixture.call(create("a")).unwrap();
        fixture.call(sync("")).unwrap();
        fixture.begin(write("a", 7, 4));
        fixture.disk.crash(Crash::Power);
        let content = fixture.content("a").unwrap();
        let landed = content.chunks(SECTOR).filter(|sector| sector[0] == 7).count();
        assert!(content.chunks(SECTOR).all(|sector| sector.iter().all(|byte| *byte == sector[0])));
        match landed {
            0 => none += 1,
            32 => all += 1,
            _ => torn += 1,
        }
    }
    assert!(torn > 20 && all > 20 && none > 20, "{torn} {all} {none}");
}

#[test]
fn sectors_visible_after_a_kill_may_be_lost_in_a_later_power_cut() {
    let lost = (0..200).filter(|&seed| {
        let mut fixture = TestDisk::new(seed);
        fixture.call(create("a")).unwrap();
        fixture.call(sync("")).unwrap();
        fixture.begin(write("a", 7, 1));
        fixture.disk.crash(Crash::Process);
        let seen = fixture.content("a").unwrap();
        fixture.disk.crash(Crash::Power);
        seen != fixture.content("a").unwrap()
    });
    assert!(lost.count() > 20, "sectors that were visible after a kill were always durable");
}

#[test]
fn names_are_durable_only_after_the_directory_is_synced() {
    let mut kept = 0;
    let mut gone = 0;
    for seed in 0..100 {
        let mut fixture = TestDisk::new(seed);
        for call in [create("old"), write("old", 1, 4), create("new"), sync(""), write("new", 2, 4)] {
            fixture.call(call).unwrap();
        }
        fixture.call(DiskCall::Rename { from: "new".into(), to: "old".into() }).unwrap();
        assert_eq!(fixture.content("old").unwrap()[0], 2);
        fixture.disk.crash(Crash::Power);
        // A rename is atomic, so the name refers to one of the two files in full.
        match (fixture.content("old").map(|bytes| bytes[0]), fixture.content("new").map(|bytes| bytes[0])) {
            (Some(2), None) => kept += 1,
            (Some(1), Some(2)) => gone += 1,
            other => panic!("seed {seed}: {other:?}"),
        }
        fixture.call(sync("")).unwrap();
        let before = fixture.content("old");
        fixture.disk.crash(Crash::Power);
        assert_eq!(fixture.content("old"), before, "a synced name stays");
    }
    assert!(kept > 10 && gone > 10, "{kept} {gone}");
}

#[test]
#[should_panic(expected = "different writes in flight")]
fn overlapping_writes_in_flight_panic() {
    let mut fixture = TestDisk::new(1);
    fixture.call(create("a")).unwrap();
    fixture.begin(write("a", 1, 2));
    fixture.begin(write("a", 2, 1));
}

/// A node may get a copy back after it has lost its disk. Seed 1798876075443 with `--merges` found that new files
/// then reused the inodes of the copy's files.
#[test]
fn new_files_do_not_reuse_inodes_of_a_restored_copy() {
    let mut lost = TestDisk::new(1);
    for call in [create("wal/a"), write("wal/a", 7, 4)] {
        lost.call(call).unwrap();
    }

    let mut replacement = TestDisk::new(2);
    replacement.disk.restore_copy(lost.disk.copy());
    for call in [create("wal/b"), sync("wal")] {
        replacement.call(call).unwrap();
    }
    replacement.disk.crash(Crash::Power);
    assert_eq!(replacement.content("wal/a"), Some(Bytes::from(vec![7; 4 * BLOCK])));
}
