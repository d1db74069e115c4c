//! Mutations that change nothing.

use super::*;

fn failing_release() -> Part {
    let release = Change::Mutate("lease".into(), vec![Mutation::CompareAndDelete("another".into())]);
    Part { checks: Vec::new(), changes: vec![release] }
}

fn lease_version(leader: &Leader) -> u64 {
    leader.multi.replicas().view(SHARD).unwrap().view.get(b"lease").unwrap().unwrap().version
}

/// A stored step of command version 5 writes the row, and all replicas must agree on its version.
#[test]
fn no_op_mutation_keeps_row_version_only_from_command_version_6() {
    let mut leader = Leader::new();
    leader.call(put("lease", "owner"));
    let before = lease_version(&leader);
    let step = TransactionStep::Commit {
        id: id(1, 1),
        primary: "lease".into(),
        others: Vec::new(),
        part: failing_release(),
    };
    assert!(is_written(leader.call(write(with_precise_mutations(&step.encode(1, None))))));
    assert_eq!(lease_version(&leader), before);
    assert!(is_written(leader.call(write(step.encode(1, None)))));
    assert!(lease_version(&leader) > before);
}

/// With another value, the mutation might have changed something, so the value must stay until the part is resolved.
#[test]
fn prepared_no_op_mutation_still_locks_its_key() {
    let mut leader = Leader::new();
    leader.call(put("lease", "owner"));
    let Request::Write { command, .. } = prepare(1, failing_release()) else { unreachable!() };
    assert!(is_written(leader.call(write(with_precise_mutations(&command)))));
    let overwrite = leader.submit(put("lease", "another"));
    assert_eq!(leader.answer(overwrite), None);
    leader.abort(1);
    assert!(is_written(leader.answer(overwrite)));
}
