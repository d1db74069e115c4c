//! Measures the raw latency of the disk and of the loopback interface, as a baseline for Floe's latency.
//!
//! The baseline is measured in the same run as the benchmark. It uses one concurrent synchronous writer for each
//! WAL that the cluster has on this disk.

use crate::common::error::BenchError;
use crate::measure::latency::{Latency, histogram, latency, record};
use crate::measure::usage;
use hdrhistogram::Histogram;
use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

const BLOCK: usize = 4096;
const FILE_BLOCKS: u64 = 1024;
const DISK_TIME: Duration = Duration::from_millis(700);
const ROUND_TRIPS: usize = 5000;
const MESSAGE: usize = 64;

/// The raw disk and loopback latencies, which are lower bounds for those of Floe.
#[derive(Clone, Debug, Serialize)]
pub struct Floor {
    /// The number of concurrent writers.
    pub writers: usize,
    /// The latency of a synced 4 KiB write that overwrites existing data.
    pub disk_write_us: Latency,
    /// The round-trip time of a 64-byte message between two threads.
    pub loopback_round_trip_us: Latency,
}

/// Measures the baseline, using temporary files in `dir`.
pub fn measure(dir: &Path, writers: usize) -> Result<Floor, BenchError> {
    let disk = disk_writes(dir, writers)?;
    let loopback = round_trips().map_err(BenchError::Loopback)?;
    Ok(Floor { writers, disk_write_us: latency(&disk), loopback_round_trip_us: latency(&loopback) })
}

fn disk_writes(dir: &Path, writers: usize) -> Result<Histogram<u64>, BenchError> {
    let one = |number: usize| {
        let path = dir.join(format!("floor-{number}"));
        let result = write_synced(&path);
        // It does no harm if the file can't be removed.
        let _ = std::fs::remove_file(&path);
        result.map_err(BenchError::file(path))
    };
    let mut sum = histogram();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..writers).map(|number| scope.spawn(move || one(number))).collect();
        for thread in threads {
            sum.add(thread.join().expect("a writer doesn't panic")?).expect("all have the same bounds");
        }
        Ok(sum)
    })
}

fn write_synced(path: &Path) -> std::io::Result<Histogram<u64>> {
    // Fill the file first, so that the timed writes don't have to allocate blocks.
    let mut file = File::create(path)?;
    for _ in 0..FILE_BLOCKS {
        file.write_all(&[0; BLOCK])?;
    }
    file.sync_all()?;
    drop(file);

    let file = OpenOptions::new().write(true).custom_flags(libc::O_DSYNC).open(path)?;
    let mut latencies = histogram();
    let start = Instant::now();
    let mut block = 0;
    while start.elapsed() < DISK_TIME {
        let begun = Instant::now();
        file.write_all_at(&[1; BLOCK], (block % FILE_BLOCKS) * BLOCK as u64)?;
        record(&mut latencies, begun);
        block += 1;
    }
    Ok(latencies)
}

fn round_trips() -> std::io::Result<Histogram<u64>> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let echo = std::thread::spawn(move || -> std::io::Result<()> {
        let (mut stream, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        let mut message = [0; MESSAGE];
        for _ in 0..ROUND_TRIPS {
            stream.read_exact(&mut message)?;
            stream.write_all(&message)?;
        }
        Ok(())
    });
    usage::precise_timers();
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    let mut latencies = histogram();
    let mut message = [7; MESSAGE];
    for _ in 0..ROUND_TRIPS {
        let begun = Instant::now();
        stream.write_all(&message)?;
        stream.read_exact(&mut message)?;
        record(&mut latencies, begun);
    }
    echo.join().expect("the echo doesn't panic")?;
    Ok(latencies)
}
