//! [`LeaderSweeps`]: the slices of sweeps that the placement driver has asked the leaders on one core for.
//!
//! A `Sweep` request is routed like any request to a leader. Once the replica has confirmed that it leads, the request
//! stays open while a background task does the slice. Nothing is replicated: if the request is lost, the driver sends
//! it again, and deleting twice is harmless because each delete is conditional.

use super::tasks::Sweep;
use super::{ExpiryTask, SWEEPS_MAX, WINDOW_MAX};
use crate::metrics::{CoreMetrics, add};
use crate::op::{Op, Reply};
use floe_shard::changes::{ChangesReply, ChangesRequest, Found};
use floe_shard::{LeaderReply, LeaderRequest, Refusal, RequestId};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The driver keeps to a lower bound per node, but its idea of who leads may be out of date.
const RUNNING_MAX: usize = 2 * SWEEPS_MAX;

#[derive(Default)]
pub(crate) struct LeaderSweeps {
    running: Vec<(RequestId, Arc<Sweep>)>,
}

impl LeaderSweeps {
    pub fn is_asked_by(op: &Op) -> bool {
        matches!(op, Op::Leader(_, request) if matches!(**request, LeaderRequest::Changes(ChangesRequest::Sweep { .. })))
    }

    /// Returns the task that does the op's slice. `None` = too many are running.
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

    /// Returns the replies of the slices that have ended, and stops those whose request is no longer open.
    /// Deleted rows are counted here, because a reply may be lost or find the placement driver gone.
    pub fn take_replies(
        &mut self,
        metrics: &CoreMetrics,
        is_open: impl Fn(RequestId) -> bool,
    ) -> Vec<(RequestId, Reply)> {
        let mut replies = Vec::new();
        self.running.retain(|(id, sweep)| {
            // This is read first, because a task sets `rest` before it ends.
            let has_task = Arc::weak_count(sweep) > 0;
            let rest = sweep.rest.get();
            add(&metrics.ttl_deleted_rows, sweep.deleted.swap(0, Relaxed));
            let reply = match rest {
                Some(rest) => {
                    let found = Found::Swept { rest: rest.clone() };
                    Reply::Leader(
                        LeaderReply::Changes(ChangesReply { origin: 0, version: 0, found }.into()).into(),
                    )
                }
                None if has_task => return is_open(*id),
                None => {
                    Reply::Refused(Refusal::Unavailable { reason: "the node is starting or stopping".into() })
                }
            };
            replies.push((*id, reply));
            false
        });
        replies
    }
}
