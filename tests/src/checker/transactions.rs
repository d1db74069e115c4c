//! Transactions, batches, snapshots and plain calls on the same keys are strictly serializable together.
//!
//! The checker keeps the *committed state*, and knows nothing of locks. Each write puts a value with its number into
//! its primary's shard. All of the write counts from the moment at which any machine applies such a value first.
//!
//! - What a write has read, or requires, holds just before that moment.
//! - All that one call has read equals the committed state at one moment within the call, even if it aborts.
//! - No write is applied twice, or after its caller was told that it surely isn't.

use super::Violation;
use bytes::Bytes;
use floe_raft::Index;
use floe_shard::KeyRange;
use floe_shard::command::number;
use floe_shard::transaction::Change;
use std::collections::BTreeMap;

const MARK: &str = "written by ";

/// Keys and values.
pub type Rows = BTreeMap<Bytes, Bytes>;
/// Ranges, each with all rows that were found in it.
pub type Reads = Vec<(KeyRange, Rows)>;

/// The number of the write that a value names.
pub fn writer_of(value: &[u8]) -> Option<usize> {
    number(value.strip_prefix(MARK.as_bytes())?).map(|number| number as usize)
}

#[derive(Debug, Default)]
struct Write {
    reads: Reads,
    changes: Vec<Change>,
    /// Where each of its puts was applied.
    applied: BTreeMap<Bytes, Index>,
    is_refused: bool,
}

/// Every state that was ever the committed one, and the writes that were begun.
pub struct CommittedState {
    states: Vec<Rows>,
    writes: Vec<Write>,
    /// The first promise that was broken.
    pub violation: Option<Violation>,
}

impl Default for CommittedState {
    fn default() -> Self {
        Self { states: vec![Rows::new()], writes: Vec::new(), violation: None }
    }
}

fn agrees(state: &Rows, reads: &Reads) -> bool {
    reads.iter().all(|(range, rows)| {
        state.range(range.start.clone()..).take_while(|(key, _)| range.contains(key)).eq(rows)
    })
}

impl CommittedState {
    /// How many writes have committed.
    pub fn moment(&self) -> usize {
        self.states.len() - 1
    }

    /// A key's committed value.
    pub fn get(&self, key: &Bytes) -> Option<Bytes> {
        self.states[self.moment()].get(key).cloned()
    }

    /// A write is about to be sent. Its puts get their value here. Returns its number.
    pub fn begin(&mut self, reads: Reads, changes: &mut [Change]) -> usize {
        let number = self.writes.len();
        for change in &mut *changes {
            if let Change::Put(_, value) = change {
                *value = format!("{MARK}{number}").as_str().into();
            }
        }
        self.writes.push(Write { reads, changes: changes.to_vec(), ..Write::default() });
        number
    }

    /// A machine has applied a put of this write.
    pub fn on_applied(&mut self, writer: usize, key: Bytes, index: Index) {
        let (mut state, write) = (self.states[self.moment()].clone(), &mut self.writes[writer]);
        let is_first = write.applied.is_empty();
        let broken = match *write.applied.entry(key).or_insert(index) {
            other if other != index => Some("applied twice"),
            _ if !is_first => return,
            _ if write.is_refused => Some("refused but applied"),
            _ => (!agrees(&state, &write.reads)).then_some("serializability"),
        };
        if let Some(property) = broken {
            self.violation
                .get_or_insert(Violation::new(property, format!("{write:?} at {index}, in {state:?}")));
        }
        for change in write.changes.iter().cloned() {
            match change {
                Change::Put(key, value) => drop(state.insert(key.to_bytes(), value.to_bytes())),
                Change::Delete(key) => drop(state.remove(&*key)),
                Change::DeleteRange(start, end) => state.retain(|key, _| **key < *start || **key >= *end),
                Change::Add(key, amount) => {
                    let before =
                        state.get(&*key).map_or(0, |it| number(it).expect("nothing is put into a counter"));
                    state.insert(key.to_bytes(), (before + amount).to_string().into());
                }
            }
        }
        self.states.push(state);
    }

    /// A write's caller has learned for sure whether it is done.
    pub fn on_outcome(&mut self, writer: usize, is_done: bool) {
        let write = &mut self.writes[writer];
        write.is_refused = !is_done;
        if is_done == write.applied.is_empty() {
            let property = if is_done { "durability" } else { "refused but applied" };
            self.violation.get_or_insert(Violation::new(property, format!("done: {is_done}, but {write:?}")));
        }
    }

    /// A call that began at the moment `since` has read all this.
    pub fn on_read(&mut self, property: &'static str, since: usize, reads: &Reads) {
        if !self.states[since..].iter().rev().any(|state| agrees(state, reads)) {
            let (now, last) = (self.moment(), self.states.last());
            let detail =
                format!("{reads:?} is no state of the moments {since} to {now}; the last is {last:?}");
            self.violation.get_or_insert(Violation::new(property, detail));
        }
    }

    /// A call that began at the moment `since` was told that this doesn't hold.
    pub fn on_condition_failed(&mut self, since: usize, condition: &Reads) {
        if self.states[since..].iter().all(|state| agrees(state, condition)) {
            self.violation
                .get_or_insert(Violation::new("condition", format!("{condition:?} held all the time")));
        }
    }
}
