//! Tests watches on real nodes.

use crate::fixture::*;
use floe::watch::{Change, Cursor, Event, WatchIter};
use floe::{Bytes, Client, KeyRange, NodeId, ReadError, WriteBatch};
use floe_checker::random::Random;
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::task::{Context, Waker};
use std::time::Duration;

/// A consumer's copy of the keys from `b` to `y`.
#[derive(Default)]
pub struct Mirror {
    rows: BTreeMap<Bytes, Bytes>,
    cursor: Option<String>,
    pub gaps: Vec<KeyRange>,
    changes: usize,
}

impl Mirror {
    /// Opens a watch at the saved cursor, if any, and applies its events until `is_last` returns true. Then saves the
    /// cursor.
    pub fn follow(&mut self, client: &Client, mut is_last: impl FnMut(&Event) -> bool) {
        let mut watch = client.watch("b".."y");
        if let Some(cursor) = &self.cursor {
            watch = watch.resume(cursor.parse().unwrap());
        }
        let mut events = watch.into_iter();
        for event in events.by_ref().map(Result::unwrap) {
            let ends = is_last(&event);
            match event {
                Event::Rows { range, rows } => {
                    self.rows.retain(|key, _| !range.contains(key));
                    self.rows.extend(rows.into_iter().map(|row| (row.key, row.value.value)));
                }
                Event::Changes { changes, .. } => {
                    for change in changes {
                        self.apply(change);
                    }
                }
                Event::Gap { range } => self.gaps.push(range),
                _ => {}
            }
            if ends {
                break;
            }
        }
        self.cursor = Some(events.cursor().to_string());
    }

    fn apply(&mut self, change: Change) {
        self.changes += 1;
        match change {
            Change::Put { key, value } => _ = self.rows.insert(key, value),
            Change::Delete { key } => _ = self.rows.remove(&key),
            Change::DeleteRange { range } => self.rows.retain(|key, _| !range.contains(key)),
            other => panic!("{other:?}"),
        }
    }

    /// Follows the watch until it has caught up, and asserts that the mirror equals a scan.
    pub fn catch_up(&mut self, client: &Client) {
        self.follow(client, |event| *event == Event::CaughtUp);
        let rows = client.scan_range("b".."y").into_iter().map(Result::unwrap);
        assert!(rows.map(|row| (row.key, row.value.value)).eq(self.rows.clone()));
    }
}

pub fn next(events: &mut WatchIter) -> Event {
    events.map(Result::unwrap).find(|event| *event != Event::Progress).unwrap()
}

fn write_random(client: &Client, random: &mut Random) {
    let [one, other] =
        [(); 2].map(|()| format!("{}{:02}", char::from(b'a' + random.below(26) as u8), random.below(50)));
    let value = random.below(1000).to_string();
    let mut batch = WriteBatch::new();
    match random.below(20) {
        0 => batch.delete_range(one.clone(), format!("{}~", &one[..1])),
        1..4 => batch.delete(one),
        4..8 => batch.add(one, 3),
        8..12 => batch.put(one, value).add(other, 1),
        12 => batch.if_absent(one.clone()).put(one, value),
        _ => batch.put(one, value),
    };
    _ = client.write_across_blocking(&batch).unwrap();
}

/// One thread writes at random, and another follows a watch that it often closes and resumes. Meanwhile shards are
/// split, moved and merged, and nodes are killed. Only the merge may cause a gap.
#[test]
fn watch_mirror_matches_export_after_kills_splits_moves_and_merges() {
    let dir = temp_dir();
    let mut nodes = Processes::start(dir.path(), 3, "cores = 1");
    let client = &nodes.client().exactly_once();
    let mut mirror = Mirror::default();
    await_settled(client, 3);
    nodes.stdout_of(&["balance", "--mode", "off"]);
    mirror.catch_up(client);
    std::thread::scope(|scope| {
        let (_running, stop) = channel::<()>();
        let (consuming, consumed) = channel::<()>();
        let mirror = &mut mirror;
        scope.spawn(move || {
            let mut random = Random::new(1);
            while consumed.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout) {
                write_random(client, &mut random);
            }
        });
        scope.spawn(move || {
            let _consuming = consuming;
            let mut random = Random::new(2);
            while stop.recv_timeout(Duration::ZERO) == Err(RecvTimeoutError::Timeout) {
                mirror.follow(client, |_| random.percent(2));
            }
        });
        for (node, key) in [(1, "g"), (2, "n"), (3, "t")] {
            client.admin().split_blocking(key).unwrap();
            nodes[node].start();
            await_settled(client, 3);
        }
        nodes.add_joining("--set cores=2").start();
        await_settled(client, 4);
        let shard = client.admin().shards()[1].0;
        nodes.stdout_of(&["move", &shard.0.to_string(), "--from", "1", "--to", "4"]);
        eventually(|| client.admin().transfer_leadership(shard, NodeId(4)).wait());
        client.admin().merge_blocking("t").unwrap();
    });
    mirror.catch_up(client);
    assert!(mirror.changes > 100 && mirror.gaps.iter().map(|gap| &gap.start).eq(["t"]), "{:?}", mirror.gaps);
    let lines =
        mirror.rows.iter().map(|(key, value)| format!("{}\t{}\n", key.escape_ascii(), value.escape_ascii()));
    assert_eq!(
        nodes.stdout_of(&["export", "--format", "tsv", "--start", "b", "--end", "y"]),
        String::from_iter(lines)
    );
}

#[test]
fn stalled_watch_consumer_gets_gap_and_buffer_is_freed() {
    side_by_side(["lsm", "memory"], |store| {
        let cluster =
            start_cluster(1, |node| node.set("store.kind", store).set("watch.buffer_bytes", "1MiB"));
        let client = cluster.client(1);
        let mut mirror = Mirror::default();
        let mut changes_only_events = client.watch("b".."y").changes_only().into_iter();
        assert_eq!(next(&mut changes_only_events), Event::CaughtUp);
        mirror.catch_up(&client);
        for key in 0..100 {
            client.put_blocking([b'c', key], vec![key; 50_000]).unwrap();
        }
        let metrics = || cluster.engine(1).metrics();
        eventually(|| holds(metrics().watch_buffer_bytes, |bytes| (1 << 19..=1 << 20).contains(bytes)));
        mirror.catch_up(&client);
        assert_eq!(mirror.gaps.len(), 1);
        assert_eq!(next(&mut changes_only_events), Event::Gap { range: mirror.gaps[0].clone() });
        client.add_blocking("d", 5).and_then(|_| client.add_blocking("d", 2)).unwrap();
        for sum in ["5", "7"].map(|sum| Change::Put { key: "d".into(), value: sum.into() }) {
            assert_matches!(
                next(&mut changes_only_events),
                Event::Changes { changes, .. } if changes == [sum]
            );
        }
        client.admin().tune_blocking(NodeId(1), &[("watch.keep_for", "1s")]).unwrap();
        eventually(|| holds(metrics(), |metrics| (metrics.watch_buffer_bytes, metrics.watch_gaps) == (0, 2)));
    });
}

#[test]
fn parked_watchers_do_not_block_writes_and_all_get_the_event() {
    let cluster = start_cluster(1, |node| node.set("requests_max", 64));
    for client in [cluster.client(1), cluster.connect().unwrap()] {
        let streams = Vec::from_iter((0..1000).map(|_| {
            let mut stream = client.watch_prefix("key").changes_only().stream();
            assert_eq!(block_on(stream.next()), Some(Ok(Event::CaughtUp)));
            _ = std::pin::pin!(stream.next()).poll(&mut Context::from_waker(Waker::noop()));
            stream
        }));
        let put = client.put_blocking("key", "").unwrap();
        for mut stream in streams {
            let event =
                std::iter::from_fn(|| block_on(stream.next())).find(|event| *event != Ok(Event::Progress));
            assert_matches!(event, Some(Ok(Event::Changes { version, .. })) if version == put);
        }
    }
}

#[test]
fn cursor_survives_restart_and_foreign_or_corrupt_cursor_is_rejected() {
    let [mut cluster, other] = [(); 2].map(|()| start_cluster(1, |node| node));
    let mut mirror = Mirror::default();
    mirror.catch_up(&cluster.client(1));
    cluster.client(1).put_blocking("c", "").unwrap();
    cluster.restart(1).unwrap();
    mirror.catch_up(&cluster.client(1));
    let text = mirror.cursor.unwrap();
    for (at, end, why) in
        [(&other, "y", "another cluster"), (&cluster, "z", "another range"), (&cluster, "", "is empty")]
    {
        let all = Vec::from_iter(at.client(1).watch("b"..end).resume(text.parse().unwrap()));
        assert_matches!(&all[..], [Err(ReadError::Refused(message))] if message.contains(why), "{all:?}");
    }
    assert!((0..text.len()).all(|at| [&text[..at], &text[at + 1..]].concat().parse::<Cursor>().is_err()));
}

#[test]
fn watch_reports_unresponsive_shard_and_then_resumes() {
    let mut cluster = start_cluster(1, |node| node);
    let mut events = cluster.connect().unwrap().with_timeout(Duration::from_secs(1)).watch(..).into_iter();
    assert!(events.any(|event| event == Ok(Event::CaughtUp)));
    cluster.stop(1);
    holds(events.find_map(Result::err).unwrap(), ReadError::is_retryable).unwrap();
    cluster.restart(1).unwrap();
    cluster.client(1).put_blocking("back", "").unwrap();
    assert!(events.take(60).any(|event| format!("{event:?}").contains("back")));
}

#[test]
fn watch_command_prints_events_and_resumes_from_printed_cursor() {
    let cluster = start_cluster(1, |node| node);
    let dir = temp_dir();
    let client = cluster.client(1);
    let address = cluster.address(1);
    let file = dir.path().join("cursor");
    let version = client.put_blocking("a\"", [0xff]).unwrap();
    let first = stdout_of_line(address, "watch --prefix a --once");
    let rows = format!(
        r#"{{"event":"rows","start":"a","end":"b","rows":[{{"key":"a\"","value_hex":"ff","version":{version}}}]}}"#
    );
    assert!(first.contains(&rows) && first.contains(r#"{"event":"caught_up"}"#), "{first}");
    std::fs::write(&file, first.rsplit('"').nth(1).unwrap()).unwrap();
    client
        .write_blocking(WriteBatch::new().delete("a1").delete_range("0", "z").put("a2", ""))
        .unwrap()
        .written()
        .unwrap();
    let words = ["watch", "--prefix", "a", "--resume", file.to_str().unwrap()];
    let mut watch = Process::start(floe().args(words).args(["--endpoints", address]));
    watch.await_line(
        r#"[{"op":"delete","key":"a1"},{"op":"delete_range","start":"a","end":"b"},{"op":"put","#,
    );
    watch.signal("TERM");
    let (rest, status) = watch.wait_with_output();
    assert!(status.success() && rest.lines().last().unwrap().starts_with(r#"{"event":"cursor""#), "{rest}");
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut without_reader = floe().args(["watch", "--endpoints", address]).stdout(writer).spawn().unwrap();
    await_that("the command exits without a reader", || without_reader.try_wait().unwrap().is_some());
    std::fs::write(&file, "floe1.0").unwrap();
    assert!(stderr_of_failure(address, &words).contains("cursor: the cursor is corrupt"));
}

#[test]
fn expiry_deletes_are_not_routed_through_placement_driver() {
    let cluster = start_cluster(3, |node| node.set("shards", 1));
    let client = cluster.connect().unwrap();
    await_settled(&client, 3);
    stdout_of_line(cluster.address(1), "balance --mode off");
    let driver = client.admin().status().wait().unwrap().meta_leader;
    let leader = driver % 3 + 1;
    eventually(|| client.admin().transfer_leadership(client.shard_of("k"), NodeId(leader)).wait());
    let mut batch = WriteBatch::new();
    for row in 0..10_000 {
        batch.put(format!("k{row}"), "");
    }
    cluster.client(leader).write_blocking(&batch).unwrap().written().unwrap();

    let metrics = || cluster.engine(driver).metrics();
    let forwarded = metrics().forwarded;
    client.admin().set_ttl_blocking("k".."l", Some(Duration::from_secs(1))).unwrap();
    eventually(|| {
        holds(cluster.client(leader).scan_prefix("k").limit(1).into_iter().next(), Option::is_none)
    });
    // Under load the leadership may move while a few batches are in flight, but all ten are never forwarded.
    assert!(metrics().forwarded < forwarded + 10, "the driver's node has sent the deletes");
    eventually(|| {
        holds(cluster.engines().map(|engine| engine.metrics().ttl_deleted_rows).sum::<u64>(), |rows| {
            *rows > 0
        })
    });
}
