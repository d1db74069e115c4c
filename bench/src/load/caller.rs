//! A caller, which runs one operation at a time on keys that only it uses.
//!
//! At the start of a phase, the keys are distributed among the callers ([`ExpectedKeys::distribute`]). At its end they
//! are collected again, along with their updated state. Because nobody else writes a caller's keys in between, the
//! caller can verify each read immediately.

use crate::load::prefix;
use crate::load::tally::{ErrorKind, Operation};
use crate::load::worker::Worker;
use crate::load::workload::{KeyState, Random, UnknownWrites, Verdict, key};
use floe::Client;
use std::time::Instant;

/// A caller and its keys.
pub struct Caller {
    /// The keys that only this caller touches.
    pub keys: Vec<KeyState>,
    /// The writes to these keys whose outcome is unknown.
    pub unknown: UnknownWrites,
    pub random: Random,
    next_client: usize,
}

impl Caller {
    /// Reads and writes random keys until the phase ends.
    pub async fn work(&mut self, reads_percent: u32, worker: &Worker<'_>) {
        let operate = async || {
            let index = self.random_index();
            let reads = self.random.below(100) < reads_percent;
            if reads { self.get(index, worker).await } else { self.put(index, worker).await }
        };
        worker.repeat(operate).await;
    }

    /// Returns the index of a random key.
    pub fn random_index(&mut self) -> usize {
        self.random.below(self.keys.len() as u32) as usize
    }

    /// Returns the client for the next request about the key with this index.
    pub fn client<'a>(&mut self, index: usize, worker: &Worker<'a>) -> &'a Client {
        worker.target.client(self.keys[index].shard, &mut self.next_client)
    }

    /// Writes the next version of a key.
    pub async fn put(&mut self, index: usize, worker: &Worker<'_>) -> Result<Operation, ErrorKind> {
        let state = &mut self.keys[index];
        state.issued += 1;
        let outcome =
            worker.put(state, &mut self.next_client).await.map_err(|error| worker.write_failed(&error));
        self.end_write(index, outcome.err());
        outcome.map(|_| Operation::Put)
    }

    /// Records the outcome of writing the key's most recently issued version.
    pub fn end_write(&mut self, index: usize, failure: Option<ErrorKind>) {
        let state = &mut self.keys[index];
        match failure {
            None => state.current = state.issued,
            Some(ErrorKind::Unknown) => self.unknown.entry(state.id).or_default().push(state.issued),
            Some(_) => {}
        }
    }

    /// Reads and verifies a key.
    pub async fn get(&mut self, index: usize, worker: &Worker<'_>) -> Result<Operation, ErrorKind> {
        let call = self.client(index, worker).get(prefix::before(&key(self.keys[index].id)));
        let value = worker.read(call).await.map_err(|error| worker.read_failed(&error))?;
        self.verify_read(index, value.as_deref(), worker);
        Ok(Operation::Get)
    }

    /// Verifies what a linearizable read of a key has returned, and counts the verdict.
    pub fn verify_read(&mut self, index: usize, value: Option<&[u8]>, worker: &Worker<'_>) {
        let state = &mut self.keys[index];
        let before = *state;
        let verdict = state.verify_read(value, worker.target.payload, &mut self.unknown);
        worker
            .tally
            .borrow_mut()
            .verdict(verdict, || format!("{before:?} but a read showed {}", head(value)));
    }

    /// Writes every key that has no value yet. Failed writes are retried until the thread gives up.
    pub async fn load(&mut self, worker: &Worker<'_>) {
        for index in 0..self.keys.len() {
            while self.keys[index].current == 0 && self.put(index, worker).await.is_err() {
                if worker.progress_timeout.has_expired(Instant::now()) {
                    return;
                }
                worker.back_off().await;
            }
            worker.progress_timeout.renew(Instant::now());
            worker.step();
        }
    }

    /// Reads and verifies every key once. Failed reads are retried until the thread gives up, and a key that cannot
    /// be read counts as lost.
    pub async fn verify(&mut self, worker: &Worker<'_>) {
        for index in 0..self.keys.len() {
            while self.get(index, worker).await.is_err() {
                if worker.progress_timeout.has_expired(Instant::now()) {
                    let describe = || format!("{:?} can't be read", self.keys[index]);
                    worker.tally.borrow_mut().verdict(Verdict::Lost, describe);
                    break;
                }
                worker.back_off().await;
            }
            worker.progress_timeout.renew(Instant::now());
            worker.step();
            worker.yield_if_due().await;
        }
    }
}

/// Formats the start of a value for an error message.
fn head(value: Option<&[u8]>) -> String {
    match value {
        None => "no value".into(),
        Some(value) => format!("{} bytes: {:02x?}...", value.len(), &value[..value.len().min(16)]),
    }
}

/// The expected state of all keys, which is carried from one phase to the next.
pub struct ExpectedKeys {
    /// The state of each key, ordered by id.
    pub keys: Vec<KeyState>,
    /// The writes whose outcome is unknown.
    pub unknown: UnknownWrites,
}

impl ExpectedKeys {
    /// Creates `count` keys that have never been written. `shard_of` returns the index of a key's shard.
    pub fn new(count: u32, shard_of: impl Fn(&[u8]) -> u32) -> Self {
        let keys = (0..count).map(|id| KeyState::new(id, shard_of(&key(id)))).collect();
        Self { keys, unknown: UnknownWrites::new() }
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// The number of keys that aren't known to have a value.
    pub fn unwritten(&self) -> usize {
        self.keys.iter().filter(|key| key.current == 0).count()
    }

    /// Distributes the keys among `count` callers, runs `work` on them, and then takes the keys back.
    pub fn with_callers<T>(&mut self, count: usize, work: impl FnOnce(&mut [Caller]) -> T) -> T {
        let mut callers = self.distribute(count);
        let result = work(&mut callers);
        self.collect(callers);
        result
    }

    /// Distributes the keys evenly among `count` callers. There are fewer callers if there are not enough keys.
    pub fn distribute(&mut self, count: usize) -> Vec<Caller> {
        let keys = std::mem::take(&mut self.keys);
        let mut callers: Vec<_> = (0..count.clamp(1, keys.len().max(1)))
            .map(|number| Caller {
                keys: Vec::with_capacity(keys.len() / count + 1),
                unknown: UnknownWrites::new(),
                random: Random::new(number as u64),
                next_client: number,
            })
            .collect();
        let callers_count = callers.len();
        for (index, key) in keys.into_iter().enumerate() {
            let caller = &mut callers[index % callers_count];
            if let Some(versions) = self.unknown.remove(&key.id) {
                caller.unknown.insert(key.id, versions);
            }
            caller.keys.push(key);
        }
        callers
    }

    /// Takes the keys back from the callers.
    fn collect(&mut self, callers: Vec<Caller>) {
        for mut caller in callers {
            self.keys.append(&mut caller.keys);
            self.unknown.append(&mut caller.unknown);
        }
        self.keys.sort_unstable_by_key(|key| key.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distributing_and_collecting_keys_preserves_their_unknown_writes() {
        let mut expected_keys = ExpectedKeys::new(10, |_| 0);
        expected_keys.unknown.insert(4, vec![9]);
        let callers = expected_keys.distribute(3);
        assert_eq!(callers.iter().map(|caller| caller.keys.len()).collect::<Vec<_>>(), [4, 3, 3]);
        assert_eq!(callers[1].unknown, UnknownWrites::from([(4, vec![9])]));
        expected_keys.collect(callers);
        assert_eq!((expected_keys.len(), expected_keys.unwritten()), (10, 10));
        assert_eq!(expected_keys.unknown, UnknownWrites::from([(4, vec![9])]));
    }
}
