use super::*;
use crate::message::query::Versioned;
use crate::state::system_state::Results;
use floe_checker::random::Random;

const WRITTEN: ShardResponse = ShardResponse::Written { version: 7 };

fn stamp(handle: u128, number: u64, lowest_open: u64) -> Stamp {
    Stamp { handle, number, lowest_open }
}

fn bounded(bound: usize) -> Results {
    let mut table = Results::default();
    table.expire(1, Expiry::new(0, bound));
    table
}

/// Applies a stamped write, and returns whether it was executed.
fn write(table: &mut Results, index: Index, stamp: Stamp) -> bool {
    let executes = table.recall(stamp).is_none() && table.admit(stamp);
    if executes {
        table.note_at(index, stamp, &WRITTEN);
    }
    assert_eq!(Results::decode(&table.encode()).as_ref(), Some(&*table));
    executes
}

/// Applies writes numbered from 10 upward, none of which the client acknowledges. Returns the first rejected number.
fn fill(table: &mut Results, handle: u128) -> u64 {
    (10..1000).find(|&number| !write(table, 2, stamp(handle, number, 1))).expect("the table fills up")
}

#[test]
fn full_table_rejects_new_writes_and_keeps_unacknowledged_results() {
    let mut table = bounded(8 << 10);
    let rejected = fill(&mut table, 1);
    assert!(!write(&mut table, 3, stamp(2, 5000, 5000)), "a full table has no room for another session");
    assert!((10..rejected).all(|number| table.recall(stamp(1, number, 1)) == Some(WRITTEN)));
    assert!(write(&mut table, 4, stamp(1, 1, 1)), "the oldest open write may use the reserve");
    assert!(
        write(&mut table, 5, stamp(1, rejected, rejected)),
        "a write that acknowledges earlier ones frees their results"
    );
    assert!(write(&mut table, 6, stamp(2, 5000, 5000)));
}

#[test]
fn overtaken_writes_are_admitted_only_up_to_size_limit() {
    let mut table = bounded(8 << 10);
    assert!(write(&mut table, 2, stamp(1, 5000, 1)));
    fill(&mut table, 1);
    assert_eq!(table.memory_bytes().next_multiple_of(80), (8_usize << 10).next_multiple_of(80));
}

#[test]
fn rejected_write_still_drops_acknowledged_results() {
    let mut table = bounded(8 << 10);
    let rejected = fill(&mut table, 1);
    table.expire(3, Expiry::new(0, 1 << 10));
    let before = table.memory_bytes();
    assert!(!write(&mut table, 4, stamp(1, rejected, 20)));
    assert_eq!(table.memory_bytes(), before - 10 * 80);
    assert_eq!(
        table.recall(stamp(1, 19, 1)),
        Some(ShardResponse::Rejected(Rejection::Forgotten { horizon: 19 }))
    );
}

#[test]
fn write_of_expired_session_is_not_executed_again() {
    let mut table = bounded(1 << 20);
    assert!(write(&mut table, 2, stamp(1, 900, 900)) && write(&mut table, 3, stamp(2, 10, 10)));
    for index in [4, 5] {
        table.expire(index, Expiry::new(2, 1 << 20));
        assert_eq!((table.get(stamp(1, 900, 900)), table.get(stamp(2, 10, 10))), (None, Some(WRITTEN)));
    }
    assert!(!write(&mut table, 6, stamp(1, 900, 900)));
    assert!(
        write(&mut table, 7, stamp(1, 901, 900)),
        "a later write starts a new session with the same handle"
    );
    assert!(!write(&mut table, 8, stamp(1, 900, 900)));
    assert!(write(&mut table, 9, stamp(2, 11, 10)), "another session's horizon does not apply to a live one");
    table.expire(10, Expiry::new(9, 1 << 20));
    assert_eq!(table.memory_bytes(), 0);
    assert!(!write(&mut table, 11, stamp(1, 901, 900)) && !write(&mut table, 12, stamp(2, 11, 10)));
}

/// Two shards get late, repeated and reordered writes of the same clients, and end some sessions, before they merge.
#[test]
fn no_write_is_executed_twice_across_expiries_and_a_merge() {
    for seed in 0..500 {
        let mut random = Random::new(seed);
        let mut tables = [Results::default(), Results::default()];
        let mut executed = BTreeSet::new();
        for index in 1..40 {
            let side = random.index(2);
            let number = 1 + random.below(index);
            let stamp = stamp(random.below(3).into(), number, random.between(1, number));
            if random.one_in(8) {
                tables[side].expire(index, Expiry::new(random.below(index), 1 << 20));
            } else if write(&mut tables[side], index, stamp) {
                assert!(executed.insert((side, stamp.handle, number)), "seed {seed}: {stamp:?}");
            }
        }

        let [mut merged, right] = tables;
        merged.0.sessions.absorb(40, right.0.sessions);
        for (_, handle, number) in executed {
            assert!(merged.recall(stamp(handle, number, 1)).is_some(), "seed {seed}: {handle}, {number}");
        }
    }
}

#[test]
fn first_expiry_keeps_existing_results_and_horizon() {
    let mut table = Results::default();
    for number in 1..=1400 {
        table.note(stamp(number.into(), number, number), &WRITTEN);
    }
    assert!(table.get(stamp(1, 1, 1)).is_none() && write(&mut table, 1500, stamp(1, 2000, 1)));
    assert!(!SessionTable::is_expiring(&table.encode()) && table.encode().len() <= 8 + (64 << 10));
    table.expire(1501, Expiry::new(1500, 1 << 20));
    assert_eq!(table.get(stamp(1400, 1400, 1400)), Some(WRITTEN));
    assert!(!write(&mut table, 1502, stamp(1, 1, 1)));
}

#[test]
fn write_with_oversized_reply_is_not_executed_again() {
    let mut table = bounded(1 << 20);
    let mut unexpiring = Results::default();
    let reply =
        ShardResponse::Value(Some(Versioned { version: 2, value: vec![0; REPLY_BYTES_MAX + 1].into() }));
    table.note_at(2, stamp(1, 5, 5), &reply);
    unexpiring.note_at(2, stamp(1, 5, 5), &reply);
    assert!(table.memory_bytes() < 1000 && !write(&mut table, 3, stamp(1, 5, 5)));
    for table in [table, unexpiring] {
        assert_eq!(table.recall(stamp(1, 5, 5)), Some(ShardResponse::Written { version: 2 }));
    }
}

#[test]
fn session_table_encoding_is_stable() {
    let mut table = Results::default();
    table.note(stamp(1, 3, 2), &WRITTEN);
    let words = |words: &[u64]| Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes()));
    let session = words(&[1, 0, 2]);
    let one = 1_u32.to_le_bytes().to_vec();
    let result = [words(&[3]), vec![0], words(&[7]), vec![0; 4]].concat();
    assert_eq!(table.encode(), [words(&[0]), session.clone(), one.clone(), result.clone()].concat());
    table.expire(9, Expiry::new(0, 5));
    let head = [words(&[0, 0, 0, 5 << 32]), vec![0xFF; 4]].concat();
    assert_eq!(table.encode(), [head, session, one, words(&[9]), result].concat());
    assert_eq!(Expiry::new(9, 5).encode(), b"\x09\0\0\0\0\0\0\0\x05\0\0\0"[..]);
}
