//! [`Slab`] stores the requests in flight under the ids that they have on the wire.
//!
//! ```text
//! id = sequence number (46 bits) | index in the slab (18 bits)
//! ```
//!
//! A response therefore finds its request without a search, a late response never matches a newer request at the
//! same index, and ids sort by age.

const SLOT_BITS: u32 = 18;
/// The maximum number of values in a slab.
pub(super) const LEN_MAX: usize = 1 << SLOT_BITS;
/// An empty slab frees its memory if it has more slots than this.
const IDLE_SLOTS_MAX: usize = 4096;

/// A map whose ids the slab assigns. Each operation on a single value takes constant time.
pub(super) struct Slab<T> {
    slots: Vec<Option<(u64, T)>>,
    /// The most recently freed slot is reused first, because it is probably still in the CPU cache.
    free: Vec<u32>,
    inserted: u64,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new(), inserted: 0 }
    }
}

fn slot_of(id: u64) -> usize {
    id as usize % LEN_MAX
}

impl<T> Slab<T> {
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Inserts a value, and returns its id.
    ///
    /// # Panics
    /// If the slab already has [`LEN_MAX`] values.
    #[inline]
    pub(super) fn insert(&mut self, value: T) -> u64 {
        let slot_index = self.free.pop().unwrap_or_else(|| {
            assert!(self.slots.len() < LEN_MAX, "the slab is full, with {LEN_MAX} values");
            self.slots.push(None);
            self.slots.len() as u32 - 1
        });
        if let Some(&next) = self.free.last() {
            self.prefetch(next.into());
        }
        self.inserted += 1;
        let id = self.inserted << SLOT_BITS | u64::from(slot_index);
        debug_assert!(
            self.slots[slot_index as usize].is_none(),
            "slot {slot_index} is on the free list, but in use"
        );
        self.slots[slot_index as usize] = Some((id, value));
        id
    }

    pub(super) fn prefetch(&self, id: u64) {
        if let Some(slot) = self.slots.get(slot_of(id)) {
            floe_raft::prefetch(slot);
        }
    }

    pub(super) fn get(&self, id: u64) -> Option<&T> {
        let (stored_id, value) = self.slots.get(slot_of(id))?.as_ref()?;
        (*stored_id == id).then_some(value)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        let (stored_id, value) = self.slots.get_mut(slot_of(id))?.as_mut()?;
        (*stored_id == id).then_some(value)
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u64) -> Option<T> {
        let (_, value) = self.slots.get_mut(slot_of(id))?.take_if(|(stored_id, _)| *stored_id == id)?;
        self.free.push(slot_of(id) as u32);
        if self.is_empty() && self.slots.len() > IDLE_SLOTS_MAX {
            self.slots = Vec::new();
            self.free = Vec::new();
        }
        Some(value)
    }

    /// All values, in no particular order.
    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().flatten().map(|(_, value)| value)
    }

    /// The ids of the values that match, oldest first.
    pub(super) fn ids_of(&self, matches: impl Fn(&T) -> bool) -> Vec<u64> {
        let matching = self.slots.iter().flatten().filter(|(_, value)| matches(value));
        let mut ids = Vec::from_iter(matching.map(|(id, _)| *id));
        ids.sort_unstable();
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_id_does_not_match_a_reused_slot() {
        let mut slab = Slab::default();
        let first = slab.insert("first");
        let second = slab.insert("second");
        assert_eq!(slab.remove(first), Some("first"));
        let third = slab.insert("third");
        assert_eq!(slot_of(third), slot_of(first));
        assert!(slab.get(first).is_none() && slab.get_mut(first).is_none() && slab.remove(first).is_none());
        assert_eq!(slab.ids_of(|_| true), [second, third], "ids sort by age, not by slot");
    }

    #[test]
    fn emptied_slab_frees_its_memory_and_never_reuses_an_id() {
        let mut slab = Slab::default();
        let ids = Vec::from_iter((0..LEN_MAX).map(|value| slab.insert(value)));
        assert!(ids.iter().map(|id| slab.remove(*id)).eq((0..LEN_MAX).map(Some)));
        assert_eq!(slab.slots.capacity(), 0);
        assert!(slab.insert(0) > ids[LEN_MAX - 1]);
    }
}
