//! Runs the workload on Floe's WAL, with its default settings and one thread.

use crate::work::{BATCH, GROUPS, LOG_BYTES_MAX, Latencies, Outcome, Work};
use floe::driver::LogDisk;
use floe::{Bytes, ShardId};
use floe_os::clock;
use floe_raft::{Entry, EntryKind, HardState, Mark, Nanos, ReplicaId};
use floe_wal::disk::DiskCalls;
use floe_wal::{FrameSeq, Record, Recovered, Recovery, ShardState, Wal, WalConfig};
use std::collections::VecDeque;
use std::path::Path;

fn config() -> WalConfig {
    WalConfig::new("wal/00000001".into(), 1, 1, 1)
}

fn replica() -> ReplicaId {
    ReplicaId::new(1).expect("1 isn't 0")
}

/// Runs the workload, and then recovers the WAL and verifies every entry in it.
pub fn run(dir: &Path, work: &Work) -> Outcome<Latencies> {
    let mut last = [0; GROUPS as usize];
    let latencies = write(dir, work, &mut last)?;
    let recovered = recover(dir)?;
    for (group, last) in (0..).zip(last) {
        let is_right = recovered.shards.get(&ShardId(group)).is_some_and(|state| {
            state.flushed.index + state.entries.len() as u64 == last
                && state.entries.iter().all(|entry| entry.data == work.payload)
        });
        if !is_right {
            return Err(format!("group {group} has lost or changed entries").into());
        }
    }
    Ok(latencies)
}

/// Writes until the measured window ends, and then seals the WAL. It updates `last` with each group's last index.
fn write(dir: &Path, work: &Work, last: &mut [u64]) -> Outcome<Latencies> {
    let (mut disk, mut calls, mut latencies) = (LogDisk::open(dir)?, DiskCalls::new(), Latencies::new(3)?);
    let mut wal = Wal::new(config(), None, clock::now(), &mut calls);
    for group in 0..GROUPS {
        wal.append(base(ShardId(group), 0));
    }
    let mut idle = Vec::from_iter(0..last.len());
    let mut waiting = VecDeque::<(FrameSeq, usize, Nanos)>::new();
    let window = work.window();
    while let now = clock::now()
        && (now < window.end || !wal.is_sealed())
    {
        while let Some((_, group, since)) = waiting.pop_front_if(|(frame, ..)| *frame <= wal.durable()) {
            if window.contains(&now) {
                latencies.record_n(now - since, BATCH)?;
            }
            idle.push(group);
        }

        if now < window.end {
            // Release the groups that pin the oldest segments, so that the WAL stays within its size.
            for shard in wal.pinning(LOG_BYTES_MAX) {
                wal.append(base(shard, last[shard.0 as usize]));
            }
            for group in idle.drain(..) {
                wal.append(batch(ShardId(group as u64), last[group], &work.payload));
                last[group] += BATCH;
                waiting.push_back((wal.barrier(), group, now));
            }
        } else {
            wal.seal(now, &mut calls);
        }

        wal.tick(now, &mut calls);
        wal.submit(now, &mut calls);
        for (op, result) in disk.turn(&mut calls)? {
            wal.on_disk(clock::now(), op.number, result, &mut calls)
                .map_err(|failure| failure.to_string())?;
        }
        if wal.is_tight() {
            return Err("the disk is full".into());
        }
    }
    Ok(latencies)
}

/// Builds a record with the batch of entries that follows index `last`.
fn batch(shard: ShardId, last: u64, payload: &Bytes) -> Record {
    let entry = |index| Entry {
        mark: Mark::new(1, index),
        kind: EntryKind::Command,
        version: 0,
        data: payload.clone(),
    };
    Record::Entries { shard, replica: replica(), entries: (last + 1..=last + BATCH).map(entry).collect() }
}

/// Builds a record that discards a group's entries up to index `last`, as a flush does.
fn base(shard: ShardId, last: u64) -> Record {
    Record::ShardReset(Box::new(ShardState {
        shard,
        replica: replica(),
        home_epoch: 1,
        descriptor: Bytes::new(),
        hard_state: HardState { term: 1, ..HardState::default() },
        flushed: if last == 0 { Mark::ZERO } else { Mark::new(1, last) },
        generation: last,
        entries: Vec::new(),
        lowest_replica: 0,
    }))
}

fn recover(dir: &Path) -> Outcome<Recovered> {
    let (mut disk, mut calls, config) = (LogDisk::open(dir)?, DiskCalls::new(), config());
    let mut recovery = Recovery::new(config.dir, config.stream, config.store_uuid, &mut calls);
    loop {
        for (op, result) in disk.turn(&mut calls)? {
            if let Some(recovered) = recovery.on_disk(op.number, result, &mut calls)? {
                return Ok(recovered);
            }
        }
    }
}
