//! Compares Floe's Raft core with raft-rs.
//!
//! Both run the same workload in memory on one thread: entries are proposed, replicated, committed and applied on
//! three replicas. The result is in entries per second of *CPU time*. The implementations take turns, so that a
//! drift in the machine's speed affects them equally.
//!
//! `floe-bench-peers [JSON]` prints a table, and also writes the results to the file if one is given.

use bytes::Bytes;
use std::time::Duration;

mod raft_rs;
#[path = "../../../raft/tests/trio/mod.rs"]
mod trio;

const RUNS: usize = 7;
const BATCH: u64 = 64;
const PAYLOAD: usize = 128;
/// The number of measured batches in one run. A further tenth as many run beforehand as a warm-up.
const BATCHES: u64 = 20_000;
const NAMES: [&str; 3] = ["floe-raft", "raft-rs 0.7.0, batch_append", "raft-rs 0.7.0"];

/// The CPU time of this process.
fn cpu_time() -> Duration {
    // SAFETY: `rusage` consists of integers, so all zeros is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer refers to a valid local `rusage`, which the call fills in.
    let result = unsafe { libc::getrusage(libc::RUSAGE_SELF, &mut usage) };
    assert_eq!(result, 0, "getrusage of this process fails only on a bad pointer");
    let of = |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000);
    of(usage.ru_utime) + of(usage.ru_stime)
}

/// Performs one run, and returns its entries per CPU second.
fn rate(mut batch: impl FnMut()) -> f64 {
    for _ in 0..BATCHES / 10 {
        batch();
    }
    let begun = cpu_time();
    for _ in 0..BATCHES {
        batch();
    }
    (BATCHES * BATCH) as f64 / (cpu_time() - begun).as_secs_f64()
}

fn floe(payload: &Bytes) -> f64 {
    let mut trio = trio::Trio::new();
    let rate = rate(|| trio.batch(BATCH, payload));
    assert!(trio.all_have_applied(trio.proposed(), PAYLOAD), "all have applied all");
    rate
}

fn raft_rs(payload: &Bytes, batch_append: bool) -> f64 {
    let mut trio = raft_rs::Trio::new(batch_append);
    let rate = rate(|| trio.batch(BATCH, payload));
    assert!(trio.all_have_applied_all(PAYLOAD), "all have applied all {}", trio.proposed());
    rate
}

fn main() {
    let payload = Bytes::from(vec![7; PAYLOAD]);
    let mut rates = [const { Vec::new() }; NAMES.len()];
    for run in 1..=RUNS {
        rates[0].push(floe(&payload));
        rates[1].push(raft_rs(&payload, true));
        rates[2].push(raft_rs(&payload, false));
        eprintln!("run {run} of {RUNS}");
    }

    println!("entries of {PAYLOAD} B in batches of {BATCH}, millions per CPU-second, {RUNS} runs in turns");
    println!("{:<30}{:>8}{:>8}{:>8}", "", "median", "least", "most");
    let mut rows = Vec::new();
    for (name, rates) in NAMES.iter().zip(&mut rates) {
        rates.sort_by(f64::total_cmp);
        let [median, least, most] = [rates[RUNS / 2], rates[0], rates[RUNS - 1]].map(|rate| rate / 1e6);
        println!("{name:<30}{median:>8.2}{least:>8.2}{most:>8.2}");
        rows.push(format!(
            "    {{ \"name\": \"{name}\", \"median\": {median:.3}, \"least\": {least:.3}, \"most\": {most:.3} }}"
        ));
    }

    if let Some(path) = std::env::args().nth(1) {
        let json = format!(
            "{{\n  \"benchmark\": \"raft beside peers\",\n  \"unit\": \"million entries per CPU-second\",\n  \
             \"batch\": {BATCH},\n  \"payload\": {PAYLOAD},\n  \"runs\": {RUNS},\n  \"rates\": [\n{}\n  ]\n}}\n",
            rows.join(",\n")
        );
        if let Err(error) = std::fs::write(&path, json) {
            eprintln!("{path}: {error}");
            std::process::exit(1);
        }
    }
}
