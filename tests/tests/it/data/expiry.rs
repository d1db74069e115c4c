//! Tests TTL expiry on real nodes.

use crate::data::watches::next;
use crate::fixture::*;
use crate::storage::full_disk::Mount;
use floe::watch::{Change, Event};
use floe::{BusyReason, Client, Config, Engine, WriteError};
use floe_checker::random::Random;
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);

fn await_keys(client: &Client, keys: &[&str]) {
    let left = || client.scan_range(..).limit(9).into_iter().map(|row| row.map(|row| row.key)).collect();
    eventually(|| {
        holds(left(), |left: &Result<Vec<_>, _>| left.as_ref().is_ok_and(|found| found == keys)).map(drop)
    });
}

#[test]
fn rows_expire_after_last_write_and_wal_then_stays_idle() {
    let mut cluster = start_cluster(3, |node| node);
    let client = cluster.connect().unwrap().exactly_once();
    for key in ["a", "s/old", "s0"] {
        client.put_blocking(key, "").unwrap();
    }
    let mut events = client.watch_prefix("s/renewed").changes_only().into_iter();
    assert_eq!(next(&mut events), Event::CaughtUp);
    client.admin().set_ttl_blocking("s/".."s0", Some(2 * SECOND)).unwrap();
    cluster.restart(client.admin().status().wait().unwrap().meta_leader).unwrap();
    cluster.split("s/p").unwrap();
    let (sent, last) = eventually(|| {
        let put = (Instant::now(), client.put_blocking("s/renewed", "").unwrap());
        holds(client.get_blocking("s/old"), |value| *value == Ok(None)).map(|_| put)
    });
    let gone = events.find_map(|event| match event.unwrap() {
        Event::Changes { version, changes } if version > last => Some(changes),
        _ => None,
    });
    assert!(sent.elapsed() >= 2 * SECOND && gone.unwrap() == [Change::Delete { key: "s/renewed".into() }]);
    await_keys(&client, &["a", "s0"]);
    eventually(|| {
        let before = cluster.engine(1).metrics().wal_entries;
        std::thread::sleep(2 * SECOND);
        holds(cluster.engine(1).metrics().wal_entries, |after| *after == before)
    });
    assert!(cluster.engines().any(|engine| engine.metrics().ttl_deleted_rows > 0));
}

#[test]
fn ttl_command_validates_rules_and_backup_preserves_them() {
    let [cluster, other] = [(); 2].map(|()| start_cluster(1, |node| node));
    let dir = temp_dir();
    let address = cluster.address(1);
    let saved = dir.path().join("saved").display().to_string();
    let assert_rejected = |line, status, why| {
        let output = run_line(address, line);
        assert!(
            output.status.code() == Some(status) && String::from_utf8_lossy(&output.stderr).contains(why),
            "{output:?}"
        );
    };
    cluster.client(1).put_blocking("s/1", "").unwrap();
    assert_rejected("ttl s/ 1h", 1, "--accept-loss");
    stdout_of_line(address, "ttl s/ 1h --accept-loss");
    let listed = stdout_of_line(address, "ttl s/ 2d");
    assert_eq!(listed, "expires: \"s/\"..\"s0\" after 2d\n");
    assert_rejected("ttl s/ 1d", 1, "--accept-loss");
    assert_rejected("ttl s/x 1h", 2, "overlaps");
    assert_rejected("ttl t 0.5s", 2, "at least 1 s");
    assert_rejected("ttl t --end a 1h", 2, "empty");
    assert_rejected("ttl t --remove", 1, "no rule");
    assert!(cluster.client(1).admin().set_ttl_blocking("t".."", Some(SECOND)).is_err());
    stdout_of(address, &["backup", &saved]);
    stdout_of(other.address(1), &["restore", &saved]);
    assert_eq!(stdout_of_line(other.address(1), "ttl"), listed);
    assert_eq!(stdout_of_line(address, "ttl s/ --remove --json"), "{\"rules\":[]}\n");
}

#[test]
fn expiry_frees_space_on_full_disk() {
    let Some(mount) = Mount::new(96 << 20) else { return };
    let engine = Engine::open(small(Config::embedded(mount.path()))).unwrap();
    let client = engine.client();
    let mut random = Random::new(7);
    let mut rows = 0_u32;
    client.admin().set_ttl_blocking(.., Some(3600 * SECOND)).unwrap();
    retry_until(GUARD, Duration::from_millis(1), || {
        let put = client.put_blocking(
            rows.to_be_bytes(),
            Vec::from_iter((0..8192).flat_map(|_| random.next_u64().to_le_bytes())),
        );
        rows += u32::from(put.is_ok());
        holds(put, |outcome| rows > 200 && *outcome == Err(WriteError::Busy(BusyReason::DiskFull))).map(drop)
    });
    client.admin().set_ttl_blocking(.., Some(SECOND)).unwrap();
    await_keys(&client, &[]);
    eventually(|| holds(client.admin().size_of_blocking(..).unwrap(), |size| size.bytes < 4 << 20));
    eventually(|| client.put_blocking("again", ""));
}
