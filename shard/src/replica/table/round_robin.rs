//! [`RoundRobinCursor`] walks over a set of slots, and visits one slice of it per heartbeat.
//!
//! After a start, such a set may contain every replica. Visiting all of them would take longer than the heartbeat
//! interval, so the next turn would start over, and the core would do little else.

/// The number of slots in one slice.
const SLICE_MAX: usize = 1024;

/// Where the next slice begins.
#[derive(Default)]
pub(crate) struct RoundRobinCursor(usize);

impl RoundRobinCursor {
    /// Returns the next slice. `slots_from(n)` must iterate over the set's slots in order, starting at `n`.
    pub(crate) fn next<I: Iterator<Item = usize>>(
        &mut self,
        slots_from: impl FnOnce(usize) -> I,
    ) -> Vec<usize> {
        let mut slots = slots_from(self.0);
        let slice = Vec::from_iter(slots.by_ref().take(SLICE_MAX));
        self.0 = slots.next().unwrap_or(0);
        slice
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_cover_all_slots_and_then_wrap_around() {
        let mut cursor = RoundRobinCursor::default();
        let slices = [(); 4].map(|()| cursor.next(|from| from..2500));
        assert_eq!(slices[..3].concat(), Vec::from_iter(0..2500));
        assert_eq!((slices[0].len(), &slices[3]), (SLICE_MAX, &slices[0]));
    }
}
