//! Checks that this build encodes messages exactly as the previous release does. rkyv numbers the variants of an enum
//! by their position, and gives it the size of the largest, so an innocent change could break a rolling upgrade.
//!
//! Each line of `frames-0.6.txt` has the name of a fuzz target, and one of its examples in hexadecimal, as release 0.6
//! has encoded it.

use floe::cli::rows::hex;
use floe_tests::fuzz::TARGETS;

#[test]
fn messages_have_the_bytes_of_the_previous_release() {
    let recorded = include_str!("../../../released/frames-0.6.txt");
    assert!(recorded.lines().count() > 80);
    for (number, line) in (1..).zip(recorded.lines()) {
        let (name, bytes) = line.split_once(' ').unwrap();
        let target = TARGETS.iter().find(|target| target.name == name).unwrap();
        assert!((target.examples)().iter().any(|example| hex(example) == bytes), "line {number}");
    }
}
