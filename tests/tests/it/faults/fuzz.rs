//! Runs every parser of external input on randomly mutated examples, using the same targets as `fuzz/`. This is less
//! thorough than libFuzzer, but works on any toolchain and takes only a few seconds.

use floe_checker::random::Random;
use floe_tests::fuzz::{TARGETS, Target};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// `FLOE_FUZZ_ROUNDS` overrides this.
const ROUNDS: u64 = 500;

fn random_token(random: &mut Random) -> Vec<u8> {
    const TOKENS: [&[u8]; 12] = [
        b"[",
        b"{",
        b"#_",
        b"\\",
        b"\"",
        b"\0\0\0\0",
        b"\xff\xff\xff\xff",
        b"\x7f",
        b"99999999999",
        b"=",
        b"\n",
        b"\t",
    ];
    match random.below(3) {
        0 => vec![random.next_u64() as u8],
        1 => TOKENS[random.below(12) as usize].to_vec(),
        _ => TOKENS[random.below(12) as usize].repeat(1 + random.below(600) as usize),
    }
}

/// Applies one random mutation: it flips a bit, or overwrites, inserts, removes or duplicates some bytes.
fn mutate(bytes: &mut Vec<u8>, random: &mut Random) {
    let at = random.below(bytes.len() as u64 + 1) as usize;
    let end = (at + 1 + random.below(16) as usize).min(bytes.len());
    match random.below(5) {
        0 if at < bytes.len() => bytes[at] ^= 1 << random.below(8),
        1 => drop(bytes.splice(at..end, random_token(random))),
        2 => drop(bytes.splice(at..at, random_token(random))),
        3 => drop(bytes.drain(at..end)),
        _ => {
            let part = bytes[at..end].to_vec();
            bytes.splice(at..at, part);
        }
    }
}

#[test]
fn parsers_never_panic_and_round_trip_on_mutated_input() {
    let seed = std::env::var("FLOE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let failures: Vec<_> = TARGETS.iter().filter_map(|target| fuzz_target(target, seed)).collect();
    assert!(failures.is_empty(), "seed {seed}: {failures:#?}");
}

/// Fuzzes one target, and returns the first input that makes it panic, if any.
fn fuzz_target(target: &Target, seed: u64) -> Option<String> {
    let examples = (target.examples)();
    let mut random = Random::new(seed);
    for round in 0..std::env::var("FLOE_FUZZ_ROUNDS").map_or(ROUNDS, |rounds| rounds.parse().unwrap()) {
        let mut bytes = examples[(round % examples.len() as u64) as usize].clone();
        // The first rounds use the examples unchanged.
        if round >= examples.len() as u64 {
            for _ in 0..=random.below(4) {
                mutate(&mut bytes, &mut random);
            }
        }
        if catch_unwind(AssertUnwindSafe(|| (target.run)(&bytes))).is_err() {
            return Some(format!("{}: \"{}\"", target.name, bytes.escape_ascii()));
        }
    }
    None
}
