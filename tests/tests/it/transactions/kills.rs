//! Tests transactions on real processes that are killed.

use crate::fixture::{Processes, eventually, holds, temp_dir};
use floe::{Bytes, Client, TransactError};
use floe_checker::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

const LISTS: u8 = 16;

/// A committed transaction. The logical time at which it began serves as its name.
#[derive(Debug)]
struct Committed {
    began: usize,
    ended: usize,
    /// For each list that it read, the names that it saw and whether it appended its own.
    lists: BTreeMap<u8, (Vec<usize>, bool)>,
}

fn list(value: Option<Bytes>) -> Vec<usize> {
    value.unwrap_or_default().as_chunks().0.iter().map(|name| usize::from_le_bytes(*name)).collect()
}

fn append(client: &Client, ticks: &AtomicUsize, random: &mut Random) -> Result<Committed, TransactError> {
    let began = ticks.fetch_add(1, SeqCst);
    let plan = BTreeMap::from_iter((0..3).map(|_| (random.below(LISTS.into()) as u8, random.percent(50))));
    client
        .transact_blocking(|tx| {
            let mut lists = BTreeMap::new();
            for (&at, &appends) in &plan {
                let names = list(tx.get_blocking([at * 16])?);
                if appends {
                    tx.put(
                        &[at * 16],
                        Vec::from_iter(names.iter().chain([&began]).flat_map(|name| name.to_le_bytes())),
                    );
                }
                lists.insert(at, (names, appends));
            }
            Ok(lists)
        })
        .map(|lists| Committed { began, ended: ticks.fetch_add(1, SeqCst), lists })
}

/// Returns whether some serial order explains all reads and respects real time. The final contents of each list give
/// the order of the writes to it.
fn is_strictly_serializable(history: &[Committed], finals: &[Vec<usize>]) -> bool {
    let mut predecessors =
        BTreeMap::from_iter(history.iter().map(|committed| (committed.began, BTreeSet::new())));
    let mut appended = 0;
    for committed in history {
        for (at, (seen, appends)) in &committed.lists {
            let Some(rest) = finals[usize::from(*at)].strip_prefix(&seen[..]) else { return false };
            if *appends != (rest.first() == Some(&committed.began)) {
                return false;
            }
            appended += usize::from(*appends);
            predecessors.entry(committed.began).or_default().extend(seen.last().copied());

            // A transaction that only read the list comes before the next one that appended to it.
            if !appends && let Some(next) = rest.first() {
                predecessors.entry(*next).or_default().insert(committed.began);
            }
        }
    }
    // Sort topologically: remove transactions that have no remaining predecessor, until none or only a cycle is left.
    let mut ends = BTreeMap::from_iter(history.iter().map(|committed| (committed.began, committed.ended)));
    while let Some(&first_end) = ends.values().min() {
        let is_free = |name: &usize| predecessors[name].iter().all(|before| !ends.contains_key(before));
        let Some(free) = ends.range(..first_end).map(|(name, _)| *name).find(is_free) else { return false };
        ends.remove(&free);
    }
    appended == finals.iter().map(Vec::len).sum::<usize>()
}

#[test]
fn list_append_checker_detects_write_skew_and_stale_read() {
    let committed = |began, ended, lists: &[(u8, bool)]| Committed {
        began,
        ended,
        lists: lists.iter().map(|&(list, appends)| (list, (Vec::new(), appends))).collect(),
    };
    let skew = [committed(0, 2, &[(0, true), (1, false)]), committed(1, 3, &[(0, false), (1, true)])];
    assert!(!is_strictly_serializable(&skew, &[vec![0], vec![1]]));
    assert!(!is_strictly_serializable(
        &[committed(0, 1, &[(0, true)]), committed(2, 3, &[(0, false)])],
        &[vec![0]]
    ));
    assert!(is_strictly_serializable(
        &[committed(0, 2, &[(0, true)]), committed(1, 3, &[(0, false)])],
        &[vec![0]]
    ));
}

/// Each transaction reads a few lists and appends its name to some, as in Jepsen's list-append workload. Meanwhile the
/// nodes are killed one at a time, and then all at once. The history must be strictly serializable.
#[test]
fn list_append_history_is_strictly_serializable_under_kills() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, "shards = 5\ncores = 2\nflush_log_bytes = \"64KiB\"");
    let client = &cluster.client().exactly_once();
    let ticks = &AtomicUsize::new(0);
    let is_over = &AtomicBool::new(false);
    let history = &Mutex::new(Vec::new());
    let await_commits = || {
        let before = history.lock().unwrap().len();
        eventually(|| holds("nothing commits", |_| history.lock().unwrap().len() >= before + 100));
    };
    std::thread::scope(|scope| {
        for mut random in (0..8).map(Random::new) {
            scope.spawn(move || {
                for _ in (0..20_000).take_while(|_| !is_over.load(SeqCst)) {
                    let committed = append(client, ticks, &mut random).unwrap();
                    history.lock().unwrap().push(committed);
                }
            });
        }
        for killed in [1..2, 2..3, 3..4, 1..4] {
            await_commits();
            for node in killed.clone() {
                cluster[node].kill();
            }
            if killed.len() == 1 {
                await_commits();
            }
            for node in killed {
                cluster[node].start();
            }
        }
        await_commits();
        is_over.store(true, SeqCst);
    });
    let finals = Vec::from_iter((0..LISTS).map(|at| list(client.get_blocking([at * 16]).unwrap())));
    assert!(is_strictly_serializable(&history.lock().unwrap(), &finals));
}
