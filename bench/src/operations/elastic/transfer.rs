//! Measures how long it takes to move one large shard between two idle nodes, with their rate limits lifted.
//!
//! The baseline is a raw copy of the same size, from a file over loopback to another file on the same disk, with
//! one sync at the end. Moves and copies alternate three times. The shard then moves once more while both nodes are
//! killed repeatedly, which shows how much data has to be sent again.

use super::await_balanced;
use crate::common::error::BenchError;
use crate::common::progress::Progress;
use crate::harness::processes::{FloeBinary, NodeProcesses};
use crate::harness::traffic::Traffic;
use crate::load::tally::Tally;
use crate::load::workload::fill_value;
use floe::{Client, NodeId, ShardId};
use serde::Serialize;
use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fmt, thread};

const MEGABYTE: usize = 1_000_000;
const KILLS: u64 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// A node is assumed to have finished compacting and deleting files when their total size is stable for this long.
const STABLE_FOR: Duration = Duration::from_secs(2);

#[derive(Serialize)]
pub struct Transfer {
    megabytes: u32,
    /// The median duration of a move, from the request until the new node is reported as the shard's only voter.
    move_seconds: f64,
    /// The median duration of a raw copy.
    copy_seconds: f64,
    /// The largest growth of the sender's files during a move.
    extra_megabytes: f64,
    /// How many kills interrupted the last move.
    cuts: u64,
    /// How much data was sent over loopback during the last move.
    travelled_megabytes: f64,
}

impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { megabytes, move_seconds, copy_seconds, extra_megabytes, cuts, travelled_megabytes } = self;
        let percent = 100.0 * copy_seconds / move_seconds;
        write!(f, "a shard of {megabytes} MB moves in {move_seconds:.1} s, ")?;
        writeln!(f, "at {percent:.0} % of the speed of a raw copy ({copy_seconds:.1} s)")?;
        write!(
            f,
            "the sender uses {extra_megabytes:.1} MB extra; with {cuts} kills, {travelled_megabytes:.0} MB are sent"
        )
    }
}

/// Runs the measurement. Returns its results, and those of verifying all keys afterwards.
pub fn measure(floe: &FloeBinary, dir: &Path, megabytes: u32) -> Result<(Transfer, Tally), BenchError> {
    let mut nodes = NodeProcesses::bootstrap(floe, dir, "shards = 1\nreplication = 1")?;
    let mut traffic = Traffic::fill(&nodes, megabytes)?;
    nodes.join()?;
    await_balanced(&traffic.client(), "two nodes", 2)?;

    floe.run(&["tune", "set", "--endpoints", &nodes.endpoints(), "store.background_bytes_per_second=64GiB"])?;
    let client = traffic.client();
    let mut moves = Vec::new();
    let mut copies = Vec::new();
    let mut extras = Vec::new();
    for [from, to] in [[1, 2], [2, 1], [1, 2]] {
        await_stable_size(&nodes);
        let before = nodes.disk_bytes(from);
        let mut extra = 0;
        moves.push(move_shard(&client, [from, to].map(|node| node as u64), || {
            extra = nodes.disk_bytes(from).saturating_sub(before).max(extra);
            Ok(())
        })?);
        extras.push(extra as f64 / MEGABYTE as f64);
        await_stable_size(&nodes);
        copies.push(raw_copy(dir, megabytes).map_err(BenchError::file(dir))?);
    }
    Progress::new("one shard", 1).finish(&format!(
        "moves took {moves:.1?} s and {extras:.0?} MB of extra disk space; raw copies took {copies:.1?} s"
    ));
    let [move_seconds, copy_seconds] = [moves, copies].map(|mut seconds| {
        seconds.sort_by(f64::total_cmp);
        seconds[1]
    });

    // Kill the two nodes alternately, at evenly spaced points in the transfer.
    let before = loopback_bytes()?;
    let mut cuts = 0;
    move_shard(&client, [2, 1], || {
        if cuts < KILLS
            && loopback_bytes()? - before >= (cuts + 1) * u64::from(megabytes) * MEGABYTE as u64 / (KILLS + 2)
        {
            let node = 1 + cuts as usize % 2;
            cuts += 1;
            nodes.kill(node).and_then(|()| nodes.restart(node..=node))?;
        }
        Ok(())
    })?;

    let extra_megabytes = extras.into_iter().fold(0.0, f64::max);
    let travelled_megabytes = (loopback_bytes()? - before) as f64 / MEGABYTE as f64;
    traffic.verify();

    Ok((
        Transfer { megabytes, move_seconds, copy_seconds, extra_megabytes, cuts, travelled_megabytes },
        traffic.totals,
    ))
}

/// Moves the shard, and calls `look` periodically until it has arrived. Returns the duration in seconds.
fn move_shard(
    client: &Client,
    [from, to]: [u64; 2],
    mut on_poll: impl FnMut() -> Result<(), BenchError>,
) -> Result<f64, BenchError> {
    let began = Instant::now();
    client.admin().move_replica_blocking(ShardId(1), NodeId(from), NodeId(to))?;
    loop {
        on_poll()?;
        match client.admin().explain(ShardId(1)).wait()? {
            shard if shard.voters == [to] => return Ok(began.elapsed().as_secs_f64()),
            shard if shard.moving.is_none() => {
                return Err(BenchError::Command { message: format!("the shard did not move: {shard:?}") });
            }
            _ => thread::sleep(POLL_INTERVAL),
        }
    }
}

fn await_stable_size(nodes: &NodeProcesses) {
    let mut bytes = [0; 2];
    while std::mem::replace(&mut bytes, [1, 2].map(|node| nodes.disk_bytes(node))) != bytes {
        thread::sleep(STABLE_FOR);
    }
}

/// Returns the total number of bytes that this machine has sent over loopback, including packet headers.
fn loopback_bytes() -> Result<u64, BenchError> {
    let path = "/proc/net/dev";
    let count = |text: String| text.split_once(" lo:")?.1.split_whitespace().next()?.parse().ok();
    fs::read_to_string(path)
        .and_then(|text| count(text).ok_or_else(|| io::Error::other("no loopback interface is listed")))
        .map_err(BenchError::file(path))
}

fn raw_copy(dir: &Path, megabytes: u32) -> io::Result<f64> {
    let from = dir.join("original");
    let to = dir.join("copy");
    let mut piece = vec![0; MEGABYTE];
    fill_value(1, 1, &mut piece);
    let mut original = File::create(&from)?;
    (0..megabytes).try_for_each(|_| original.write_all(&piece))?;
    original.sync_all()?;

    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut original = File::open(&from)?;
    let mut copy = File::create(&to)?;
    let mut socket = TcpStream::connect(listener.local_addr()?)?;
    let began = Instant::now();
    let sender = thread::spawn(move || io::copy(&mut original, &mut socket));
    io::copy(&mut BufReader::with_capacity(MEGABYTE, listener.accept()?.0), &mut copy)?;
    copy.sync_all()?;
    let seconds = began.elapsed().as_secs_f64();
    sender.join().expect("a copy doesn't panic")?;
    fs::remove_file(from).and(fs::remove_file(to)).map(|()| seconds)
}
