//! [`SnapshotCoordinator`] serves a node's requests for snapshots across shards. It enters each caller in one round
//! after another (`snapshot_round.rs`), until one succeeds or the deadline passes. Callers share their rounds
//! (`snapshot_batcher.rs`), except for a backup, whose views are checkpoints.

use super::pause_timeouts::{Patience, PauseTimeouts};
use super::snapshot_batcher::SnapshotBatcher;
use super::snapshot_round::{REJECTED, Round, Selection, TOO_SLOW};
use crate::op::{HeldView, Outcome, Response};
use crate::routing::port::{Backoff, Port};
use crate::transaction::common::{normalized, release_views};
use crate::transaction::view_list::{self, ViewLists};
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::BusyReason;
use floe_shard::transaction::Span;
use std::sync::Arc;

/// A response must fit in one frame, so a longer list of views is read in pages.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The fields of an `Op::Snapshot`.
pub(super) struct SnapshotRequest {
    pub(super) spans: Vec<Span>,
    pub(super) backup: Option<u128>,
    pub(super) accepts_list: bool,
}

/// The state that a node's snapshots have in common.
pub(super) struct SnapshotCoordinator {
    port: Arc<dyn Port>,
    timeouts: Arc<PauseTimeouts>,
    batcher: Arc<SnapshotBatcher>,
    lists: ViewLists,
}

impl SnapshotCoordinator {
    pub(super) fn new(port: Arc<dyn Port>) -> Self {
        let timeouts = Arc::<PauseTimeouts>::default();
        let batcher = SnapshotBatcher::new(port.clone(), timeouts.clone());
        Self { port, timeouts, batcher, lists: ViewLists::default() }
    }

    /// Takes a snapshot, retrying until the deadline.
    pub(super) async fn take(&self, request: SnapshotRequest, deadline: Nanos) -> Outcome {
        let ranges = normalized(request.spans.iter().map(Span::to_range).collect())
            .map_err(|error| Response::bad_command(error.to_string()))?;
        let spans = Vec::from_iter(ranges.into_iter().map(Span::from));
        let mut backoff = Backoff::default();
        let mut patience = Patience::LOWEST;
        let mut is_retry = false;
        loop {
            let result = if request.backup.is_none() {
                self.batcher.take(spans.clone(), is_retry, patience, deadline).await
            } else {
                self.take_alone(&spans, request.backup, patience, deadline).await
            };
            match result {
                Ok((id, views)) => return self.respond(&request, id, views),
                Err(failure) if failure == TOO_SLOW => patience = patience.raised(),
                Err(failure) if failure == REJECTED => {}
                Err(failure) => return Err(failure),
            }
            is_retry = true;
            backoff.wait(&*self.port, deadline).await?;
        }
    }

    /// Runs a round for one caller.
    async fn take_alone(
        &self,
        spans: &[Span],
        backup: Option<u128>,
        patience: Patience,
        deadline: Nanos,
    ) -> Outcome<(u128, Vec<HeldView>)> {
        let port = &*self.port;
        let selections = [Selection::new(port, spans, false)];
        let mut round = Round::new(port, &self.timeouts, patience, backup, &selections);
        round.ping(deadline).await;
        let mut taken = round.take_views(&selections).await;
        if taken.rest_ns > 0 {
            port.sleep(taken.rest_ns.min(deadline.saturating_sub(port.now()))).await;
        }
        Ok((taken.id, taken.results.remove(0)?))
    }

    /// Builds the response, which has either the views or the address of their list.
    fn respond(&self, request: &SnapshotRequest, id: u128, views: Vec<HeldView>) -> Outcome {
        let bytes = view_list::size_of_views(&views);
        let bytes_max = if request.accepts_list { len_limit(RESPONSE_BYTES_MAX) } else { RESPONSE_BYTES_MAX };
        if bytes <= bytes_max {
            return Ok(Response::Snapshot((id, views).into()));
        }

        let views = Arc::<[HeldView]>::from(views);
        let failure = if !request.accepts_list {
            Response::bad_command(format!(
                "the snapshot's list of shards has {bytes} bytes, which is too long for this client: upgrade it"
            ))
        } else if let Some(address) = self.lists.hold(&*self.port, id, views.clone()) {
            return Ok(Response::Snapshot((id, vec![address]).into()));
        } else {
            Response::busy(BusyReason::Views)
        };
        release_views(&*self.port, id, &views, request.backup.is_some());
        Err(failure)
    }
}
