//! Response slots for plain gets and puts. Up to 64 calls share one block of [`Completions`], in which each has a
//! *place*. A call therefore needs no allocation of its own, and the response to a put is a single word.
//!
//! These calls start without a `RoutedRequest`. One is created only if the route turns out to be stale, when the
//! request is handed back together with the rejection.
//!
//! Invariant: no waker is woken or dropped while a block is locked. The waker's task may own another call in the
//! same block, and polling or dropping that call would deadlock.

use crate::mailbox::{Recipient, Rerouter};
use floe_core::op::Response;
use floe_core::protocol::codec::PlainResponse;
use floe_core::routing::slot::GRACE_NS;
use floe_core::seam::Misrouted;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::UnknownReason;
use floe_shard::request::Versioned;
use parking_lot::{Condvar, Mutex};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

/// The number of calls per block. A long-lived call keeps its whole block, about 3 KiB, allocated.
pub(super) const PLACES: usize = 64;

#[derive(Default)]
enum CompletionState {
    #[default]
    Empty,
    Awaited(Waker),
    /// A thread is blocked on the block's condition variable.
    ThreadBlocked,
    Written(u64),
    Value(Option<Versioned>),
    Other(Box<Response>),
    /// The response has been taken, or the call was dropped.
    Closed,
}

impl CompletionState {
    fn of(answer: Response) -> Self {
        match answer {
            Response::Written { version } => Self::Written(version),
            Response::Value(value) => Self::Value(value),
            other => Self::Other(Box::new(other)),
        }
    }

    fn is_open(&self) -> bool {
        matches!(self, Self::Empty | Self::Awaited(_) | Self::ThreadBlocked)
    }

    fn take_answer(&mut self) -> Option<Response> {
        if self.is_open() {
            return None;
        }
        match std::mem::replace(self, Self::Closed) {
            Self::Written(version) => Some(Response::Written { version }),
            Self::Value(value) => Some(Response::Value(value)),
            Self::Other(answer) => Some(*answer),
            _ => panic!("a call was awaited again after it completed"),
        }
    }
}

/// A block of response slots for up to 64 calls.
pub(crate) struct Completions {
    places: Mutex<[CompletionState; PLACES]>,
    arrived: Condvar,
    /// Weak to avoid a reference cycle, because the rerouter holds the completions of its requests.
    rerouter: Weak<dyn Rerouter>,
}

impl Completions {
    /// Like [`Recipient::receive`], but for several calls under one lock. `wakers` is scratch space, and is empty
    /// before and after the call.
    pub(crate) fn receive_all(
        &self,
        answers: impl Iterator<Item = (u32, PlainResponse)>,
        wakers: &mut Vec<Waker>,
    ) {
        debug_assert!(wakers.is_empty(), "{} wakers are left from an earlier call", wakers.len());
        let mut places = self.places.lock();
        let mut has_blocked = false;
        for (place, answer) in answers {
            let place = &mut places[place as usize];
            if place.is_open() {
                let answered = match answer {
                    PlainResponse::Written { version } => CompletionState::Written(version),
                    PlainResponse::Value(value) => CompletionState::Value(value),
                };
                match std::mem::replace(place, answered) {
                    CompletionState::Awaited(waker) => wakers.push(waker),
                    CompletionState::ThreadBlocked => has_blocked = true,
                    _ => {}
                }
            }
        }

        drop(places);
        if has_blocked {
            self.arrived.notify_all();
        }
        for waker in wakers.drain(..) {
            waker.wake();
        }
    }
}

impl Recipient for Completions {
    fn receive(&self, place: u32, answer: Response) {
        let mut places = self.places.lock();
        let place = &mut places[place as usize];
        if !place.is_open() {
            return;
        }
        let before = std::mem::replace(place, CompletionState::of(answer));
        drop(places);
        match before {
            CompletionState::Awaited(waker) => waker.wake(),
            CompletionState::ThreadBlocked => drop(self.arrived.notify_all()),
            _ => {}
        }
    }

    fn reroute(self: Arc<Self>, place: u32, misrouted: Misrouted) {
        match self.rerouter.upgrade() {
            Some(rerouter) => rerouter.resume(misrouted, Box::new(move |answer| self.receive(place, answer))),
            None => self.receive(place, Response::Rejected(misrouted.rejection)),
        }
    }
}

/// Allocates places sequentially, starting a new block when the current one is used up.
#[derive(Default)]
pub(crate) struct CompletionAllocator {
    block: Option<Arc<Completions>>,
    used: u32,
}

impl CompletionAllocator {
    /// Allocates the place for one call. `rerouter` is called only when a new block is created.
    pub(crate) fn next(
        &mut self,
        deadline: Nanos,
        rerouter: impl FnOnce() -> Weak<dyn Rerouter>,
    ) -> Completion {
        if self.used as usize == PLACES {
            *self = Self::default();
        }
        let block = self.block.get_or_insert_with(|| {
            let places = Mutex::new([const { CompletionState::Empty }; PLACES]);
            Arc::new(Completions { places, arrived: Condvar::new(), rerouter: rerouter() })
        });
        self.used += 1;
        Completion { block: Arc::clone(block), place: self.used - 1, deadline, is_done: false }
    }
}

/// The caller's handle to its place. Dropping it stops waiting for the response, but does not cancel the command.
pub(crate) struct Completion {
    block: Arc<Completions>,
    place: u32,
    deadline: Nanos,
    is_done: bool,
}

impl Completion {
    /// The block, to be passed to whoever will respond.
    pub(crate) fn block(&self) -> &Arc<Completions> {
        &self.block
    }

    /// The call's place in its block.
    pub(crate) fn place(&self) -> u32 {
        self.place
    }

    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<Response> {
        let mut places = self.block.places.lock();
        let place = &mut places[self.place as usize];
        if let Some(answer) = place.take_answer() {
            self.is_done = true;
            return Poll::Ready(answer);
        }

        if !matches!(place, CompletionState::Awaited(old) if old.will_wake(waker)) {
            // Keep the old waker alive until the lock is released (see the module's invariant).
            let _before = std::mem::replace(place, CompletionState::Awaited(waker.clone()));
            drop(places);
        }
        Poll::Pending
    }

    /// Blocks until the response arrives or, if it never does, until one second after the deadline.
    pub(crate) fn wait(mut self) -> Response {
        // This may come to hold a waker. It is declared before the guard so that it is dropped after it.
        let mut before = None;
        let mut places = self.block.places.lock();
        loop {
            let place = &mut places[self.place as usize];
            if let Some(answer) = place.take_answer() {
                self.is_done = true;
                return answer;
            }
            let left = self.deadline.saturating_add(GRACE_NS).saturating_sub(clock::now());
            if left == 0 {
                return Response::Unknown(UnknownReason::DeadlinePassed);
            }
            before.get_or_insert_with(|| std::mem::replace(place, CompletionState::ThreadBlocked));
            self.block.arrived.wait_for(&mut places, Duration::from_nanos(left));
        }
    }
}

impl Drop for Completion {
    /// Clears the place, so that the block's other calls do not keep this call's value or task alive.
    fn drop(&mut self) {
        if !self.is_done {
            let before = std::mem::replace(
                &mut self.block.places.lock()[self.place as usize],
                CompletionState::Closed,
            );
            drop(before);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_handle::NodeHandle;
    use bytes::Bytes;
    use std::task::Wake;

    fn calls(count: usize, deadline: Nanos) -> Vec<Completion> {
        let mut places = CompletionAllocator::default();
        (0..count).map(|_| places.next(deadline, || Weak::<NodeHandle>::new())).collect()
    }

    #[test]
    fn each_call_receives_only_its_first_response_in_any_order() {
        let calls = calls(3 * PLACES + 1, Nanos::MAX);
        let places = Vec::from_iter(calls.iter().map(|call| (call.block.clone(), call.place)));
        std::thread::scope(|scope| {
            for (version, call) in (0..).zip(calls) {
                scope.spawn(move || assert_eq!(call.wait(), Response::Written { version }));
            }
            for (version, (block, place)) in places.iter().enumerate().rev() {
                block.receive(*place, Response::Written { version: version as u64 });
                block.receive(*place, Response::Done);
            }
        });
    }

    #[test]
    fn blocking_wait_times_out_after_deadline_plus_grace_period() {
        let deadline = clock::now();
        assert_eq!(calls(1, deadline).remove(0).wait(), Response::Unknown(UnknownReason::DeadlinePassed));
        assert!(clock::now() >= deadline + GRACE_NS);
    }

    #[test]
    fn block_releases_the_value_of_a_dropped_call() {
        let mut calls = calls(2, Nanos::MAX);
        let value = Bytes::from(vec![1; 9]);
        let block = calls[0].block.clone();
        let answer = || Response::Value(Some(Versioned { version: 1, value: value.clone() }));
        block.receive(0, answer());
        calls.clear();
        block.receive(1, answer());
        assert!(value.is_unique());
    }

    #[test]
    fn dropping_a_waker_that_owns_a_call_of_the_same_block_does_not_deadlock() {
        struct Task(#[expect(dead_code, reason = "it is only dropped")] Completion);
        #[expect(clippy::manual_noop_waker, reason = "the waker has to own a call")]
        impl Wake for Task {
            fn wake(self: Arc<Self>) {}
        }
        let mut calls = calls(4, Nanos::MAX);
        let mut call = calls.remove(0);
        for held in calls {
            assert!(call.poll(&Arc::new(Task(held)).into()).is_pending());
        }
        call.block.receive(0, Response::Done);
        assert_eq!(call.wait(), Response::Done);
    }
}
