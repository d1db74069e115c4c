//! [`Fetched`] holds the rows that a command's conditions need, for machines whose rows may be on disk.
//!
//! Invariant: a command waits for the disk at most once. While it waits, a flush may evict a row that was in memory
//! when it started. One job therefore reads the keys of *all* its conditions, and the rows are kept until the
//! conditions are evaluated. They are dropped afterwards, because the command's effects and later commands make
//! them stale.

use super::state_machine::{CommandResult, Job, JobDone};
use super::stored_key::StoredKey;
use crate::command::{Batch, Sums};
use crate::query::Versioned;
use floe_raft::if_planted;
use std::sync::{Arc, OnceLock};

/// A key's row, or `None` if the key does not exist.
type Row = Option<Versioned>;

/// The rows that were read for the waiting command.
#[derive(Default)]
pub struct Fetched {
    /// The keys of its conditions, sorted and deduplicated. It is empty if no command is waiting.
    wanted: Vec<StoredKey>,
    /// The rows, in the order of `wanted`.
    found: Arc<OnceLock<Vec<Row>>>,
}

impl Fetched {
    /// Evaluates a batch's conditions, and returns its sums if it should be applied now. `in_memory` looks up a key
    /// without the disk, and returns `None` if it cannot tell. This takes O(n log n) for n conditions.
    ///
    /// # Errors
    /// A condition fails, or the batch is [`CommandResult::Pending`] and has to wait for [`Fetched::job`].
    pub fn judge(
        &mut self,
        batch: &Batch<'_>,
        in_memory: impl Fn(&StoredKey) -> Option<Row>,
    ) -> Result<Sums, CommandResult> {
        let known = batch.keys_read().map(|key| in_memory(&StoredKey::new(key))).collect();
        self.judge_known(batch, known)
    }

    /// Like [`Fetched::judge`], with the result of `in_memory` for each key that the batch reads.
    #[doc(hidden)]
    pub fn judge_known(
        &mut self,
        batch: &Batch<'_>,
        mut known: Vec<Option<Row>>,
    ) -> Result<Sums, CommandResult> {
        if let Some(found) = self.found.get() {
            for (row, key) in known.iter_mut().zip(batch.keys_read()).filter(|(row, _)| row.is_none()) {
                *row = self.wanted.binary_search(&StoredKey::new(key)).ok().map(|at| found[at].clone());
            }
        }

        if known.iter().any(Option::is_none) {
            self.wanted = batch.keys_read().map(StoredKey::new).collect();
            if_planted!(Planted::FetchedPushedOut if known.iter().any(Option::is_some) =>
                self.wanted = planted::missing_keys(batch, &known));
            self.wanted.sort_unstable();
            self.wanted.dedup();
            self.found = Arc::default();
            return Err(CommandResult::Pending);
        }

        let mut has_waited = !self.wanted.is_empty();
        if_planted!(Planted::FetchedOutlivesCommand if has_waited => has_waited = false);
        if has_waited {
            *self = Self::default();
        }
        batch.judge(known.into_iter().flatten()).map_err(CommandResult::ConditionFailed)
    }

    /// Whether the job has loaded the rows for the waiting command.
    #[doc(hidden)]
    pub fn has_rows(&self) -> bool {
        self.found.get().is_some()
    }

    /// Returns the job that loads the rows for the command that was [`CommandResult::Pending`]. `read` must see the
    /// current state.
    ///
    /// # Panics
    /// If no command is waiting.
    pub fn job(&self, read: impl Fn(&StoredKey) -> Result<Row, String> + Send + 'static) -> Job {
        assert!(!self.wanted.is_empty(), "no command is waiting");
        let wanted = self.wanted.clone();
        let found = self.found.clone();
        Box::new(move || {
            let rows = wanted.iter().map(read).collect::<Result<_, _>>()?;
            assert!(found.set(rows).is_ok(), "a single job reads the data that a command waits for");
            Ok(JobDone::Done)
        })
    }
}

/// The deliberately wrong logic of planted bugs.
mod planted {
    use super::{Batch, Row, StoredKey};

    /// Only the keys whose rows are not in memory now. A flush may evict the others while the command waits.
    pub(super) fn missing_keys(batch: &Batch<'_>, known: &[Option<Row>]) -> Vec<StoredKey> {
        let missing = batch.keys_read().zip(known).filter(|(_, row)| row.is_none());
        missing.map(|(key, _)| StoredKey::new(key)).collect()
    }
}
