//! The table of requests that are waiting for a response from a core. It assigns their ids and routes each response
//! to its caller.
//!
//! Requests that arrived together share one entry, which has one bit per request. An id has this layout:
//!
//! ```text
//! the entry's generation (32 bits) | the entry's index | the request's offset in its group (OFFSET_BITS)
//! ```

use crate::mailbox::admission::Arrival;
use crate::mailbox::writes::WRITES_MAX;
use crate::mailbox::{Recipient, core_stopped};
use floe_core::op::Response;
use floe_core::seam::Misrouted;
use floe_os::throttled;
use floe_shard::request::{RequestId, UnknownReason};
use std::sync::Arc;

/// The low bits of an id are the request's offset within its group.
const OFFSET_BITS: u32 = WRITES_MAX.ilog2();
/// The remaining bits of the lower half are the index of the group's entry.
const ENTRIES_MAX: usize = 1 << (u32::BITS - OFFSET_BITS);

/// Requests whose responses go to consecutive positions of one recipient, starting at `first`.
pub(super) struct RequestGroup {
    pub(super) recipient: Arc<dyn Recipient>,
    pub(super) first: u32,
    pub(super) has_side_effects: bool,
    /// The arrival of the first request, or `None` if the group bypassed admission control and only the worker
    /// limits it.
    pub(super) arrival: Option<Arrival>,
}

#[derive(Default)]
struct GroupEntry {
    /// A generation counter that is part of the id, so that a duplicate response to an old request cannot reach a
    /// new one.
    generation: u32,
    /// One bit for each request that has no response yet.
    waiting: u64,
    group: Option<RequestGroup>,
}

/// The waiting requests of one core. Dropping it, even during a panic, answers all of them.
pub(super) struct Requests {
    entries: Vec<GroupEntry>,
    free: Vec<usize>,
    len: usize,
    len_max: usize,
}

impl Requests {
    pub(super) fn new(len_max: usize) -> Self {
        Self { entries: Vec::new(), free: Vec::new(), len: 0, len_max: len_max.min(ENTRIES_MAX / 2) }
    }

    /// Adds a group of `count` requests, and returns their ids.
    pub(super) fn insert(
        &mut self,
        group: RequestGroup,
        count: usize,
    ) -> impl Iterator<Item = RequestId> + use<> {
        let counted = if group.arrival.is_some() { count } else { 0 };
        assert!((1..=WRITES_MAX).contains(&count) && counted <= self.room(), "{count} requests don't fit");
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push(GroupEntry::default());
            self.entries.len() - 1
        });
        let entry = &mut self.entries[index];
        debug_assert_eq!(entry.waiting, 0, "entry {index} is reused while its requests are waiting");
        entry.group = Some(group);
        entry.waiting = u64::MAX >> (WRITES_MAX - count);
        self.len += counted;
        let first = u64::from(entry.generation) << u32::BITS | (index as u64) << OFFSET_BITS;
        (0..count as u64).map(move |offset| RequestId(first + offset))
    }

    /// Returns the entry index, the group and the offset of a request that is still waiting.
    fn find(&self, RequestId(id): RequestId) -> Option<(usize, &RequestGroup, u32)> {
        let index = (id as u32 >> OFFSET_BITS) as usize;
        let offset = id as u32 % WRITES_MAX as u32;
        let entry = self.entries.get(index)?;
        let is_same_generation = u64::from(entry.generation) == id >> u32::BITS;
        let is_waiting = entry.waiting >> offset & 1 == 1;
        if !is_same_generation || !is_waiting {
            return None;
        }
        Some((index, entry.group.as_ref()?, offset))
    }

    /// Returns the admission record of a waiting request.
    pub(super) fn arrival(&self, id: RequestId) -> Option<Arrival> {
        self.find(id).and_then(|(_, group, offset)| Some(group.arrival?.behind(offset)))
    }

    /// Delivers a request's response. A second response to the same request is dropped.
    pub(super) fn answer(&mut self, id: RequestId, answer: Response) {
        self.end(id, |recipient, place| recipient.receive(place, answer));
    }

    /// Returns a misrouted request to its caller.
    pub(super) fn reroute(&mut self, id: RequestId, misrouted: Misrouted) {
        self.end(id, |recipient, place| Arc::clone(recipient).reroute(place, misrouted));
    }

    fn end(&mut self, id: RequestId, deliver: impl FnOnce(&Arc<dyn Recipient>, u32)) {
        let Some((index, group, offset)) = self.find(id) else {
            return throttled!(ERROR, "response to a request that is not pending", id = id.0);
        };
        deliver(&group.recipient, group.first + offset);
        self.len -= usize::from(group.arrival.is_some());
        let entry = &mut self.entries[index];
        entry.waiting &= !(1 << offset);
        if entry.waiting == 0 {
            *entry = GroupEntry { generation: entry.generation.wrapping_add(1), ..GroupEntry::default() };
            self.free.push(index);
        }
    }

    /// Returns how many more requests may be added.
    pub(super) fn room(&self) -> usize {
        self.len_max - self.len
    }

    /// Returns how many admitted requests are waiting.
    pub(super) fn len(&self) -> usize {
        self.len
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        for GroupEntry { waiting, group, .. } in self.entries.drain(..) {
            let Some(group) = group else { continue };
            // A write may already be in the Raft log, so its outcome is unknown. A read can simply be rejected.
            let answer = if group.has_side_effects {
                Response::Unknown(UnknownReason::ShuttingDown)
            } else {
                Response::Rejected(core_stopped())
            };
            for offset in (0..u64::BITS).filter(|offset| waiting >> offset & 1 == 1) {
                group.recipient.receive(group.first + offset, answer.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::Rejection;
    use parking_lot::Mutex;

    #[derive(Default)]
    struct Recorder(Mutex<Vec<(u32, Response)>>);

    impl Recipient for Recorder {
        fn receive(&self, place: u32, answer: Response) {
            self.0.lock().push((place, answer));
        }
    }

    fn group(recorder: &Arc<Recorder>, first: u32, has_side_effects: bool) -> RequestGroup {
        RequestGroup {
            recipient: recorder.clone(),
            first,
            has_side_effects,
            arrival: Some(Arrival::default()),
        }
    }

    #[test]
    fn dropping_the_table_answers_all_waiting_requests() {
        let recorder = Arc::default();
        let mut requests = Requests::new(WRITES_MAX + 1);
        let writes = Vec::from_iter(requests.insert(group(&recorder, 100, true), WRITES_MAX));
        assert_eq!(requests.insert(group(&recorder, 7, false), 1).count(), 1);
        assert_eq!(requests.room(), 0);
        for id in writes[1..WRITES_MAX - 1].iter() {
            requests.answer(*id, Response::Done);
        }
        recorder.0.lock().clear();
        drop(requests);
        let unknown = Response::Unknown(UnknownReason::ShuttingDown);
        let refused = Response::Rejected(Rejection::Unavailable { reason: "the core has stopped".into() });
        assert_eq!(*recorder.0.lock(), [(100, unknown.clone()), (163, unknown), (7, refused)]);
    }

    #[test]
    fn duplicate_response_is_dropped_even_after_its_entry_is_reused() {
        let recorder = Arc::default();
        let mut requests = Requests::new(2);
        let first = Vec::from_iter(requests.insert(group(&recorder, 0, true), 2));
        for id in [first[1], first[1], first[0]] {
            requests.answer(id, Response::Done);
        }
        let second = requests.insert(group(&recorder, 5, true), 1).next().unwrap();
        requests.answer(first[0], Response::Done);
        assert_eq!(requests.len(), 1);
        requests.answer(second, Response::Written { version: 7 });
        assert_eq!(
            *recorder.0.lock(),
            [(1, Response::Done), (0, Response::Done), (5, Response::Written { version: 7 })]
        );
    }
}
