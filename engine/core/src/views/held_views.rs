//! The views that this node holds for scans of more than one page, so that all pages of a shard show the same
//! state.
//!
//! The core or the calling thread that reads a first page registers its view here, and the response carries the
//! [`ViewId`]. Any thread on this node can then read later pages from it, without a lease and regardless of who
//! leads the shard by then. Other nodes and remote clients send their requests for later pages to this node.
//!
//! A view keeps the rows that writers have since replaced in memory. It is therefore released with the last page,
//! and at the latest [`HELD_NS_MAX`] after it was taken. Writers have priority: while they are rejected because the
//! write buffer is full, no scan views are held.
//!
//! At most [`VIEWS_MAX`] views are held for scans. Released views are freed in the background (`Core::housekeep`).
//! The views of cross-shard snapshots are counted separately (`snapshots.rs`), and those of a backup are
//! [`Checkpoints`].

use super::checkpoints::Checkpoints;
use super::snapshots::Snapshots;
use crate::op::{HolderRequest, Op, Response};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::request::{BusyReason, Consistency, Query, Rejection, Rest, Versioned};
use floe_shard::transaction::Footprint;
use floe_shard::{NodeId, ShardId, StateView, ViewId};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The maximum number of views that all scans on this node hold together. A further scan is rejected as busy if it
/// needs a second page.
pub const VIEWS_MAX: usize = 256;
/// The maximum time for which a scan's view is held. A snapshot's views are held this long after their last
/// renewal.
pub const HELD_NS_MAX: Nanos = 30_000_000_000;

/// Builds the request that releases a scan's view, wherever that is held. It reads an empty range, whose only page
/// is the last one.
pub fn release(shard: ShardId, range_epoch: u64, view: ViewId) -> Op {
    let [start, end] = [const { Bytes::from_static(b"\0") }; 2];
    let query = Query::Scan { start, end, limit: 0, bytes_max: 1, reverse: false, view: Some(view) };
    Op::Read { shard, range_epoch, query, consistency: Consistency::Linearizable }
}

/// The views that a node holds for scans, snapshots and backups.
pub struct HeldViews {
    node: NodeId,
    held: Mutex<ViewTable>,
    pub checkpoints: Checkpoints,
    pub(crate) snapshots: Mutex<Snapshots>,
}

#[derive(Default)]
struct ViewTable {
    /// The views by number, which also orders them by age, each with the time at which it was taken.
    states: BTreeMap<u64, (Nanos, StateView)>,
    last: u64,
    /// Released views that have not been freed yet.
    gone: Vec<StateView>,
}

impl HeldViews {
    /// Creates an empty set. Each boot of a node needs a different `seed`, so that a view id from an earlier boot
    /// does not match a new view.
    pub fn new(node: NodeId, seed: u64) -> Self {
        // The upper half of a view number is the seed, and the lower half is a counter. No view has the number 0.
        let last = (seed << 32).max(1 << 32);
        Self {
            node,
            held: Mutex::new(ViewTable { last, ..ViewTable::default() }),
            checkpoints: Checkpoints::default(),
            snapshots: Mutex::default(),
        }
    }

    /// The node that holds these views.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Completes a response that was read on this node. If the scan has more pages, its view is held and the
    /// response names it. After the last page the view is released. `read_from` is the view that the page was read
    /// from, or `None` for a first page.
    pub fn hold_rest(&self, now: Nanos, read_from: Option<ViewId>, answer: Response) -> Response {
        let Response::Rows { rows, rest } = answer else { return answer };
        let rest = match (rest, read_from) {
            (Rest::In(_), Some(view)) => Rest::Held(view),
            (Rest::In(state), None) => match self.hold(now, state) {
                Some(view) => Rest::Held(view),
                None => return Response::Rejected(Rejection::Busy(BusyReason::Views)),
            },
            (rest, read_from) => {
                if let Some(view) = read_from {
                    self.let_go(view);
                }
                rest
            }
        };
        Response::Rows { rows, rest }
    }

    fn hold(&self, now: Nanos, state: StateView) -> Option<ViewId> {
        let mut held = self.held.lock();
        held.expire(now);
        if held.states.len() >= VIEWS_MAX {
            return None;
        }
        held.last += 1;
        let number = held.last;
        let replaced = held.states.insert(number, (now, state));
        debug_assert!(replaced.is_none(), "view number {number} is used twice");
        Some(ViewId { node: self.node, number })
    }

    /// Sets how much memory the views of snapshots may keep alive for rows that were replaced.
    pub fn set_snapshot_budget(&self, bytes: u64) {
        self.snapshots.lock().budget = bytes;
    }

    pub(crate) fn new_number(&self) -> u64 {
        let mut held = self.held.lock();
        held.last += 1;
        held.last
    }

    /// Holds a shard's state for a snapshot across shards. Returns the view's number, or `None` if there are too many
    /// snapshots.
    pub fn hold_for_snapshot(
        &self,
        now: Nanos,
        snapshot: u128,
        shard: ShardId,
        state: StateView,
        footprint: Footprint,
    ) -> Option<u64> {
        let number = self.new_number();
        self.snapshots.lock().hold(now, snapshot, number, shard, state, footprint).then_some(number)
    }

    /// Holds a view that does not belong to a shard, as a snapshot of its own.
    pub fn hold_alone(&self, now: Nanos, snapshot: u128, state: StateView) -> Option<ViewId> {
        let number = self.hold_for_snapshot(now, snapshot, ShardId::META, state, Footprint::default())?;
        Some(ViewId { node: self.node, number })
    }

    /// Serves a request about the views that this node holds.
    pub fn serve(&self, now: Nanos, request: HolderRequest) -> Response {
        match request {
            HolderRequest::ListCheckpoints(backup) => {
                return Response::Checkpoints(self.checkpoints.list(now, backup));
            }
            HolderRequest::DropCheckpoints(backup, numbers) => {
                self.checkpoints.release(backup, numbers.as_deref())
            }
            HolderRequest::Release(snapshot) => self.snapshots.lock().release(snapshot),
            HolderRequest::Renew(snapshot) => self.snapshots.lock().renew(now, snapshot),
            HolderRequest::Share(common, shares) => {
                if !self.snapshots.lock().share(common, shares) {
                    return Response::busy(BusyReason::Views);
                }
            }
        }
        Response::Done
    }

    /// Returns a view that is held here, whether for a scan, a snapshot or a backup.
    pub fn get(&self, now: Nanos, view: ViewId) -> Option<StateView> {
        let mut held = self.held.lock();
        held.expire(now);
        let state = held.states.get(&view.number).map(|(_, state)| state.clone());
        drop(held);
        let state = state.or_else(|| self.snapshots.lock().get(view.number));
        let state = state.or_else(|| self.checkpoints.get(now, view.number));
        if view.node == self.node { state } else { None }
    }

    /// Reads a key from a snapshot's view, if that is held here and the read needs no waiting.
    pub fn get_from_snapshot(&self, view: ViewId, key: &[u8]) -> Option<Option<Versioned>> {
        if view.node != self.node {
            return None;
        }
        let state = self.snapshots.lock().get(view.number)?;
        if state.range.contains(key) { state.view.get_now(key) } else { None }
    }

    /// Reads a later page of a scan on the calling thread, from a view that is held here.
    pub fn read(&self, now: Nanos, view: ViewId, query: &Query) -> Response {
        let Some(state) = self.get(now, view) else { return Response::Rejected(Rejection::ViewGone) };
        match state.read(query) {
            Ok(answer) => self.hold_rest(now, Some(view), answer.into()),
            Err(reason) => Response::Rejected(Rejection::Unavailable { reason }),
        }
    }

    /// Releases a scan's view.
    pub fn let_go(&self, view: ViewId) {
        let mut held = self.held.lock();
        if view.node == self.node
            && let Some((_, state)) = held.states.remove(&view.number)
        {
            held.gone.push(state);
        }
    }

    /// Releases the views of all scans.
    pub fn let_all_go(&self) {
        let mut held = self.held.lock();
        let states = std::mem::take(&mut held.states);
        held.gone.extend(states.into_values().map(|(_, state)| state));
    }

    /// Takes the views that should be freed: those released since the last call, and those that have expired.
    pub fn take_gone(&self, now: Nanos) -> Vec<StateView> {
        let mut held = self.held.lock();
        held.expire(now);
        held.gone.append(&mut self.snapshots.lock().gone);
        std::mem::take(&mut held.gone)
    }
}

impl ViewTable {
    fn expire(&mut self, now: Nanos) {
        while let Some(oldest) = self.states.first_entry()
            && now.saturating_sub(oldest.get().0) > HELD_NS_MAX
        {
            let (_, state) = oldest.remove();
            self.gone.push(state);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use floe_shard::{KeyRange, MemoryStore, StateMachine};

    fn state() -> StateView {
        StateView {
            view: MemoryStore::new().view().expect("the memory store supports views"),
            range: KeyRange::all(),
        }
    }

    fn page(rest: Rest) -> Response {
        Response::Rows { rows: Vec::new(), rest }
    }

    fn hold(views: &HeldViews, now: Nanos) -> Option<ViewId> {
        match views.hold_rest(now, None, page(Rest::In(state()))) {
            Response::Rows { rest: Rest::Held(view), .. } => Some(view),
            Response::Rejected(Rejection::Busy(BusyReason::Views)) => None,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn scan_view_is_held_until_the_last_page() {
        let views = HeldViews::new(NodeId(3), 1);
        let view = hold(&views, 1).expect("the view limit is not reached");
        let next = views.hold_rest(2, Some(view), page(Rest::In(state())));
        assert_eq!(next, page(Rest::Held(view)), "the same view for all pages");
        assert!(views.get(2, view).is_some() && views.take_gone(2).is_empty());
        assert_eq!(views.hold_rest(3, Some(view), page(Rest::Nothing)), page(Rest::Nothing));
        assert!(views.get(3, view).is_none());
        assert_eq!(views.take_gone(3).len(), 1, "the released view is returned to be freed");
        assert!(views.take_gone(3).is_empty());
    }

    #[test]
    fn scan_views_are_limited_in_number_and_age() {
        let views = HeldViews::new(NodeId(3), 1);
        let all: Vec<_> = (0..VIEWS_MAX as u64)
            .map(|now| hold(&views, now).expect("the view limit is not reached"))
            .collect();
        assert_eq!(hold(&views, VIEWS_MAX as u64), None);
        assert!(views.get(HELD_NS_MAX, all[0]).is_some());
        assert!(views.get(HELD_NS_MAX + 1, all[0]).is_none() && views.get(HELD_NS_MAX + 1, all[1]).is_some());
        assert!(hold(&views, HELD_NS_MAX + 1).is_some(), "there is room again");
        assert_eq!(views.take_gone(2 * HELD_NS_MAX).len(), VIEWS_MAX);
    }

    #[test]
    fn releasing_all_scan_views_frees_them_without_reusing_numbers() {
        let views = HeldViews::new(NodeId(3), 1);
        let view = hold(&views, 1).expect("the view limit is not reached");
        views.let_all_go();
        assert!(views.get(1, view).is_none());
        assert_eq!(views.take_gone(1).len(), 1, "the released view is returned to be freed");
        assert!(hold(&views, 1).is_some_and(|next| next > view), "view numbers are never reused");
    }

    #[test]
    fn view_id_of_another_node_or_boot_is_rejected_as_gone() {
        let before = HeldViews::new(NodeId(3), 1);
        let after = HeldViews::new(NodeId(3), 2);
        let view = hold(&before, 1).expect("the view limit is not reached");
        hold(&after, 1).expect("the view limit is not reached");
        let start = Bytes::new();
        let end = Bytes::new();
        let query = Query::Scan { start, end, limit: 0, bytes_max: 1, reverse: false, view: Some(view) };
        assert_eq!(after.read(1, view, &query), Response::Rejected(Rejection::ViewGone));
        assert_eq!(
            before.read(1, ViewId { node: NodeId(4), ..view }, &query),
            Response::Rejected(Rejection::ViewGone)
        );
        assert_matches!(before.read(1, view, &query), Response::Rows { .. });
    }
}
