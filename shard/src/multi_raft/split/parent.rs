//! Applies a split to the parent's replica.
//!
//! The parent cuts the child's part out of its state, sends it to the child's core as a `SplitEvent::Half`, and
//! shrinks its own range.
//!
//! Until the split is finished, only the parent's log can create the child's replicas. The parent therefore does
//! not truncate its log with a snapshot from after the split. A follower that needs a snapshot gets the state from
//! just before the split, and then applies the `Split` itself.

use super::Splits;
use crate::message::activity::ActivityKind;
use crate::message::descriptor::Descriptor;
use crate::message::ownership::Ownership;
use crate::message::split::{Split, is_split_entry};
use crate::replica::Replica;
use crate::state::outbox::TurnOutbox;
use crate::state::split::{SavedState, Splitting};
use crate::state::split_event::{Half, SplitEvent};
use floe_raft::{Entry, Mark, if_planted};

impl Splits {
    /// Applies the entry if it is a `Preflush` or a `Split`. Returns false if the replica could not, and has
    /// stopped.
    #[inline]
    pub(crate) fn maybe_apply(
        &mut self,
        replica: &mut Replica,
        entry: &Entry,
        outbox: &mut TurnOutbox,
    ) -> bool {
        if is_split_entry(entry) {
            self.apply(replica, entry, outbox);
        }
        replica.is_participating()
    }

    fn apply(&mut self, replica: &mut Replica, entry: &Entry, outbox: &mut TurnOutbox) {
        let Some([parent, child]) = Split::of(entry).and_then(|split| split.halves(&replica.descriptor))
        else {
            // An empty entry is a `Preflush`. Anything else is an outdated split, which does nothing.
            self.needs_preflush |= entry.data.is_empty();
            return;
        };
        debug_assert!(
            parent.range.end == child.range.start && parent.epoch.range > replica.descriptor.epoch.range,
            "{:?} cannot split into {parent:?} and {child:?}",
            replica.descriptor
        );
        // The parent gets a new end, so it must reject late `Absorb` entries from earlier neighbours. A shard that
        // has never merged cannot get one, and keeps 0.
        let whole = replica.system.ownership;
        let absorb_fence_epoch = if whole.absorb_fence_epoch > 0 { child.epoch.range } else { 0 };
        let Mark { term, index } = entry.mark;
        let split = ActivityKind::Split { index, child: child.shard, boundary: child.range.start.clone() };
        self.divide(
            replica,
            entry.mark,
            vec![(parent, Ownership { absorb_fence_epoch, ..whole }), (child, whole)],
        );
        if replica.is_participating() {
            outbox.report(replica.shard, term, split);
        }
    }

    /// Keeps the first part in the replica, and creates a child from each other part. The replica stops if its
    /// machine cannot split.
    pub(crate) fn divide(
        &mut self,
        replica: &mut Replica,
        at: Mark,
        mut parts: Vec<(Descriptor, Ownership)>,
    ) {
        let (parent, ownership) = parts.remove(0);
        self.on_descriptor(&parent);
        for child in parts {
            if self.split_off(replica, at, child).is_none() {
                let why = "but this node's state machine lacks `split`: upgrade the application";
                return replica.mark_broken(format!("entry {at} splits the shard, {why}"));
            }
        }
        replica.machine.shrink(&parent.range);
        replica.system.narrow(&parent.range, ownership);
        replica.change_descriptor(parent);
    }

    /// Creates one child. Returns `None` if the machine cannot split.
    fn split_off(&mut self, replica: &mut Replica, at: Mark, child: (Descriptor, Ownership)) -> Option<()> {
        let whole = (replica.descriptor.clone(), replica.system.ownership);
        let before = saved_part(replica, replica.applied, whole)?;
        let state = saved_part(replica, at, child)?;
        debug_assert!(
            replica.descriptor.range.covers(&state.descriptor.range),
            "the child {:?} has keys that {:?} does not own",
            state.descriptor,
            replica.descriptor
        );
        self.on_descriptor(&state.descriptor);
        // A replica that joined later may have received a snapshot from before the split. It is not a member of the
        // child.
        if state.descriptor.node_of(replica.id).is_some() {
            let mut earlier = replica.work.splitting.take();
            if_planted!(Bug::FirstChildForgotten if earlier.is_some() => earlier = None);
            let mut children = earlier.map_or_else(Vec::new, |earlier| earlier.children);
            children.push(state.descriptor.shard);
            replica.work.splitting = Some(Box::new(Splitting { children, before }));
            let child = Half { parent: replica.shard, state, inherits_leadership: replica.raft.is_leader() };
            self.events.push(SplitEvent::Half(Box::new(child)));
        }
        Some(())
    }
}

/// Copies the part of a replica's state that the descriptor covers. Returns `None` if its machine cannot split.
pub(super) fn saved_part(replica: &Replica, mark: Mark, part: (Descriptor, Ownership)) -> Option<SavedState> {
    SavedState::cut(&*replica.machine, &replica.system, mark, part)
}
