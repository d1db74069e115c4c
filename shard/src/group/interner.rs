//! Deduplicates memberships, replica lists and routes among the replicas of one core.
//!
//! Most shards of a core have the same members on the same nodes. A private copy of these values would be a large
//! part of the memory of an idle replica. Interning never changes a value, so it has no effect on behaviour.

use super::replica::Replica;
use crate::descriptor::ReplicaPlace;
use crate::ids::CoreAddr;
use floe_raft::{Membership, ReplicaId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A pool with fewer values than this is never swept for unused ones.
const SWEEP_MIN: usize = 64;

/// One copy of each value. A sweep removes the unused ones whenever the pool has doubled since the last sweep and
/// has at least [`SWEEP_MIN`] values.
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
    /// Returns the pooled value that equals `value`, and adds `value` if there is none. It takes O(log values).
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
    /// Makes the replica use the pooled values. Call it whenever its members, their nodes or the routes to them may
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
        for value in 100..1000 {
            drop(pool.one(&Arc::new(value)));
        }
        assert!(pool.held.len() <= 200, "{} of 100 in use", pool.held.len());
        assert!(used.iter().all(|used| Arc::ptr_eq(used, &pool.one(used))), "those in use are still shared");
    }
}
