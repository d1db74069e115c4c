//! Narrows the time intervals of operations by working out when each value must have been current.
//!
//! A value that is written only once is current for one unbroken period. Call the operations that wrote or observed
//! it the value's *cluster*. Let `f` be the earliest response in the cluster, and `s` the latest call. The value
//! was written by `f` and was still there at `s`. So if `f < s`, it is current for all of that time, which is the
//! cluster's *zone* (Gibbons & Korach 1997). Three rules follow without any search:
//!
//! - Two zones cannot overlap.
//! - An operation that is incompatible with the value cannot take effect inside the zone. If it was called there,
//!   it takes effect after the zone. If it was answered there, it takes effect before the zone.
//! - The write takes effect before the cluster's earliest response. An operation that observed the value takes
//!   effect after the write's call, and a conditional write that replaces the value does so after the cluster's
//!   latest call.
//!
//! For example, suppose that a write of 1 is answered at time 10, and a read that is called at time 30 returns 1.
//! The zone of 1 is then 10 to 30. A write of 2 that runs from 20 to 40 must take effect after the zone, so its
//! interval shrinks to 30 to 40. If it had run from 20 to 25, its interval would be empty, and the history would
//! not be linearizable.
//!
//! The rules only remove instants that are impossible, so no valid order is lost. They are applied repeatedly,
//! because narrowing one operation can extend another value's zone.
//!
//! For plain reads and writes of unique values, Gibbons & Korach decide linearizability by such rules alone. With
//! conditional writes, deletes and repeated values the rules are incomplete, and the search does the rest.

use crate::linearizability::Operation;
use crate::model::{Action, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of narrowing passes. Each pass makes the search easier, but none is needed for correctness.
const PASSES_MAX: usize = 8;

/// A summary of the operations that wrote or observed a value that is written only once.
#[derive(Clone, Copy, Debug)]
struct Cluster {
    /// The time at which the value's write was called.
    written: u64,
    /// The earliest response in the cluster, or `u64::MAX` if there is none.
    first_answer: u64,
    /// The latest call in the cluster.
    last_call: u64,
    /// Whether a successful conditional write replaced the value.
    is_replaced: bool,
}

/// The period in which a value is certainly current, as `(start, end, value)`.
type Zone = (u64, u64, u64);

/// Narrows the intervals of one key's operations in place. The values in `repeated` are written more than once, so
/// they have no clusters.
///
/// # Errors
/// Returns a description of the violation if the rules prove that the history is not linearizable.
pub(crate) fn narrow(operations: &mut [Operation], repeated: &BTreeSet<u64>) -> Result<(), String> {
    for _ in 0..PASSES_MAX {
        let clusters = clusters(operations, repeated)?;
        let zones = zones(&clusters)?;
        let mut changed = false;
        for operation in operations.iter_mut() {
            let narrower = narrowed(*operation, &clusters, &zones);
            if narrower.answered.is_some_and(|answered| answered < narrower.called) {
                return Err(format!("no moment is left for {operation}"));
            }
            changed |= narrower != *operation;
            *operation = narrower;
        }
        if !changed {
            break;
        }
    }
    Ok(())
}

/// The value that an operation observed. Returns `None` for an unanswered one, which may never have taken effect.
fn seen(operation: &Operation) -> Value {
    match operation.action {
        Action::Read(seen) | Action::Cas { expected: seen, .. } if operation.answered.is_some() => seen,
        _ => None,
    }
}

/// The value that an operation writes.
fn written(operation: &Operation) -> Value {
    match operation.action {
        Action::Write(new) | Action::Cas { new, .. } => new,
        Action::Read(_) | Action::CasFailed { .. } | Action::Append(_) => None,
    }
}

/// Builds the cluster of each value that is written only once. Fails if an observed value was never written, or if
/// two conditional writes replaced the same value.
fn clusters(operations: &[Operation], repeated: &BTreeSet<u64>) -> Result<BTreeMap<u64, Cluster>, String> {
    let mut clusters = BTreeMap::new();
    for operation in operations {
        if let Some(value) = written(operation).filter(|value| !repeated.contains(value)) {
            let written = operation.called;
            let first_answer = operation.answered.unwrap_or(u64::MAX);
            clusters.insert(value, Cluster { written, first_answer, last_call: written, is_replaced: false });
        }
    }

    for operation in operations {
        let Some(value) = seen(operation).filter(|value| !repeated.contains(value)) else { continue };
        let Some(cluster) = clusters.get_mut(&value) else {
            return Err(format!("the value seen by {operation} was never written"));
        };
        cluster.first_answer = cluster.first_answer.min(operation.answered.unwrap_or(u64::MAX));
        cluster.last_call = cluster.last_call.max(operation.called);
        let replaces = matches!(operation.action, Action::Cas { .. });
        if replaces && std::mem::replace(&mut cluster.is_replaced, true) {
            return Err(format!("value {value} is replaced a second time by {operation}"));
        }
    }
    Ok(clusters)
}

/// Returns the zones in chronological order, or an error if two of them overlap.
fn zones(clusters: &BTreeMap<u64, Cluster>) -> Result<Vec<Zone>, String> {
    let zone = |(value, cluster): (&u64, &Cluster)| (cluster.first_answer, cluster.last_call, *value);
    let mut zones: Vec<Zone> = clusters.iter().map(zone).filter(|(from, to, _)| from < to).collect();
    zones.sort_unstable();
    for &[(from, to, value), (other_from, other_to, other)] in zones.array_windows() {
        if other_from < to {
            return Err(format!(
                "value {value} is current from {from} to {to}, and value {other} from {other_from} to {other_to}"
            ));
        }
    }
    Ok(zones)
}

/// Returns the operation with its interval narrowed by its own clusters and by the zones of incompatible values.
fn narrowed(mut operation: Operation, clusters: &BTreeMap<u64, Cluster>, zones: &[Zone]) -> Operation {
    // A write takes effect before anybody has seen its value. This also gives an unanswered write a deadline.
    if let Some(cluster) = written(&operation).and_then(|value| clusters.get(&value)) {
        let bound = Some(cluster.first_answer).filter(|first| *first < u64::MAX);
        operation.answered = operation.answered.into_iter().chain(bound).min();
    }

    // A read follows the write of its value. A conditional write also follows all other observers of the value that
    // it replaces.
    match operation.action {
        Action::Read(Some(value)) => {
            if let Some(cluster) = clusters.get(&value) {
                operation.called = operation.called.max(cluster.written);
            }
        }
        Action::Cas { expected: Some(value), .. } => {
            if let Some(cluster) = clusters.get(&value) {
                operation.called = operation.called.max(cluster.last_call);
            }
        }
        _ => {}
    }

    // Move both ends of the interval out of any zone in which the operation cannot take effect.
    if let Some((_, to, _)) = zone_around(operation.called, &operation, zones) {
        operation.called = to;
    }
    if let Some(answered) = operation.answered
        && let Some((from, _, _)) = zone_around(answered, &operation, zones)
    {
        operation.answered = Some(from);
    }
    operation
}

/// Returns the zone that strictly contains `moment`, but only if the operation is incompatible with its value.
fn zone_around(moment: u64, operation: &Operation, zones: &[Zone]) -> Option<Zone> {
    let after = zones.partition_point(|(from, _, _)| *from < moment);
    let zone = *zones.get(after.checked_sub(1)?)?;
    let current_value = Some(zone.2);
    let is_incompatible = match operation.action {
        Action::Read(value) | Action::Write(value) => value != current_value,
        Action::Cas { expected, new } => expected != current_value && new != current_value,
        Action::CasFailed { expected } => expected == current_value,
        Action::Append(_) => false,
    };
    (moment < zone.1 && is_incompatible).then_some(zone)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Action::{Cas, Read, Write};

    fn op(called: u64, answered: u64, action: Action) -> Operation {
        Operation { client: 1, called, answered: (answered > 0).then_some(answered), action }
    }

    fn refuted(operations: &[Operation]) -> String {
        narrow(&mut operations.to_vec(), &BTreeSet::new()).expect_err("there is no order")
    }

    #[test]
    fn narrowing_alone_refutes_simple_violations() {
        let write = |called, answered, value| op(called, answered, Write(Some(value)));
        let read = |called, answered, value| op(called, answered, Read(Some(value)));
        assert!(refuted(&[read(1, 2, 7)]).ends_with("was never written"));
        assert!(refuted(&[read(1, 2, 7), write(3, 4, 7)]).starts_with("no moment"), "from the future");
        assert!(refuted(&[write(1, 2, 7), write(3, 4, 8), read(5, 6, 7)]).starts_with("no moment"), "stale");
        let deleted = op(3, 4, Write(None));
        assert!(refuted(&[write(1, 2, 7), deleted, read(5, 6, 7)]).starts_with("no moment"), "deleted");
        let both = [write(1, 9, 7), write(1, 9, 8)];
        let back = [read(10, 11, 7), read(12, 13, 8), read(14, 15, 7)];
        assert!(refuted(&[&both[..], &back].concat()).contains(" is current from "), "back again");
        let crossed = [read(2, 3, 7), read(4, 5, 8), read(6, 7, 7), read(8, 9, 8)];
        assert!(refuted(&[&both[..], &crossed].concat()).contains(" is current from "), "alternating reads");
        let cas = |new| op(3, 9, Cas { expected: Some(7), new: Some(new) });
        assert!(refuted(&[write(1, 2, 7), cas(8), cas(9)]).contains("replaced a second time"), "two winners");
    }

    #[test]
    fn intervals_are_narrowed_to_exclude_incompatible_zones() {
        let mut operations = [
            op(1, 30, Write(Some(7))),
            op(2, 5, Read(Some(7))),
            op(20, 25, Read(Some(7))),
            op(6, 40, Write(Some(8))),
            op(1, 10, Read(None)),
        ];
        narrow(&mut operations, &BTreeSet::new()).expect("there is an order");
        assert_eq!(operations[0].answered, Some(5), "the write precedes its first reader's response");
        assert_eq!(operations[3].called, 20, "the write of 8 follows the zone of 7");
        assert_eq!(operations[4].answered, Some(5), "the read of nothing precedes the zone of 7");
    }

    #[test]
    fn repeated_values_narrow_no_interval() {
        let mut operations = [op(1, 2, Write(Some(7))), op(3, 4, Write(Some(8))), op(5, 6, Read(Some(7)))];
        let before = operations;
        narrow(&mut operations, &BTreeSet::from([7, 8])).expect("7 may have been written again");
        assert_eq!(operations, before);
    }
}
