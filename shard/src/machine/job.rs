//! [`JobResult`] carries the result of a job that this crate starts itself. The public [`JobDone`] enum has
//! variants only for the results of a state machine's jobs.

use crate::machine::{Job, JobDone};
use std::sync::{Arc, OnceLock};

/// A cell that is set when its job has succeeded.
pub(crate) type JobResult<T> = Arc<OnceLock<T>>;

/// Returns a job that runs `work`, and the cell for its result.
pub(crate) fn job<T: Send + Sync + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> (Job, JobResult<T>) {
    let result = JobResult::default();
    let cell = Arc::clone(&result);
    let job = Box::new(move || {
        _ = cell.set(work()?);
        Ok(JobDone::Done)
    });
    (job, result)
}
