//! A steady load of puts and gets that runs in the background of a scale test.

use floe::Client;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const CALLERS: u64 = 32;
/// A caller's pause between rounds of a put and a get. Together, the callers make up to 2,000 calls per second.
const THINK_TIME: Duration = Duration::from_millis(32);

/// Writes and reads keys across the whole key space while `step` runs. Prints a summary, and returns the errors of the
/// calls that failed.
pub fn under_load(client: &Client, step: impl FnOnce()) -> Vec<String> {
    let is_over = &AtomicBool::new(false);
    let mut rounds = thread::scope(|scope| {
        let callers =
            Vec::from_iter((0..CALLERS).map(|first| scope.spawn(move || call(client, first, is_over))));
        // Stop the load even if the step panics.
        let end = DropGuard::new(is_over, |is_over| is_over.store(true, Ordering::Relaxed));
        step();
        drop(end);
        Vec::from_iter(callers.into_iter().flat_map(|caller| caller.join().unwrap()))
    });
    rounds.sort();
    let count = rounds.len();
    let longest = rounds.last().unwrap().0;
    let failures = Vec::from_iter(rounds.into_iter().filter_map(|(_, outcome)| outcome.err()));
    println!("{count} puts with their gets: {} failed, the longest took {longest:.2?}", failures.len());
    failures
}

/// Runs one caller. Returns the duration and the outcome of each round.
fn call(client: &Client, first: u64, is_over: &AtomicBool) -> Vec<(Duration, Result<(), String>)> {
    let round = |number: u64| {
        thread::sleep(THINK_TIME);
        let key = (number * CALLERS + first).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes();
        let value = key.repeat(16);
        let begun = Instant::now();
        let put = client.put_blocking(key, &value).map_err(|error| format!("put: {error}"));
        let read = put.and_then(|_| client.get_blocking(key).map_err(|error| format!("get: {error}")));
        (begun.elapsed(), read.map(|read| assert_eq!(read.as_deref(), Some(&value[..]))))
    };
    (0..).take_while(|_| !is_over.load(Ordering::Relaxed)).map(round).collect()
}
