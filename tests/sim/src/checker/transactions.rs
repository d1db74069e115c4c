//! Checks that transactions, batches, snapshots and plain calls on the same keys are strictly serializable
//! together.
//!
//! The checker knows nothing about locks. It maintains the *committed state*, and keeps every earlier one. A
//! *moment* is an index into that sequence. Each write puts a value that contains the write's number into its
//! primary's shard. The whole write takes effect in the committed state when any state machine first applies one of
//! its values, or when a node first acts on its commit in one round. The properties are:
//!
//! - A write's reads and conditions hold in the state just before it takes effect.
//! - All reads of one call match the committed state at a single moment during the call, even if the call aborts
//!   (opacity). For a shared snapshot, that moment may precede the call by the age that the call allows.
//! - No write is applied twice, or after its caller was told that it is guaranteed not to be applied.
//! - Each appended key is higher than all earlier ones, even across a recovery, and its caller is told that key. All
//!   appends must have the same prefix.
//!
//! A recovery may undo any earlier write, or a part of it. When a majority is lost, each key is therefore set to a
//! *blank*, which stands for one unknown older value or for no value. The first read that can only have seen the
//! blank determines it, and all properties continue to apply. For example, if a key is read as the value of write 7
//! after the loss, then a later read that finds write 9 from before the loss is a violation.

use super::Violation;
use bytes::Bytes;
use floe_raft::{Index, Nanos};
use floe_shard::KeyRange;
use floe_shard::command::parse_counter;
use floe_shard::transaction::{Change, Mutation};
use std::collections::{BTreeMap, BTreeSet};

const WRITER_PREFIX: &str = "written by ";
/// The prefix of a blank. It is followed by the moment at which the blank was created.
const BLANK: &str = "unknown since ";

/// Keys and values.
pub type Rows = BTreeMap<Bytes, Bytes>;
/// Ranges, each with all rows that were found in it.
pub type Reads = Vec<(KeyRange, Rows)>;

/// The number of the write that a value names.
pub fn writer_of(value: &[u8]) -> Option<usize> {
    parse_counter(value.strip_prefix(WRITER_PREFIX.as_bytes())?.trim_ascii_end())
        .map(|number| number as usize)
}

#[derive(Debug, Default)]
struct RegisteredWrite {
    reads: Reads,
    changes: Vec<Change>,
    /// The version at which each of its puts was applied.
    applied: BTreeMap<Bytes, Index>,
    /// The keys of its appends, once they are known.
    appended: Vec<Bytes>,
    is_committed: bool,
    is_rejected: bool,
}

impl RegisteredWrite {
    /// Replaces the appends with the puts that they become at this version, and returns their keys.
    fn stamp_keys(&mut self, version: Index) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for change in &mut self.changes {
            if let Change::Append(append) = change {
                let key = append.key(version, keys.len() as u16);
                keys.push(key.to_bytes());
                *change = Change::Put(key, append.value.clone());
            }
        }
        self.appended.extend_from_slice(&keys);
        keys
    }
}

/// Every state that was ever the committed one, and the writes that were begun.
pub struct CommittedState {
    states: Vec<Rows>,
    /// The true time at which each state after the first began.
    began_at: Vec<Nanos>,
    /// The true time, which the harness keeps up to date.
    pub now: Nanos,
    writes: Vec<RegisteredWrite>,
    /// The number of writes that were begun before the latest loss.
    writes_in_doubt: usize,
    /// The keys that were set to a blank because of that loss.
    keys_in_doubt: BTreeSet<Bytes>,
    /// The moment of the latest loss.
    lost_at: usize,
    last_appended: Bytes,
    /// The first violation.
    pub violation: Option<Violation>,
}

impl Default for CommittedState {
    fn default() -> Self {
        Self {
            states: vec![Rows::new()],
            began_at: Vec::new(),
            now: 0,
            writes: Vec::new(),
            writes_in_doubt: 0,
            keys_in_doubt: BTreeSet::new(),
            lost_at: 0,
            last_appended: Bytes::new(),
            violation: None,
        }
    }
}

/// Applies a change to rows whose values are all known.
pub fn apply(change: Change, state: &mut Rows) {
    match change {
        Change::Put(key, value) => drop(state.insert(key.to_bytes(), value.to_bytes())),
        Change::Delete(key) => drop(state.remove(&*key)),
        Change::DeleteRange(start, end) => state.retain(|key, _| **key < *start || **key >= *end),
        Change::Add(key, amount) => {
            let before = state
                .get(&*key)
                .map_or(0, |value| parse_counter(value).expect("nothing is put into a counter"));
            state.insert(key.to_bytes(), (before + amount).to_string().into());
        }
        Change::Mutate(key, mutations) => {
            let before = state.remove(&*key).map(Into::into);
            let after = Mutation::apply_all(&mutations, before);
            state.extend(after.map(|value| (key.to_bytes(), value.to_bytes())));
        }
        Change::Append(_) => unreachable!("an append commits only when it is applied"),
    }
}

fn matches_reads(state: &Rows, reads: &Reads) -> bool {
    reads.iter().all(|(range, rows)| {
        state.range(range.start.clone()..).take_while(|(key, _)| range.contains(key)).eq(rows)
    })
}

fn blank(moment: usize) -> Bytes {
    format!("{BLANK}{moment}").into()
}

fn is_blank(value: &Bytes) -> bool {
    value.starts_with(BLANK.as_bytes())
}

impl CommittedState {
    /// Records the loss of a majority. No call may be in flight, and `keys` must include every key that is ever
    /// written, other than by an append.
    pub fn on_loss(&mut self, keys: impl Iterator<Item = Bytes>) {
        self.lost_at = self.states.len();
        let blank = blank(self.lost_at);
        self.keys_in_doubt.extend(keys.chain(self.writes.iter().flat_map(|write| write.appended.clone())));
        self.states.push(self.keys_in_doubt.iter().map(|key| (key.clone(), blank.clone())).collect());
        self.began_at.push(self.now);
        self.writes_in_doubt = self.writes.len();
    }

    /// Returns the blanks of a state that `reads` could fill in, as the key, the blank and the value that was read.
    /// A value that was written after the loss cannot fill a blank.
    fn guesses(&self, state: &Rows, reads: &Reads) -> Vec<(Bytes, Bytes, Option<Bytes>)> {
        let guess = |(key, blank): (&Bytes, &Bytes)| {
            let read = reads.iter().find(|(range, _)| range.contains(key))?.1.get(key);
            let is_old =
                read.and_then(|value| writer_of(value)).is_none_or(|writer| writer < self.writes_in_doubt);
            is_old.then(|| (key.clone(), blank.clone(), read.cloned()))
        };
        state.iter().filter(|(_, value)| is_blank(value)).filter_map(guess).collect()
    }

    /// Whether all of `reads` can have come from a single state at or after the moment `since`. Fills in the blanks
    /// that this determines.
    fn fit_reads_to_a_state(&mut self, since: usize, reads: &Reads) -> bool {
        let fill = |state: &mut Rows, (key, blank, read): &(Bytes, Bytes, Option<Bytes>)| {
            if state.get(key) == Some(blank) {
                state.remove(key);
                state.extend(read.clone().map(|value| (key.clone(), value)));
            }
        };

        if self.states[since..].iter().rev().any(|state| matches_reads(state, reads)) {
            return true;
        }

        // No state matches as it is. Find those that match once their blanks are filled in.
        let guesses_by_state = self.states[since..].iter().filter_map(|state| {
            let guesses = self.guesses(state, reads);
            let mut state = state.clone();
            for guess in guesses.iter() {
                fill(&mut state, guess);
            }
            matches_reads(&state, reads).then_some(guesses)
        });

        // The read may have seen any of these states, so keep only the guesses that all of them share.
        let common_guesses = guesses_by_state.reduce(|common_guesses, other| {
            common_guesses.into_iter().filter(|guess| other.contains(guess)).collect()
        });
        for guess in common_guesses.iter().flatten() {
            for state in &mut self.states {
                fill(state, guess);
            }
        }
        common_guesses.is_some()
    }

    /// Returns the current moment, which advances with each committed write.
    pub fn moment(&self) -> usize {
        self.states.len() - 1
    }

    /// Returns the moment of `age_ns` ago. The age is measured on a client's clock, which may be up to 1 % slow.
    pub fn moment_before(&self, age_ns: Nanos) -> usize {
        let then = self.now.saturating_sub(age_ns + age_ns.div_ceil(99));
        self.began_at.partition_point(|at| *at <= then)
    }

    /// The committed rows.
    pub fn rows(&self) -> &Rows {
        &self.states[self.moment()]
    }

    /// A key's committed value, if that is known.
    pub fn get(&self, key: &Bytes) -> Option<Bytes> {
        self.states[self.moment()].get(key).filter(|value| !is_blank(value)).cloned()
    }

    /// Registers a write that is about to be sent, and returns its number. The number is added to the values of its
    /// puts and appends, which must be empty or consist of spaces.
    pub fn begin(&mut self, reads: Reads, changes: &mut [Change]) -> usize {
        let number = self.writes.len();
        for change in &mut *changes {
            let value = match change {
                Change::Put(_, value) => value,
                Change::Append(append) => &mut append.value,
                _ => continue,
            };
            *value = [format!("{WRITER_PREFIX}{number}").as_bytes(), &value[..]].concat()[..].into();
        }
        self.writes.push(RegisteredWrite { reads, changes: changes.to_vec(), ..RegisteredWrite::default() });
        number
    }

    /// Records that a state machine has applied one put of this write.
    pub fn on_applied(&mut self, writer: usize, key: Bytes, index: Index) {
        if writer < self.writes_in_doubt {
            // A recovery also applies uncommitted entries. An append among them gets its key only now, even if
            // another attempt of the same write had committed on the lost replicas.
            if self.keys_in_doubt.insert(key.clone()) {
                for state in &mut self.states[self.lost_at..] {
                    state.insert(key.clone(), blank(self.lost_at));
                }
            }
            return;
        }
        // The appends are in the primary's part, which is the first to be applied.
        for appended in self.writes[writer].stamp_keys(index) {
            self.on_appended(appended);
        }
        // Every replica reports each put, but always with the same version.
        let write = &mut self.writes[writer];
        if *write.applied.entry(key).or_insert(index) != index {
            self.violation.get_or_insert(Violation::new("applied twice", format!("{write:?} at {index}")));
        }
        self.on_committed(writer);
    }

    fn on_appended(&mut self, key: Bytes) {
        if key > self.last_appended {
            self.last_appended = key;
        } else {
            let detail = format!("{key:?} was appended after {:?}", self.last_appended);
            self.violation.get_or_insert(Violation::new("append order", detail));
        }
    }

    /// Checks the keys that a successful commit has returned for its appends.
    pub fn on_keys_returned(&mut self, writer: usize, keys: &[Bytes]) {
        let write = &self.writes[writer];
        if write.appended != keys {
            self.violation.get_or_insert(Violation::new("appended key", format!("{keys:?} for {write:?}")));
        }
    }

    /// Lets a write take effect, unless it already has.
    pub fn on_committed(&mut self, writer: usize) {
        if writer < self.writes_in_doubt || self.writes[writer].is_committed {
            return;
        }
        let is_serial = self.fit_reads_to_a_state(self.moment(), &self.writes[writer].reads.clone());
        let mut state = self.states[self.moment()].clone();
        let write = &mut self.writes[writer];
        write.is_committed = true;
        if write.is_rejected || !is_serial {
            let property = if write.is_rejected { "rejected but applied" } else { "serializability" };
            self.violation.get_or_insert(Violation::new(property, format!("{write:?} in {state:?}")));
        }

        for change in write.changes.iter().cloned() {
            match change {
                Change::Add(key, _) | Change::Mutate(key, _) if state.get(&*key).is_some_and(is_blank) => {
                    state.insert(key.to_bytes(), blank(self.states.len()));
                }
                change => apply(change, &mut state),
            }
        }
        self.states.push(state);
        self.began_at.push(self.now);
    }

    /// Records that a write's caller has learned for certain whether it was applied.
    pub fn on_outcome(&mut self, writer: usize, is_applied: bool) {
        let write = &mut self.writes[writer];
        write.is_rejected = !is_applied;
        if is_applied != write.is_committed {
            let property = if is_applied { "durability" } else { "rejected but applied" };
            self.violation.get_or_insert(Violation::new(
                property,
                format!("reported as applied: {is_applied}, but {write:?}"),
            ));
        }
    }

    /// Checks all reads of a call that began at the moment `since`.
    pub fn on_read(&mut self, property: &'static str, since: usize, reads: &Reads) {
        if !self.fit_reads_to_a_state(since, reads) {
            let now = self.moment();
            let last = self.states.last();
            let detail =
                format!("{reads:?} matches no state from moment {since} to {now}; the last is {last:?}");
            self.violation.get_or_insert(Violation::new(property, detail));
        }
    }

    /// Checks that a condition that was reported as failed was false at some moment from `since` on.
    pub fn on_condition_failed(&mut self, since: usize, condition: &Reads) {
        if self.states[since..].iter().all(|state| matches_reads(state, condition)) {
            self.violation
                .get_or_insert(Violation::new("condition", format!("{condition:?} held all the time")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::transaction::Append;

    /// Whether the checker accepts these reads. One write on two keys commits before a loss, and a second one is
    /// begun after it. Each read lists the writers that it finds. The second write commits just before the read
    /// with the index `commits_at`.
    fn passes(reads: &[[Option<usize>; 2]], commits_at: usize) -> bool {
        let mut checker = CommittedState::default();
        let keys = ["a", "b"];
        let changes = || keys.map(|key| Change::Put(key.into(), "".into()));
        checker.begin(Reads::new(), &mut changes());
        checker.on_applied(0, "a".into(), 1);
        checker.on_loss(keys.into_iter().map(Bytes::from));
        checker.begin(Reads::new(), &mut changes());
        for (at, writers) in reads.iter().enumerate() {
            if at == commits_at {
                checker.on_applied(1, "a".into(), 2);
            }
            let row = |(key, writer): (&'static str, Option<usize>)| {
                Some((key.into(), format!("{WRITER_PREFIX}{}", writer?).into()))
            };
            let rows = keys.into_iter().zip(*writers).filter_map(row).collect();
            checker.on_read("opacity", checker.moment(), &vec![(KeyRange::all(), rows)]);
        }
        checker.violation.is_none()
    }

    #[test]
    fn loss_may_undo_part_of_an_earlier_write_but_of_no_later_one() {
        assert!(passes(&[[Some(0), None], [Some(0), None], [Some(1), Some(1)]], 2));
        assert!(!passes(&[[Some(0), None], [Some(0), Some(0)]], 9), "a lost row has come back");
        assert!(!passes(&[[Some(1), Some(1)]], 9), "the second write has not committed");
        assert!(!passes(&[[Some(1), Some(0)]], 0), "only half of the second write is visible");
    }

    #[test]
    fn moment_before_an_age_includes_the_writes_that_are_older_on_every_clock() {
        let mut checker = CommittedState::default();
        for now in [1_000, 2_000] {
            checker.now = now;
            let writer = checker.begin(Reads::new(), &mut [Change::Put("a".into(), "".into())]);
            checker.on_committed(writer);
        }
        assert_eq!([0, 1, 990, 995].map(|age_ns| checker.moment_before(age_ns)), [2, 1, 1, 0]);
    }

    /// A deposed leader has the first attempt of an append in its log, and a retry commits on the other replicas. If
    /// those are lost, the recovery applies the first attempt instead. Merge seed 1798858844731 found this.
    #[test]
    fn recovery_may_replace_an_append_with_an_earlier_attempt() {
        let append = Append::new("q".into(), "".into());
        let key = |version| append.key(version, 0).to_bytes();
        let accepts = |versions: &[Index]| {
            let mut checker = CommittedState::default();
            checker.begin(Reads::new(), &mut [Change::Append(append.clone().into())]);
            checker.on_applied(0, key(9), 9);
            checker.on_loss(std::iter::empty());
            for &version in versions {
                // Each new replica reports the entry again.
                checker.on_applied(0, key(5), 5);
                let rows = Rows::from([(key(version), format!("{WRITER_PREFIX}0").into())]);
                checker.on_read("snapshot", checker.moment(), &vec![(KeyRange::all(), rows)]);
            }
            checker.violation.is_none()
        };
        assert!(accepts(&[5, 5]));
        assert!(!accepts(&[7]), "no attempt had this version");
        assert!(!accepts(&[9, 5]), "the row has moved after it was read");
    }
}
