//! [`Snapshots`] holds a node's views for cross-shard snapshots. Several snapshots may share a view.
//!
//! A snapshot lasts as long as its client renews it. A view keeps the rows that were unflushed at its time in
//! memory, so it is charged for those that it does not share with the next newer state of its shard. If the charges
//! exceed the budget, the youngest snapshots are ended.

use super::held_views::HELD_NS_MAX;
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::Footprint;
use floe_shard::{ShardId, StateView};
use std::collections::BTreeMap;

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
        self.views.insert(number, SharedView { state, shard, footprint, charge: 0, users: 1 });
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
                self.charged -= held.charge;
                self.gone.extend(self.views.remove(&number).map(|held| held.state));
            }
        }
        debug_assert!(
            !self.views.is_empty() || self.charged == 0,
            "{} bytes are charged, but no view is held",
            self.charged
        );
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

    /// Updates the charges of the views whose shards `current` knows, and enforces the budget. Takes time linear in
    /// the number of views.
    pub(crate) fn charge(&mut self, current: impl Fn(ShardId) -> Option<Footprint>) {
        let mut newer = BTreeMap::new();
        // Go from newest to oldest and compare each view with the next newer one, so that shared memory is charged
        // only once.
        for held in self.views.values_mut().rev() {
            if_planted!(Bug::ViewNotCharged => continue);
            let Some(next) = newer.get(&held.shard).copied().or_else(|| current(held.shard)) else {
                continue;
            };
            self.charged -= held.charge;
            held.charge = held.footprint.bytes_not_shared_with(next);
            self.charged += held.charge;
            newer.insert(held.shard, held.footprint);
        }

        if self.charged > self.budget {
            let is_charged =
                |snapshot: &Snapshot| snapshot.views.iter().any(|number| self.views[number].charge > 0);
            let charged = self.by_id.iter().filter(|(_, snapshot)| is_charged(snapshot));
            let mut by_age = Vec::from_iter(charged.map(|(id, snapshot)| (snapshot.taken_at, *id)));
            by_age.sort_unstable();
            // The oldest snapshot is always kept, because its rows once fitted in the write buffer.
            while self.charged > self.budget
                && let [_, .., (_, youngest)] = by_age[..]
            {
                self.release(youngest);
                by_age.pop();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::{KeyRange, MemoryStore, StateMachine};

    /// Holds three snapshots of one shard, under a budget of 100 bytes. The shard flushes 40 bytes after each.
    fn three_snapshots() -> Snapshots {
        let mut snapshots = Snapshots { budget: 100, ..Snapshots::default() };
        for at in 1..=3 {
            let state = StateView { view: MemoryStore::new().view().unwrap(), range: KeyRange::all() };
            assert!(snapshots.hold(at, at.into(), at, ShardId(1), state, Footprint::default()));
            snapshots.views.get_mut(&at).unwrap().footprint =
                Footprint { generation: at, written: 0, bytes: 40 };
        }
        snapshots
    }

    fn held(snapshots: &Snapshots) -> Vec<u64> {
        (1..=3).filter(|number| snapshots.get(*number).is_some()).collect()
    }

    #[test]
    fn youngest_snapshot_is_released_when_flushed_rows_exceed_the_budget() {
        let mut snapshots = three_snapshots();
        for (generation, left) in [(3, vec![1, 2, 3]), (4, vec![1, 2])] {
            snapshots.charge(|_| Some(Footprint { generation, written: 0, bytes: 40 }));
            assert_eq!((held(&snapshots), snapshots.charged), (left, 80));
        }
    }

    #[cfg(feature = "planted")]
    #[test]
    #[should_panic = "left == right"]
    fn planted_view_not_charged_is_found() {
        use floe_raft::Bug;
        Bug::plant(Some(Bug::ViewNotCharged));
        youngest_snapshot_is_released_when_flushed_rows_exceed_the_budget();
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
