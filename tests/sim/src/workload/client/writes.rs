//! The clients' writes. They are single-key writes, or batches with several conditions and effects, some of which
//! delete a range or name a key twice. A client that does not learn the outcome may retry with a new write, and
//! then both may be applied.

use super::keys::successor;
use super::{Call, ClientId, Clients, OperationKind, PendingOperation, SLACK_NS, unexpected_response};
use crate::checker::Violation;
use crate::checker::intent::{Condition, Intent, Outcome};
use crate::checker::raft_safety::RaftSafetyChecker;
use crate::world::counter;
use bytes::Bytes;
use floe_core::op::{Op, Response};
use floe_raft::Nanos;
use floe_shard::{Descriptor, KeyRange, Versioned, WriteBatch};
use std::collections::BTreeMap;

/// A write to one shard, before it is encoded.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) shard: Descriptor,
    pub(super) conditions: Vec<Condition>,
    pub(super) effects: Vec<Effect>,
}

/// One effect of a write.
///
/// A put gets its value only when it is sent, so a retry writes a different value. Conditions may compare versions,
/// and if two writes had the same value, the checker could not tell which one a condition referred to.
#[derive(Clone, Debug)]
pub(super) enum Effect {
    Put(u32),
    Delete(u32),
    DeleteRange(KeyRange),
}

/// What is known about a written value. Values are identified by a unique number.
#[derive(Clone, Copy, Debug)]
pub(super) struct WrittenValue {
    pub(super) key: u32,
    pub(super) command: u64,
    len: usize,
}

impl Clients {
    /// Begins a write of one key, and possibly of others in the same shard.
    pub(super) fn write(&mut self, now: Nanos, client: ClientId, key: u32, is_conditional: bool) -> Call {
        if self.load.uses_counters {
            return self.put(now, client, key);
        }
        let shard = self.keys.route(key).clone();
        let mut write = Write { shard, conditions: Vec::new(), effects: vec![self.effect(key)] };
        let is_batch = self.random.percent(self.load.batch_percent);
        if is_conditional {
            write.conditions.push(self.unchanged_condition(client, key));
            let extra_conditions = if is_batch { self.random.between(1, 2) } else { 0 };
            for _ in 0..extra_conditions {
                let other = self.random_key_in(&write.shard);
                if write.conditions.iter().all(|condition| condition.key != other) {
                    write.conditions.push(self.unchanged_condition(client, other));
                }
            }
        }
        let extra_effects = if is_batch { self.random.between(1, 3) } else { 0 };
        for _ in 0..extra_effects {
            let other = self.random_key_in(&write.shard);
            write.effects.push(self.effect(other));
        }
        self.send(now, client, write)
    }

    /// Draws a key of a shard.
    fn random_key_in(&mut self, shard: &Descriptor) -> u32 {
        let keys = self.keys.within(shard, &KeyRange::all());
        self.random.between(u64::from(keys.start), u64::from(keys.end) - 1) as u32
    }

    fn effect(&mut self, key: u32) -> Effect {
        let ranges_from = 100 - self.load.range_delete_percent;
        match self.random.below(100) {
            drawn if drawn < ranges_from - 13 => Effect::Put(key),
            drawn if drawn < ranges_from => Effect::Delete(key),
            _ if self.load.has_transactions => Effect::Delete(key),
            _ => Effect::DeleteRange(self.range_from(key)),
        }
    }

    /// Draws a range within a key's shard that begins near the key, and covers up to a few keys.
    fn range_from(&mut self, key: u32) -> KeyRange {
        let to = (key + self.random.below(4) as u32).min(self.keys.len());
        let [start, end] = [key, to].map(|at| self.keys.bound(&mut self.random, at));
        let shard = &self.keys.route(key).range;
        let start = start.max(shard.start.clone());
        let ends_within = shard.end.is_empty() || end < shard.end;
        let end = if ends_within { end } else { shard.end.clone() };
        let end = if self.random.percent(10) { shard.end.clone() } else { end.max(successor(&start)) };
        KeyRange { start, end }
    }

    /// Returns the condition that a key is still as the client last saw it.
    fn unchanged_condition(&mut self, client: ClientId, key: u32) -> Condition {
        let seen = self.clients.get(&client).and_then(|client| client.seen.get(&key).copied().flatten());
        let by_value = self.random.percent(30);
        let version = if by_value { None } else { seen.map(|(_, version)| version) };
        Condition { key, value: seen.map(|(value, _)| value), version }
    }

    pub(super) fn send(&mut self, now: Nanos, client: ClientId, write: Write) -> Call {
        let shard = write.shard.shard;
        let initial_shard = self.keys.initial_shard_of(&write.shard);
        let (command, number, intent) = self.command(&write, write.shard.epoch.range, true);
        let kind = OperationKind::Write { write, intent, command: number };
        self.call(now, client, initial_shard, kind, Op::Write { shard, command })
    }

    /// Encodes a write and registers it with the checker. Returns the command, the checker's id for it, and its
    /// meaning.
    pub(super) fn command(
        &mut self,
        write: &Write,
        range_epoch: u64,
        is_routed_correctly: bool,
    ) -> (Bytes, u64, Intent) {
        let mut batch = WriteBatch::new();
        for Condition { key, value, version } in &write.conditions {
            let name = self.keys.name(*key);
            match (value, version) {
                (Some(_), Some(version)) => batch.if_version(name, *version),
                (Some(value), None) => batch.if_equals(name, self.value_bytes(*value)),
                (None, _) => batch.if_absent(name),
            };
        }

        let mut changes = BTreeMap::new();
        let first_value = self.value_next + 1;
        let puts = write.effects.iter().filter(|effect| matches!(effect, Effect::Put(_))).count();
        if self.shards_may_split && puts == 0 {
            // The checker identifies a rerouted copy by its bytes, so every command must be unique. Add a put with
            // a unique value, which the first effect then deletes.
            let key = match &write.effects[0] {
                Effect::Put(key) | Effect::Delete(key) => self.keys.name(*key),
                Effect::DeleteRange(range) => range.start.clone(),
            };
            batch.put(key, &(self.counts.begun + self.counts.burst).to_be_bytes());
        }
        for effect in &write.effects {
            match effect {
                Effect::Put(key) => {
                    let value = self.next_value(*key, puts as u64);
                    batch.put(self.keys.name(*key), self.value_bytes(value));
                    changes.insert(*key, Some(value));
                }
                Effect::Delete(key) => {
                    batch.delete(self.keys.name(*key));
                    changes.insert(*key, None);
                }
                Effect::DeleteRange(range) => {
                    batch.delete_range(range.start.clone(), range.end.clone());
                    changes.extend(self.keys.within(&write.shard, range).map(|key| (key, None)));
                }
            }
        }

        let command = match &write.effects[..] {
            [Effect::Put(key)] if self.load.uses_counters => {
                counter::addition(range_epoch, self.value_next, &self.keys.name(*key))
            }
            _ => floe_shard::encode(&batch, range_epoch).expect("the command is within the size limits"),
        };

        let intent = Intent { conditions: write.conditions.clone(), changes, is_routed_correctly };
        let number =
            self.durability.on_sent(self.keys.initial_shard_of(&write.shard), &command, intent.clone());
        for (_, value) in self.values.range_mut(first_value..) {
            value.command = number;
        }
        (command, number, intent)
    }

    /// Allocates a unique value. Its length is limited so that all values of a command together stay near
    /// `value_bytes_max`.
    fn next_value(&mut self, key: u32, puts: u64) -> u64 {
        self.value_next += 1;
        let number = self.value_next;
        let tail = (number.wrapping_mul(0x9E37_79B9) >> 7) % (self.load.value_bytes_max / puts).max(1);
        self.values.insert(number, WrittenValue { key, command: 0, len: 8 + tail as usize });
        number
    }

    /// Returns the bytes of a value: its number, followed by padding that can be verified.
    pub(super) fn value_bytes(&self, value: u64) -> Bytes {
        let mut bytes = value.to_le_bytes().to_vec();
        bytes.resize(self.values[&value].len, value as u8);
        bytes.into()
    }

    /// Checks the total in the response to a counter addition, by treating it as a read of that write. Returns a plain
    /// acknowledgement in its place.
    pub(crate) fn check_sum_reply(
        &mut self,
        client: ClientId,
        answer: Response,
        history: &RaftSafetyChecker,
    ) -> Result<Response, Violation> {
        let pending = self.clients[&client].pending.as_ref().expect("the client has an operation in flight");
        let OperationKind::Write { write, .. } = &pending.kind else { return Ok(answer) };
        let (shard, &[Effect::Put(key)]) = (pending.shard, &write.effects[..]) else { return Ok(answer) };
        let (version, value) = match answer {
            Response::Value(Some(response)) => (response.version, counter::replied(&response.value)),
            Response::Written { version } => (version, None),
            other => return Ok(other),
        };
        let missing_sum =
            || Violation::new("sum", format!("the addition to counter {key} at {version} returned no sum"));
        self.identify_value(
            shard,
            key,
            &Versioned { version, value: value.ok_or_else(missing_sum)? },
            history,
        )?;
        Ok(Response::Written { version })
    }

    pub(super) fn end_write(
        &mut self,
        now: Nanos,
        client: ClientId,
        pending: &PendingOperation,
        answer: Option<Response>,
        history: &RaftSafetyChecker,
    ) -> Result<(), Violation> {
        let OperationKind::Write { write, intent, command } = &pending.kind else { return Ok(()) };
        let outcome = match &answer {
            Some(Response::Written { version }) => Outcome::Written(*version),
            Some(Response::ConditionFailed { condition })
                if (*condition as usize) < intent.conditions.len() =>
            {
                Outcome::ConditionFailed(*condition)
            }
            Some(Response::Rejected(_)) => Outcome::Rejected,
            None | Some(Response::Unknown(_)) => Outcome::Unknown,
            _ => return Err(unexpected_response(pending, &answer)),
        };
        self.durability.on_outcome(pending.shard, *command, outcome, history)?;
        let state = self.clients.entry(client).or_default();
        match outcome {
            Outcome::Written(version) => {
                self.counts.written += 1;
                let stored = |(key, value): (&u32, &Option<u64>)| (*key, value.map(|value| (value, version)));
                state.seen.extend(intent.changes.iter().map(stored));
            }
            Outcome::ConditionFailed(failed) => {
                self.counts.failed_conditions += 1;
                state.seen.remove(&intent.conditions[failed as usize].key);
            }
            Outcome::Rejected => {}
            Outcome::Unknown => {
                state.seen.retain(|key, _| !intent.changes.contains_key(key));
                state.retry = self.random.percent(30).then(|| write.clone());
                self.open_until = self.open_until.max(pending.called + pending.timeout_ns + SLACK_NS);
            }
        }
        let answered = (outcome != Outcome::Unknown).then_some(now);
        for (key, action) in intent.actions(outcome) {
            self.record(client, pending.called, answered, key, action);
        }
        Ok(())
    }
}
