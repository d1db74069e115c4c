//! What the replicas of one core have in common is held once. Most shards of a core have the same members in the same
//! places, and a copy for each would be a good part of what an idle replica costs.
//!
//! Sharing changes no value, so nothing depends on who shares with whom.

use super::replica::Replica;
use crate::descriptor::ReplicaPlace;
use crate::ids::CoreAddr;
use floe_raft::{Membership, ReplicaId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A pool of fewer values is never searched for unused ones.
const SWEEP_MIN: usize = 64;

/// One of each value that is in use. At most twice as many as are used are held, or [`SWEEP_MIN`].
struct Pool<T: ?Sized> {
    held: BTreeSet<Arc<T>>,
    sweep_at: usize,
}

impl<T: ?Sized> Default for Pool<T> {
    fn default() -> Self {
        Self { held: BTreeSet::new(), sweep_at: SWEEP_MIN }
    }
}

impl<T: ?Sized + Ord> Pool<T> {
    /// The held value that is equal to `value`; that is `value` itself, if it is the first. O(log values).
    fn one(&mut self, value: &Arc<T>) -> Arc<T> {
        if let Some(one) = self.held.get(&**value) {
            return Arc::clone(one);
        }
        if self.held.len() >= self.sweep_at {
            self.held.retain(|held| Arc::strong_count(held) > 1);
            self.sweep_at = SWEEP_MIN.max(2 * self.held.len());
        }
        self.held.insert(Arc::clone(value));
        Arc::clone(value)
    }
}

/// The pools of one core.
#[derive(Default)]
pub(crate) struct Interner {
    memberships: Pool<Membership>,
    places: Pool<[ReplicaPlace]>,
    routes: Pool<[(ReplicaId, CoreAddr)]>,
}

impl Interner {
    /// Makes the replica use the held values. To be called when its members, their places or the ways to them may
    /// have changed.
    pub(crate) fn share(&mut self, replica: &mut Replica) {
        let membership = self.memberships.one(replica.raft.shared_membership());
        replica.raft.share_membership(membership);
        replica.descriptor.replicas = self.places.one(&replica.descriptor.replicas);
        replica.routes.all = self.routes.one(&replica.routes.all);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_held_once() {
        let mut pool = Pool::<[u64]>::default();
        let first = pool.one(&Arc::from([1, 2]));
        assert!(Arc::ptr_eq(&first, &pool.one(&Arc::from([1, 2]))));
        assert_eq!(*pool.one(&Arc::from([1, 3])), [1, 3]);
    }

    #[test]
    fn values_that_nobody_uses_go_and_the_others_stay() {
        let mut pool = Pool::<u64>::default();
        let used: Vec<_> = (0..100).map(|value| pool.one(&Arc::new(value))).collect();
        (100..1000).for_each(|value| drop(pool.one(&Arc::new(value))));
        assert!(pool.held.len() <= 200, "{} of 100 in use", pool.held.len());
        assert!(used.iter().all(|used| Arc::ptr_eq(used, &pool.one(used))), "those in use are still shared");
    }
}
