//! Generates random histories whose verdict is known in advance, in order to test the checker.
//!
//! [`draw`] runs operations against a sequential store. Each one takes effect at a random instant between its call
//! and its response, so the history is linearizable by construction. [`corrupt`] then changes one response in a way
//! that is provably wrong, whatever the other operations did. These proofs rely on each value being written only
//! once.

use crate::linearizability::Operation;
use crate::model::{Action, Value};
use crate::random::Random;
use std::collections::BTreeMap;

/// The parameters of a generated history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The total number of operations on all keys.
    pub operations: u64,
    /// The number of clients. Each waits for one operation at a time.
    pub clients: u32,
    /// The number of keys. They are chosen uniformly.
    pub keys: u32,
    /// The percentage of operations that are never answered. All of those are writes.
    pub unknown_percent: u64,
}

impl Shape {
    /// Picks random parameters within the given limits. A quarter of the results use both maximums.
    ///
    /// # Panics
    /// If either limit is 0.
    pub fn draw(random: &mut Random, operations_max: u64, clients_max: u32) -> Self {
        let is_largest = random.percent(25);
        let operations = if is_largest { operations_max } else { random.between(1, operations_max) };
        let clients = if is_largest { clients_max } else { random.between(1, clients_max.into()) as u32 };
        let keys = *random.pick(&[1, 5, 20, 100]);
        Self { operations, clients, keys, unknown_percent: *random.pick(&[0, 1, 5, 20]) }
    }
}

/// The kind of violation that was injected into a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Corruption {
    /// A read returns a value that was never written.
    ThinAir,
    /// A read returns a value whose write began only after the read had completed.
    Future,
    /// A read returns a value that had been overwritten before the read began.
    Stale,
    /// Three consecutive reads return A, B and then A again.
    BackAgain,
    /// Two conditional writes that expect the same value both succeed.
    TwoWinners,
}

impl Corruption {
    /// All kinds of violation.
    pub const ALL: [Self; 5] = [Self::ThinAir, Self::Future, Self::Stale, Self::BackAgain, Self::TwoWinners];
}

/// Generates a linearizable history. Each key's operations are listed in the order in which they took effect.
pub fn draw(random: &mut Random, shape: Shape) -> BTreeMap<u32, Vec<Operation>> {
    // First choose when each operation is called, takes effect and is answered. Its action is filled in below.
    let mut free_at = vec![0; shape.clients as usize];
    let mut planned = Vec::with_capacity(shape.operations as usize);
    for number in 0..shape.operations {
        let client = random.index(free_at.len());
        let called = free_at[client] + random.between(1, 30);
        let is_answered = !random.percent(shape.unknown_percent);
        let delay_max = if is_answered { 40 } else { 1_000 };
        let effect = called + random.between(0, delay_max);
        let answered = is_answered.then(|| effect + random.between(0, 40));
        // A client that gets no response times out and starts its next operation.
        free_at[client] = answered.unwrap_or(called + 60) + 1;
        planned.push((
            effect,
            number,
            Operation { client: client as u32, called, answered, action: Action::Read(None) },
        ));
    }

    // Then execute the operations in the order in which they take effect.
    planned.sort_unstable_by_key(|(effect, number, _)| (*effect, *number));
    let mut keys: BTreeMap<u32, Key> = BTreeMap::new();
    for (_, number, operation) in planned {
        let key = random.below(shape.keys.into()) as u32;
        keys.entry(key).or_default().execute(random, number, operation);
    }
    keys.into_iter().map(|(key, state)| (key, state.history)).collect()
}

/// One key of the sequential store.
#[derive(Default)]
struct Key {
    value: Value,
    /// Every value that the key has been changed to, with the newest last.
    values: Vec<Value>,
    history: Vec<Operation>,
}

impl Key {
    /// Chooses a random action for the operation and executes it. If it writes a value, that value is `number`.
    fn execute(&mut self, random: &mut Random, number: u64, mut operation: Operation) {
        let is_answered = operation.answered.is_some();
        let new = (!random.percent(20)).then_some(number);
        operation.action = match random.below(10) {
            0..5 if is_answered => Action::Read(self.value),
            0..8 => Action::Write(new),
            _ => {
                let recent = self.values.len().saturating_sub(4)..self.values.len();
                let expected = if recent.is_empty() {
                    None
                } else {
                    self.values[recent.start + random.index(recent.len())]
                };
                if is_answered && expected != self.value {
                    Action::CasFailed { expected }
                } else {
                    Action::Cas { expected, new }
                }
            }
        };

        // An unanswered operation may also never take effect.
        let happens = is_answered || random.percent(50);
        let after = match operation.action {
            Action::Write(new) if happens => new,
            Action::Cas { expected, new } if happens && expected == self.value => new,
            _ => self.value,
        };
        if after != self.value {
            self.value = after;
            self.values.push(after);
        }

        self.history.push(operation);
    }
}

/// Injects one violation of a random kind at a random position. Returns `None` if the history offers no opportunity
/// for any kind.
pub fn corrupt(random: &mut Random, keys: &mut BTreeMap<u32, Vec<Operation>>) -> Option<Corruption> {
    let mut corruptions = Corruption::ALL;
    random.shuffle(&mut corruptions);
    let mut order: Vec<u32> = keys.keys().copied().collect();
    random.shuffle(&mut order);
    for corruption in corruptions {
        for key in &order {
            let history = keys.get_mut(key)?;
            if let Some((at, action)) = wrong_answer(random, history, corruption) {
                history[at].action = action;
                return Some(corruption);
            }
        }
    }
    None
}

/// Finds a way to inject this kind of violation. Returns the index of the operation to change and its new action.
fn wrong_answer(
    random: &mut Random,
    history: &[Operation],
    corruption: Corruption,
) -> Option<(usize, Action)> {
    let is_read = |at: &usize| matches!(history[*at].action, Action::Read(_));
    let mut reads: Vec<usize> = (0..history.len()).filter(is_read).collect();
    random.shuffle(&mut reads);
    // Each attempt scans the history, so trying all reads would take quadratic time. A few are enough.
    reads.truncate(20);
    reads.into_iter().find_map(|at| {
        let read = &history[at];
        match corruption {
            Corruption::ThinAir => Some((at, Action::Read(Some(u64::MAX - 1)))),
            Corruption::Future => future(history, read).map(|value| (at, Action::Read(Some(value)))),
            Corruption::Stale => stale(history, read).map(|value| (at, Action::Read(Some(value)))),
            Corruption::BackAgain => back_again(history, read).map(|value| (at, Action::Read(Some(value)))),
            Corruption::TwoWinners => two_winners(random, history),
        }
    })
}

/// The value that an operation writes if it takes effect.
fn written(operation: &Operation) -> Value {
    match operation.action {
        Action::Write(new) | Action::Cas { new, .. } => new,
        Action::Read(_) | Action::CasFailed { .. } | Action::Append(_) => None,
    }
}

/// Whether the first was answered before the second was called.
fn precedes(first: &Operation, second: &Operation) -> bool {
    first.answered.is_some_and(|answered| answered < second.called)
}

/// Returns the value of the earliest write that was called after the read had been answered.
fn future(history: &[Operation], read: &Operation) -> Option<u64> {
    let later = history.iter().filter(|later| precedes(read, later) && written(later).is_some());
    later.min_by_key(|later| later.called).and_then(written)
}

/// Returns a recent value that had certainly been overwritten before the read was called.
fn stale(history: &[Operation], read: &Operation) -> Option<u64> {
    let changes = |operation: &&Operation| matches!(operation.action, Action::Write(_) | Action::Cas { .. });
    let before = |than: &Operation, all: &dyn Fn(&Operation) -> bool| {
        let earlier =
            history.iter().filter(changes).filter(|earlier| precedes(earlier, than) && all(earlier));
        earlier.max_by_key(|earlier| earlier.answered).copied()
    };
    let overwriting = before(read, &|_| true)?;
    written(&before(&overwriting, &|earlier| written(earlier).is_some())?)
}

/// Returns a value A such that two consecutive reads before `third` returned A and then something else.
fn back_again(history: &[Operation], third: &Operation) -> Option<u64> {
    let last_read_before = |than: &Operation, sees: &dyn Fn(Value) -> bool| {
        let reads = history.iter().filter_map(|read| match read.action {
            Action::Read(value) if precedes(read, than) && sees(value) => Some((read, value)),
            _ => None,
        });
        reads.max_by_key(|(read, _)| read.answered)
    };
    let (second, seen) = last_read_before(third, &|_| true)?;
    last_read_before(second, &|value| value.is_some() && value != seen)?.1
}

/// Changes one successful conditional write so that it expects the same value as another one.
fn two_winners(random: &mut Random, history: &[Operation]) -> Option<(usize, Action)> {
    let wins = |(at, operation): (usize, &Operation)| match operation.action {
        Action::Cas { expected, new } if operation.answered.is_some() => Some((at, expected, new)),
        _ => None,
    };
    let winners: Vec<_> = history.iter().enumerate().filter_map(wins).collect();
    let first = winners.iter().filter_map(|(at, expected, _)| Some((*at, (*expected)?))).next()?;
    let others: Vec<_> = winners.iter().filter(|(at, _, _)| *at != first.0).collect();
    let (at, _, new) = **others.get(random.index(others.len().max(1)))?;
    Some((at, Action::Cas { expected: Some(first.1), new }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linearizability::{BUDGET, Verdict, check_keys};

    #[test]
    fn random_histories_get_the_expected_verdict() {
        let mut corrupted: BTreeMap<Corruption, u32> = BTreeMap::new();
        for seed in 0..120 {
            let mut random = Random::new(seed);
            let shape = Shape::draw(&mut random, 2_000, 50);
            let mut keys = draw(&mut random, shape);
            let corruption = if seed % 2 == 0 { None } else { corrupt(&mut random, &mut keys) };
            let verdict = check_keys(&keys, BUDGET);
            match (corruption, &verdict) {
                (None, Verdict::Linearizable) | (Some(_), Verdict::NotLinearizable { .. }) => {}
                _ => panic!(
                    "seed {seed}, {shape:?}, corrupted: {corruption:?}, but the verdict is {verdict:?}"
                ),
            }
            if let Some(corruption) = corruption {
                *corrupted.entry(corruption).or_default() += 1;
            }
        }
        assert_eq!(
            corrupted.len(),
            Corruption::ALL.len(),
            "not every kind of corruption was tested: {corrupted:?}"
        );
    }
}
