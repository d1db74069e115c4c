//! [`CoreHost`]: the part of a core that all real drivers share. It owns the worker and handles all of its inputs
//! and effects except files and sockets.
//!
//! One iteration of a driver's loop has these steps:
//!
//! 1. Append completed I/O to `inputs`.
//! 2. Call [`CoreHost::collect`], which drains the mailbox and applies admission control.
//! 3. Call [`CoreHost::turn`], which steps the worker.
//! 4. Send the frames in `effects.sends` and start the calls in `effects.disk`.
//! 5. Call [`CoreHost::execute_effects`], which delivers responses, events and messages to other cores.
//! 6. Unless [`CoreHost::has_pending_work`] is true, call [`CoreHost::end_turn`] and sleep.

use super::background::Background;
use super::requests::{RequestGroup, Requests};
use super::{CoreSetup, Hosted};
use crate::mailbox::admission::{Arrival, WriteAdmission};
use crate::mailbox::{Control, Mailbox, PeerSocket, Post, Posting, TaskRunner, core_stopped};
use crate::session::client_poller::PollerLoan;
use crate::tls::Keyring;
use crate::transport::{DialPool, DialSetup, Dialer, HelloIdentity, PeerStores};
use floe_core::metrics::CoreMetrics;
use floe_core::op::{Op, Response};
use floe_core::seam::{Effects, Event, Input};
use floe_core::tuning::CoreTuning;
use floe_os::clock;
use floe_os::throttled;
use floe_raft::Nanos;
use floe_shard::request::{BusyReason, Rejection};
use floe_shard::{CoreAddr, LeaderRequest, NodeId, ShardStatus};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

/// The maximum number of replicas whose status is collected in one turn.
const STATUSES_MAX: usize = 512;

/// The collected inputs that the driver itself has to handle.
#[derive(Default)]
pub(super) struct Collected {
    /// New peer connections whose hellos have been exchanged.
    pub(super) accepted: Vec<PeerSocket>,
    /// A poller for remote clients. If the driver does not take it, it gets its own thread.
    pub(super) clients: Option<PollerLoan>,
    /// Whether all peer connections must be closed.
    pub(super) disconnects_all: bool,
}

/// A core's worker, together with its mailbox, its waiting callers and admission control.
pub(super) struct CoreHost {
    // This is the first field so that it is dropped first, which answers the waiting callers.
    requests: Requests,
    /// Runs the worker's background tasks. Until it is set, they stay in `effects`.
    task_runner: Option<TaskRunner>,
    admission: WriteAdmission,
    /// A reusable buffer that is empty between turns.
    postings: Vec<Posting>,
    worker: Box<dyn Hosted>,
    /// Pending status requests, each with the part of its response that has been collected.
    status_requests: VecDeque<(Sender<Vec<ShardStatus>>, Vec<ShardStatus>)>,
    pub(super) inputs: Vec<Input>,
    pub(super) effects: Effects,
    me: CoreAddr,
    pub(super) mailbox: Arc<Mailbox>,
    siblings: Vec<Arc<Mailbox>>,
    events: Sender<(u16, Event)>,
    pub(super) background: Background,
    /// Empty until the node has booted.
    dialers: BTreeMap<NodeId, Dialer>,
    dial_pool: Arc<DialPool>,
    peers: Vec<(NodeId, String)>,
    identity: Arc<OnceLock<HelloIdentity>>,
    stores: Arc<PeerStores>,
    keyring: Option<Arc<Keyring>>,
    metrics: Arc<CoreMetrics>,
    /// When the current turn began.
    turn_began: Option<Nanos>,
    /// Whether the worker has reported that it has stopped.
    pub(super) stopped: bool,
}

impl CoreHost {
    /// Creates the worker. The driver must then carry out its initial effects.
    pub(super) fn new(setup: CoreSetup, background: Background) -> Self {
        let mut effects = Effects::default();
        let worker = (setup.worker)(&mut effects, clock::now());
        Self {
            requests: Requests::new(setup.requests_max),
            task_runner: None,
            admission: WriteAdmission::new(&CoreTuning::default()),
            postings: Vec::new(),
            worker,
            status_requests: VecDeque::new(),
            inputs: Vec::new(),
            effects,
            me: setup.me,
            mailbox: setup.mailbox,
            siblings: setup.siblings,
            events: setup.events,
            background,
            dialers: BTreeMap::new(),
            dial_pool: setup.dial_pool,
            peers: setup.peers,
            identity: setup.identity,
            stores: setup.stores,
            keyring: setup.keyring,
            metrics: setup.metrics,
            turn_began: None,
            stopped: false,
        }
    }

    /// Turns completed file calls, control messages and the requests that admission allows into inputs for the
    /// worker.
    pub(super) fn collect(&mut self) -> Collected {
        let mut collected = Collected::default();
        while let Some(done) = self.background.take_done() {
            self.inputs.push(Input::Disk { op: done.op, result: done.result });
        }

        while let Some(control) = self.mailbox.take_control() {
            match control {
                Control::Post(post) => {
                    if let Op::Leader(_, request) = &post.request
                        && let LeaderRequest::Cleanup(_) = **request
                    {
                        self.admission.on_cleanup(clock::now());
                    }
                    self.admit_one(post, None);
                }
                Control::RunTasks(runner) => self.task_runner = Some(runner),
                Control::Core { from, message } => self.inputs.push(Input::Core { from, message }),
                // This connection may have been accepted before the node learned that it runs on a stale copy of
                // its data directory and must not talk to its peers.
                Control::Accepted(_) if self.stores.is_older_copy() => {}
                Control::Accepted(connection) => collected.accepted.push(connection),
                Control::Serve(client_poller) => collected.clients = Some(client_poller),
                Control::LeavePeers => collected.disconnects_all = true,
                Control::Connect => self.start_dialers(),
                Control::Peers(peers) => {
                    let changed = self.peers.iter().filter(|known| !peers.contains(known));
                    for (peer, _) in changed {
                        drop(self.dialers.remove(peer));
                    }
                    self.peers = peers;
                    self.start_dialers();
                }
                Control::Status(response) => self.status_requests.push_back((response, Vec::new())),
                Control::Tune(tuning) => {
                    self.admission.tune(&tuning);
                    self.mailbox.large_reads.limit(tuning.memory.large_read_bytes);
                    self.inputs.push(Input::Tune(tuning));
                }
                Control::Shutdown => {
                    // Writes that were submitted before the shutdown are still executed.
                    self.take_requests(clock::now(), usize::MAX);
                    self.admission.release_backlog(&mut self.inputs);
                    self.inputs.push(Input::Shutdown);
                }
            }
        }

        self.collect_statuses();
        let now = clock::now();
        let in_flight = self.in_flight();
        let due = self.admission.begin_turn(now, in_flight, &self.mailbox, &self.siblings, &mut self.inputs);
        if let Some(count) = due {
            self.take_requests(now, count);
            self.admission.on_taken(now, self.in_flight());
        }

        collected
    }

    /// Returns the number of requests in flight. Those that wait for a lock are excluded, because they do not load
    /// the core and must not hold back others.
    fn in_flight(&self) -> usize {
        self.requests.len().saturating_sub(self.worker.blocked_requests())
    }

    fn take_requests(&mut self, now: Nanos, count: usize) {
        let mut postings = std::mem::take(&mut self.postings);
        debug_assert!(postings.is_empty(), "{} postings are left from the last turn", postings.len());
        self.mailbox.take(count, &mut postings);
        for posting in postings.drain(..) {
            self.on_posting(now, posting);
        }
        self.postings = postings;
    }

    /// Continues the response to the oldest status request. Each turn adds only a part, so that heartbeats are not
    /// delayed by thousands of replicas.
    fn collect_statuses(&mut self) {
        let Some((response, mut statuses)) = self.status_requests.pop_front() else { return };
        let last = statuses.last().map(|status: &ShardStatus| status.shard);
        // If the core is not running, drop the sender without a response.
        let Some(mut next) = self.worker.statuses_after(last, STATUSES_MAX) else { return };
        let has_more = next.len() == STATUSES_MAX;
        statuses.append(&mut next);
        if has_more {
            self.status_requests.push_front((response, statuses));
        } else {
            // The requester may have stopped waiting.
            let _ = response.send(statuses);
        }
    }

    /// Admits as many of a posting's requests as the limits allow, and rejects the rest as busy.
    fn on_posting(&mut self, now: Nanos, posting: Posting) {
        let offered = posting.count();
        let is_write = posting.is_write();
        let count = self.admission.accept(now, &posting, self.requests.room());
        if count < offered {
            self.metrics.busy.fetch_add((offered - count) as u64, Ordering::Relaxed);
        }
        let Some(posting) = posting.keep(count, &Rejection::Busy(BusyReason::Requests)) else { return };
        let arrival = Some(self.admission.on_accepted(now, if is_write { count } else { 0 }));
        match posting {
            Posting::One(post) => self.admit_one(post, arrival),
            Posting::Writes(writes) => {
                let first = writes.first;
                let park_until = writes.park_until;
                let (recipient, requests) = writes.unpack();
                self.admit(
                    RequestGroup { recipient, first, has_side_effects: true, arrival },
                    park_until,
                    requests,
                );
            }
        }
    }

    fn admit_one(&mut self, Post { request, deadline, park_until, slot }: Post, arrival: Option<Arrival>) {
        let group =
            RequestGroup { recipient: slot, first: 0, has_side_effects: request.has_side_effects(), arrival };
        self.admit(group, park_until, [(request, deadline)].into_iter());
    }

    fn admit(
        &mut self,
        group: RequestGroup,
        park_until: Nanos,
        requests: impl ExactSizeIterator<Item = (Op, Nanos)>,
    ) {
        for (id, (request, deadline)) in self.requests.insert(group, requests.len()).zip(requests) {
            let is_write = matches!(request, Op::Write { .. });
            let bytes = request.size();
            let input = Input::Request { id, deadline, park_until, request };
            if is_write {
                self.admission.pass(input, bytes, &mut self.inputs);
            } else {
                self.inputs.push(input);
            }
        }
    }

    /// Starts a dialer for every peer with a higher id that does not have one yet.
    fn start_dialers(&mut self) {
        let Some(own) = self.identity.get() else {
            tracing::error!("told to connect before the node's identity was set");
            return;
        };
        for (peer, address) in self.peers.iter().filter(|(peer, _)| *peer > self.me.node) {
            if self.dialers.contains_key(peer) {
                continue;
            }
            let dialer = self.dial_pool.dial(DialSetup {
                peer: *peer,
                address: address.clone(),
                core: self.me.core,
                own: own.clone(),
                stores: Arc::clone(&self.stores),
                keyring: self.keyring.clone(),
                mailbox: Arc::clone(&self.mailbox),
            });
            match dialer {
                Ok(dialer) => drop(self.dialers.insert(*peer, dialer)),
                Err(error) => {
                    throttled!(
                        ERROR, "can't start the thread that connects to this peer", peer = peer.0, %error
                    )
                }
            }
        }
    }

    /// Tells the worker that a connection is established.
    pub(super) fn on_connected(&mut self, peer: CoreAddr, cores: u16) {
        let CoreAddr { node: NodeId(node), core } = self.me;
        throttled!(INFO, "connected", node, core, peer = peer.node.0, peer_core = peer.core);
        self.inputs.push(Input::PeerUp { peer, cores });
    }

    /// Tells the worker that a connection was lost, and redials. `dropped` is the number of frames that did not fit
    /// into its send queue.
    pub(super) fn on_disconnected(&mut self, peer: CoreAddr, reason: &str, dropped: u64) {
        let CoreAddr { node: NodeId(node), core } = self.me;
        throttled!(
            INFO,
            "disconnected",
            node,
            core,
            peer = peer.node.0,
            peer_core = peer.core,
            reason,
            dropped
        );
        self.inputs.push(Input::PeerDown { peer });
        self.redial(peer);
    }

    /// Logs that a new connection could not be set up, and redials.
    pub(super) fn on_unusable(&self, peer: CoreAddr, error: &std::io::Error) {
        throttled!(WARN, "a new connection can't be used", peer = peer.node.0, %error);
        self.redial(peer);
    }

    fn redial(&self, peer: CoreAddr) {
        if let Some(dialer) = self.dialers.get(&peer.node) {
            dialer.lost(peer.core);
        }
    }

    /// Steps the worker if it has input, pending work or an expired deadline. Returns whether it did.
    pub(super) fn turn(&mut self) -> bool {
        let now = clock::now();
        self.end_turn(now);
        if self.inputs.is_empty() && !self.worker.has_work() && self.worker.deadline() > now {
            return false;
        }
        self.turn_began = Some(now);
        self.worker.step(now, &mut self.inputs, &mut self.effects);
        self.background.record_writes(&self.effects.disk);
        self.inputs.clear();
        true
    }

    /// Ends the current turn, if there is one, and records its duration.
    pub(super) fn end_turn(&mut self, now: Nanos) {
        if let Some(began) = self.turn_began.take() {
            self.metrics.turn_lengths.record(now.saturating_sub(began));
        }
    }

    /// Tells the worker that frames to these peers were dropped because their send queues were full.
    pub(super) fn on_dropped(&mut self, peers: Vec<CoreAddr>) {
        self.metrics.frames_dropped.fetch_add(peers.len() as u64, Ordering::Relaxed);
        self.inputs.extend(peers.into_iter().map(|peer| Input::FrameDropped { peer }));
    }

    fn adjust_admission(&mut self, now: Nanos) {
        for (id, answer) in &self.effects.answers {
            if let Some(arrival) = self.requests.arrival(*id) {
                self.admission.on_response(now, arrival, answer);
            }
        }
        let refused = self.admission.adjust_shedding(now, &self.mailbox);
        self.metrics.busy.fetch_add(refused + self.mailbox.take_overflowed(), Ordering::Relaxed);
    }

    /// Carries out the effects that need neither a file nor a socket.
    pub(super) fn execute_effects(&mut self) {
        // Adjust the load shedder first, because a caller may send its next write as soon as it gets its response.
        let now = clock::now();
        self.adjust_admission(now);
        for (id, answer) in self.effects.answers.drain(..) {
            self.requests.answer(id, answer);
        }
        for (id, misrouted) in self.effects.misrouted.drain(..) {
            self.requests.reroute(id, misrouted);
        }

        self.admission.pace(now, self.in_flight(), &self.mailbox, &self.siblings);
        if let Some(run) = &self.task_runner {
            for task in self.effects.tasks.drain(..) {
                run(task);
            }
        }

        let from = self.me.core;
        for (core, message) in self.effects.to_cores.drain(..) {
            match self.siblings.get(usize::from(core)) {
                Some(sibling) => sibling.control(Control::Core { from, message }),
                None => tracing::error!(core, "a message to a core that doesn't exist"),
            }
        }

        for event in self.effects.events.drain(..) {
            self.stopped |= matches!(event, Event::Stopped);
            // The receiver may be gone.
            let _ = self.events.send((from, event));
        }
    }

    /// Whether the next turn must start immediately.
    pub(super) fn has_pending_work(&self) -> bool {
        self.stopped
            || !self.inputs.is_empty()
            || !self.status_requests.is_empty()
            || self.mailbox.has_due()
            || self.admission.has_backlog() && self.admission.worker_room(self.in_flight()) > 0
            || self.background.has_done()
            || self.worker.has_work()
    }

    /// Returns when the core needs a turn even without input, or `Nanos::MAX` for never.
    pub(super) fn deadline(&self) -> Nanos {
        self.worker.deadline().min(self.admission.deadline())
    }

    /// Called after the worker has stopped. Stops accepting requests and dialing peers, and rejects the writes in
    /// the backlog, which are guaranteed not to have been applied.
    pub(super) fn close(&mut self) {
        self.mailbox.close();
        self.dialers.clear();
        let mut unstarted = Vec::new();
        self.admission.release_backlog(&mut unstarted);
        for write in unstarted {
            if let Input::Request { id, .. } = write {
                self.requests.answer(id, Response::Rejected(core_stopped()));
            }
        }
    }
}
