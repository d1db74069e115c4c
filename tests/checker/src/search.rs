//! The depth-first search behind [`crate::linearizability`].
//!
//! The search builds a linearization one operation at a time, and backtracks when it is stuck. It memoizes each
//! configuration (the linearized operations and the resulting value), so it never explores one twice.
//! `reductions.rs` lists the pruning rules.
//!
//! Following Lowe, the calls and responses of all answered operations are kept in one doubly linked list in
//! chronological order. An operation is *open* if its call precedes the first response in the list. Only an open
//! operation may be linearized next, because any other must wait for the operation with that response. To *take* an
//! operation is to linearize it, which unlinks its call and its response. For example:
//!
//! ```text
//! call A, call B, response A, call C, response B, response C    A and B are open
//! call B, call C, response B, response C                        after taking A, B and C are open
//! ```
//!
//! The order in which choices are tried determines how much work a wrong choice wastes. The first response in the
//! list is the next deadline. So the search first tries the operations that write the value that this operation
//! must observe. It then tries the other answered operations, earliest response first, and finally the unanswered
//! ones.

use crate::linearizability::{Operation, Verdict};
use crate::model::{Action, Texts, Value, step};
use crate::reductions::{Prepared, seen_by};
use std::collections::{BTreeMap, BTreeSet};

/// A node of the linked list: either the call or the response of an answered operation.
#[derive(Clone, Copy, Debug)]
struct ListNode {
    operation: usize,
    /// For a call, the index of the matching response. For a response, `None`.
    answer: Option<usize>,
    before: usize,
    after: usize,
}

/// An operation that the search may take next. Choices are tried in the derived sort order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Choice {
    /// False if the operation writes the value that is needed by the next deadline, which makes it sort first.
    is_unneeded: bool,
    candidate: Candidate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Candidate {
    /// The answered operation whose response has this index in the list.
    Answered(usize),
    /// The next unanswered operation of this group.
    Group(usize),
}

/// An entry of the backtracking stack.
#[derive(Clone, Copy, Debug)]
struct Taken {
    choice: Choice,
    value_before: Value,
    /// Whether the operation is a write. Only writes have alternatives that must be tried when backtracking.
    changes: bool,
}

/// The memoization key, as `(full_words, length, words, value)`.
///
/// The taken answered operations form a bit set. Its leading all-ones words are only counted, in `full_words`, and
/// the next `length` words are at the start of `words`. The rest of `words` holds a `(group, count)` pair for each
/// counted group of unanswered operations that has been used.
type Configuration = (usize, usize, Vec<u64>, Value);

/// The state of one search, which can be paused and resumed.
pub(crate) struct Search<'a> {
    history: &'a Prepared,
    texts: Texts,
    list_nodes: Vec<ListNode>,
    /// For each answered operation, the index of its call in `list_nodes`.
    calls: Vec<usize>,
    /// The bit set of the answered operations that have been taken.
    bits: Vec<u64>,
    /// The number of leading words in `bits` that are all ones.
    full_words: usize,
    /// For each group of unanswered operations, how many have been taken.
    used: Vec<usize>,
    /// The groups whose count is part of the configuration. Conditional writes that expect a value that is written
    /// only once are left out, because after one of them has replaced that value, none can apply again.
    counted: Vec<usize>,
    value: Value,
    taken: Vec<Taken>,
    answered_left: usize,
    /// For each value that is written only once, the number of remaining operations that must observe it.
    observers_left: BTreeMap<u64, usize>,
    seen: BTreeSet<Configuration>,
    /// The approximate size of `seen`, in 64-bit words.
    memo_words: usize,
    /// Steps left before the search pauses.
    budget: u64,
    /// The choice to try next, or `None` to backtrack.
    next: Option<Choice>,
    /// The furthest point reached, for the failure report: the smallest number of answered operations that
    /// remained, and the operation with the next deadline at that point.
    furthest: (usize, usize),
}

/// Index of the list's head.
const HEAD: usize = 0;
/// The null link, which marks the end of the list.
const NONE: usize = usize::MAX;

/// The value that a group of unanswered conditional writes expects, or `None` for any other group.
fn expected_by(group: &[Operation]) -> Option<Value> {
    match group[0].action {
        Action::Cas { expected, .. } => Some(expected),
        _ => None,
    }
}

/// Builds the linked list, and returns it with the index of each operation's call.
///
/// When times are equal, calls sort before responses. The operations then count as concurrent, which is the more
/// permissive interpretation.
fn build_list(history: &Prepared) -> (Vec<ListNode>, Vec<usize>) {
    let count = history.answered.len();
    let mut order: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * count);
    for (number, operation) in history.answered.iter().enumerate() {
        let answered = operation.answered.unwrap_or(u64::MAX).max(operation.called);
        order.push((operation.called, false, number));
        order.push((answered, true, number));
    }
    order.sort_unstable();

    let mut list_nodes = vec![ListNode { operation: NONE, answer: None, before: NONE, after: NONE }];
    let mut calls = vec![NONE; count];
    for (_, is_answer, operation) in order {
        let here = list_nodes.len();
        if is_answer {
            list_nodes[calls[operation]].answer = Some(here);
        } else {
            calls[operation] = here;
        }
        list_nodes[here - 1].after = here;
        list_nodes.push(ListNode { operation, answer: None, before: here - 1, after: NONE });
    }
    (list_nodes, calls)
}

impl<'a> Search<'a> {
    /// Creates a search in which no operation has been taken yet, with a budget of `budget` steps.
    pub(crate) fn new(history: &'a Prepared, texts: Texts, budget: u64) -> Self {
        let count = history.answered.len();
        let (list_nodes, calls) = build_list(history);
        let mut observers_left = BTreeMap::new();
        let seen = history.answered.iter().filter_map(|operation| seen_by(operation.action));
        for value in seen.filter(|value| !history.repeated.contains(*value)) {
            *observers_left.entry(value).or_default() += 1;
        }

        let matters = |group: &usize| match expected_by(&history.unanswered[*group]) {
            None | Some(None) => true,
            Some(Some(value)) => history.repeated.contains(value),
        };

        let mut search = Self {
            history,
            texts,
            next: None,
            list_nodes,
            calls,
            observers_left,
            bits: vec![0; count.div_ceil(64)],
            full_words: 0,
            used: vec![0; history.unanswered.len()],
            counted: (0..history.unanswered.len()).filter(matters).collect(),
            value: None,
            taken: Vec::new(),
            answered_left: count,
            seen: BTreeSet::new(),
            memo_words: 0,
            budget,
            furthest: (usize::MAX, NONE),
        };
        if count > 0 {
            search.next = search.next();
        }
        search
    }

    /// Runs until it has a verdict, or returns [`Verdict::Unknown`] when the budget is spent.
    ///
    /// The search succeeds as soon as all answered operations are taken, because unanswered ones are optional.
    pub(crate) fn run(&mut self) -> Verdict {
        while self.answered_left > 0 {
            if self.budget == 0 {
                return Verdict::Unknown;
            }
            self.budget -= 1;

            // When no choice is left, backtrack. If there is nothing to undo, every order has failed.
            let Some(choice) = self.next else {
                let Some(taken) = self.backtrack() else {
                    return Verdict::NotLinearizable { evidence: self.evidence() };
                };
                self.next = self.choice_after(Some(taken));
                continue;
            };

            let is_taken = match choice.candidate {
                Candidate::Answered(answer) => self.try_answered(choice, answer),
                Candidate::Group(group) => self.try_group(choice, group),
            };
            self.next = if !is_taken {
                self.choice_after(Some(choice))
            } else if self.answered_left > 0 {
                self.next()
            } else {
                None
            };
        }
        Verdict::Linearizable
    }

    /// The approximate size of the memoization table, in 64-bit words.
    pub(crate) fn memo_words(&self) -> usize {
        self.memo_words
    }

    /// Sets the remaining budget, so that a paused search can continue.
    pub(crate) fn set_budget(&mut self, budget: u64) {
        self.budget = budget;
    }

    /// Returns the first choice to try after taking an operation.
    ///
    /// An open operation that changes nothing and is consistent with the current value is preferred, because taking
    /// it cannot rule out any order.
    fn next(&mut self) -> Option<Choice> {
        let blocking = self.first_response();
        if self.answered_left < self.furthest.0 {
            self.furthest = (self.answered_left, self.list_nodes[blocking].operation);
        }

        let mut end = self.list_nodes[HEAD].after;
        while let Some(answer) = self.list_nodes[end].answer {
            let action = self.history.answered[self.list_nodes[end].operation].action;
            if step(self.value, action, &mut self.texts).is_some_and(|(_, changes)| !changes) {
                return Some(Choice { is_unneeded: false, candidate: Candidate::Answered(answer) });
            }
            end = self.list_nodes[end].after;
        }
        self.choice_after(None)
    }

    /// Returns the write to try after `last`, or the first one if `last` is `None`.
    fn choice_after(&self, last: Option<Choice>) -> Option<Choice> {
        let next_deadline = self.history.answered[self.list_nodes[self.first_response()].operation].action;
        let needed = match next_deadline {
            Action::Read(seen) | Action::Cas { expected: seen, .. } => Some(seen),
            Action::Write(_) | Action::CasFailed { .. } | Action::Append(_) => None,
        };

        let answered = self.open().map(|(answer, action)| (Candidate::Answered(answer), action));
        // A value that is written only once must not be overwritten while a remaining operation needs to observe
        // it. A conditional write is itself one of the observers, so only the others can block it.
        let is_still_needed = self.is_still_needed(0);
        let is_needed_by_others = self.is_still_needed(1);
        let groups = (!is_still_needed).then(|| self.fitting_groups()).into_iter().flatten();
        let groups = groups.map(|at| (Candidate::Group(at), self.history.unanswered[at][0].action));
        let choices = answered.chain(groups).filter_map(|(candidate, action)| {
            let (written, fits) = match action {
                Action::Write(new) => (Some(new), !is_still_needed),
                Action::Append(_) => (None, !is_still_needed),
                Action::Cas { expected, new } => (Some(new), expected == self.value && !is_needed_by_others),
                Action::Read(_) | Action::CasFailed { .. } => return None,
            };
            let is_unneeded = written.is_none() || written != needed;
            fits.then_some(Choice { is_unneeded, candidate })
        });
        choices.filter(|choice| last.is_none_or(|last| *choice > last)).min()
    }

    /// Iterates over the open operations, yielding the index of each one's response and its action.
    fn open(&self) -> impl Iterator<Item = (usize, Action)> {
        let list_nodes =
            std::iter::successors(Some(self.list_nodes[HEAD].after), |end| Some(self.list_nodes[*end].after));
        list_nodes.map_while(|end| {
            let ListNode { operation, answer, .. } = self.list_nodes[end];
            Some((answer?, self.history.answered[operation].action))
        })
    }

    /// Iterates over the groups of unanswered operations that can apply to the current value.
    fn fitting_groups(&self) -> impl Iterator<Item = usize> {
        let groups = &self.history.unanswered;
        let unconditional = groups.partition_point(|group| expected_by(group).is_none());
        let from = groups.partition_point(|group| expected_by(group) < Some(self.value));
        let conditional = (from..groups.len()).take_while(|at| expected_by(&groups[*at]) == Some(self.value));
        (0..unconditional).chain(conditional)
    }

    /// Tries to take the answered operation with this response, and returns whether it did.
    fn try_answered(&mut self, choice: Choice, answer: usize) -> bool {
        let operation = self.list_nodes[answer].operation;
        let action = self.history.answered[operation].action;
        let Some((value, changes)) = step(self.value, action, &mut self.texts) else { return false };

        // Identical open operations are interchangeable, so only the one with the earliest response is tried.
        let has_earlier_identical = || self.open().any(|(other, alike)| other < answer && alike == action);
        if changes && has_earlier_identical() {
            return false;
        }

        // Skip a configuration that has been explored before.
        self.flip(operation);
        if changes && !self.memoize(value) {
            self.flip(operation);
            return false;
        }

        self.taken.push(Taken { choice, value_before: self.value, changes });
        self.value = value;
        self.unlink(self.calls[operation]);
        self.unlink(answer);
        self.update_observers_left(operation, true);
        self.answered_left -= 1;
        true
    }

    /// Tries to take the next unanswered operation of a group, and returns whether it did.
    fn try_group(&mut self, choice: Choice, group: usize) -> bool {
        let Some(operation) = self.history.unanswered[group].get(self.used[group]) else { return false };
        // The operation can't come next if it was called after the next deadline.
        let blocking = self.history.answered[self.list_nodes[self.first_response()].operation];
        if operation.called > blocking.answered.unwrap_or(u64::MAX) {
            return false;
        }

        let stepped = step(self.value, operation.action, &mut self.texts);
        let stepped = stepped.filter(|(value, _)| *value != self.value);
        let Some((value, _)) =
            stepped.filter(|(value, _)| self.enables_an_operation(*value, operation.action))
        else {
            return false;
        };

        self.used[group] += 1;
        if !self.memoize(value) {
            self.used[group] -= 1;
            return false;
        }
        self.taken.push(Taken { choice, value_before: self.value, changes: true });
        self.value = value;
        true
    }

    /// Whether it is useful to take an unanswered operation that produces `value` now.
    ///
    /// It is only useful if another operation can then apply. If its value were overwritten immediately, it might
    /// as well never take effect. It is also unnecessary while an identical answered operation is open, because
    /// that one has to be taken anyway.
    fn enables_an_operation(&self, value: Value, action: Action) -> bool {
        let groups = &self.history.unanswered;
        let is_expected = groups.binary_search_by(|group| expected_by(group).cmp(&Some(value))).is_ok();
        // An append can apply to any value, and its result depends on that value.
        let mut fits = is_expected || self.history.repeated.any();
        for (_, open) in self.open() {
            if open == action {
                return false;
            }
            fits |= match open {
                Action::Read(seen) | Action::Cas { expected: seen, .. } => seen == value,
                Action::CasFailed { expected } => expected != value,
                Action::Write(_) | Action::Append(_) => false,
            };
        }
        fits
    }

    /// Backtracks: undoes operations up to and including the most recent write, and returns that write's choice.
    /// Returns `None` if there is no write to undo.
    fn backtrack(&mut self) -> Option<Choice> {
        loop {
            let Taken { choice, value_before, changes } = self.taken.pop()?;
            self.value = value_before;
            match choice.candidate {
                Candidate::Answered(answer) => {
                    let operation = self.list_nodes[answer].operation;
                    // Relink in the reverse order of unlinking, so that the nodes' own links are still valid.
                    self.link(answer);
                    self.link(self.calls[operation]);
                    self.flip(operation);
                    self.update_observers_left(operation, false);
                    self.answered_left += 1;
                }
                Candidate::Group(group) => self.used[group] -= 1,
            }
            if changes {
                return Some(choice);
            }
        }
    }

    /// Whether more than `by` remaining operations must observe the current value.
    fn is_still_needed(&self, by: usize) -> bool {
        self.value
            .and_then(|value| self.observers_left.get(&value))
            .is_some_and(|observers_left| *observers_left > by)
    }

    /// Updates `observers_left` when an operation is taken (`takes_effect` is true) or undone.
    fn update_observers_left(&mut self, operation: usize, takes_effect: bool) {
        let value = seen_by(self.history.answered[operation].action);
        if let Some(observers_left) = value.and_then(|value| self.observers_left.get_mut(&value)) {
            *observers_left = if takes_effect { *observers_left - 1 } else { *observers_left + 1 };
        }
    }

    /// Returns the first response in the list, which is the next deadline.
    fn first_response(&self) -> usize {
        let mut end = self.list_nodes[HEAD].after;
        while self.list_nodes[end].answer.is_some() {
            end = self.list_nodes[end].after;
        }
        end
    }

    /// Removes a node from the list. The node keeps its own links, so that `link` can put it back.
    fn unlink(&mut self, end: usize) {
        let ListNode { before, after, .. } = self.list_nodes[end];
        self.list_nodes[before].after = after;
        if after != NONE {
            self.list_nodes[after].before = before;
        }
    }

    fn link(&mut self, end: usize) {
        let ListNode { before, after, .. } = self.list_nodes[end];
        self.list_nodes[before].after = end;
        if after != NONE {
            self.list_nodes[after].before = end;
        }
    }

    /// Toggles an operation's bit, and updates `full_words`.
    fn flip(&mut self, operation: usize) {
        self.bits[operation / 64] ^= 1 << (operation % 64);
        self.full_words = self.full_words.min(operation / 64);
        while self.bits.get(self.full_words) == Some(&u64::MAX) {
            self.full_words += 1;
        }
    }

    /// Memoizes the configuration of the taken operations and `value`. Returns false if it was already known.
    fn memoize(&mut self, value: Value) -> bool {
        let configuration = self.configuration(value);
        // The tuple and its share of the tree's nodes take about nine words.
        self.memo_words += configuration.2.len() + 9;
        self.seen.insert(configuration)
    }

    fn configuration(&self, value: Value) -> Configuration {
        let above = &self.bits[self.full_words..];
        let length = above.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
        let mut words = above[..length].to_vec();
        let used = self.counted.iter().filter(|group| self.used[**group] > 0);
        words.extend(used.flat_map(|group| [*group as u64, self.used[*group] as u64]));
        (self.full_words, length, words, value)
    }

    /// Describes the operation at the furthest point reached, along with the operations before and around it.
    fn evidence(&self) -> String {
        let (left, blocked) = self.furthest;
        let blocked = &self.history.answered[blocked];
        let from = blocked.called;
        let to = blocked.answered.unwrap_or(u64::MAX);
        let near = self.history.answered.iter().chain(self.history.unanswered.iter().flatten());
        let overlapping = near.filter(|operation| {
            operation.called <= to && operation.answered.is_none_or(|answered| answered >= from)
        });
        let before = self
            .history
            .answered
            .iter()
            .filter(|operation| operation.answered.is_some_and(|answered| answered < from));
        let mut before: Vec<_> = before.collect();
        before.sort_by_key(|operation| operation.answered);
        let mut text = format!("no order explains {blocked}; {left} operations left");
        for operation in before.iter().rev().take(8).rev() {
            text.push_str(&format!("\n  before: {operation}"));
        }
        for operation in overlapping.take(24) {
            text.push_str(&format!("\n  overlapping: {operation}"));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::linearizability::check;
    use Action::{Cas, CasFailed, Read, Write};

    fn op(called: u64, answered: u64, action: Action) -> Operation {
        Operation { client: 1, called, answered: (answered > 0).then_some(answered), action }
    }

    /// A budget that is far smaller than the number of subsets of the operations.
    const SMALL_BUDGET: u64 = 200_000;

    #[test]
    fn identical_answered_operations_are_tried_in_one_order_only() {
        let unseen = (0..40).map(|value| op(1, 90 + value, Write(Some(value))));
        let deletes = (0..20).map(|number| op(2, 150 + number, Write(None)));
        let last = [op(180, 181, Write(Some(50))), op(182, 183, Read(None))];
        let history: Vec<_> = unseen.chain(deletes).chain(last).collect();
        assert_matches!(check(&history, SMALL_BUDGET), Verdict::NotLinearizable { .. });
    }

    #[test]
    fn unanswered_operations_that_enable_nothing_are_skipped() {
        let writes = (0..40).map(|value| op(1, 0, Write(Some(value))));
        let failed = (0..40).map(|value| op(2, 3, CasFailed { expected: Some(value) }));
        let last = [op(4, 5, Write(Some(50))), op(6, 7, Read(None))];
        let history: Vec<_> = writes.chain(failed).chain(last).collect();
        assert_matches!(check(&history, SMALL_BUDGET), Verdict::NotLinearizable { .. });
    }

    #[test]
    fn write_needed_by_the_next_deadline_is_tried_first() {
        // In each of twenty rounds, a read observes a delete and then a failed condition proves that something was
        // written. All the writes have the same interval. A search that takes them all before the first delete has
        // none left for the later rounds.
        for answered in [0, 450] {
            let mut history: Vec<_> = (0..40).map(|value| op(1, 400, Write(Some(value)))).collect();
            history.extend((0..40).map(|value| op(405, 490, CasFailed { expected: Some(value) })));
            history.push(op(480, 481, Write(Some(50))));
            for at in (0..20).map(|round| 10 * round + 5) {
                history.push(op(2, answered, Write(None)));
                history.push(op(at, at + 1, Read(None)));
                history.push(op(at + 2, at + 3, CasFailed { expected: None }));
            }
            assert_eq!(
                check(&history, SMALL_BUDGET),
                Verdict::Linearizable,
                "deletes are answered at {answered}"
            );
        }
    }

    #[test]
    fn memo_omits_conditional_writes_whose_expected_value_is_gone() {
        // Each failed condition can be explained by the unanswered conditional write or by the next write. The
        // choice makes no difference afterwards.
        let mut history = Vec::new();
        for value in 0..24 {
            let at = 10 * value;
            history.push(op(at, at + 1, Write(Some(value))));
            history.push(op(at + 2, 0, Cas { expected: Some(value), new: Some(1_000 + value) }));
            history.push(op(at + 3, at + 15, CasFailed { expected: Some(value) }));
        }
        history.push(op(290, 291, Write(Some(24))));
        history.push(op(300, 301, Read(None)));
        assert_matches!(check(&history, SMALL_BUDGET), Verdict::NotLinearizable { .. });
    }
}
