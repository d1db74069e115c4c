//! Checks determinism by running each seed in two separate processes, and comparing the hashes of their traces.
//! Memory addresses, hash keys and thread scheduling differ between processes, so a dependency on any of them shows
//! up.

use crate::Options;
use crate::batch::{cpu_seconds, progress};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::time::Instant;

/// The output of the two processes for one seed.
struct Pair {
    seed: u64,
    outputs: [String; 2],
}

/// Runs every seed twice. Fails if two hashes differ, or if a run fails.
pub fn run_twice(options: &Options, (from, to): (u64, u64)) -> ExitCode {
    let started = Instant::now();
    let seeds = Mutex::new(from..to);
    let (send, pairs) = std::sync::mpsc::channel::<Pair>();
    let mut differ = 0;
    let mut failed = 0;
    std::thread::scope(|scope| {
        for _ in 0..options.jobs.max(1) {
            let send = send.clone();
            let seeds = &seeds;
            scope.spawn(move || {
                let next = || seeds.lock().ok()?.next();
                while let Some(seed) = next() {
                    let outputs = [hash_of(options, seed), hash_of(options, seed)];
                    if send.send(Pair { seed, outputs }).is_err() {
                        return;
                    }
                }
            });
        }
        drop(send);
        for (done, Pair { seed, outputs: [first, second] }) in (1..).zip(pairs) {
            if first != second {
                differ += 1;
                println!("seed {seed} DIFFERS: {first}, then {second}");
            } else if !is_passed(&first, seed) {
                failed += 1;
                println!("seed {first}");
            }
            if done % 10 == 0 || done == to - from {
                progress(done, to - from, differ + failed, started);
            }
        }
    });
    eprintln!();
    let count = to - from;
    println!(
        "{} of {count} seeds had the same hash in two processes; {failed} of those failed otherwise",
        count - differ as u64
    );
    println!("{:.1} s, {:.1} CPU s", started.elapsed().as_secs_f64(), cpu_seconds());
    if differ + failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether a line of `--hashes` output shows a passing run, which is the seed followed only by 16 hex digits.
fn is_passed(line: &str, seed: u64) -> bool {
    let hash = line.strip_prefix(&format!("{seed} "));
    hash.is_some_and(|hash| hash.len() == 16 && hash.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Runs a seed in a new process, and returns the line that it prints.
fn hash_of(options: &Options, seed: u64) -> String {
    let program = std::env::current_exe();
    let run = |program| {
        let range = format!("{seed}..{}", seed + 1);
        Command::new(program)
            .args(["--hashes", "--jobs", "1", "--seeds", &range])
            .args(options.overrides.flags())
            .output()
    };
    match program.and_then(run) {
        Ok(output) => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        Err(error) => format!("{seed} did not run: {error}"),
    }
}
