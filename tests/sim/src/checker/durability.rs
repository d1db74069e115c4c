//! Checks that no acknowledged write is lost, no write is applied twice, no rejected write is applied, and no
//! response contradicts the committed history.
//!
//! Clients report each command that they send, and its outcome. An acknowledgement is checked immediately against
//! the committed history in [`RaftSafetyChecker`]. At the end of the run, that history is replayed on a small model of
//! the store. The replay yields the outcome of every conditional write, and the changes of every key, which the final
//! reads must match.
//!
//! In this module, a shard id stands for a *family*: an initial shard and all shards that were split from it. A
//! write may be sent as several *copies*, because it was rerouted or retried after an unknown outcome. Together
//! they count as one write that was sent once.

use crate::checker::Violation;
use crate::checker::intent::{Intent, Outcome, StoredValue};
use crate::checker::raft_safety::{CommittedEntry, RaftSafetyChecker, entry_hash};
use floe_raft::{EntryKind, Index};
use floe_shard::{CommandHead, FOUNDED_AT, Results, ShardId, ShardResponse, Versioned};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
struct SentCommand {
    intent: Intent,
    /// How often the command was sent. Only commands without puts can be identical, so this is usually 1.
    times: usize,
    outcomes: Vec<Outcome>,
}

/// The committed changes of each key, in order. Each is an index and the number of the new value, or `None` for a
/// delete.
pub type Changes = BTreeMap<u32, Vec<(Index, Option<u64>)>>;

/// Returns a key's value after everything up to the index `at` has been applied.
pub fn value_at(changes: &Changes, key: u32, at: Index) -> Option<StoredValue> {
    let of_key = changes.get(&key)?;
    let (index, value) = of_key[..of_key.partition_point(|(index, _)| *index <= at)].last()?;
    Some(((*value)?, *index))
}

/// The response of a state machine to a command that asks for one.
pub const REPLY: &[u8] = &[7; 8 << 10];

/// The results of a replay so far.
#[derive(Default)]
struct ReplayState {
    changes: Changes,
    executed: BTreeMap<u64, Vec<Outcome>>,
}

/// A replay's position in one shard's history.
#[derive(Clone)]
struct ReplayPosition {
    shard: ShardId,
    index: Index,
    range_epoch: u64,
    results: Results,
}

/// The checker.
#[derive(Debug, Default)]
pub struct DurabilityChecker {
    sent: BTreeMap<(ShardId, u64), SentCommand>,
    /// Maps the hash of each copy to the id of its command, and to the copy's own head.
    copies: BTreeMap<u64, (u64, CommandHead)>,
    /// Commands that were reported as committed, but that could not be confirmed then. They are checked in the
    /// replay.
    unconfirmed: Vec<(ShardId, Index, u64)>,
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
    pub rejected_by_session_table: Cell<u64>,
}

impl DurabilityChecker {
    /// Records a command that a client sends. Returns the id under which to report its outcome.
    pub fn on_sent(&mut self, shard: ShardId, command: &[u8], intent: Intent) -> u64 {
        let hash = entry_hash(EntryKind::Command, command);
        let new = || SentCommand { intent: intent.clone(), times: 0, outcomes: Vec::new() };
        let sent = self.sent.entry((shard, hash)).or_insert_with(new);
        assert_eq!(sent.intent, intent, "two commands with different intents have the same hash");
        sent.times += 1;
        hash
    }

    /// Records a copy of a command that a client sends.
    pub fn on_copy_sent(&mut self, command: u64, copy: &[u8]) {
        let (head, _) = CommandHead::split(copy).expect("a copy is a command");
        self.copies.insert(entry_hash(EntryKind::Command, copy), (command, head));
    }

    /// Returns the id of the command in an entry.
    fn command_in(&self, entry: &CommittedEntry) -> u64 {
        self.copies.get(&entry.hash).map_or(entry.hash, |(command, _)| *command)
    }

    /// Records the outcome that a client has received for a command.
    ///
    /// # Errors
    /// Returns a violation if the command was acknowledged at an index where a different one is committed.
    pub fn on_outcome(
        &mut self,
        shard: ShardId,
        command: u64,
        outcome: Outcome,
        history: &RaftSafetyChecker,
    ) -> Result<(), Violation> {
        let sent = self.sent.get_mut(&(shard, command)).expect("the command was sent");
        sent.outcomes.push(outcome);
        if let Outcome::Written(index) = outcome {
            self.acknowledged += 1;
            return self.check_committed(shard, index, command, history);
        }
        Ok(())
    }

    /// Checks a claim that this command is committed at this index.
    ///
    /// # Errors
    /// Returns a violation if a different entry is committed there.
    pub fn check_committed(
        &mut self,
        shard: ShardId,
        index: Index,
        command: u64,
        history: &RaftSafetyChecker,
    ) -> Result<(), Violation> {
        match history.committed(shard, index) {
            Some(committed) if self.command_in(&committed) == command => {}
            // The command may be at this index in another shard of the family.
            Some(_) if !history.children(shard).is_empty() => self.unconfirmed.push((shard, index, command)),
            // A core that stops in the same step in which it commits is not observed again, so check this at the
            // end.
            None => self.unconfirmed.push((shard, index, command)),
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
    pub fn replay(&self, shard: ShardId, history: &RaftSafetyChecker) -> Result<Changes, Violation> {
        let mut replayed = ReplayState::default();
        let family = history.family(shard);
        let start =
            ReplayPosition { shard, index: FOUNDED_AT.index, range_epoch: 1, results: Results::default() };
        if self.has_merges {
            self.replay_by_version(shard, history, &mut replayed);
        } else {
            self.replay_from(shard, start, history, &mut replayed)?;
        }
        let ReplayState { changes, executed } = replayed;

        for (_, index, command) in
            self.unconfirmed.iter().filter(|(owner, _, _)| *owner == shard && !self.has_merges)
        {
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

        for ((_, command), sent) in self.sent.iter().filter(|((owner, _), _)| *owner == shard) {
            check_outcomes_match(shard, sent, executed.get(command).map_or(&[][..], Vec::as_slice))?;
        }
        Ok(changes)
    }

    /// Whether the entry has reached a state machine, rather than being blocked by a lock.
    fn has_reached_state_machine(&self, shard: ShardId, version: u64) -> bool {
        self.reached.as_ref().is_none_or(|reached| reached.contains(&(shard, version)))
    }

    /// Replays a family's commands in version order, for runs with merges. That is the order in which they affect
    /// each key, because a key's versions must increase across all shards that have owned it.
    fn replay_by_version(
        &self,
        initial_shard: ShardId,
        history: &RaftSafetyChecker,
        replayed: &mut ReplayState,
    ) {
        let mut commands = BTreeSet::new();
        for shard in history.family(initial_shard) {
            for (index, entry) in history.history(shard) {
                let version = history.version(shard, index);
                if self.has_reached_state_machine(shard, version) {
                    commands.insert((version, shard, self.command_in(&entry)));
                }
            }
        }
        for (version, _, command) in commands {
            if let Some(sent) =
                self.sent.get(&(initial_shard, command)).filter(|sent| sent.intent.is_routed_correctly)
            {
                replayed.execute(version, command, &sent.intent);
            }
        }
    }

    /// Replays one shard of a family from a position, and recursively the shards that were split from it.
    fn replay_from(
        &self,
        initial_shard: ShardId,
        mut position: ReplayPosition,
        history: &RaftSafetyChecker,
        replayed: &mut ReplayState,
    ) -> Result<(), Violation> {
        let shard = position.shard;
        let after = position.index;
        let children = history.children(position.shard);
        let range_epochs = BTreeMap::from_iter(history.range_epochs(shard));
        for (index, committed) in history.history(shard).filter(|(index, _)| *index > after) {
            position.index += 1;
            if index != position.index {
                return Err(Violation::new(
                    "durability",
                    format!("{shard}: the committed entry {} was never in any log", position.index),
                ));
            }

            position.range_epoch = position.range_epoch.max(range_epochs.get(&index).copied().unwrap_or(0));
            // A child starts with a copy of its parent's session table.
            if let Some(&child) = children.get(&index) {
                position.range_epoch += 1;
                self.replay_from(
                    initial_shard,
                    ReplayPosition { shard: child, ..position.clone() },
                    history,
                    replayed,
                )?;
            }
            if let Some(expiry) = history.expiry(shard, index, committed.term) {
                let before = position.results.memory_bytes();
                position.results.expire(index, expiry);
                self.expiries.update(|count| count + u64::from(position.results.memory_bytes() < before));
            }

            if committed.kind != EntryKind::Command || !self.has_reached_state_machine(shard, index) {
                continue;
            }
            let command = self.command_in(&committed);
            let head = self.copies.get(&committed.hash).map(|(_, head)| *head);
            let Some(sent) = self.sent.get(&(initial_shard, command)) else {
                if self.reached.is_some() {
                    continue;
                }
                return Err(Violation::new(
                    "invented command",
                    format!("{shard}: no client sent the command that is committed at {index}"),
                ));
            };

            // A copy that was routed under another range epoch is committed, but has no effect.
            let is_routed_correctly = sent.intent.is_routed_correctly
                && head.is_none_or(|head| head.range_epoch == position.range_epoch);
            let CommandHead { stamp, wants_reply, .. } = head.unwrap_or_default();
            // The production session table decides which copies take effect. `check_outcomes_match` then verifies that
            // at most one did.
            if is_routed_correctly && stamp.is_none_or(|stamp| position.results.recall(stamp).is_none()) {
                if stamp.is_some_and(|stamp| !position.results.admit(stamp)) {
                    self.rejected_by_session_table.update(|count| count + 1);
                    continue;
                }
                let is_written = replayed.execute(index, command, &sent.intent);
                let value = if is_written && wants_reply { REPLY } else { &[] }.into();
                let same_size_reply = ShardResponse::Value(Some(Versioned { version: index, value }));
                if let Some(stamp) = stamp {
                    position.results.note_at(index, stamp, &same_size_reply);
                }
            }
        }
        Ok(())
    }
}

impl ReplayState {
    /// Applies a command to the model if its conditions hold. Returns whether they do.
    fn execute(&mut self, index: Index, command: u64, intent: &Intent) -> bool {
        let failed = intent
            .conditions
            .iter()
            .position(|condition| !condition.holds(value_at(&self.changes, condition.key, index)));
        let outcomes = self.executed.entry(command).or_default();
        if let Some(number) = failed {
            outcomes.push(Outcome::ConditionFailed(number as u32));
            return false;
        }
        outcomes.push(Outcome::Written(index));
        for (key, value) in &intent.changes {
            self.changes.entry(*key).or_default().push((index, *value));
        }
        true
    }
}

/// Checks that the outcomes that clients received match the executions of the command.
fn check_outcomes_match(shard: ShardId, sent: &SentCommand, executed: &[Outcome]) -> Result<(), Violation> {
    let intent = &sent.intent;
    // Each definite outcome must match a separate execution.
    let mut unmatched = executed.to_vec();
    for &outcome in &sent.outcomes {
        match outcome {
            Outcome::Rejected | Outcome::Unknown => {}
            learned => match unmatched.iter().position(|done| *done == learned) {
                Some(at) => {
                    unmatched.remove(at);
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
    if unmatched.len() <= unknown {
        return Ok(());
    }
    let refused = sent.outcomes.contains(&Outcome::Rejected);
    let property =
        if refused && executed.len() <= sent.times { "rejected but applied" } else { "applied twice" };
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
    use crate::checker::raft_safety::ReplicaView;
    use bytes::Bytes;
    use floe_raft::{Entry, Mark, Membership, ReplicaId};
    use floe_shard::NodeId;

    const SHARD: ShardId = ShardId(1);

    fn put(value: u64) -> Intent {
        Intent { conditions: Vec::new(), changes: [(1, Some(value))].into(), is_routed_correctly: true }
    }

    fn condition(key: u32, value: Option<u64>) -> Condition {
        Condition { key, value, version: None }
    }

    fn put_if(conditions: &[Condition], value: u64) -> Intent {
        Intent { conditions: conditions.to_vec(), ..put(value) }
    }

    /// The index of a shard's first command.
    const FIRST: Index = FOUNDED_AT.index + 1;

    /// Builds a history in which these commands are committed in this order.
    fn committed(commands: &[&'static str]) -> RaftSafetyChecker {
        let last = FOUNDED_AT.index + commands.len() as u64;
        let term_at = |index: Index| Some(u64::from(index >= FIRST));
        let entries = |from: Index, to: Index| {
            let entry = |index: Index| {
                let data = Bytes::from_static(commands[(index - FIRST) as usize].as_bytes());
                Entry { mark: Mark::new(1, index), kind: EntryKind::Command, version: 1, data }
            };
            (from..=to).map(entry).collect()
        };
        let mut history = RaftSafetyChecker::default();
        let id = ReplicaId::new(1).expect("the id is not 0");
        let view = ReplicaView {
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
        history.observe(NodeId(1), SHARD, &view).expect("the replica is valid");
        history
    }

    /// Sends commands with the given outcomes from one client, and returns the property that the checker finds
    /// violated.
    fn violated_property(
        commands: &[&'static str],
        sent: &[(&str, Intent, Outcome)],
    ) -> Option<&'static str> {
        let history = committed(commands);
        let mut durability = DurabilityChecker::default();
        let mut judge = || {
            for (command, intent, outcome) in sent {
                let number = durability.on_sent(SHARD, command.as_bytes(), intent.clone());
                durability.on_outcome(SHARD, number, *outcome, &history)?;
            }
            durability.replay(SHARD, &history)
        };
        judge().err().map(|violation| violation.property)
    }

    #[test]
    fn outcomes_that_match_the_committed_history_pass() {
        let sent = [
            ("a", put(1), Outcome::Written(FIRST)),
            ("b", put_if(&[condition(1, None)], 2), Outcome::ConditionFailed(0)),
            ("c", put(3), Outcome::Unknown),
        ];
        assert_eq!(violated_property(&["a", "b"], &sent), None, "the unknown write was not applied");
        assert_eq!(violated_property(&["a", "b", "c"], &sent), None, "the unknown write was applied");
    }

    #[test]
    fn acknowledged_write_missing_from_the_log_violates_durability() {
        let sent = [("a", put(1), Outcome::Written(FIRST)), ("b", put(2), Outcome::Written(FIRST + 1))];
        assert_eq!(violated_property(&["a"], &sent), Some("durability"), "the index is not committed");
        assert_eq!(
            violated_property(&["b", "a"], &sent),
            Some("durability"),
            "the indexes hold other commands"
        );
    }

    #[test]
    fn command_committed_twice_is_reported() {
        assert_eq!(
            violated_property(&["a", "a"], &[("a", put(1), Outcome::Written(FIRST))]),
            Some("applied twice")
        );
        assert_eq!(violated_property(&["a", "a"], &[("a", put(1), Outcome::Unknown)]), Some("applied twice"));
    }

    #[test]
    fn rejected_command_that_is_applied_is_reported() {
        assert_eq!(
            violated_property(&["a"], &[("a", put(1), Outcome::Rejected)]),
            Some("rejected but applied")
        );
    }

    #[test]
    fn command_may_be_applied_as_often_as_it_was_sent() {
        let sent = [("a", put(1), Outcome::Unknown), ("a", put(1), Outcome::Written(FIRST + 1))];
        assert_eq!(
            violated_property(&["b", "a"], &[&sent[..], &[("b", put(2), Outcome::Unknown)]].concat()),
            None
        );
        assert_eq!(violated_property(&["a", "a"], &sent), None, "both copies are applied");
        assert_eq!(
            violated_property(&["b", "a", "a", "a"], &sent),
            Some("invented command"),
            "no client sent b"
        );
        assert_eq!(
            violated_property(&["a", "a", "a"], &sent),
            Some("applied twice"),
            "once more than it was sent"
        );
    }

    #[test]
    fn misrouted_command_that_is_applied_is_reported() {
        let stray = |value| Intent { is_routed_correctly: false, ..put(value) };
        assert_eq!(
            violated_property(&["a"], &[("a", stray(1), Outcome::Rejected)]),
            None,
            "it may be logged if it has no effect"
        );
        assert_eq!(
            violated_property(&["a"], &[("a", stray(1), Outcome::Written(FIRST))]),
            Some("durability")
        );
    }

    #[test]
    fn committed_command_that_no_client_sent_is_reported() {
        assert_eq!(violated_property(&["a"], &[]), Some("invented command"));
    }

    #[test]
    fn wrong_outcome_of_a_condition_is_reported() {
        let absent = |value| put_if(&[condition(1, None)], value);
        let first = ("a", absent(1), Outcome::Written(FIRST));
        let then = |intent, outcome| violated_property(&["a", "b"], &[first.clone(), ("b", intent, outcome)]);
        assert_eq!(then(absent(2), Outcome::ConditionFailed(0)), None);
        assert_eq!(then(absent(2), Outcome::Written(FIRST + 1)), Some("durability"));
        let version = Condition { key: 1, value: Some(1), version: Some(FIRST) };
        assert_eq!(then(put_if(&[version], 2), Outcome::ConditionFailed(0)), Some("durability"));
    }

    #[test]
    fn outcome_must_name_the_first_failed_condition() {
        let both = put_if(&[condition(1, None), condition(2, None)], 1);
        let first = ("a", Intent { changes: [(2, Some(2))].into(), ..put(2) }, Outcome::Written(FIRST));
        let then = |outcome| violated_property(&["a", "b"], &[first.clone(), ("b", both.clone(), outcome)]);
        assert_eq!(then(Outcome::ConditionFailed(1)), None);
        for wrong in [Outcome::ConditionFailed(0), Outcome::Written(FIRST + 1)] {
            assert_eq!(then(wrong), Some("durability"));
        }
    }

    #[test]
    fn replay_applies_a_batch_to_all_its_keys() {
        let batch = Intent { changes: [(1, Some(1)), (2, Some(2)), (3, None)].into(), ..put(1) };
        let reads = put_if(&[condition(1, Some(1)), condition(2, Some(2)), condition(3, None)], 3);
        let sent = [("a", batch, Outcome::Written(FIRST)), ("b", reads, Outcome::Written(FIRST + 1))];
        assert_eq!(violated_property(&["a", "b"], &sent), None);
        assert_eq!(violated_property(&["b", "a"], &sent), Some("durability"));
    }
}
