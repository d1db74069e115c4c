//! [`Slab`] stores the requests in flight under the ids that they have on the wire.
//!
//! ```text
//! id = sequence number (46 bits) | index in the slab (18 bits)
//! ```
//!
//! A response therefore finds its request without a search, a late response never matches a newer request at the
//! same index, and ids sort by age.

const PLACE_BITS: u32 = 18;
/// The maximum number of values in a slab.
pub(super) const LEN_MAX: usize = 1 << PLACE_BITS;
/// An empty slab frees its memory if it has more slots than this.
const IDLE_PLACES_MAX: usize = 4096;

/// A map whose ids the slab assigns. Each operation on a single value takes constant time.
pub(super) struct Slab<T> {
    places: Vec<Option<(u64, T)>>,
    /// The most recently freed slot is reused first, because it is probably still in the CPU cache.
    free: Vec<u32>,
    inserted: u64,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { places: Vec::new(), free: Vec::new(), inserted: 0 }
    }
}

fn place_of(id: u64) -> usize {
    id as usize % LEN_MAX
}

impl<T> Slab<T> {
    pub(super) fn len(&self) -> usize {
        self.places.len() - self.free.len()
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
        let place = self.free.pop().unwrap_or_else(|| {
            assert!(self.places.len() < LEN_MAX, "the caller keeps within the bound");
            self.places.push(None);
            self.places.len() as u32 - 1
        });
        if let Some(&next) = self.free.last() {
            self.prefetch(next.into());
        }
        self.inserted += 1;
        let id = self.inserted << PLACE_BITS | u64::from(place);
        self.places[place as usize] = Some((id, value));
        id
    }

    pub(super) fn prefetch(&self, id: u64) {
        self.places.get(place_of(id)).into_iter().for_each(floe_raft::prefetch);
    }

    pub(super) fn get(&self, id: u64) -> Option<&T> {
        let (held, value) = self.places.get(place_of(id))?.as_ref()?;
        (*held == id).then_some(value)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        let (held, value) = self.places.get_mut(place_of(id))?.as_mut()?;
        (*held == id).then_some(value)
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u64) -> Option<T> {
        let (_, value) = self.places.get_mut(place_of(id))?.take_if(|(held, _)| *held == id)?;
        self.free.push(place_of(id) as u32);
        if self.is_empty() && self.places.len() > IDLE_PLACES_MAX {
            (self.places, self.free) = Default::default();
        }
        Some(value)
    }

    /// All values, in no particular order.
    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.places.iter().flatten().map(|(_, value)| value)
    }

    /// The ids of the values that match, oldest first.
    pub(super) fn ids_of(&self, matches: impl Fn(&T) -> bool) -> Vec<u64> {
        let matching = self.places.iter().flatten().filter(|(_, value)| matches(value));
        let mut ids = Vec::from_iter(matching.map(|(id, _)| *id));
        ids.sort_unstable();
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_id_finds_nothing_in_a_place_that_is_used_again() {
        let mut slab = Slab::default();
        let first = slab.insert("first");
        let second = slab.insert("second");
        assert_eq!(slab.remove(first), Some("first"));
        let third = slab.insert("third");
        assert_eq!(place_of(third), place_of(first));
        assert!(slab.get(first).is_none() && slab.get_mut(first).is_none() && slab.remove(first).is_none());
        assert_eq!(slab.ids_of(|_| true), [second, third], "by age, not by place");
    }

    #[test]
    fn a_full_slab_gives_its_memory_back_when_it_is_empty_and_repeats_no_id() {
        let mut slab = Slab::default();
        let ids = Vec::from_iter((0..LEN_MAX).map(|value| slab.insert(value)));
        assert!(ids.iter().map(|id| slab.remove(*id)).eq((0..LEN_MAX).map(Some)));
        assert_eq!(slab.places.capacity(), 0);
        assert!(slab.insert(0) > ids[LEN_MAX - 1]);
    }
}
