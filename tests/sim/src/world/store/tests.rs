//! Tests of the simulated file system. If it lost too little, the seeds would prove nothing about the store.

use super::StoreFiles;
use crate::world::disk::{Crash, DiskProfile};
use floe_checker::random::Random;
use floe_os::vfs::{DataPath, OpenOptions};
use std::collections::BTreeSet;
use std::io::Write;

fn mount(files: &StoreFiles, random: Random) -> DataPath {
    DataPath::root_on(files.mount(random), "data".as_ref())
}

/// Returns what the file `a` contains after `work` and a crash, for many seeds.
fn outcomes(crash: Crash, work: impl Fn(&StoreFiles, &DataPath)) -> BTreeSet<Option<Vec<u8>>> {
    let outcome = |seed| {
        let files = StoreFiles::default();
        work(&files, &mount(&files, Random::new(seed)));
        files.end(crash);
        mount(&files, Random::new(seed)).join("a").read().ok()
    };
    (0..200).map(outcome).collect()
}

fn some(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(bytes.to_vec())
}

#[test]
fn killed_process_loses_no_data() {
    assert_eq!(outcomes(Crash::Process, |_, dir| dir.join("a").write(b"x").unwrap()), [some(b"x")].into());
}

#[test]
fn file_survives_power_failure_only_if_it_and_its_directory_are_synced() {
    let only_file = outcomes(Crash::Power, |_, dir| dir.join("a").write_synced(b"x").unwrap());
    assert_eq!(only_file, [None, some(b"x")].into());

    let only_dir =
        outcomes(Crash::Power, |_, dir| dir.join("a").write(b"x").and_then(|()| dir.sync()).unwrap());
    assert_eq!(only_dir, [some(b""), some(b"\0"), some(b"x")].into());

    assert_eq!(outcomes(Crash::Power, |_, dir| dir.join("a").replace(b"x").unwrap()), [some(b"x")].into());
}

#[test]
fn sync_after_a_failed_sync_may_write_nothing() {
    let found = outcomes(Crash::Power, |files, dir| {
        dir.join("a").replace(b"x").unwrap();
        let mut file = dir.join("a").open_with(OpenOptions::WRITE).unwrap();
        file.write_all(b"y").unwrap();
        files.begin_faults(&DiskProfile { write_error_ppm: 1_000_000, ..DiskProfile::default() });
        assert!(file.sync_all().is_err());
        assert_eq!(files.end_faults(), 1);
        file.sync_all().unwrap();
        assert_eq!(dir.join("a").read().unwrap(), b"y");
    });
    assert_eq!(found, [some(b"x"), some(b"y")].into());
}

#[test]
fn crash_can_interrupt_work_between_any_two_calls() {
    let found = outcomes(Crash::Process, |files, dir| files.until_crash(|| _ = dir.join("a").write(b"x")));
    assert_eq!(found, [None, some(b""), some(b"x")].into());
}

#[test]
fn ended_process_cannot_change_files() {
    let files = StoreFiles::default();
    let dir = mount(&files, Random::new(1));
    let mut file = dir.join("a").create().unwrap();
    files.end(Crash::Process);
    assert!(file.write_all(b"x").is_err() && dir.join("a").remove_file().is_err());
    assert_eq!(mount(&files, Random::new(1)).join("a").read().unwrap(), b"");
}
