//! [`JobResult`]: what a job of the replicas' own brings back. [`JobDone`] says only what a state machine's jobs find.

use crate::machine::{Job, JobDone};
use std::sync::{Arc, OnceLock};

/// Has the result once its job has succeeded.
pub(crate) type JobResult<T> = Arc<OnceLock<T>>;

/// A job that does `work`, and the place of its result.
pub(crate) fn job<T: Send + Sync + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> (Job, JobResult<T>) {
    let result = JobResult::default();
    let place = Arc::clone(&result);
    (Box::new(move || work().map(|found| _ = place.set(found)).map(|()| JobDone::Done)), result)
}
