//! The checkers' model of a write command: the conditions that it requires, and the changes that it makes.
//!
//! A command takes effect atomically, in one shard. Its outcome therefore reveals something about every key that it
//! touches, as if each key had been read or written on its own at that moment. [`Intent::actions`] derives these
//! single-key operations. If the store is linearizable, then so is the history of each key with these operations in
//! it.
//!
//! For example, take "if `a` is 1 and `b` is 2, put 3 into `c`". If the second condition fails, that counts as a
//! read of 1 from `a`, and as a failed compare-and-swap on `b`.

use floe_checker::linearizability::Action;
use floe_raft::Index;
use std::collections::BTreeMap;

/// The unique number of a value, and the version at which it was written.
pub type StoredValue = (u64, Index);

/// A condition that a key is still as its client last saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The key's number.
    pub key: u32,
    /// The value that the key must have, or `None` if it must not exist.
    pub value: Option<u64>,
    /// The version that the key must have, if the command compares that instead of the value.
    pub version: Option<Index>,
}

impl Condition {
    /// Whether the condition holds for a key with this content.
    pub fn holds(&self, stored: Option<StoredValue>) -> bool {
        match self.version {
            Some(version) => stored.is_some_and(|(_, stored_version)| stored_version == version),
            None => stored.map(|(value, _)| value) == self.value,
        }
    }
}

/// The meaning of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intent {
    /// The conditions, in the order of evaluation. All of them must hold.
    pub conditions: Vec<Condition>,
    /// The new content of each changed key: the unique number of a value, or `None` for a delete.
    pub changes: BTreeMap<u32, Option<u64>>,
    /// Whether the command is sent to the shard that owns its keys, with the right range epoch. If not, it must
    /// have no effect.
    pub is_routed_correctly: bool,
}

/// What a client learned about a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Applied with this version.
    Written(Index),
    /// The condition with this number, from 0, is the first that didn't hold.
    ConditionFailed(u32),
    /// Guaranteed not to be applied, now or later.
    Rejected,
    /// The write may or may not be applied.
    Unknown,
}

impl Intent {
    /// Returns the single-key operations that an outcome implies. For an unknown outcome, these are only the writes
    /// that may have happened.
    pub fn actions(&self, outcome: Outcome) -> Vec<(u32, Action)> {
        let held = match outcome {
            Outcome::Written(_) => self.conditions.len(),
            Outcome::ConditionFailed(failed) => failed as usize,
            Outcome::Rejected | Outcome::Unknown => 0,
        };
        let read = |held: &Condition| (held.key, Action::Read(held.value));
        let reads = self.conditions[..held].iter().map(read);
        match outcome {
            Outcome::Rejected => Vec::new(),
            Outcome::ConditionFailed(_) => {
                let Condition { key, value: expected, .. } = self.conditions[held];
                reads.chain([(key, Action::CasFailed { expected })]).collect()
            }
            Outcome::Written(_) | Outcome::Unknown => {
                let change = |(key, new): (&u32, &Option<u64>)| {
                    let new = *new;
                    let condition = self.conditions.iter().find(|condition| condition.key == *key);
                    let cas = |condition: &Condition| Action::Cas { expected: condition.value, new };
                    (*key, condition.map_or(Action::Write(new), cas))
                };
                let unchanged = reads.filter(|(key, _)| !self.changes.contains_key(key));
                unchanged.chain(self.changes.iter().map(change)).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_checker::linearizability::{BUDGET, Operation, Verdict, check_keys};

    fn condition(key: u32, value: Option<u64>) -> Condition {
        Condition { key, value, version: None }
    }

    fn intent(conditions: &[Condition], changes: &[(u32, Option<u64>)]) -> Intent {
        let changes = changes.iter().copied().collect();
        Intent { conditions: conditions.to_vec(), changes, is_routed_correctly: true }
    }

    /// Whether these writes can have had these outcomes. Each has a start and an end time, where 0 means no
    /// response.
    fn is_linearizable(writes: &[(u64, u64, Intent, Outcome)]) -> bool {
        let mut history: BTreeMap<u32, Vec<Operation>> = BTreeMap::new();
        for (called, answered, intent, outcome) in writes {
            for (key, action) in intent.actions(*outcome) {
                let answered = (*answered > 0).then_some(*answered);
                let operation = Operation { client: 1, called: *called, answered, action };
                history.entry(key).or_default().push(operation);
            }
        }
        check_keys(&history, BUDGET) == Verdict::Linearizable
    }

    #[test]
    fn condition_compares_either_value_or_version() {
        let version = |version| Condition { key: 1, value: Some(7), version: Some(version) };
        assert!(condition(1, None).holds(None) && !condition(1, None).holds(Some((7, 3))));
        assert!(condition(1, Some(7)).holds(Some((7, 3))) && !condition(1, Some(7)).holds(Some((8, 3))));
        assert!(version(3).holds(Some((7, 3))) && !version(3).holds(Some((7, 4))) && !version(3).holds(None));
    }

    #[test]
    fn batch_becomes_an_operation_on_every_key_it_touches() {
        let first = (1, 2, intent(&[], &[(1, Some(10)), (2, Some(20)), (3, None)]), Outcome::Written(2));
        let then = |conditions: &[Condition], outcome| {
            is_linearizable(&[first.clone(), (3, 4, intent(conditions, &[(4, Some(40))]), outcome)])
        };
        assert!(then(
            &[condition(1, Some(10)), condition(2, Some(20)), condition(3, None)],
            Outcome::Written(3)
        ));
        assert!(
            !then(&[condition(1, Some(10)), condition(2, None)], Outcome::Written(3)),
            "key 2 was written"
        );
        assert!(then(&[condition(1, Some(10)), condition(2, None)], Outcome::ConditionFailed(1)));
        assert!(
            !then(&[condition(1, Some(10)), condition(2, None)], Outcome::ConditionFailed(0)),
            "the first condition holds"
        );
        assert!(
            !then(&[condition(1, None), condition(2, None)], Outcome::ConditionFailed(1)),
            "the first one fails, too"
        );
    }

    #[test]
    fn conditional_change_becomes_a_compare_and_swap() {
        let change = |from, to| intent(&[condition(1, from), condition(2, None)], &[(1, Some(to))]);
        let first = (1, 2, change(None, 10), Outcome::Written(2));
        assert!(is_linearizable(&[first.clone(), (3, 4, change(Some(10), 11), Outcome::Written(3))]));
        assert!(!is_linearizable(&[first.clone(), (3, 4, change(None, 11), Outcome::Written(3))]));
        let read = |value| (9, 10, intent(&[condition(1, Some(value))], &[]), Outcome::Written(9));
        let unknown = (3, 0, change(None, 11), Outcome::Unknown);
        assert!(is_linearizable(&[first.clone(), unknown.clone(), read(10)]));
        assert!(!is_linearizable(&[first, unknown, read(11)]), "its condition can't have held");
    }

    #[test]
    fn conditions_of_unknown_or_rejected_write_imply_no_reads() {
        let write = intent(&[condition(1, Some(5))], &[(2, Some(20))]);
        assert_eq!(write.actions(Outcome::Rejected), []);
        assert_eq!(write.actions(Outcome::Unknown), [(2, Action::Write(Some(20)))]);
    }
}
