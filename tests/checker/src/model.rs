//! The sequential specification: how one key behaves when its operations run one at a time.
//!
//! A key either holds a value or is absent. The search ([`crate::linearizability`]) identifies values by number.
//! When the values are strings, [`Texts`] interns them and computes the result of an append.
//!
//! It also keeps the state space small. If a string is not a prefix of any string that was read or expected, no
//! further appends can turn it into one. No operation can tell such strings apart, so they are all represented by
//! [`UNSEEN`]. For example, if the only read returned "ab", then "a" keeps its own number, but "b" and "ba" are
//! both `UNSEEN`.

use std::collections::{BTreeMap, BTreeSet};

/// A value, identified by its number. `None` means that the key is absent.
pub type Value = Option<u64>;

/// Stands for all values that no operation read or expected.
pub const UNSEEN: Value = Some(u64::MAX);

/// The request of an operation and, if it was answered, its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A read that returned this value. Unanswered reads carry no information and should be left out of a history.
    Read(Value),
    /// An unconditional write. `None` deletes the key.
    Write(Value),
    /// A compare-and-set, which sets the value to `new` if it is currently `expected`.
    Cas {
        /// The value that the key must have.
        expected: Value,
        /// The value that replaces it.
        new: Value,
    },
    /// A compare-and-set that was rejected because the value was not `expected`.
    CasFailed {
        /// The value that the key did not have.
        expected: Value,
    },
    /// Appends the string with this number in [`Texts`]. An absent key counts as the empty string.
    Append(u64),
}

/// Applies `action` to `value`. Returns the new value and whether the action is a kind of write, or `None` if the
/// action is impossible in this state, such as a read that returned another value.
pub(crate) fn step(value: Value, action: Action, texts: &mut Texts) -> Option<(Value, bool)> {
    match action {
        Action::Read(read) => (read == value).then_some((value, false)),
        Action::Write(new) => Some((new, true)),
        Action::Cas { expected, new } => (expected == value).then_some((new, true)),
        Action::CasFailed { expected } => (expected != value).then_some((value, false)),
        Action::Append(piece) => Some((texts.append(value, piece), true)),
    }
}

/// Interns the strings in one key's history, so that the search can refer to them by number.
#[derive(Clone, Debug, Default)]
pub struct Texts {
    texts: Vec<String>,
    numbers: BTreeMap<String, u64>,
    /// The strings that some operation read or expected.
    observed: BTreeSet<String>,
    /// Caches the results of appends, because the search repeats the same ones many times.
    appended: BTreeMap<(Value, u64), Value>,
}

impl Texts {
    /// Returns the number of a string, and assigns one if the string is new.
    pub fn number(&mut self, text: &str) -> u64 {
        if let Some(number) = self.numbers.get(text) {
            return *number;
        }
        let number = self.texts.len() as u64;
        self.texts.push(text.to_owned());
        self.numbers.insert(text.to_owned(), number);
        number
    }

    /// Records that an operation read or expected this value. All such calls must precede the search.
    pub(crate) fn observe(&mut self, value: Value) {
        let text = value.and_then(|number| self.texts.get(number as usize));
        self.observed.extend(text.cloned());
    }

    /// Whether this value is a prefix of an observed string, so that zero or more appends could produce that
    /// string.
    pub(crate) fn leads_to_observed(&self, number: u64) -> bool {
        let text = self.text(number);
        // In sorted order, the strings that start with `text` come first among those that are not less than it.
        self.observed.range(text.to_owned()..).next().is_some_and(|first| first.starts_with(text))
    }

    fn text(&self, number: u64) -> &str {
        let text = self.texts.get(number as usize);
        text.unwrap_or_else(|| panic!("{number} is none of {} texts", self.texts.len()))
    }

    fn append(&mut self, value: Value, piece: u64) -> Value {
        if value == UNSEEN {
            return UNSEEN;
        }

        if let Some(known) = self.appended.get(&(value, piece)) {
            return *known;
        }

        let text = format!("{}{}", value.map_or("", |number| self.text(number)), self.text(piece));
        let number = (!text.is_empty()).then(|| self.number(&text));
        let after = if number.is_none_or(|number| self.leads_to_observed(number)) { number } else { UNSEEN };
        self.appended.insert((value, piece), after);
        after
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_that_cannot_produce_an_observed_string_collapse_to_unseen() {
        let mut texts = Texts::default();
        let [a, b, ab] = ["a", "b", "ab"].map(|text| texts.number(text));
        texts.observe(Some(ab));
        assert_eq!(texts.append(None, a), Some(a), "absence is the empty text");
        assert_eq!(texts.append(Some(a), b), Some(ab));
        assert_eq!(texts.append(None, b), UNSEEN);
        assert_eq!(texts.append(Some(ab), a), UNSEEN);
        assert_eq!(texts.append(UNSEEN, b), UNSEEN);
        let empty = texts.number("");
        assert_eq!(texts.append(None, empty), None);
    }
}
