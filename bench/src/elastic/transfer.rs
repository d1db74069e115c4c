//! One large shard moves from one idle node to another. Beside that stands a raw copy of as many bytes: from a file,
//! over loopback, into a file on the same disk, with one sync at the end.

use super::await_rest;
use crate::error::BenchError;
use crate::load::tally::Tally;
use crate::load::workload::fill_value;
use crate::processes::{Floe, Nodes};
use crate::traffic::Traffic;
use serde::Serialize;
use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::Instant;
use std::{fmt, thread};

const MEGABYTE: usize = 1_000_000;

#[derive(Serialize)]
pub struct Transfer {
    megabytes: u32,
    /// From the start of `floe move` to its end.
    move_seconds: f64,
    copy_seconds: f64,
}

impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { megabytes, move_seconds, copy_seconds } = self;
        let percent = 100.0 * copy_seconds / move_seconds;
        write!(f, "a shard of {megabytes} MB moves in {move_seconds:.1} s, ")?;
        write!(f, "at {percent:.0} % of the speed of a raw copy ({copy_seconds:.1} s)")
    }
}

/// Also returns what a reading of all keys found on the second node.
pub fn measure(floe: &Floe, dir: &Path, megabytes: u32) -> Result<(Transfer, Tally), BenchError> {
    let mut nodes = Nodes::found(floe, dir, "shards = 1\nreplication = 1")?;
    let mut traffic = Traffic::fill(&nodes, megabytes)?;
    nodes.join()?;
    await_rest(&traffic.client(), "two nodes", 2)?;
    let began = Instant::now();
    floe.run(&["move", "--endpoints", &nodes.endpoints(), "1", "--from", "1", "--to", "2"])?;
    let move_seconds = began.elapsed().as_secs_f64();
    traffic.verify();
    drop(nodes);
    let copy_seconds = raw_copy(dir, megabytes).map_err(BenchError::file(dir))?;
    Ok((Transfer { megabytes, move_seconds, copy_seconds }, traffic.found))
}

fn raw_copy(dir: &Path, megabytes: u32) -> io::Result<f64> {
    let (from, to, mut piece) = (dir.join("original"), dir.join("copy"), vec![0; MEGABYTE]);
    fill_value(1, 1, &mut piece);
    let mut original = File::create(&from)?;
    (0..megabytes).try_for_each(|_| original.write_all(&piece))?;
    original.sync_all()?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (mut original, mut copy) = (File::open(&from)?, File::create(&to)?);
    let (mut socket, began) = (TcpStream::connect(listener.local_addr()?)?, Instant::now());
    let sender = thread::spawn(move || io::copy(&mut original, &mut socket));
    io::copy(&mut BufReader::with_capacity(MEGABYTE, listener.accept()?.0), &mut copy)?;
    copy.sync_all()?;
    let seconds = began.elapsed().as_secs_f64();
    sender.join().expect("a copy doesn't panic")?;
    fs::remove_file(from).and(fs::remove_file(to)).map(|()| seconds)
}
