//! Tests backups and restores, through both the library and the command.

use super::{all_rows, cluster, number};
use crate::fixture::{GUARD, eventually, floe, holds, side_by_side, start_cluster, stdout_of_line, temp_dir};
use floe::backup::{self, BackupError, Options, Progress};
use floe::{Client, NodeId, RangePin, WriteBatch};
use std::assert_matches;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

/// Interrupts a backup or restore, as a kill would, once it has processed `files` files in this stage.
pub(super) fn interrupt_at<T>(stage: &str, files: usize, call: impl FnOnce(&dyn Fn(&Progress)) -> T) {
    let cut = |progress: &Progress| {
        if (progress.stage, progress.files) == (stage, files) {
            resume_unwind(Box::new(()));
        }
    };
    assert!(
        catch_unwind(AssertUnwindSafe(|| call(&cut))).is_err(),
        "the call ended before it could be interrupted"
    );
}

fn account(at: usize) -> String {
    format!("{}{at}", char::from(b'a' + (at % 26) as u8))
}

fn transfer_until(is_over: &AtomicBool, client: &Client, step: usize) {
    for at in (0..100_000).step_by(step).take_while(|_| !is_over.load(Relaxed)) {
        let mut batch = WriteBatch::new();
        // A condition on the first key written makes every other transfer commit in one round.
        if at % 2 == 0 {
            let absent = format!("{}/absent", account(at % 200));
            batch.if_absent(absent.clone()).delete(absent);
        }
        client
            .write_across_blocking(batch.add(account(at % 200), -7).add(account((at + 11) % 200), 7))
            .unwrap()
            .committed()
            .unwrap();
    }
}

pub(super) fn checkpoints_in(dir: &Path) -> usize {
    fs::read_dir(dir.join("checkpoints")).map_or(0, Iterator::count)
}

/// Makes a stopped node's checkpoints look as if they had been unused for this long.
pub fn backdate_checkpoints(dir: &Path, unused_for: Duration) {
    fs::File::open(dir.join("checkpoints")).unwrap().set_modified(SystemTime::now() - unused_for).unwrap();
}

/// Threads transfer amounts between 200 accounts. A backup is interrupted, and resumed after a split, a move and
/// restarts. The restored accounts must add up to the original total, and lack a row that was written later.
#[test]
fn backup_stays_consistent_through_interruption_split_move_and_restarts() {
    side_by_side(["lsm", "memory"], |store| {
        let configure = |builder: floe::EngineBuilder| {
            builder.boundaries(["g", "n", "t"]).set("store.kind", store).set("flush_log_bytes", "16KiB")
        };
        let mut source = start_cluster(4, configure);
        let dir = temp_dir();
        let is_over = &AtomicBool::new(false);
        let client = &source.connect().unwrap().with_timeout(GUARD).exactly_once();
        let options = &Options::default();
        for at in 0..200 {
            client.put_blocking(account(at), format!("{:01000}", 50)).unwrap();
        }
        client.admin().pin(RangePin::range("g", "n").no_split()).wait().unwrap();
        std::thread::scope(|scope| {
            let _callers = [1, 3, 7].map(|step| scope.spawn(move || transfer_until(is_over, client, step)));
            interrupt_at("copying", 1, |cut| backup::create(client, &dir, options, cut));
            client.put_blocking("zz after", "1").unwrap();
            assert!(backup::verify(&dir, |_| {}).unwrap_err().to_string().contains("unfinished"));
            client.split_blocking("w").unwrap();
            let shard = client.shard_of("o");
            let has = |node: u64| source.engine(node).leaders().get(&shard).copied();
            let from = (1..=4).find_map(|node| has(node)?).unwrap();
            let to = (1..=4).find(|node| has(*node).is_none()).unwrap();
            client.admin().move_replica_blocking(shard, from, NodeId(to)).unwrap();
            eventually(|| holds("the replica stays", |_| has(from.0).is_none()));
            for node in 1..=4 {
                source.restart(node).unwrap();
            }
            let mut resuming = options.clone();
            resuming.resume = true;
            let done = backup::create(client, &dir, &resuming, |_| {});
            is_over.store(true, Relaxed);
            assert_eq!(done.map(|progress| (progress.files, progress.rows)).unwrap(), (4, 200));
        });
        eventually(|| {
            holds("checkpoints stay", |_| (1..=4).all(|node| checkpoints_in(&source.dir(node)) == 0))
        });
        let target = start_cluster(1, |builder| builder.boundaries(["c"]));
        backup::restore(&target.client(1), &dir, options, |_| {}).unwrap();
        let rows = all_rows(&target.client(1));
        assert_eq!((rows.len(), rows.iter().map(|(_, value)| number(value)).sum()), (200, 200 * 50_i64));
        assert_eq!(
            target.client(1).admin().status().wait().unwrap().pins,
            client.admin().status().wait().unwrap().pins
        );
        assert_eq!(target.client(1).admin().shards().len(), 5);
    });
}

#[test]
fn backup_fails_without_manifest_after_repeated_checkpoint_loss() {
    let mut cluster = cluster(1, "lsm");
    let dir = temp_dir();
    let client = cluster.connect().unwrap();
    let mut losses = 0;
    let failed = backup::create(&client, &dir, &Options::default(), |progress| {
        if (progress.stage, progress.files, progress.warnings.len()) == ("copying", 0, losses) && losses < 9 {
            cluster.stop(1);
            fs::remove_dir_all(cluster.dir(1).join("checkpoints")).unwrap();
            cluster.restart(1).unwrap();
            losses += 1;
        }
    });
    assert_eq!(losses, 5);
    assert_matches!(failed, Err(BackupError::CheckpointLost(NodeId(1))));
    assert!(!dir.path().join("manifest").exists());
}

#[test]
fn restore_rejects_flipped_bits_and_foreign_rows_and_resumes_after_interruption() {
    let [source, target, other] = [(); 3].map(|()| cluster(1, "lsm"));
    let home = temp_dir();
    let dir = home.path().join("all");
    let rows = [&b"a\t\n"[..], b"h\\", b"hh", b"z\xff", b"\xef\xbb\xbf"];
    for key in rows.iter() {
        source.client(1).put_blocking(key, &key[2..]).unwrap();
    }
    let run = |cluster: &floe::testing::Cluster, line: &str| {
        stdout_of_line(cluster.address(1), &format!("{line} {}", dir.display()))
    };
    let rejection = |line: &str| {
        let output =
            floe().args(line.split(' ')).arg(&dir).env("FLOE_ENDPOINTS", target.address(1)).output().unwrap();
        assert!(!output.status.success(), "{line}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(rejection("restore").contains("is not a backup"));
    assert!(run(&source, "backup --verify").contains("is intact: 5 rows in 4 files"));
    assert!(rejection("backup").contains("already contains a complete backup"));
    for path in fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
        let whole = fs::read(&path).unwrap();
        let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
        let set =
            |at: usize, byte| std::os::unix::fs::FileExt::write_all_at(&file, &[byte], at as u64).unwrap();
        for (at, bit) in (0..8 * whole.len()).map(|bit| (bit / 8, bit % 8)) {
            set(at, whole[at] ^ 1 << bit);
            let refused = backup::restore(&target.client(1), &dir, &Options::default(), |_| {});
            assert_matches!(&refused, Err(BackupError::Damaged { path: named, .. }) if *named == path);
            set(at, whole[at]);
        }
    }
    run(&target, "restore --prefix hh");
    assert_eq!(all_rows(&target.client(1)).len(), 1);
    assert!(rejection("restore").contains("already has the row \"hh\""));
    target.client(1).put_blocking("o", "").unwrap();
    assert!(rejection("restore --resume").contains("\"o\" isn't from this backup"));
    target.client(1).delete_blocking("o").unwrap();
    interrupt_at("writing", 1, |cut| backup::restore(&other.client(1), &dir, &Options::default(), cut));
    for cluster in [&target, &other] {
        assert!(run(cluster, "restore --resume").contains("5 rows are restored"));
        assert_eq!(all_rows(&cluster.client(1)), all_rows(&source.client(1)));
    }
    assert!(
        stdout_of_line(source.address(1), &format!("backup --prefix h {}/h", home.path().display()))
            .contains("2 rows of 1 shard ")
    );
}
