use super::*;
use crate::clock;
use std::fs;

fn root_in(parent: &tempfile::TempDir) -> DataPath {
    DataPath::create_root(&parent.path().join("new/data")).unwrap()
}

#[test]
fn paths_follow_a_directory_that_is_renamed() {
    let parent = tempfile::tempdir().unwrap();
    let dir = root_in(&parent);
    fs::rename(parent.path().join("new"), parent.path().join("moved")).unwrap();
    dir.join("a/b").create_dir_all().unwrap();
    dir.join("a/b/file").replace(b"row").unwrap();
    dir.check_present().unwrap();
    assert_eq!(fs::read(parent.path().join("moved/data/a/b/file")).unwrap(), b"row");
    assert!(!parent.path().join("new").exists());
}

/// Each split and each received snapshot does this, which must not make a node look unhealthy.
#[test]
fn creating_missing_parents_is_not_a_failure_of_the_disk() {
    let parent = tempfile::tempdir().unwrap();
    let dir = root_in(&parent);
    for _ in 0..2 {
        dir.join("store/t1/tables").create_dir_all().unwrap();
    }
    assert!(dir.join("store/t1/tables").is_dir());
    assert_eq!(dir.monitor().failures(crate::clock::now()), []);
}

#[test]
fn a_removed_directory_is_not_created_again_and_accepts_no_writes() {
    let parent = tempfile::tempdir().unwrap();
    let dir = root_in(&parent);
    let open = Arc::new(dir.join("file").create().unwrap());
    fs::remove_dir_all(parent.path().join("new")).unwrap();
    assert!(dir.join("a/b").create_dir_all().is_err());
    assert!(!parent.path().join("new").exists());

    assert!(dir.check_present().unwrap_err().to_string().contains("has been removed"));
    assert!(open.write_all_at(b"row", 0).is_err());
    assert!(open.begin_write().is_err());
}

#[test]
fn external_removal_or_rename_of_watched_file_marks_directory_lost() {
    let harms: [fn(&Path); 3] = [
        |path| fs::remove_file(path).unwrap(),
        |path| fs::rename(path.parent().unwrap(), path.with_file_name("../old")).unwrap(),
        |path| fs::remove_file(path).and_then(|()| fs::write(path, "copy")).unwrap(),
    ];
    for harm in harms {
        let parent = tempfile::tempdir().unwrap();
        let dir = root_in(&parent);
        dir.join("wal").create_dir().unwrap();
        let [renamed, removed, harmed] = ["wal/1", "wal/2", "wal/3"].map(|name| dir.join(name));
        let _open = [&renamed, &removed, &harmed].map(|path| {
            let file = Arc::new(path.create().unwrap());
            path.watch(&file);
            file
        });
        renamed.rename(&dir.join("wal/4")).unwrap();
        removed.remove_file().unwrap();
        dir.check_present().unwrap();

        harm(&harmed.to_path_buf());
        assert!(dir.check_present().unwrap_err().to_string().contains("wal/3"));
    }
}

#[test]
fn read_only_view_rejects_all_changes() {
    let parent = tempfile::tempdir().unwrap();
    let dir = root_in(&parent);
    dir.join("file").write(b"row").unwrap();
    let [file, other] = ["file", "other"].map(|name| dir.read_only().join(name));
    let changes =
        [file.write(b""), file.remove_all(), file.rename(&other), file.hard_link(&other), other.create_dir()];
    assert!(changes.iter().all(Result::is_err));
    assert_eq!((file.read().unwrap(), dir.list().unwrap()), (b"row".into(), vec![file]));
}

#[test]
fn removing_a_directory_does_not_follow_symbolic_links() {
    let parent = tempfile::tempdir().unwrap();
    let dir = root_in(&parent);
    for name in ["kept", "tree/tables"] {
        dir.join(name).create_dir_all().unwrap();
        dir.join(name).join("file").write(b"row").unwrap();
    }
    std::os::unix::fs::symlink("../kept", dir.join("tree/link").to_path_buf()).unwrap();
    dir.join("tree").remove_all().unwrap();
    assert_eq!(dir.list().unwrap(), [dir.join("kept")]);
    assert!(dir.join("kept/file").is_file());
}

#[test]
fn the_monitor_knows_the_oldest_call_in_progress() {
    let parent = tempfile::tempdir().unwrap();
    let dir = root_in(&parent);
    let [first, second] = ["wal", "dump"].map(|name| Arc::new(dir.join(name).create().unwrap()));
    let oldest = || dir.monitor().oldest_call().map(|(call, _)| call.to_string());
    assert_eq!(oldest(), None);

    let older = first.begin_write().unwrap();
    std::thread::sleep(std::time::Duration::from_millis(1));
    // These are more than the table holds.
    let newer = Vec::from_iter((0..500).map(|_| second.begin_write().unwrap()));
    assert_eq!(oldest().unwrap(), "writing a WAL segment");
    drop(older);
    assert_eq!(oldest().unwrap(), "writing a snapshot");
    drop(newer);
    assert_eq!(oldest(), None);
}

#[test]
fn the_monitor_keeps_a_series_of_errors_until_they_stop_recurring() {
    let parent = tempfile::tempdir().unwrap();
    let dir = root_in(&parent);
    assert!(dir.join("absent").read().is_err());
    assert_eq!(dir.monitor().failures(clock::now()), [], "a missing file is not a failure of the disk");

    assert!(dir.join("store/1").create().is_err());
    assert!(dir.join("store/2").create().is_err());
    let [failure] = &dir.monitor().failures(clock::now())[..] else { panic!("there is one series") };
    assert_eq!(failure.call.to_string(), "creating an SSTable");
    assert!(failure.first_at < failure.last_at && failure.error.contains("No such file"));
    assert_eq!(dir.monitor().failures(clock::now() + 3_000_000_000), []);
}
