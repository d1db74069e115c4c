//! [`ClientMemory`] limits what a node holds for all of its remote clients together.
//!
//! | budget | holds | when it is exhausted |
//! |---|---|---|
//! | messages | requests in flight, and responses that are not sent yet | Requests and the results of reads get `Busy`. |
//! | frames | long frames that are still arriving | The node stops reading from a client that starts another. |
//!
//! A frame has to wait, because its requests cannot be rejected before they have arrived.
//!
//! Three rules keep slow clients from starving the others:
//!
//! 1. A client may always hold [`ALLOWANCE_BYTES`], so its small requests succeed whatever the others do.
//! 2. A client gets a large message only while it holds less than is still free. This is the dynamic threshold that
//!    switches use for their shared buffers: one client can take half of the budget, and two a third each.
//! 3. While a client is short of memory, those that have been stalled for [`STALLED_AFTER_NS`] are disconnected.
//!
//! A stalled client causes no event, so a thread enforces the third rule, and resumes the frames that wait. It runs
//! only during a shortage.

use super::Session;
use floe_os::pool::Pool;
use floe_os::{clock, throttled};
use floe_raft::Nanos;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// What a client may hold without asking. Charges are rounded down to a multiple of it, because all cores share their
/// sum and would contend for it.
pub(super) const ALLOWANCE_BYTES: usize = 16 << 10;
/// A message up to this size is exempt from the second rule, so that a client's large batch does not block its gets.
const SMALL_BYTES_MAX: usize = 1 << 10;
/// A client is stalled if it has taken none of its responses for this long, or sent hardly any of its long frame.
pub(super) const STALLED_AFTER_NS: Nanos = 2_000_000_000;
const RESUME_INTERVAL: Duration = Duration::from_millis(2);
const EVICT_INTERVAL_NS: Nanos = 100_000_000;

/// The budgets of one node's remote clients.
pub(crate) struct ClientMemory {
    message_bytes: AtomicUsize,
    message_bytes_max: usize,
    frame_bytes_max: usize,
    /// A session's lock may be held while this one is taken, but not the other way around.
    state: Mutex<BudgetState>,
    thread: Arc<Pool>,
}

#[derive(Default)]
struct BudgetState {
    sessions: BTreeMap<u64, Weak<Session>>,
    frame_bytes: usize,
    /// The sessions whose frames wait for room, and the frames' sizes.
    waiting: VecDeque<(u64, usize)>,
    /// Whether the newest of those is next. Otherwise a client would have to wait until all stalled ones before it had
    /// been resumed and disconnected, a few at a time.
    is_newest_next: bool,
    /// Whether a client that is not slow itself has been short of memory since the last eviction.
    is_short: bool,
    has_thread: bool,
    is_closed: bool,
}

impl ClientMemory {
    pub(crate) fn new(message_bytes_max: usize, frame_bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            message_bytes: AtomicUsize::new(0),
            message_bytes_max,
            frame_bytes_max,
            state: Mutex::default(),
            thread: Pool::new("floe-evict", 1),
        })
    }

    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.thread.close();
    }

    pub(super) fn register(&self, session: &Arc<Session>) {
        self.state.lock().sessions.insert(session.number, Arc::downgrade(session));
    }

    pub(super) fn unregister(&self, number: u64) {
        let mut state = self.state.lock();
        state.sessions.remove(&number);
        state.waiting.retain(|(other, _)| *other != number);
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.message_bytes_max.saturating_sub(self.message_bytes.load(Relaxed))
    }

    /// Reserves room for a long frame. If this returns `None`, [`Session::resume_frame`] gets the room later.
    pub(super) fn reserve_frame(self: &Arc<Self>, number: u64, bytes: usize) -> Option<FrameRoom> {
        let mut state = self.state.lock();
        if state.waiting.is_empty() && self.fits(&state, bytes) {
            state.frame_bytes += bytes;
            return Some(FrameRoom { memory: Arc::clone(self), bytes });
        }
        state.waiting.push_back((number, bytes));
        self.start_thread(&mut state);
        None
    }

    fn fits(&self, state: &BudgetState, bytes: usize) -> bool {
        state.frame_bytes == 0 || state.frame_bytes + bytes <= self.frame_bytes_max
    }

    /// Reports that a client which keeps up with its responses was denied memory.
    pub(super) fn report_shortage(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.is_short = true;
        self.start_thread(&mut state);
    }

    fn start_thread(self: &Arc<Self>, state: &mut BudgetState) {
        if !state.has_thread {
            let memory = Arc::clone(self);
            // If no thread can be started now, the next shortage tries again.
            state.has_thread = self.thread.run(move || memory.relieve()).is_ok();
        }
    }

    /// The thread's loop, which ends with the shortage.
    fn relieve(self: Arc<Self>) {
        loop {
            self.evict_stalled();
            let until = clock::now() + EVICT_INTERVAL_NS;
            while clock::now() < until {
                std::thread::sleep(RESUME_INTERVAL);
                while let Some((session, room)) = self.next_frame() {
                    if let Some(session) = session.upgrade() {
                        session.resume_frame(room);
                    }
                }
            }
            let mut state = self.state.lock();
            state.has_thread = !state.is_closed && (state.is_short || !state.waiting.is_empty());
            if !state.has_thread {
                return;
            }
        }
    }

    /// Takes the next waiting frame, if there is room for it.
    fn next_frame(self: &Arc<Self>) -> Option<(Weak<Session>, FrameRoom)> {
        let mut state = self.state.lock();
        let at = if state.is_newest_next { state.waiting.len().checked_sub(1)? } else { 0 };
        let &(number, bytes) = state.waiting.get(at).filter(|(_, bytes)| self.fits(&state, *bytes))?;
        state.waiting.remove(at);
        state.is_newest_next = !state.is_newest_next;
        state.frame_bytes += bytes;
        let session = state.sessions.get(&number).cloned().unwrap_or_default();
        Some((session, FrameRoom { memory: Arc::clone(self), bytes }))
    }

    fn evict_stalled(&self) {
        let mut state = self.state.lock();
        let lacks_messages = std::mem::take(&mut state.is_short);
        let lacks_frames = !state.waiting.is_empty();
        let sessions = Vec::from_iter(state.sessions.values().cloned());
        drop(state);

        for session in sessions.iter().filter_map(Weak::upgrade) {
            if (lacks_messages && session.has_stalled_responses())
                || (lacks_frames && session.has_stalled_frame())
            {
                let from = session.socket.peer_addr().ok().map(tracing::field::display);
                throttled!(WARN, "disconnecting a stalled client, because others need its memory", from);
                session.disconnect();
            }
        }
    }
}

/// The room for one long frame. Dropping it frees the room.
pub(super) struct FrameRoom {
    memory: Arc<ClientMemory>,
    bytes: usize,
}

impl Drop for FrameRoom {
    fn drop(&mut self) {
        self.memory.state.lock().frame_bytes -= self.bytes;
    }
}

/// One client's share of the budget for messages. Dropping it releases the share.
pub(super) struct MessageCharge {
    pub(super) memory: Arc<ClientMemory>,
    bytes: usize,
}

impl MessageCharge {
    pub(super) fn new(memory: Arc<ClientMemory>) -> Self {
        Self { memory, bytes: 0 }
    }

    #[inline]
    pub(super) fn set(&mut self, bytes: usize) {
        let bytes = bytes / ALLOWANCE_BYTES * ALLOWANCE_BYTES;
        if bytes != self.bytes {
            // If the charge shrinks, the difference wraps around, and the sum wraps back.
            self.memory.message_bytes.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            self.bytes = bytes;
        }
    }

    /// Charges a message of `bytes` to a client that holds `held` already. Returns false if there is no room for it.
    #[inline]
    pub(super) fn add(&mut self, held: usize, bytes: usize) -> bool {
        if held + bytes <= ALLOWANCE_BYTES {
            return true;
        }
        self.set(held);
        let free = self.memory.free_bytes();
        let fits =
            bytes.min(self.memory.message_bytes_max) <= free && (held < free || bytes <= SMALL_BYTES_MAX);
        if fits {
            self.set(held + bytes);
        }
        fits
    }
}

impl Drop for MessageCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
