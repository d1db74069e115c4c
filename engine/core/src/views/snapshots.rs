//! [`Snapshots`] holds a node's views for cross-shard snapshots. Several snapshots may share a view.
//!
//! A snapshot lasts as long as its client renews it. A view keeps the rows that were unflushed at its time in memory,
//! and the views of one shard share much of that memory. There are therefore two measures:
//!
//! - A view is *charged* for what it does not share with the next newer state of its shard. The charges count shared
//!   memory once, so their sum is what the budget limits.
//! - A snapshot *holds* what its views do not share with the current states of their shards. That is what it would cost
//!   if it were the only snapshot.
//!
//! While the charges exceed the budget, the snapshot that holds the most is ended. Its charges would be the wrong
//! measure: a short query is charged for the rows that it shares with an older report, but ending it frees none.
//!
//! The views of plain scans count against the write buffer instead, and a backup's checkpoints are saved to disk.

use super::held_views::HELD_NS_MAX;
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::Footprint;
use floe_shard::{ShardId, StateView};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of snapshots that have views on one node.
pub const SNAPSHOTS_MAX: usize = 4096;

struct Snapshot {
    taken_at: Nanos,
    renewed_at: Nanos,
    views: Vec<u64>,
}

struct SharedView {
    state: StateView,
    shard: ShardId,
    footprint: Footprint,
    /// The memory that the view did not share with its shard's current state, when its core last looked.
    unshared_bytes: u64,
    charge: u64,
    /// The number of snapshots that use the view.
    users: usize,
}

/// The snapshots of one node.
#[derive(Default)]
pub(crate) struct Snapshots {
    by_id: BTreeMap<u128, Snapshot>,
    /// The views by number, which also orders them from oldest to newest.
    views: BTreeMap<u64, SharedView>,
    /// The numbers of each shard's views.
    by_shard: BTreeSet<(ShardId, u64)>,
    pub(super) budget: u64,
    /// The sum of the views' charges.
    pub(crate) charged: u64,
    /// Released views that have not been freed yet.
    pub(super) gone: Vec<StateView>,
}

impl Snapshots {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn get(&self, number: u64) -> Option<StateView> {
        self.views.get(&number).map(|held| held.state.clone())
    }

    /// Adds a view to a snapshot under a new number. Returns `false` if there are too many snapshots.
    pub(crate) fn hold(
        &mut self,
        now: Nanos,
        id: u128,
        number: u64,
        shard: ShardId,
        mut state: StateView,
        footprint: Footprint,
    ) -> bool {
        if self.len() >= SNAPSHOTS_MAX && !self.by_id.contains_key(&id) {
            return false;
        }
        let snapshot =
            self.by_id.entry(id).or_insert(Snapshot { taken_at: now, renewed_at: now, views: Vec::new() });
        snapshot.views.push(number);
        debug_assert!(!self.views.contains_key(&number), "view number {number} is used twice");
        let footprint = Footprint { bytes: state.view.buffered_bytes(), ..footprint };
        state.view = state.view.uncharged().unwrap_or(state.view);
        self.views
            .insert(number, SharedView { state, shard, footprint, unshared_bytes: 0, charge: 0, users: 1 });
        self.by_shard.insert((shard, number));
        true
    }

    pub(super) fn renew(&mut self, now: Nanos, id: u128) {
        if let Some(snapshot) = self.by_id.get_mut(&id) {
            snapshot.renewed_at = now;
        }
    }

    /// Replaces one snapshot with several that share its views. Returns `false` if that would make too many.
    pub(super) fn share(&mut self, common: u128, shares: Vec<(u128, Vec<u64>)>) -> bool {
        // The request may be a duplicate.
        let Some(&Snapshot { taken_at, renewed_at, .. }) = self.by_id.get(&common) else { return true };
        if self.len() + shares.len() > SNAPSHOTS_MAX {
            self.release(common);
            return false;
        }
        for (id, mut views) in shares {
            views.retain(|number| {
                let Some(held) = self.views.get_mut(number) else { return false };
                held.users += 1;
                true
            });
            self.release(id);
            self.by_id.insert(id, Snapshot { taken_at, renewed_at, views });
        }
        self.release(common);
        true
    }

    pub(super) fn release(&mut self, id: u128) {
        let Some(snapshot) = self.by_id.remove(&id) else { return };
        for number in snapshot.views {
            let held = self.views.get_mut(&number).expect("a view outlives the snapshots that use it");
            held.users -= 1;
            if held.users == 0 {
                self.remove_view(number);
            }
        }
        debug_assert!(
            !self.views.is_empty() || self.charged == 0,
            "{} bytes are charged, but no view is held",
            self.charged
        );
    }

    /// Removes a view. The next older view of its shard is now charged for the memory that the two have shared.
    fn remove_view(&mut self, number: u64) {
        let SharedView { state, shard, charge, .. } = self.views.remove(&number).expect("the view is held");
        self.by_shard.remove(&(shard, number));
        self.charged -= charge;
        self.gone.push(state);

        let Some((_, older)) = self.by_shard.range((shard, 0)..(shard, number)).next_back() else { return };
        let newer = self.by_shard.range((shard, number)..=(shard, u64::MAX)).next();
        let newer = newer.map(|(_, newer)| self.views[newer].footprint);
        let older = self.views.get_mut(older).expect("only held views are listed");
        self.charged -= older.charge;
        older.charge = match newer {
            Some(newer) => older.footprint.bytes_not_shared_with(newer),
            None => older.unshared_bytes,
        };
        self.charged += older.charge;
    }

    /// Ends the snapshots that were not renewed. Views keep obsolete SSTables on disk, so renewals are ignored
    /// while the disk is nearly full.
    pub(crate) fn expire(&mut self, now: Nanos, is_disk_short: bool) {
        let is_over = |snapshot: &Snapshot| {
            let held_since = if is_disk_short { snapshot.taken_at } else { snapshot.renewed_at };
            now > held_since + HELD_NS_MAX
        };
        let over =
            Vec::from_iter(self.by_id.iter().filter(|(_, snapshot)| is_over(snapshot)).map(|(id, _)| *id));
        for id in over {
            self.release(id);
        }
    }

    /// Updates the charges of the views whose shards `current` knows, and enforces the budget.
    pub(crate) fn charge(&mut self, current: impl Fn(ShardId) -> Option<Footprint>) {
        // For each shard, its current state and the state that follows the view at hand.
        let mut states = BTreeMap::new();
        // Go from newest to oldest and compare each view with the next newer one, so that shared memory is charged
        // only once.
        for held in self.views.values_mut().rev() {
            if_planted!(Bug::ViewNotCharged => continue);
            let known = states.get(&held.shard).copied();
            let Some((latest, next)) = known.or_else(|| current(held.shard).map(|latest| (latest, latest)))
            else {
                continue;
            };
            held.unshared_bytes = held.footprint.bytes_not_shared_with(latest);
            self.charged -= held.charge;
            held.charge = held.footprint.bytes_not_shared_with(next);
            self.charged += held.charge;
            states.insert(held.shard, (latest, held.footprint));
        }
        if self.charged > self.budget {
            self.end_largest();
        }
    }

    /// Ends the snapshots that hold the most, until the others fit the budget. Among equals, the oldest ends first.
    fn end_largest(&mut self) {
        let held_bytes = |snapshot: &Snapshot| {
            snapshot.views.iter().map(|number| self.views[number].unshared_bytes).sum::<u64>()
        };
        let mut largest_first = Vec::from_iter(
            self.by_id.iter().map(|(id, snapshot)| (Reverse(held_bytes(snapshot)), snapshot.taken_at, *id)),
        );
        largest_first.sort_unstable();
        for (Reverse(bytes), _, id) in largest_first {
            // One snapshot always fits, because its rows once fitted in the write buffer. So do others that need no
            // memory beyond that.
            if bytes == 0 || self.charged <= self.budget.max(bytes) {
                return;
            }
            self.release(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::{KeyRange, MemoryStore, StateMachine};

    fn flushed(generation: u64, bytes: u64) -> Footprint {
        Footprint { generation, written: 0, bytes }
    }

    /// Holds views under a budget of 100 bytes. Each has a snapshot, a shard and a footprint, and their numbers start
    /// at 1. A snapshot's id is also the time at which it was taken.
    fn holding(views: &[(u64, u64, Footprint)]) -> Snapshots {
        let mut snapshots = Snapshots { budget: 100, ..Snapshots::default() };
        for (number, &(id, shard, footprint)) in (1..).zip(views) {
            let state = StateView { view: MemoryStore::new().view().unwrap(), range: KeyRange::all() };
            assert!(snapshots.hold(id, id.into(), number, ShardId(shard), state, Footprint::default()));
            snapshots.views.get_mut(&number).unwrap().footprint = footprint;
        }
        snapshots
    }

    /// Holds three snapshots of one shard, which flushes 40 bytes after each.
    fn three_snapshots() -> Snapshots {
        holding(&[1, 2, 3].map(|at| (at, 1, flushed(at, 40))))
    }

    fn held(snapshots: &Snapshots) -> Vec<u64> {
        (1..=9).filter(|number| snapshots.get(*number).is_some()).collect()
    }

    /// Lets every shard flush, and returns the views that are left and their charges.
    fn after_flush(mut snapshots: Snapshots) -> (Vec<u64>, u64) {
        snapshots.charge(|_| Some(flushed(9, 0)));
        (held(&snapshots), snapshots.charged)
    }

    #[test]
    fn oldest_of_equal_snapshots_ends_when_flushed_rows_exceed_the_budget() {
        let mut snapshots = three_snapshots();
        for (generation, left) in [(3, vec![1, 2, 3]), (4, vec![2, 3])] {
            snapshots.charge(|_| Some(flushed(generation, 40)));
            assert_eq!((held(&snapshots), snapshots.charged), (left, 80));
        }
    }

    #[test]
    fn snapshot_that_holds_most_in_all_shards_of_all_cores_ends_whatever_its_age() {
        let small = flushed(2, 25);
        let mut snapshots =
            holding(&[(1, 1, flushed(1, 30)), (2, 1, small), (2, 2, small), (3, 1, flushed(3, 35))]);
        for (core, left) in [(1, vec![1, 2, 3, 4]), (2, vec![1, 4])] {
            snapshots.charge(|shard| (shard.0 == core).then(|| flushed(9, 0)));
            assert_eq!(held(&snapshots), left);
        }
    }

    #[test]
    fn report_ends_although_newer_queries_are_charged_for_its_rows() {
        let rows = flushed(1, 30);
        let report = [1, 2, 3].map(|shard| (1, shard, rows));
        let queries = [(2, 1, rows), (3, 2, rows), (4, 3, flushed(2, 20))];
        assert_eq!(after_flush(holding(&[report, queries].concat())), (vec![4, 5, 6], 80));
    }

    #[test]
    fn memory_that_an_older_view_still_holds_does_not_count_as_freed() {
        let rows = flushed(1, 60);
        let views = [(1, 1, rows), (2, 1, rows), (2, 2, flushed(1, 5)), (3, 3, flushed(1, 50))];
        assert_eq!(after_flush(holding(&views)), (vec![4], 50));
    }

    #[test]
    fn all_snapshots_that_share_the_largest_view_end() {
        let mut snapshots = holding(&[(1, 1, flushed(1, 80)), (2, 1, flushed(2, 30))]);
        assert!(snapshots.share(1, vec![(7, vec![1]), (8, vec![1]), (9, vec![1])]));
        assert_eq!(after_flush(snapshots), (vec![2], 30));
    }

    #[test]
    fn one_snapshot_always_fits_and_so_do_those_that_share_its_memory() {
        let rows = flushed(1, 120);
        assert_eq!(after_flush(holding(&[(1, 1, rows)])), (vec![1], 120));
        assert_eq!(
            after_flush(holding(&[(1, 1, rows), (2, 1, rows), (3, 2, flushed(1, 0))])),
            (vec![1, 2, 3], 120)
        );
        assert_eq!(after_flush(holding(&[(1, 1, rows), (2, 2, flushed(1, 110))])), (vec![2], 110));
    }

    #[cfg(feature = "planted")]
    #[test]
    #[should_panic = "left == right"]
    fn planted_view_not_charged_is_found() {
        use floe_raft::Bug;
        Bug::plant(Some(Bug::ViewNotCharged));
        oldest_of_equal_snapshots_ends_when_flushed_rows_exceed_the_budget();
    }

    #[test]
    fn shared_view_is_kept_while_one_client_renews_it_and_the_disk_has_room() {
        let mut snapshots = three_snapshots();
        assert!(snapshots.share(1, vec![(7, vec![1]), (8, vec![1]), (9, vec![1])]));
        snapshots.release(7);
        snapshots.renew(HELD_NS_MAX, 8);
        snapshots.expire(2 * HELD_NS_MAX, false);
        assert_eq!((held(&snapshots), snapshots.len()), (vec![1], 1));
        snapshots.expire(2 * HELD_NS_MAX, true);
        assert_eq!((held(&snapshots), snapshots.gone.len()), (vec![], 3));
    }
}
