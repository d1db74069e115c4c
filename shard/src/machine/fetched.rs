//! [`Fetched`]: the rows that a command's conditions look at, for machines whose rows may lie on a disk.
//!
//! Invariant: a command waits once. While it waits, a flush may take a row out of memory that was there when it
//! began. So one job reads the keys of *all* its conditions, and their rows are kept until those are evaluated.
//! Then they are dropped, because the command's effects, and later ones, change them.

use super::state_machine::{CommandResult, Job, JobDone};
use super::stored_key::StoredKey;
use crate::command::{Batch, Sums};
use crate::query::Versioned;
use floe_raft::{Planted, is_planted};
use std::sync::{Arc, OnceLock};

/// What is known of a key: its row, or that there is none.
type Row = Option<Versioned>;

/// The rows that were read for the command that waits.
#[derive(Default)]
pub struct Fetched {
    /// The keys of its conditions, ascending and each once; none if no command waits.
    wanted: Vec<StoredKey>,
    /// In the order of `wanted`.
    found: Arc<OnceLock<Vec<Row>>>,
}

impl Fetched {
    /// Evaluates a batch, and returns its sums if it is to be applied now. `in_memory` tells what is known of a key
    /// without the disk. O(n log n) for n conditions.
    ///
    /// # Errors
    /// A condition fails. Or the batch is [`CommandResult::Pending`], and has to wait for [`Fetched::job`].
    pub fn judge(
        &mut self,
        batch: &Batch<'_>,
        in_memory: impl Fn(&StoredKey) -> Option<Row>,
    ) -> Result<Sums, CommandResult> {
        let value = |key: StoredKey| {
            let fetched = || {
                let found = self.found.get()?;
                Some(found[self.wanted.binary_search(&key).ok()?].clone())
            };
            in_memory(&key).or_else(fetched)
        };
        let known: Vec<_> = batch.keys_read().map(StoredKey::new).map(value).collect();
        if known.iter().any(Option::is_none) {
            let is_wanted = |known: &Option<Row>| known.is_none() || !is_planted(Planted::FetchedPushedOut);
            let wanted = batch.keys_read().zip(&known).filter(|(_, known)| is_wanted(known));
            self.wanted = wanted.map(|(key, _)| StoredKey::new(key)).collect();
            self.wanted.sort_unstable();
            self.wanted.dedup();
            self.found = Arc::default();
            return Err(CommandResult::Pending);
        }
        if !self.wanted.is_empty() && !is_planted(Planted::FetchedOutlivesCommand) {
            *self = Self::default();
        }
        batch.judge(known.into_iter().flatten()).map_err(CommandResult::ConditionFailed)
    }

    /// Reads what the command that was [`CommandResult::Pending`] waits for, as of now.
    ///
    /// # Panics
    /// If none waits.
    pub fn job(&self, read: impl Fn(&StoredKey) -> Result<Row, String> + Send + 'static) -> Job {
        assert!(!self.wanted.is_empty(), "no command waits");
        let (wanted, found) = (self.wanted.clone(), self.found.clone());
        Box::new(move || {
            let rows = wanted.iter().map(read).collect::<Result<_, _>>()?;
            assert!(found.set(rows).is_ok(), "what a command waits for is read by one job");
            Ok(JobDone::Done)
        })
    }
}
