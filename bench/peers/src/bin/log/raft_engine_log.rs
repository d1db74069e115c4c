//! Runs the workload on raft-engine. Its writes block, so each writer thread combines all of its groups into one
//! synced batch.

use crate::work::{BATCH, GROUPS, LOG_BYTES_MAX, Latencies, Outcome, Work};
use floe_os::clock;
use floe_raft::Nanos;
use protobuf::well_known_types::BytesValue;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// How often the log's size is checked.
const PURGE_EVERY: Duration = Duration::from_millis(50);
/// An entry's index overwrites this many bytes at the start of its payload.
const INDEX_LEN: usize = 8;

struct Indexed;

impl MessageExt for Indexed {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        u64::from_le_bytes(*entry.value.first_chunk().expect("--payload is at least 8"))
    }
}

/// Runs the workload, and then reopens the log and verifies each group's last entry.
pub fn run(dir: &Path, work: &Work, writers: u64) -> Outcome<Latencies> {
    let config = Config {
        dir: dir.to_str().ok_or("the directory's name isn't UTF-8")?.into(),
        // Turn compression off, because Floe's WAL has none and all entries have the same payload.
        batch_compression_threshold: ReadableSize(0),
        // With this threshold, entries are discarded long before raft-engine would rewrite them.
        purge_threshold: ReadableSize(4 * LOG_BYTES_MAX),
        ..Config::default()
    };

    let groups = |writer| writer * GROUPS / writers..(writer + 1) * GROUPS / writers;
    let written = {
        let (engine, window) = (&Engine::open(config.clone())?, &work.window());
        std::thread::scope(|scope| {
            let spawn = |groups| scope.spawn(move || write(engine, groups, work, window));
            let threads: Vec<_> = (0..writers).map(groups).map(spawn).collect();
            purge(engine, window.end)?;
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a panic aborts"))
                .collect::<Outcome<Vec<_>>>()
        })?
    };

    let (engine, mut all) = (Engine::open(config)?, Latencies::new(3)?);
    for (writer, (latencies, last)) in (0..).zip(written) {
        all.add(latencies)?;
        for group in groups(writer) {
            let entry = engine.get_entry::<Indexed>(group, last)?;
            if entry.is_none_or(|entry| entry.value[INDEX_LEN..] != work.payload[INDEX_LEN..]) {
                return Err(format!("group {group} has lost or changed entries").into());
            }
        }
    }
    Ok(all)
}

/// One writer's loop. Returns its latencies, and the last index that it wrote to each of its groups.
fn write(
    engine: &Engine,
    groups: Range<u64>,
    work: &Work,
    window: &Range<Nanos>,
) -> Outcome<(Latencies, u64)> {
    let mut entries =
        vec![BytesValue { value: work.payload.to_vec(), ..BytesValue::default() }; BATCH as usize];
    let (mut batch, mut latencies, mut last) = (LogBatch::default(), Latencies::new(3)?, 0_u64);
    while let since = clock::now()
        && since < window.end
    {
        for entry in &mut entries {
            last += 1;
            entry.value[..INDEX_LEN].copy_from_slice(&last.to_le_bytes());
        }
        groups.clone().try_for_each(|group| batch.add_entries::<Indexed>(group, &entries))?;
        engine.write(&mut batch, true)?;
        let now = clock::now();
        if window.contains(&now) {
            latencies.record_n(now - since, BATCH * (groups.end - groups.start))?;
        }
    }
    Ok((latencies, last))
}

/// Until `end`, discards old entries whenever the log exceeds its size limit.
fn purge(engine: &Engine, end: Nanos) -> Outcome<()> {
    while clock::now() < end {
        std::thread::sleep(PURGE_EVERY);
        if engine.get_used_size() as u64 > LOG_BYTES_MAX {
            let mut batch = LogBatch::default();
            for group in 0..GROUPS {
                let index = engine.last_index(group).unwrap_or(0);
                batch.add_command(group, raft_engine::Command::Compact { index });
            }
            engine.write(&mut batch, false)?;
            engine.purge_expired_files()?;
        }
    }
    Ok(())
}
