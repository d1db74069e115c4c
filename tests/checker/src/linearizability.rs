//! Checks whether a history of reads, writes and conditional writes is linearizable.
//!
//! The algorithm is that of Wing & Gong (1993) with Lowe's memoization (2017). It searches depth first through the
//! orders in which the operations could have taken effect. It remembers every configuration that it has visited
//! (the set of operations that took effect and the resulting value), so it never explores one twice.
//! Linearizability is a local property (Herlihy & Wing 1990), which means that a history of many keys can be
//! checked one key at a time ([`check_keys`]).
//!
//! An operation is called *answered* if the client received its response, and *unanswered* if its outcome is
//! unknown, for example after a timeout. An unanswered operation may take effect at any time after its call, or
//! never. `reductions.rs` describes the rules that keep such histories tractable, and `search.rs` contains the
//! search.
//!
//! The search can take exponential time, so it has a budget of steps. If the budget runs out, the result is
//! [`Verdict::Unknown`], which callers must not treat as a pass.

pub use crate::model::{Action, Value};

use crate::model::Texts;
use crate::reductions::prepare;
use crate::search::Search;
use std::collections::BTreeMap;
use std::fmt;

/// One operation of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client that issued the operation. It is only used in failure reports.
    pub client: u32,
    /// The time of the call. All operations of a history must use the same clock.
    pub called: u64,
    /// The time of the response, or `None` if the outcome is unknown.
    pub answered: Option<u64>,
    /// What the operation did, including its result.
    pub action: Action,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, called, answered, action } = self;
        match answered {
            Some(answered) => write!(f, "client {client} [{called}..{answered}] {action:?}"),
            None => write!(f, "client {client} [{called}..?] {action:?}"),
        }
    }
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some order of the operations explains every response.
    Linearizable,
    /// No order of the operations explains every response.
    NotLinearizable {
        /// A description of the violation, such as the operations around the furthest point that the search
        /// reached.
        evidence: String,
    },
    /// The budget ran out before the search reached a result.
    Unknown,
}

/// The usual budget to pass to [`check`]. One step tries one operation or backtracks once.
pub const BUDGET: u64 = 2_000_000;

/// Checks the histories of independent keys, allowing `budget` steps for each key.
///
/// Returns the verdict of the first key that is not linearizable. If there is no such key, the verdict is `Unknown`
/// if any key ran out of budget, and `Linearizable` otherwise.
pub fn check_keys<K: fmt::Debug>(keys: &BTreeMap<K, Vec<Operation>>, budget: u64) -> Verdict {
    check_keys_while(keys, budget, &mut |_| false)
}

/// Like [`check_keys`], but calls `should_continue` to ask for more budget, as [`check_texts`] does.
pub fn check_keys_while<K: fmt::Debug>(
    keys: &BTreeMap<K, Vec<Operation>>,
    budget: u64,
    should_continue: &mut dyn FnMut(usize) -> bool,
) -> Verdict {
    let mut verdict = Verdict::Linearizable;
    for (key, operations) in keys {
        match check_texts(operations, Texts::default(), budget, should_continue) {
            Verdict::Linearizable => {}
            Verdict::Unknown => verdict = Verdict::Unknown,
            Verdict::NotLinearizable { evidence } => {
                return Verdict::NotLinearizable { evidence: format!("key {key:?}: {evidence}") };
            }
        }
    }
    verdict
}

/// Checks the history of one key, which is initially absent.
///
/// Values are opaque numbers here, so the history must not contain appends. Use `check_texts` for those.
pub fn check(operations: &[Operation], budget: u64) -> Verdict {
    check_texts(operations, Texts::default(), budget, &mut |_| false)
}

/// Like [`check`], but values may be strings from `texts`, which allows appends.
///
/// After every `budget` steps, the search calls `should_continue` with its approximate memory use in 64-bit words. If
/// that returns true, the search continues for another `budget` steps. Otherwise the verdict is `Unknown`.
pub fn check_texts(
    operations: &[Operation],
    mut texts: Texts,
    budget: u64,
    should_continue: &mut dyn FnMut(usize) -> bool,
) -> Verdict {
    let prepared = match prepare(operations, &mut texts) {
        Ok(prepared) => prepared,
        Err(evidence) => return Verdict::NotLinearizable { evidence },
    };

    let mut search = Search::new(&prepared, texts, budget);
    loop {
        match search.run() {
            Verdict::Unknown if should_continue(search.memo_words()) => search.set_budget(budget),
            verdict => return verdict,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::step;
    use crate::random::Random;
    use Action::{Append, Cas, CasFailed, Read, Write};

    fn op(client: u32, called: u64, answered: u64, action: Action) -> Operation {
        let answered = (answered > 0).then_some(answered);
        Operation { client, called, answered, action }
    }

    fn is_linearizable(operations: &[Operation]) -> bool {
        match check(operations, BUDGET) {
            Verdict::Linearizable => true,
            Verdict::NotLinearizable { .. } => false,
            Verdict::Unknown => panic!("out of budget"),
        }
    }

    #[test]
    fn read_overlapping_a_write_may_see_either_value() {
        for seen in [None, Some(1)] {
            assert!(is_linearizable(&[op(1, 1, 5, Write(Some(1))), op(2, 2, 3, Read(seen))]));
        }
        assert!(!is_linearizable(&[op(1, 1, 5, Write(Some(1))), op(2, 6, 7, Read(None))]), "a stale read");
        assert!(
            !is_linearizable(&[op(1, 4, 5, Write(Some(1))), op(2, 1, 3, Read(Some(1)))]),
            "from the future"
        );
        assert!(!is_linearizable(&[op(2, 1, 3, Read(Some(1)))]), "out of thin air");
    }

    #[test]
    fn reading_new_then_old_value_is_not_linearizable() {
        let write = op(1, 1, 20, Write(Some(1)));
        assert!(!is_linearizable(&[write, op(2, 2, 3, Read(Some(1))), op(3, 4, 5, Read(None))]));
        assert!(
            is_linearizable(&[write, op(2, 2, 4, Read(Some(1))), op(3, 4, 5, Read(None))]),
            "they overlap"
        );
    }

    #[test]
    fn all_readers_must_agree_on_the_order_of_two_writes() {
        let writes = [op(1, 1, 10, Write(Some(1))), op(2, 1, 10, Write(Some(2)))];
        let reads = |a, b| [op(3, 11, 12, Read(Some(a))), op(4, 13, 14, Read(Some(b)))];
        let both = |a, b| [writes, reads(a, b)].concat();
        assert!(is_linearizable(&both(1, 1)) && is_linearizable(&both(2, 2)));
        assert!(!is_linearizable(&both(1, 2)) && !is_linearizable(&both(2, 1)));
    }

    #[test]
    fn only_one_of_two_conditional_writes_wins() {
        let cas = |client, new| op(client, 3, 9, Cas { expected: Some(1), new: Some(new) });
        let first = op(1, 1, 2, Write(Some(1)));
        assert!(!is_linearizable(&[first, cas(2, 2), cas(3, 3)]));
        assert!(is_linearizable(&[first, cas(2, 2), op(3, 3, 9, CasFailed { expected: Some(1) })]));
        assert!(!is_linearizable(&[first, op(3, 3, 9, CasFailed { expected: Some(1) })]));
        let late = op(3, 3, 4, CasFailed { expected: Some(1) });
        assert!(!is_linearizable(&[first, op(2, 5, 9, Cas { expected: Some(1), new: Some(2) }), late]));
    }

    #[test]
    fn unknown_write_may_take_effect_later_or_never_but_not_twice() {
        let first = op(1, 1, 2, Write(Some(1)));
        let unknown = op(2, 3, 0, Write(Some(2)));
        let read = |at, value| op(3, at, at + 1, Read(Some(value)));
        assert!(is_linearizable(&[first, unknown, read(10, 1), read(20, 1)]));
        assert!(is_linearizable(&[first, unknown, read(10, 1), read(20, 2)]));
        assert!(!is_linearizable(&[first, unknown, read(10, 2), read(20, 1)]));
        let third = op(4, 12, 13, Write(Some(3)));
        assert!(!is_linearizable(&[first, unknown, read(10, 2), third, read(20, 2)]));
        assert!(is_linearizable(&[first, unknown, read(10, 1), third, read(20, 2)]));
        assert!(!is_linearizable(&[first, read(2, 2), op(2, 5, 0, Write(Some(2)))]), "before its call");
    }

    #[test]
    fn unobserved_unknown_write_can_explain_a_failed_condition() {
        let first = op(1, 1, 2, Write(Some(1)));
        let failed = op(3, 10, 11, CasFailed { expected: Some(1) });
        let unknown = |client, called| op(client, called, 0, Write(Some(u64::from(client))));
        assert!(is_linearizable(&[first, unknown(8, 3), failed]));
        assert!(!is_linearizable(&[first, unknown(8, 12), failed]), "called too late");
        let delete = op(5, 3, 0, Write(None));
        assert!(is_linearizable(&[first, delete, failed]));
        let again = op(3, 12, 13, Read(Some(1)));
        assert!(!is_linearizable(&[first, delete, failed, again]), "nothing brings the value back");
        let unknown_cas = op(6, 3, 0, Cas { expected: Some(1), new: Some(9) });
        assert!(is_linearizable(&[first, unknown_cas, failed]));
    }

    /// A brute-force reference implementation that tries every order.
    fn brute_force(left: &[Operation], value: Value, texts: &mut Texts) -> bool {
        let Some(first_answer) = left.iter().filter_map(|o| o.answered).min() else { return true };
        left.iter().enumerate().any(|(i, operation)| {
            let rest = [&left[..i], &left[i + 1..]].concat();
            operation.called <= first_answer
                && step(value, operation.action, texts)
                    .is_some_and(|(value, _)| brute_force(&rest, value, texts))
        })
    }

    #[test]
    fn small_arbitrary_histories_agree_with_brute_force() {
        let mut linearizable = 0;
        let mut not_linearizable = 0;
        for seed in 0..4000 {
            let mut random = Random::new(seed);
            let mut history = Vec::new();
            for number in 0..random.between(2, 6) {
                let called = random.below(12);
                let unknown = random.percent(30);
                let some = |random: &mut Random| random.percent(80).then(|| random.below(5));
                let action = match random.below(if unknown { 3 } else { 6 }) {
                    0 => Write(Some(number)),
                    1 => Cas { expected: some(&mut random), new: Some(number) },
                    2 => Write(None),
                    3 => CasFailed { expected: some(&mut random) },
                    _ => Read(some(&mut random)),
                };
                let answered = if unknown { 0 } else { called + random.between(1, 8) };
                history.push(op(number as u32, called, answered, action));
            }
            let expected = brute_force(&history, None, &mut Texts::default());
            assert_eq!(is_linearizable(&history), expected, "seed {seed}: {history:#?}");
            if expected {
                linearizable += 1;
            } else {
                not_linearizable += 1;
            }
        }
        assert!(linearizable > 500 && not_linearizable > 500, "one-sided: {linearizable} {not_linearizable}");
    }

    /// These histories repeat values and append to them, so the reductions for unique values don't apply.
    #[test]
    fn small_histories_of_repeated_values_agree_with_brute_force() {
        let mut linearizable = 0;
        let mut not_linearizable = 0;
        for seed in 0..4000 {
            let mut random = Random::new(seed);
            let mut texts = Texts::default();
            let numbers = ["a", "b", "aa", "ab", "ba", "aba"].map(|text| texts.number(text));
            let appends = random.percent(50);
            let mut history = Vec::new();
            for number in 0..random.between(2, 6) {
                let called = random.below(12);
                let unknown = random.percent(30);
                let some = |random: &mut Random| random.percent(80).then(|| *random.pick(&numbers[..4]));
                let action = match random.below(if unknown { 3 } else { 6 }) {
                    0 if appends => Append(*random.pick(&numbers[..2])),
                    0 | 2 => Write(some(&mut random)),
                    1 => Cas { expected: some(&mut random), new: some(&mut random) },
                    3 => CasFailed { expected: some(&mut random) },
                    _ => Read(some(&mut random)),
                };
                let answered = if unknown { 0 } else { called + random.between(1, 8) };
                history.push(op(number as u32, called, answered, action));
            }
            let mut observing = texts.clone();
            for number in numbers.iter() {
                observing.observe(Some(*number));
            }
            let expected = brute_force(&history, None, &mut observing);
            let verdict = check_texts(&history, texts, BUDGET, &mut |_| false);
            assert_ne!(verdict, Verdict::Unknown, "seed {seed}");
            assert_eq!(verdict == Verdict::Linearizable, expected, "seed {seed}: {history:#?}");
            if expected {
                linearizable += 1;
            } else {
                not_linearizable += 1;
            }
        }
        assert!(linearizable > 500 && not_linearizable > 500, "one-sided: {linearizable} {not_linearizable}");
    }

    #[test]
    fn value_written_twice_may_be_read_again() {
        let write = |at, value| op(1, at, at + 1, Write(Some(value)));
        let read = |called, answered, value| op(called as u32, called, answered, Read(Some(value)));
        let history = [write(1, 1), write(3, 2), write(5, 1), read(2, 20, 1), read(7, 8, 1)];
        assert!(is_linearizable(&history));
        let late = op(3, 9, 10, Write(Some(2)));
        assert!(!is_linearizable(&[&history[..], &[late, read(11, 12, 1)]].concat()));
        assert!(is_linearizable(
            &[&history[..], &[late, op(4, 9, 0, Write(Some(1))), read(11, 12, 1)]].concat()
        ));
    }
}
