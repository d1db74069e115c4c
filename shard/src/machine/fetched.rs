//! [`Fetched`] evaluates a batch's conditions and additions, for machines whose rows may be on disk.
//!
//! The core tries first, with the rows that are in memory. If it lacks one, the command is `Pending`, and a job
//! evaluates the whole batch on a view. The shard applies nothing in the meantime, so the job gets the result that the
//! core would have got. It returns only that result, and no rows.
//!
//! A command therefore waits for the disk at most once, whatever is flushed in the meantime, and needs the memory of
//! one row, however many it names.

use super::state_machine::{CommandResult, Job, JobDone, View};
use crate::message::command::{Batch, RowPart, Sums, Verdict, with_batch};
use crate::message::query::Versioned;
use bytes::Bytes;
use floe_raft::Mark;
use std::sync::{Arc, OnceLock};

/// The command that waits for a job, if there is one.
#[derive(Default)]
pub struct Fetched(Option<Arc<WaitingCommand>>);

struct WaitingCommand {
    at: Mark,
    payload: Bytes,
    verdict: OnceLock<Verdict>,
}

impl Fetched {
    /// Evaluates the batch of the entry `at`, and returns its sums if it should be applied now. `read_now` looks up a
    /// row without the disk, and returns `None` if it cannot.
    ///
    /// # Errors
    /// A condition fails, or the batch is [`CommandResult::Pending`] and has to wait for [`Fetched::job`].
    pub fn judge(
        &mut self,
        at: Mark,
        batch: &Batch<'_>,
        mut read_now: impl FnMut(&[u8], RowPart) -> Option<Option<Versioned>>,
    ) -> Result<Sums, CommandResult> {
        let from_job = Self(self.0.take().filter(|waiting| waiting.at == at)).verdict();
        let from_memory = || batch.judge(|key, part| read_now(key, part).ok_or(())).ok();
        let Some(verdict) = from_job.or_else(from_memory) else {
            let payload = Bytes::copy_from_slice(batch.payload);
            self.0 = Some(Arc::new(WaitingCommand { at, payload, verdict: OnceLock::new() }));
            return Err(CommandResult::Pending);
        };
        verdict.map_err(CommandResult::ConditionFailed)
    }

    fn verdict(&self) -> Option<Verdict> {
        self.0.as_ref()?.verdict.get().cloned()
    }

    /// Returns the job that evaluates the command that was [`CommandResult::Pending`]. `view` must show the current
    /// state.
    ///
    /// # Panics
    /// If no command is waiting.
    pub fn job(&self, view: Arc<dyn View>) -> Job {
        let waiting = self.0.clone().expect("a command is waiting");
        let read = move |key: &[u8], part| match part {
            RowPart::Version => Ok(view.version(key)?.map(Versioned::without_value)),
            RowPart::Value => view.get(key),
        };
        Box::new(move || {
            let judged = with_batch(&waiting.payload, |batch| batch.judge(read));
            let verdict = judged.expect("the payload was read before")?;
            assert!(waiting.verdict.set(verdict).is_ok(), "a single job evaluates a waiting command");
            Ok(JobDone::Done)
        })
    }
}
