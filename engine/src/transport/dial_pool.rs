//! [`DialPool`]: the small thread pool that dials all of a node's peers, with exponential backoff.
//!
//! An attempt to reach a hung node takes seconds. To keep such a node from occupying every thread, a peer gets only
//! one attempt at a time until it has answered, and peers take turns. One thread stays alive while any core has a
//! [`Dialer`], so reconnecting never depends on being able to start a thread.

use super::dialer::{DialError, DialSetup, FailureLog};
use super::{RejectionCode, STACK_BYTES};
use crate::mailbox::{Control, PeerSocket};
use floe_os::clock;
use floe_shard::{NodeId, may_share_shards};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

const THREADS_MAX: usize = 8;
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The delay between attempts of a node that is excluded until it is restarted with a different data directory. It
/// keeps trying so that its peers keep logging the reason.
const BACKOFF_EXCLUDED: Duration = Duration::from_secs(30);
/// The backoff is reset after a connection has lasted this long.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// The outgoing connections that a node has to establish, and the threads that dial them.
#[derive(Default)]
pub struct DialPool {
    state: Mutex<PoolState>,
    changed: Condvar,
}

/// Keeps one core connected to the cores that it needs on one peer, until this is dropped.
pub struct Dialer {
    pool: Arc<DialPool>,
    peer: NodeId,
    number: u64,
}

#[derive(Default)]
struct PoolState {
    peers: BTreeMap<NodeId, Peer>,
    dialers: u64,
    threads: usize,
    /// The number of threads that are not making an attempt.
    idle_threads: usize,
}

#[derive(Default)]
struct Peer {
    /// The connections wanted to this peer, keyed by the dialer's number and the peer's core.
    targets: BTreeMap<TargetId, Target>,
    /// The time of the next attempt for each target that is neither connected nor being dialed.
    due: BTreeMap<TargetId, Instant>,
    in_flight: usize,
    has_answered: bool,
    tried_at: Option<Instant>,
    failure_log: FailureLog,
}

type TargetId = (u64, u16);

struct Target {
    setup: Arc<DialSetup>,
    backoff: Duration,
    connected_at: Option<Instant>,
}

impl DialPool {
    /// Starts connecting a core to a peer.
    ///
    /// # Errors
    /// Fails if the pool's first thread cannot be started.
    pub fn dial(self: &Arc<Self>, setup: DialSetup) -> io::Result<Dialer> {
        let mut state = self.state.lock();
        if state.threads == 0 {
            self.add_thread(&mut state)?;
        }
        state.dialers += 1;
        let peer = setup.peer;
        let number = state.dialers;
        state.peers.entry(peer).or_default().want((number, setup.core), &Arc::new(setup));
        self.changed.notify_all();
        Ok(Dialer { pool: Arc::clone(self), peer, number })
    }

    fn add_thread(self: &Arc<Self>, state: &mut PoolState) -> io::Result<()> {
        let pool = Arc::clone(self);
        std::thread::Builder::new()
            .name("floe-dial".into())
            .stack_size(STACK_BYTES)
            .spawn(move || pool.serve())?;
        state.threads += 1;
        state.idle_threads += 1;
        Ok(())
    }

    fn serve(self: Arc<Self>) {
        let mut state = self.state.lock();
        loop {
            let now = Instant::now();
            // Among the attempts that are due, prefer peers that have answered, and then the one tried least
            // recently.
            let next = state.peers.iter().filter_map(|(node, peer)| {
                let (id, due) = peer.next()?;
                Some((due.max(now), !peer.has_answered, peer.tried_at, *node, id))
            });
            match next.min() {
                Some((due, .., node, id)) if due == now => self.attempt(node, id, &mut state),
                // Exit if another thread is free or nothing is left to dial.
                _ if state.idle_threads > 1 || state.peers.values().all(|peer| peer.targets.is_empty()) => {
                    break;
                }
                Some((due, ..)) => _ = self.changed.wait_until(&mut state, due),
                None => self.changed.wait(&mut state),
            }
        }
        state.threads -= 1;
        state.idle_threads -= 1;
    }

    fn attempt(self: &Arc<Self>, node: NodeId, id: TargetId, state: &mut MutexGuard<'_, PoolState>) {
        let setup = state.peers.entry(node).or_default().begin(id);
        state.idle_threads -= 1;
        if state.idle_threads == 0 && state.threads < THREADS_MAX {
            // If this fails, the other attempts merely wait longer.
            _ = self.add_thread(state);
        }
        let result = MutexGuard::unlocked(state, || setup.connect(id.1));
        state.idle_threads += 1;
        debug_assert!(
            state.idle_threads <= state.threads,
            "{} of {} threads are idle",
            state.idle_threads,
            state.threads
        );
        state.peers.entry(node).or_default().end(id, &setup, result);
        self.changed.notify_all();
    }
}

impl Peer {
    fn next(&self) -> Option<(TargetId, Instant)> {
        if !self.has_answered && self.in_flight > 0 {
            return None;
        }
        self.due.iter().map(|(id, at)| (*id, *at)).min_by_key(|(_, at)| *at)
    }

    fn want(&mut self, id: TargetId, setup: &Arc<DialSetup>) {
        self.targets.entry(id).or_insert_with(|| {
            self.due.insert(id, Instant::now());
            Target { setup: Arc::clone(setup), backoff: BACKOFF_MIN, connected_at: None }
        });
    }

    fn begin(&mut self, id: TargetId) -> Arc<DialSetup> {
        debug_assert!(
            self.has_answered || self.in_flight == 0,
            "a silent peer already has {} attempts",
            self.in_flight
        );
        self.due.remove(&id);
        self.in_flight += 1;
        self.tried_at = Some(Instant::now());
        Arc::clone(&self.targets[&id].setup)
    }

    fn end(
        &mut self,
        id @ (number, core): TargetId,
        setup: &Arc<DialSetup>,
        result: Result<PeerSocket, DialError>,
    ) {
        self.in_flight -= 1;
        self.has_answered = !matches!(result, Err(DialError::Io(..)));
        let Some(target) = self.targets.get_mut(&id) else { return };
        match result {
            Ok(connection @ PeerSocket { cores, .. }) => {
                let is_needed = |other| may_share_shards((setup.core, setup.own.cores), (other, cores));
                if is_needed(core) {
                    target.connected_at = Some(Instant::now());
                    setup.mailbox.control(Control::Accepted(connection));
                } else {
                    self.targets.remove(&id);
                }
                self.failure_log = FailureLog::default();
                // The response reveals how many cores the peer has, and therefore which other connections are needed.
                for other in 0..cores {
                    if is_needed(other) {
                        self.want((number, other), setup);
                    }
                }
            }
            // The peer has fewer cores. Dial core 0, which always exists, to learn how many.
            Err(DialError::Refused(RejectionCode::NoSuchCore, _)) if core != 0 => {
                self.targets.remove(&id);
                self.want((number, 0), setup);
            }
            Err(error) => {
                if let Some(reason) = self.failure_log.add(&error, Instant::now()) {
                    let DialSetup { peer, address, core, .. } = &**setup;
                    tracing::warn!(peer = peer.0, address, core, reason, "no connection; will retry");
                }
                self.due.insert(id, target.next_try());
            }
        }
    }
}

impl Target {
    /// Returns the time of the next attempt, after a random 50 to 100 % of the backoff, and doubles the backoff.
    fn next_try(&mut self) -> Instant {
        if self.connected_at.take().is_some_and(|at| at.elapsed() >= STABLE_AFTER) {
            self.backoff = BACKOFF_MIN;
        }
        let backoff = if self.setup.stores.is_older_copy() { BACKOFF_EXCLUDED } else { self.backoff };
        self.backoff = (2 * backoff).min(BACKOFF_MAX);
        Instant::now() + backoff * (500 + (clock::random() % 500) as u32) / 1000
    }
}

impl Dialer {
    /// Starts a dialer with its own pool.
    ///
    /// # Errors
    /// The same as for [`DialPool::dial`].
    pub fn start(setup: DialSetup) -> io::Result<Self> {
        Arc::<DialPool>::default().dial(setup)
    }

    /// Reports that the connection to this core of the peer was lost, and schedules a new attempt.
    pub fn lost(&self, core: u16) {
        self.change(|peer| {
            let id = (self.number, core);
            if let Some(target) = peer.targets.get_mut(&id).filter(|target| target.connected_at.is_some()) {
                peer.due.insert(id, target.next_try());
                peer.has_answered = false;
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut Peer)) {
        change(self.pool.state.lock().peers.entry(self.peer).or_default());
        self.pool.changed.notify_all();
    }
}

impl Drop for Dialer {
    fn drop(&mut self) {
        self.change(|peer| {
            peer.targets.retain(|(number, _), _| *number != self.number);
            peer.due.retain(|(number, _), _| *number != self.number);
        });
    }
}
