//! [`LeaderSweeps`] tracks the sweep slices that the placement driver has requested from the leaders on one core.
//!
//! A `Sweep` request is routed like any request to a leader. Once the replica has confirmed that it leads, the
//! request stays open while a background task runs the slice. None of this is replicated: if the request is lost,
//! the driver sends it again, and deleting twice is harmless because each delete is conditional.

use super::tasks::Sweep;
use super::{ExpiryTask, SWEEPS_MAX, WINDOW_MAX};
use crate::metrics::{CoreMetrics, add};
use crate::op::{Op, Response};
use floe_shard::watch::{ChangesFound, ChangesRequest, ChangesResponse};
use floe_shard::{LeaderRequest, LeaderResponse, Rejection, RequestId};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The driver applies a lower limit per node, but its information about leaders may be outdated.
const RUNNING_MAX: usize = 2 * SWEEPS_MAX;

#[derive(Default)]
pub(crate) struct LeaderSweeps {
    running: Vec<(RequestId, Arc<Sweep>)>,
}

impl LeaderSweeps {
    pub fn is_sweep_request(op: &Op) -> bool {
        let Op::Leader(_, request) = op else { return false };
        matches!(**request, LeaderRequest::Changes(ChangesRequest::Sweep { .. }))
    }

    /// Returns the task that runs the op's slice, or `None` if too many are already running.
    pub fn start(&mut self, id: RequestId, op: &Op) -> Option<ExpiryTask> {
        let Op::Leader(_, request) = op else { return None };
        let LeaderRequest::Changes(ChangesRequest::Sweep { span, through, window }) = &**request else {
            return None;
        };
        if self.running.len() >= RUNNING_MAX {
            return None;
        }
        let sweep = Arc::new(Sweep::new(*through, WINDOW_MAX.min(*window as usize)));
        let task = ExpiryTask::Slice(span.clone(), Arc::downgrade(&sweep));
        self.running.push((id, sweep));
        Some(task)
    }

    /// Returns the responses for the slices that have ended, and stops those whose request is no longer open.
    /// Deleted rows are counted here, because a response may be lost or the placement driver may have changed.
    pub fn take_responses(
        &mut self,
        metrics: &CoreMetrics,
        is_open: impl Fn(RequestId) -> bool,
    ) -> Vec<(RequestId, Response)> {
        let mut responses = Vec::new();
        self.running.retain(|(id, sweep)| {
            // Read this before `rest`. A task sets `rest` before it ends, so the other order could mistake a task
            // that has just finished for one that was dropped.
            let has_task = Arc::weak_count(sweep) > 0;
            let rest = sweep.rest.get();
            add(&metrics.ttl_deleted_rows, sweep.deleted.swap(0, Relaxed));
            let response = match rest {
                Some(rest) => {
                    let found = ChangesFound::Swept { rest: rest.clone() };
                    Response::Leader(
                        LeaderResponse::Changes(ChangesResponse { origin: 0, version: 0, found }.into())
                            .into(),
                    )
                }
                None if has_task => return is_open(*id),
                None => Response::Rejected(Rejection::Unavailable {
                    reason: "the node is starting or stopping".into(),
                }),
            };
            responses.push((*id, response));
            false
        });
        responses
    }
}
