//! Deduplicates memberships, replica lists and routes among the replicas of one core.
//!
//! Most shards of a core have the same members on the same nodes. A private copy of these values would be a large
//! part of the memory of an idle replica. Interning never changes a value, so it has no effect on behaviour.

use super::state::Replica;
use crate::message::descriptor::ReplicaPlace;
use crate::message::ids::CoreAddr;
use floe_raft::{Membership, ReplicaId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A pool with fewer values than this is never swept for unused ones.
const SWEEP_MIN: usize = 64;

/// One copy of each value. A sweep removes the unused ones whenever the pool has doubled since the last sweep and
/// has at least [`SWEEP_MIN`] values.
struct Pool<T: ?Sized> {
    values: BTreeSet<Arc<T>>,
    sweep_at: usize,
}

impl<T: ?Sized> Default for Pool<T> {
    fn default() -> Self {
        Self { values: BTreeSet::new(), sweep_at: SWEEP_MIN }
    }
}

impl<T: ?Sized + Ord> Pool<T> {
    /// Returns the pooled value that equals `value`, and adds `value` if there is none. It takes O(log values).
    fn intern(&mut self, value: &Arc<T>) -> Arc<T> {
        if let Some(pooled) = self.values.get(&**value) {
            return Arc::clone(pooled);
        }
        if self.values.len() >= self.sweep_at {
            self.values.retain(|pooled| Arc::strong_count(pooled) > 1);
            self.sweep_at = SWEEP_MIN.max(2 * self.values.len());
        }
        self.values.insert(Arc::clone(value));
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
        let membership = self.memberships.intern(replica.raft.shared_membership());
        replica.raft.share_membership(membership);
        replica.descriptor.replicas = self.places.intern(&replica.descriptor.replicas);
        replica.routes.all = self.routes.intern(&replica.routes.all);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_share_one_allocation() {
        let mut pool = Pool::<[u64]>::default();
        let first = pool.intern(&Arc::from([1, 2]));
        assert!(Arc::ptr_eq(&first, &pool.intern(&Arc::from([1, 2]))));
        assert_eq!(*pool.intern(&Arc::from([1, 3])), [1, 3]);
    }

    #[test]
    fn sweep_drops_unused_values_and_keeps_used_ones() {
        let mut pool = Pool::<u64>::default();
        let used: Vec<_> = (0..100).map(|value| pool.intern(&Arc::new(value))).collect();
        for value in 100..1000 {
            drop(pool.intern(&Arc::new(value)));
        }
        assert!(pool.values.len() <= 200, "{} values are pooled, but only 100 are in use", pool.values.len());
        assert!(
            used.iter().all(|used| Arc::ptr_eq(used, &pool.intern(used))),
            "those in use are still shared"
        );
    }
}
