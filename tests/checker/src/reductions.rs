//! The reductions that keep the search tractable, and the preprocessing that they need.
//!
//! An unanswered operation may take effect at any time after its call, or never, so each one multiplies the number
//! of possible orders. All of the following reductions are exact: none of them can change the verdict.
//!
//! Two are applied before the search:
//!
//! - Each operation's time interval is narrowed to what the observed values allow ([`crate::zones`]). If a read
//!   returned the value of an unanswered write, this also gives the write a deadline, which turns it into an
//!   ordinary answered operation.
//! - All values that were never read or expected are treated as one value. Operations that differ only in such a
//!   value become identical.
//!
//! The others prune the search ([`crate::search`]):
//!
//! - A value that is written only once can never come back. So it is not overwritten while a remaining operation
//!   still needs to observe it.
//! - An operation that changes nothing and is consistent with the current value is linearized immediately, and no
//!   alternative is tried.
//! - If several identical operations could come next, only the one with the earliest response is tried, because
//!   they can be swapped in any valid order. Among identical unanswered operations, the one with the earliest call
//!   is tried.
//! - An unanswered operation is linearized only where it could enable another operation. Otherwise its value would
//!   be overwritten without being observed, and leaving the operation out works just as well.
//! - The memoized configuration omits unanswered conditional writes whose expected value cannot come back, because
//!   it no longer matters which of them took effect.

use crate::linearizability::Operation;
use crate::model::{Action, Texts, UNSEEN, Value};
use crate::zones::narrow;
use std::collections::{BTreeMap, BTreeSet};

/// A history that is ready for the search. The answered operations are sorted by the time of their calls.
#[derive(Debug)]
pub(crate) struct Prepared {
    pub(crate) answered: Vec<Operation>,
    /// The unanswered operations, in groups of identical ones that are each sorted by call time. Unconditional
    /// writes and appends come first, followed by conditional writes in order of their expected value. The search
    /// relies on this order for its binary searches.
    pub(crate) unanswered: Vec<Vec<Operation>>,
    /// Values that may have been written more than once.
    pub(crate) repeated: Repeated,
}

/// The set of values that can reappear after they have been overwritten.
#[derive(Debug, Default)]
pub(crate) struct Repeated {
    /// Whether every value can. This is the case with appends, because a string can be assembled in many ways.
    all: bool,
    values: BTreeSet<u64>,
}

impl Repeated {
    fn of(operations: &[Operation]) -> Self {
        let mut written = BTreeSet::new();
        let mut repeated = Self::default();
        for operation in operations {
            repeated.all |= matches!(operation.action, Action::Append(_));
            let new = match operation.action {
                Action::Write(new) | Action::Cas { new, .. } => new,
                Action::Read(_) | Action::CasFailed { .. } | Action::Append(_) => None,
            };
            repeated.values.extend(new.filter(|value| !written.insert(*value)));
        }
        repeated
    }

    /// Whether the history has appends, so that any value can reappear.
    pub(crate) fn any(&self) -> bool {
        self.all
    }

    pub(crate) fn contains(&self, value: u64) -> bool {
        self.all || self.values.contains(&value)
    }
}

/// Returns the values that some operation read or expected.
fn observations(operations: &[Operation]) -> BTreeSet<u64> {
    let observed = operations.iter().filter_map(|operation| match operation.action {
        Action::Read(value) if operation.answered.is_some() => value,
        Action::Cas { expected, .. } | Action::CasFailed { expected } => expected,
        Action::Read(_) | Action::Write(_) | Action::Append(_) => None,
    });
    observed.collect()
}

/// Prepares a history for the search: narrows the intervals, merges indistinguishable values, and groups the
/// unanswered operations.
///
/// # Errors
/// Returns a description of the violation if narrowing already proves that the history is not linearizable.
pub(crate) fn prepare(operations: &[Operation], texts: &mut Texts) -> Result<Prepared, String> {
    let observed = observations(operations);
    let repeated = Repeated::of(operations);
    let mut operations = operations.to_vec();

    // Narrowing relies on values that are written only once, so it is skipped when there are appends.
    if repeated.all {
        for number in observed.iter() {
            texts.observe(Some(*number));
        }
    } else {
        narrow(&mut operations, &repeated.values)?;
    }

    let is_observed =
        |number: u64| if repeated.all { texts.leads_to_observed(number) } else { observed.contains(&number) };
    let canonical = |value: Value| if value.is_none_or(is_observed) { value } else { UNSEEN };

    let mut prepared =
        Prepared { answered: Vec::new(), unanswered: Vec::new(), repeated: Repeated::default() };
    // The first element of the key produces the order that `Prepared::unanswered` documents.
    let mut groups: BTreeMap<(u8, Value, Value), Vec<Operation>> = BTreeMap::new();
    for mut operation in operations {
        let new = match &mut operation.action {
            Action::Write(new) | Action::Cas { new, .. } => Some(new),
            Action::Read(_) | Action::CasFailed { .. } | Action::Append(_) => None,
        };
        if let Some(new) = new {
            *new = canonical(*new);
        }
        match (operation.answered, operation.action) {
            (Some(_), _) => prepared.answered.push(operation),
            (None, Action::Write(new)) => groups.entry((0, new, None)).or_default().push(operation),
            (None, Action::Cas { expected, new }) => {
                groups.entry((2, expected, new)).or_default().push(operation);
            }
            (None, Action::Append(piece)) => {
                groups.entry((1, Some(piece), None)).or_default().push(operation);
            }
            (None, Action::Read(_) | Action::CasFailed { .. }) => {}
        }
    }

    prepared.answered.sort_by_key(|operation| operation.called);
    prepared.unanswered = groups.into_values().collect();
    prepared.repeated = repeated;
    for group in prepared.unanswered.iter_mut() {
        group.sort_by_key(|operation| operation.called);
    }
    Ok(prepared)
}

/// The value that an action must observe in order to succeed. Returns `None` if it needs no particular value, or
/// needs the key to be absent.
pub(crate) fn seen_by(action: Action) -> Option<u64> {
    match action {
        Action::Read(seen) | Action::Cas { expected: seen, .. } => seen,
        Action::Write(_) | Action::CasFailed { .. } | Action::Append(_) => None,
    }
}
