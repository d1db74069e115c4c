//! A custom state machine of counters, whose commands are not write batches.
//!
//! An addition multiplies the counter by three and adds its own number, so an addition that is skipped, repeated or
//! reordered changes every later value. The machine has no views, so all reads go through the core, and each page
//! of a scan sees its own state.
//!
//! ```text
//! command  number (8 bytes, little-endian) | key
//! value    number of the last addition | total
//! reply    the new value, padded to the maximum length of a reply
//! ```

use crate::checker::durability::REPLY;
use crate::checker::totals::added;
use bytes::Bytes;
use floe_core::worker::MachineFactory;
use floe_raft::Mark;
use floe_shard::{
    BadPayload, COMMAND_HEAD_BYTES, CommandResult, Dump, KeyRange, MemoryStore, Query, QueryResult, ShardId,
    StateMachine, encode_put,
};
use std::sync::Arc;

const VALUE_BYTES: usize = 16;

/// Encodes the command that adds a number to a counter.
pub(crate) fn addition(range_epoch: u64, number: u64, key: &[u8]) -> Bytes {
    [&range_epoch.to_le_bytes()[..], &number.to_le_bytes(), key].concat().into()
}

/// Returns the total in a value, or `None` if the value is not a counter.
pub(crate) fn total(value: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(value.get(8..)?.try_into().ok()?))
}

/// Returns the value in the reply to an addition, or `None` if the reply is malformed.
pub(crate) fn replied(reply: &Bytes) -> Option<Bytes> {
    (reply.get(VALUE_BYTES..)? == &REPLY[VALUE_BYTES..]).then(|| reply.slice(..VALUE_BYTES))
}

/// Returns the factory for a node's state machines.
pub(crate) fn factory() -> MachineFactory {
    Arc::new(|_| Box::new(Counters::default()))
}

/// The counters, and the value that the last addition produced.
#[derive(Default)]
struct Counters {
    rows: MemoryStore,
    last_value: Vec<u8>,
}

fn parse(payload: &[u8]) -> Option<(u64, &[u8])> {
    let (number, key) = payload.split_first_chunk()?;
    (!key.is_empty()).then_some((u64::from_le_bytes(*number), key))
}

impl StateMachine for Counters {
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        match parse(payload) {
            Some((_, key)) if range.contains(key) => Ok(()),
            Some(_) => Err(BadPayload::OutOfRange),
            None => Err(BadPayload::Malformed("not a number and a key".into())),
        }
    }

    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        let Some((number, key)) = parse(payload) else { return CommandResult::Malformed };
        let before = match self.rows.read(&Query::Get { key: Bytes::copy_from_slice(key) }, range) {
            QueryResult::Value(Some(row)) => total(&row.value).expect("only counters are put"),
            _ => 0,
        };
        let value = [number.to_le_bytes(), added(before, number).to_le_bytes()].concat();
        let put = encode_put(0, key, &value).expect("a key that was sent is short enough");
        self.last_value = value;
        self.rows.apply(at, &put[COMMAND_HEAD_BYTES..], range)
    }

    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        self.rows.read(query, range)
    }

    fn dump(&self) -> Box<dyn Dump> {
        self.rows.dump()
    }

    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.rows.restore(snapshot)
    }

    fn size_bytes(&self) -> u64 {
        self.rows.size_bytes()
    }

    fn state_hash(&self) -> u64 {
        self.rows.state_hash()
    }

    fn split(&self, _: ShardId, range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        let mut part = self.rows.clone();
        part.shrink(range);
        Some(Box::new(Self { rows: part, last_value: Vec::new() }))
    }

    fn shrink(&mut self, range: &KeyRange) {
        self.rows.shrink(range);
    }

    fn reply(&self) -> Bytes {
        [&self.last_value[..], &REPLY[self.last_value.len()..]].concat().into()
    }
}
