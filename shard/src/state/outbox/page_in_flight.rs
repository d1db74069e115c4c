//! [`PageInFlight`] is a transaction's read whose rows a job is loading. `state/transaction/page.rs` starts and
//! finishes it.

use crate::machine::job::JobResult;
use crate::message::command::transaction::Token;
use crate::message::leader_request::{Page, Reads};
use crate::message::request::RequestId;

/// The request to respond to.
#[derive(Clone, Copy)]
pub(crate) struct Requester {
    pub(crate) id: RequestId,
    /// The request is a `Read`, and expects a single page without an age.
    pub(crate) is_single: bool,
}

/// A read that has its optimistic lock, and whose rows a background job is fetching.
pub(crate) struct PageInFlight {
    pub(crate) requester: Requester,
    pub(crate) reads: Reads,
    pub(crate) lock: Token,
    pub(crate) pages: JobResult<Vec<Page>>,
}
