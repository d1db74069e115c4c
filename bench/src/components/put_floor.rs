//! `floe-bench put-floor` estimates the minimum CPU time that the put workload of `cluster` needs. It is a
//! bare-bones replicated store that doesn't use Floe, and serves as a baseline for it.
//!
//! One thread simulates the callers, each with one put in flight. Keys have 16 bytes and values 128, and there
//! are 100,000 keys in total. A leader thread groups the puts by shard into a frame with a CRC-32C, and sends
//! it over loopback TCP to two follower threads. All three write the frame with `O_DIRECT | O_DSYNC`, and apply it
//! to their shards ([`shard`]). At the end, the replicas are compared with each other and with the acknowledged
//! writes.
//!
//! It omits elections, leases, deadlines, retries, validation, reads, SSTable files, compaction and recovery. Only
//! one frame is in flight, every frame is full, and the leader waits for both followers. So it measures CPU time
//! per put, and its throughput and latency are not meaningful.
//!
//! A *run* holds the rows of one shard. The frame format is as follows, with sizes in bytes:
//!
//! ```text
//! frame:  CRC 4 | length 4 | runs          run:  shard 4 | rows 4 | first index 8 | rows
//! ```

mod shard;

use self::shard::{KEYS, ROW, Row, Shard, Stored, key_number, shard_of};
use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, positive, shard_count};
use crate::load::workload::{KEY_LEN, Random};
use crate::measure::usage;
use crate::report::ReportHeader;
use crate::report::rate::{self, Rate};
use clap::Args;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

const CALLERS_MAX: u32 = 8192;
const BLOCK: usize = 4096;
/// The size of the log, which is one zero-filled file that is used as a ring buffer.
const LOG_BYTES: usize = 8 << 20;
const FRAME_HEAD: usize = 8;
const RUN_HEAD: usize = 16;
/// Enough for the largest batch, even if each row is in its own run.
const FRAME_BYTES: usize = 256 << 10;

/// The options of `put-floor`.
#[derive(Args, Clone, Debug)]
pub struct PutFloorOptions {
    /// Seconds to measure
    #[arg(long, default_value = "5", value_parser = positive)]
    seconds: f64,
    /// Number of concurrent callers, which determines how many puts share a write
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=i64::from(CALLERS_MAX)))]
    concurrency: u32,
    /// Number of shards
    #[arg(long, default_value_t = 48, value_parser = shard_count())]
    shards: u32,
    #[command(flatten)]
    output: Output,
}

/// The number of puts per frame. The curve is fitted to the entries that Floe has in one WAL write: about 7 with 16
/// callers, 66 with 256, and 220 with 1,024.
fn batch_len(callers: u32) -> usize {
    (0.7 * f64::from(callers).powf(0.83)).round() as usize
}

/// The puts of one frame. A batch goes to the leader, comes back with their versions, and is then reused.
struct Batch {
    /// The rows for each shard, each with its key's id.
    runs: Vec<Vec<(u32, Row)>>,
    /// The shards whose runs are not empty.
    written_shards: Vec<usize>,
    /// Each key's id, with the version that was assigned to its put.
    versions: Vec<(u32, u64)>,
}

/// A frame buffer that is aligned for direct I/O.
#[repr(align(4096))]
struct Frame([u8; FRAME_BYTES]);

impl Frame {
    fn new() -> Box<Self> {
        Box::new(Self([0; FRAME_BYTES]))
    }

    fn number(&self, at: usize) -> usize {
        u32::from_le_bytes(*self.0[at..].first_chunk().expect("headers are within the frame")) as usize
    }

    fn len(&self) -> usize {
        self.number(4)
    }

    /// Moves the rows from `batch` into the frame, and records their versions in the batch.
    fn encode(&mut self, batch: &mut Batch, shards: &[Shard]) {
        let mut at = FRAME_HEAD;
        for shard in batch.written_shards.drain(..) {
            let run = &mut batch.runs[shard];
            let first = shards[shard].applied + 1;
            let head = shard as u128 | (run.len() as u128) << 32 | u128::from(first) << 64;
            self.0[at..at + RUN_HEAD].copy_from_slice(&head.to_le_bytes());
            at += RUN_HEAD;
            for ((id, row), version) in run.iter().zip(first..) {
                self.0[at..at + ROW].copy_from_slice(row);
                batch.versions.push((*id, version));
                at += ROW;
            }
            run.clear();
        }
        let sum = crc_fast::crc32_iscsi(&self.0[FRAME_HEAD..at]);
        self.0[..FRAME_HEAD].copy_from_slice(&(u64::from(sum) | (at as u64) << 32).to_le_bytes());
    }

    /// Reads the next frame, and verifies its checksum. Returns false if the connection was closed.
    fn receive(&mut self, socket: &mut TcpStream) -> io::Result<bool> {
        let mut have = 0;
        while have < FRAME_HEAD || have < self.len() {
            match socket.read(&mut self.0[have..])? {
                0 => return Ok(false),
                got => have += got,
            }
        }
        let is_intact = crc_fast::crc32_iscsi(&self.0[FRAME_HEAD..have]) as usize == self.number(0);
        if is_intact { Ok(true) } else { Err(io::ErrorKind::InvalidData.into()) }
    }
}

struct Replica {
    shards: Vec<Shard>,
    log: File,
    offset: usize,
}

impl Replica {
    fn open(path: &Path, shards: usize) -> io::Result<Self> {
        fs::write(path, vec![0; LOG_BYTES])?;
        let log = File::options().write(true).custom_flags(libc::O_DIRECT | libc::O_DSYNC).open(path)?;
        log.sync_all()?;
        Ok(Self { shards: Shard::all_warm(shards), log, offset: 0 })
    }

    fn write(&mut self, frame: &Frame) -> io::Result<()> {
        let len = frame.len().next_multiple_of(BLOCK);
        let at = if self.offset + len > LOG_BYTES { 0 } else { self.offset };
        self.offset = at + len;
        self.log.write_all_at(&frame.0[..len], at as u64)
    }

    fn apply(&mut self, frame: &Frame) {
        let mut at = FRAME_HEAD;
        while at < frame.len() {
            let shard = &mut self.shards[frame.number(at)];
            let bytes = frame.number(at + 4) * ROW;
            for row in frame.0[at + RUN_HEAD..][..bytes].as_chunks().0.iter() {
                shard.apply(row);
            }
            at += RUN_HEAD + bytes;
        }
    }

    fn into_rows(self) -> Vec<Stored> {
        self.shards.into_iter().flat_map(Shard::into_rows).collect()
    }

    /// The follower's loop. It applies a frame when the next one arrives or the connection closes, because either
    /// implies that the frame is committed.
    fn follow(mut self, mut socket: TcpStream) -> io::Result<Vec<Stored>> {
        let mut frame = Frame::new();
        let mut last = Frame::new();
        loop {
            let has_next = frame.receive(&mut socket)?;
            self.apply(&last);
            if !has_next {
                return Ok(self.into_rows());
            }
            self.write(&frame)?;
            socket.write_all(&[1])?;
            std::mem::swap(&mut frame, &mut last);
        }
    }

    fn lead(
        mut self,
        mut followers: [TcpStream; 2],
        batches: Receiver<Batch>,
        responses: SyncSender<Batch>,
    ) -> io::Result<Vec<Stored>> {
        let mut frame = Frame::new();
        for mut batch in batches {
            frame.encode(&mut batch, &self.shards);
            followers.iter_mut().try_for_each(|socket| socket.write_all(&frame.0[..frame.len()]))?;
            self.write(&frame)?;
            followers.iter_mut().try_for_each(|socket| socket.read_exact(&mut [0]))?;
            self.apply(&frame);
            if responses.send(batch).is_err() {
                break;
            }
        }
        Ok(self.into_rows())
    }
}

/// The measurements of the callers' thread.
struct CallerResults {
    puts: usize,
    elapsed: Duration,
    cpu: Duration,
    /// The last acknowledged version of each key.
    acknowledged: Vec<u64>,
}

/// Simulates the callers, each with its own keys, until the time is up or the leader has failed.
fn call(options: &PutFloorOptions, batches: SyncSender<Batch>, responses: Receiver<Batch>) -> CallerResults {
    let length = Duration::from_secs_f64(options.seconds);
    let callers = options.concurrency;
    let shards = options.shards as usize;
    let batch_len = batch_len(callers);
    let new_batch =
        || Batch { runs: vec![Vec::new(); shards], written_shards: Vec::new(), versions: Vec::new() };
    let mut open = new_batch();
    let mut filled = 0;
    let mut spare = None;
    let mut acknowledged = vec![0; KEYS as usize];
    let mut random = Random::new(0);
    let mut puts = 0;
    let mut ready_callers = Vec::from_iter((0..callers).map(|caller| (caller, 0u64)));
    let begun = Instant::now();
    let cpu = usage::cpu_time();

    while begun.elapsed() < length {
        for (done, version) in ready_callers.drain(..) {
            acknowledged[done as usize] = version;
            let caller = done % callers;
            let id = caller + callers * random.below((KEYS - caller).div_ceil(callers));
            let key = key_number(id);
            let mut row = [0; ROW];
            row[..KEY_LEN].copy_from_slice(&key.to_be_bytes());
            row[KEY_LEN..].as_chunks_mut().0.fill(version.to_le_bytes());
            let shard = shard_of(key, shards);
            if open.runs[shard].is_empty() {
                open.written_shards.push(shard);
            }
            open.runs[shard].push((id, row));
            filled = (filled + 1) % batch_len;
            if filled == 0 {
                // If the leader has failed, `recv` below notices.
                let _ = batches.send(std::mem::replace(&mut open, spare.take().unwrap_or_else(new_batch)));
            }
        }
        let Ok(mut completed) = responses.recv() else { break };
        std::mem::swap(&mut ready_callers, &mut completed.versions);
        puts += ready_callers.len();
        spare = Some(completed);
    }
    CallerResults { puts, elapsed: begun.elapsed(), cpu: usage::cpu_time() - cpu, acknowledged }
}

/// Runs the measurement. Returns the callers' results, and whether all replicas agree and hold every acknowledged
/// put.
fn measure(dir: &Path, options: &PutFloorOptions) -> io::Result<(CallerResults, bool)> {
    let open = |node: u8| Replica::open(&dir.join(format!("{node}.log")), options.shards as usize);
    let leader = open(1)?;
    let second = open(2)?;
    let third = open(3)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let connect = || {
        let near = TcpStream::connect(listener.local_addr()?)?;
        let far = listener.accept()?.0;
        near.set_nodelay(true).and(far.set_nodelay(true)).map(|()| (near, far))
    };
    let (to_second, of_second) = connect()?;
    let (to_third, of_third) = connect()?;
    let batches_max = options.concurrency as usize / batch_len(options.concurrency);
    let [(batches, leader_input), (leader_output, responses)] = [(); 2].map(|()| sync_channel(batches_max));

    let threads = [
        thread::spawn(move || leader.lead([to_second, to_third], leader_input, leader_output)),
        thread::spawn(move || second.follow(of_second)),
        thread::spawn(move || third.follow(of_third)),
    ];
    let results = call(options, batches, responses);
    let [rows, second, third] = threads.map(|thread| thread.join().expect("a replica doesn't panic"));
    let second = second?;
    let third = third?;
    let rows = rows?;

    let is_held = |(id, &version): (u32, &u64)| {
        rows.binary_search_by_key(&key_number(id), |row| row.0).is_ok_and(|at| rows[at].1 >= version)
    };
    let has_passed = rows == second && rows == third && (0..).zip(&results.acknowledged).all(is_held);
    Ok((results, has_passed))
}

/// Runs the benchmark. Returns false if the replicas differ, or an acknowledged put is lost.
pub fn run(options: &PutFloorOptions) -> Result<bool, BenchError> {
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let (CallerResults { puts, elapsed, cpu, .. }, has_passed) =
        measure(data_dir.path(), options).map_err(BenchError::file(data_dir.path()))?;
    let rate = Rate::new("put", puts as f64, elapsed.as_secs_f64(), cpu)?;
    rate::report(
        ReportHeader::new("put-floor", data_dir.path()),
        None,
        &[rate],
        options.output.json.as_deref(),
    )?;
    Ok(has_passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_never_exceeds_the_caller_count_or_the_frame_size() {
        for callers in 1..=CALLERS_MAX {
            let len = batch_len(callers);
            assert!((1..=callers as usize).contains(&len), "{len} puts for {callers} callers");
            assert!(FRAME_HEAD + len * (RUN_HEAD + ROW) <= FRAME_BYTES, "{callers} callers");
        }
    }
}
