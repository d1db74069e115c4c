//! Checks that no acknowledged write is lost, no write is applied twice, no rejected write is applied, and no
//! response contradicts the committed history.
//!
//! Clients report each command that they send, and its outcome. An acknowledgement is checked immediately against
//! the committed history in [`RaftSafety`]. At the end of the run, that history is replayed on a small model of the
//! store. The replay yields the outcome of every conditional write, and the changes of every key, which the final
//! reads must match.
//!
//! In this module, a shard id stands for a *family*: an initial shard and all shards that were split from it. A
//! write may be sent as several *copies*, because it was rerouted or retried after an unknown outcome. Together
//! they count as one write that was sent once.

use crate::checker::Violation;
use crate::checker::intent::{Intent, Outcome, Stored};
use crate::checker::raft_safety::{Committed, RaftSafety, entry_hash};
use floe_raft::{EntryKind, Index};
use floe_shard::{Answer, CommandHead, FOUNDED_AT, Results, ShardId, Versioned};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
struct Sent {
    intent: Intent,
    /// How often the command was sent. Only commands without puts can be identical, so this is usually 1.
    times: usize,
    outcomes: Vec<Outcome>,
}

/// The committed changes of each key, in order. Each is an index and the number of the new value, or `None` for a
/// delete.
pub type Changes = BTreeMap<u32, Vec<(Index, Option<u64>)>>;

/// Returns a key's value after everything up to the index `at` has been applied.
pub fn value_at(changes: &Changes, key: u32, at: Index) -> Option<Stored> {
    let of_key = changes.get(&key)?;
    let (index, value) = of_key[..of_key.partition_point(|(index, _)| *index <= at)].last()?;
    Some(((*value)?, *index))
}

/// The reply of a state machine to a command that asks for one.
pub const REPLY: &[u8] = &[7; 8 << 10];

/// The results of a replay so far.
#[derive(Default)]
struct Replayed {
    changes: Changes,
    executed: BTreeMap<u64, Vec<Outcome>>,
}

/// A replay's position in one shard's history.
#[derive(Clone)]
struct Position {
    shard: ShardId,
    index: Index,
    range_epoch: u64,
    results: Results,
}

/// The checker.
#[derive(Debug, Default)]
pub struct Durability {
    sent: BTreeMap<(ShardId, u64), Sent>,
    /// Maps the hash of each copy to the id of its command, and to the copy's own head.
    copies: BTreeMap<u64, (u64, CommandHead)>,
    /// Commands that were reported as committed, but that could not be confirmed then. They are checked in the
    /// replay.
    unseen: Vec<(ShardId, Index, u64)>,
    /// The number of acknowledgements that were checked.
    pub acknowledged: u64,
    /// In a run with transactions, the entries that have reached a state machine. Any other entry was blocked by a
    /// lock. The logs of such a run also hold commands on other keys, which another checker covers.
    pub reached: Option<BTreeSet<(ShardId, Index)>>,
    /// Whether shards merge. If so, `reached` holds versions, which then differ from log indexes.
    pub has_merges: bool,
    /// The number of expiry entries that ended sessions, over all replays.
    pub expiries: Cell<u64>,
    /// The number of committed writes that a full session table rejected, over all replays.
    pub refused_at_bound: Cell<u64>,
}

impl Durability {
    /// Records a command that a client sends. Returns the id under which to report its outcome.
    pub fn sent(&mut self, shard: ShardId, command: &[u8], intent: Intent) -> u64 {
        let hash = entry_hash(EntryKind::Command, command);
        let new = || Sent { intent: intent.clone(), times: 0, outcomes: Vec::new() };
        let sent = self.sent.entry((shard, hash)).or_insert_with(new);
        assert_eq!(sent.intent, intent, "two commands of different meaning look alike");
        sent.times += 1;
        hash
    }

    /// Records a copy of a command that a client sends.
    pub fn copied(&mut self, command: u64, copy: &[u8]) {
        let (head, _) = CommandHead::split(copy).expect("a copy is a command");
        self.copies.insert(entry_hash(EntryKind::Command, copy), (command, head));
    }

    /// Returns the id of the command in an entry.
    fn command_in(&self, entry: &Committed) -> u64 {
        self.copies.get(&entry.hash).map_or(entry.hash, |(command, _)| *command)
    }

    /// Records the outcome that a client has received for a command.
    ///
    /// # Errors
    /// Returns a violation if the command was acknowledged at an index where a different one is committed.
    pub fn answered(
        &mut self,
        shard: ShardId,
        command: u64,
        outcome: Outcome,
        history: &RaftSafety,
    ) -> Result<(), Violation> {
        let sent = self.sent.get_mut(&(shard, command)).expect("only what was sent is answered");
        sent.outcomes.push(outcome);
        if let Outcome::Written(index) = outcome {
            self.acknowledged += 1;
            return self.must_be_committed(shard, index, command, history);
        }
        Ok(())
    }

    /// Checks a claim that this command is committed at this index.
    ///
    /// # Errors
    /// Returns a violation if a different entry is committed there.
    pub fn must_be_committed(
        &mut self,
        shard: ShardId,
        index: Index,
        command: u64,
        history: &RaftSafety,
    ) -> Result<(), Violation> {
        match history.committed(shard, index) {
            Some(committed) if self.command_in(&committed) == command => {}
            // The command may be at this index in another shard of the family.
            Some(_) if !history.children(shard).is_empty() => self.unseen.push((shard, index, command)),
            // A core that stops in the same step in which it commits is not observed again, so check this at the
            // end.
            None => self.unseen.push((shard, index, command)),
            Some(committed) => {
                let detail = format!(
                    "{shard}: {:?} was said to be committed at {index}, where {committed:x?} is",
                    self.sent[&(shard, command)].intent
                );
                return Err(Violation::new("durability", detail));
            }
        }
        Ok(())
    }

    /// Replays the committed history of a shard's family, and compares every reported outcome with it. Returns the
    /// changes of each key.
    ///
    /// # Errors
    /// Returns a violation if an outcome contradicts the history.
    pub fn replay(&self, shard: ShardId, history: &RaftSafety) -> Result<Changes, Violation> {
        let mut replayed = Replayed::default();
        let family = history.family(shard);
        let founded =
            Position { shard, index: FOUNDED_AT.index, range_epoch: 1, results: Results::default() };
        match self.has_merges {
            true => self.replay_by_version(shard, history, &mut replayed),
            false => self.replay_from(shard, founded, history, &mut replayed)?,
        }
        let Replayed { changes, executed } = replayed;

        for (_, index, command) in self.unseen.iter().filter(|(of, _, _)| *of == shard && !self.has_merges) {
            let committed = history.committed(shard, *index);
            let mut of_family = family.iter().filter_map(|shard| history.committed(*shard, *index));
            if !of_family.any(|committed| self.command_in(&committed) == *command) {
                let intent = &self.sent[&(shard, *command)].intent;
                let detail = format!(
                    "{shard}: {intent:?} was acknowledged at {index}, where {committed:x?} is committed"
                );
                return Err(Violation::new("durability", detail));
            }
        }

        for ((_, command), sent) in self.sent.iter().filter(|((of, _), _)| *of == shard) {
            agree(shard, sent, executed.get(command).map_or(&[][..], Vec::as_slice))?;
        }
        Ok(changes)
    }

    /// Replays a family's commands in version order, for runs with merges. That is the order in which they affect
    /// each key, because a key's versions must increase across all shards that have owned it.
    fn replay_by_version(&self, founder: ShardId, history: &RaftSafety, replayed: &mut Replayed) {
        let mut commands = BTreeSet::new();
        for shard in history.family(founder) {
            let all = history
                .history(shard)
                .map(|(index, entry)| (history.version(shard, index), shard, self.command_in(&entry)));
            commands.extend(
                all.filter(|(version, ..)| self.reached.iter().all(|it| it.contains(&(shard, *version)))),
            );
        }
        for (version, _, command) in commands {
            if let Some(sent) = self.sent.get(&(founder, command)).filter(|sent| sent.intent.is_at_home) {
                replayed.execute(version, command, &sent.intent);
            }
        }
    }

    /// Replays one shard of a family from a position, and recursively the shards that were split from it.
    fn replay_from(
        &self,
        founder: ShardId,
        mut at: Position,
        history: &RaftSafety,
        replayed: &mut Replayed,
    ) -> Result<(), Violation> {
        let shard = at.shard;
        let after = at.index;
        let children = history.children(at.shard);
        let range_epochs = BTreeMap::from_iter(history.range_epochs(shard));
        for (index, committed) in history.history(shard).filter(|(index, _)| *index > after) {
            at.index += 1;
            if index != at.index {
                return Err(Violation::new(
                    "durability",
                    format!("{shard}: nobody ever had the committed entry {}", at.index),
                ));
            }

            at.range_epoch = at.range_epoch.max(range_epochs.get(&index).copied().unwrap_or(0));
            // A child starts with a copy of its parent's session table.
            if let Some(&child) = children.get(&index) {
                at.range_epoch += 1;
                self.replay_from(founder, Position { shard: child, ..at.clone() }, history, replayed)?;
            }
            if let Some(expiry) = history.expiry(shard, index, committed.term) {
                let before = at.results.memory_bytes();
                at.results.expire(index, expiry);
                self.expiries.update(|count| count + u64::from(at.results.memory_bytes() < before));
            }

            if committed.kind != EntryKind::Command
                || self.reached.as_ref().is_some_and(|it| !it.contains(&(shard, index)))
            {
                continue;
            }
            let command = self.command_in(&committed);
            let head = self.copies.get(&committed.hash).map(|(_, head)| *head);
            let Some(sent) = self.sent.get(&(founder, command)) else {
                if self.reached.is_some() {
                    continue;
                }
                return Err(Violation::new(
                    "invented command",
                    format!("{shard}: nobody sent what is committed at {index}"),
                ));
            };

            // A copy that was routed under another range epoch is committed, but has no effect.
            let is_at_home =
                sent.intent.is_at_home && head.is_none_or(|head| head.range_epoch == at.range_epoch);
            let CommandHead { stamp, wants_reply, .. } = head.unwrap_or_default();
            // The production session table decides which copies take effect. `agree` then verifies that at most one
            // did.
            if is_at_home && stamp.is_none_or(|stamp| at.results.recall(stamp).is_none()) {
                if stamp.is_some_and(|stamp| !at.results.admit(stamp)) {
                    self.refused_at_bound.update(|count| count + 1);
                    continue;
                }
                let is_written = replayed.execute(index, command, &sent.intent);
                let value = if is_written && wants_reply { REPLY } else { &[] }.into();
                let as_long = Answer::Value(Some(Versioned { version: index, value }));
                if let Some(stamp) = stamp {
                    at.results.note_at(index, stamp, &as_long);
                }
            }
        }
        Ok(())
    }
}

impl Replayed {
    /// Applies a command to the model if its conditions hold. Returns whether they do.
    fn execute(&mut self, index: Index, command: u64, intent: &Intent) -> bool {
        let failed = (0..)
            .zip(&intent.conditions)
            .find(|(_, one)| !one.holds(value_at(&self.changes, one.key, index)));
        let outcome = failed.map_or(Outcome::Written(index), |(number, _)| Outcome::ConditionFailed(number));
        self.executed.entry(command).or_default().push(outcome);
        for (key, value) in intent.changes.iter().filter(|_| failed.is_none()) {
            self.changes.entry(*key).or_default().push((index, *value));
        }
        failed.is_none()
    }
}

/// Checks that the outcomes that clients received match the executions of the command.
fn agree(shard: ShardId, sent: &Sent, executed: &[Outcome]) -> Result<(), Violation> {
    let intent = &sent.intent;
    // Each definite outcome must match a separate execution.
    let mut open = executed.to_vec();
    for &outcome in &sent.outcomes {
        match outcome {
            Outcome::Refused | Outcome::Unknown => {}
            learned => match open.iter().position(|done| *done == learned) {
                Some(at) => {
                    open.remove(at);
                }
                None => {
                    let detail =
                        format!("{shard}: {intent:?} was answered with {learned:?}, executed: {executed:?}");
                    return Err(Violation::new("durability", detail));
                }
            },
        }
    }
    // The remaining executions must belong to attempts whose outcome is unknown.
    let settled = sent.outcomes.iter().filter(|outcome| **outcome != Outcome::Unknown).count();
    let unknown = sent.times - settled;
    if open.len() <= unknown {
        return Ok(());
    }
    let refused = sent.outcomes.contains(&Outcome::Refused);
    let property =
        if refused && executed.len() <= sent.times { "refused but applied" } else { "applied twice" };
    let detail = format!(
        "{shard}: {intent:?}, sent {} times, outcomes {:?}, executed {executed:?}",
        sent.times, sent.outcomes
    );
    Err(Violation::new(property, detail))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::intent::Condition;
    use crate::checker::raft_safety::View;
    use bytes::Bytes;
    use floe_raft::{Entry, Mark, Membership, ReplicaId};
    use floe_shard::NodeId;

    const SHARD: ShardId = ShardId(1);

    fn put(value: u64) -> Intent {
        Intent { conditions: Vec::new(), changes: [(1, Some(value))].into(), is_at_home: true }
    }

    fn is(key: u32, value: Option<u64>) -> Condition {
        Condition { key, value, version: None }
    }

    fn put_if(conditions: &[Condition], value: u64) -> Intent {
        Intent { conditions: conditions.to_vec(), ..put(value) }
    }

    /// The index of a shard's first command.
    const FIRST: Index = FOUNDED_AT.index + 1;

    /// Builds a history in which these commands are committed in this order.
    fn committed(commands: &[&'static str]) -> RaftSafety {
        let last = FOUNDED_AT.index + commands.len() as u64;
        let term_at = |index: Index| Some(u64::from(index >= FIRST));
        let entries = |from: Index, to: Index| {
            let entry = |index: Index| {
                let data = Bytes::from_static(commands[(index - FIRST) as usize].as_bytes());
                Entry { mark: Mark::new(1, index), kind: EntryKind::Command, version: 1, data }
            };
            (from..=to).map(entry).collect()
        };
        let mut history = RaftSafety::default();
        let id = ReplicaId::new(1).expect("not 0");
        let view = View {
            is_lost: false,
            replica: id,
            membership: (FOUNDED_AT.index, &Membership::of_voters([id])),
            term: 1,
            is_leader: true,
            commit: last,
            state: (FOUNDED_AT, 0),
            first: FIRST,
            last: Mark::new(1, last),
            term_at: &term_at,
            entries: &entries,
        };
        history.observe(NodeId(1), SHARD, &view).expect("a sound replica");
        history
    }

    /// Sends commands with the given outcomes from one client, and returns the property that the checker finds
    /// violated.
    fn broken(commands: &[&'static str], sent: &[(&str, Intent, Outcome)]) -> Option<&'static str> {
        let history = committed(commands);
        let mut durability = Durability::default();
        let mut judge = || {
            for (command, intent, outcome) in sent {
                let number = durability.sent(SHARD, command.as_bytes(), intent.clone());
                durability.answered(SHARD, number, *outcome, &history)?;
            }
            durability.replay(SHARD, &history)
        };
        judge().err().map(|violation| violation.property)
    }

    #[test]
    fn what_clients_learned_fits_with_what_is_committed() {
        let sent = [
            ("a", put(1), Outcome::Written(FIRST)),
            ("b", put_if(&[is(1, None)], 2), Outcome::ConditionFailed(0)),
            ("c", put(3), Outcome::Unknown),
        ];
        assert_eq!(broken(&["a", "b"], &sent), None, "the last one never happened");
        assert_eq!(broken(&["a", "b", "c"], &sent), None, "or it did");
    }

    #[test]
    fn an_acknowledged_write_that_is_not_committed_is_lost() {
        let sent = [("a", put(1), Outcome::Written(FIRST)), ("b", put(2), Outcome::Written(FIRST + 1))];
        assert_eq!(broken(&["a"], &sent), Some("durability"), "nothing is there");
        assert_eq!(broken(&["b", "a"], &sent), Some("durability"), "others are there");
    }

    #[test]
    fn a_command_that_is_committed_twice_is_found() {
        assert_eq!(broken(&["a", "a"], &[("a", put(1), Outcome::Written(FIRST))]), Some("applied twice"));
        assert_eq!(broken(&["a", "a"], &[("a", put(1), Outcome::Unknown)]), Some("applied twice"));
    }

    #[test]
    fn a_refused_command_that_is_applied_is_found() {
        assert_eq!(broken(&["a"], &[("a", put(1), Outcome::Refused)]), Some("refused but applied"));
    }

    #[test]
    fn a_command_that_is_sent_twice_may_be_applied_twice() {
        let sent = [("a", put(1), Outcome::Unknown), ("a", put(1), Outcome::Written(FIRST + 1))];
        assert_eq!(broken(&["b", "a"], &[&sent[..], &[("b", put(2), Outcome::Unknown)]].concat()), None);
        assert_eq!(broken(&["a", "a"], &sent), None, "both are");
        assert_eq!(broken(&["b", "a", "a", "a"], &sent), Some("invented command"), "nobody sent b");
        assert_eq!(broken(&["a", "a", "a"], &sent), Some("applied twice"), "once more than it was sent");
    }

    #[test]
    fn a_command_that_a_foreign_shard_applies_is_found() {
        let stray = |value| Intent { is_at_home: false, ..put(value) };
        assert_eq!(broken(&["a"], &[("a", stray(1), Outcome::Refused)]), None, "in the log it does no harm");
        assert_eq!(broken(&["a"], &[("a", stray(1), Outcome::Written(FIRST))]), Some("durability"));
    }

    #[test]
    fn a_command_that_nobody_sent_is_found() {
        assert_eq!(broken(&["a"], &[]), Some("invented command"));
    }

    #[test]
    fn a_condition_that_is_answered_wrongly_is_found() {
        let absent = |value| put_if(&[is(1, None)], value);
        let first = ("a", absent(1), Outcome::Written(FIRST));
        let then = |intent, outcome| broken(&["a", "b"], &[first.clone(), ("b", intent, outcome)]);
        assert_eq!(then(absent(2), Outcome::ConditionFailed(0)), None);
        assert_eq!(then(absent(2), Outcome::Written(FIRST + 1)), Some("durability"));
        let version = Condition { key: 1, value: Some(1), version: Some(FIRST) };
        assert_eq!(then(put_if(&[version], 2), Outcome::ConditionFailed(0)), Some("durability"));
    }

    #[test]
    fn each_condition_of_a_command_counts_and_the_first_that_fails_is_named() {
        let both = put_if(&[is(1, None), is(2, None)], 1);
        let first = ("a", Intent { changes: [(2, Some(2))].into(), ..put(2) }, Outcome::Written(FIRST));
        let then = |outcome| broken(&["a", "b"], &[first.clone(), ("b", both.clone(), outcome)]);
        assert_eq!(then(Outcome::ConditionFailed(1)), None);
        for wrong in [Outcome::ConditionFailed(0), Outcome::Written(FIRST + 1)] {
            assert_eq!(then(wrong), Some("durability"));
        }
    }

    #[test]
    fn a_command_changes_every_key_that_it_names() {
        let batch = Intent { changes: [(1, Some(1)), (2, Some(2)), (3, None)].into(), ..put(1) };
        let reads = put_if(&[is(1, Some(1)), is(2, Some(2)), is(3, None)], 3);
        let sent = [("a", batch, Outcome::Written(FIRST)), ("b", reads, Outcome::Written(FIRST + 1))];
        assert_eq!(broken(&["a", "b"], &sent), None);
        assert_eq!(broken(&["b", "a"], &sent), Some("durability"));
    }
}
