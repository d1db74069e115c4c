//! The simulated network between cores of different nodes.
//!
//! Connections behave like TCP: frames arrive in order and without loss for as long as a connection lasts. A lost
//! frame breaks the connection, and the two ends notice that at different times. The one exception to the order is
//! that urgent frames, such as heartbeats and votes, may overtake ordinary ones, as they do in the real transport.
//!
//! A blocked direction (a one-way partition) holds frames back. If it opens soon enough, they all arrive late.
//! Otherwise the connection is cut. With *chaos*, the Raft messages in a frame may also be dropped silently, or be
//! duplicated and arrive out of order. TCP never does that, but Raft must tolerate it.
//!
//! Two cores connect if they can share a shard. One must first find the other's address (`addresses.rs`), and the
//! handshake must succeed (`hellos.rs`).
//!
//! `Network` has no access to the event queue. It collects its output in `scheduled` and `deliveries`, which
//! `World::pump_network` drains.

use crate::world::clock::{MS, US};
use bytes::Bytes;
use floe_checker::random::Random;
use floe_core::protocol::codec;
use floe_core::protocol::codec::Batch;
use floe_core::protocol::codec::FrameKind;
use floe_core::seam::OutFrame;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, NodeId, PeerBatch, PeerMessage};
use rkyv::util::AlignedVec;
use std::collections::BTreeMap;

/// The network's behavior. Faults change it during a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkProfile {
    /// The typical latency of a frame. The distribution has a long tail.
    pub latency_ns: Nanos,
    /// Extra latency for all frames.
    pub delay_ns: Nanos,
    /// Extra latency for frames that are not urgent, as if they were queued behind a large frame.
    pub ordinary_delay_ns: Nanos,
    /// The transmission time of one byte, per connection and direction. For example, 80 means 100 Mbit/s.
    pub byte_ns: Nanos,
    /// How many frames per million break their connection.
    pub loss_ppm: u64,
    /// How many frames per million lose their Raft messages. The same share has them delivered twice.
    pub chaos_ppm: u64,
}

impl Default for NetworkProfile {
    fn default() -> Self {
        Self {
            latency_ns: 100 * US,
            delay_ns: 0,
            ordinary_delay_ns: 0,
            byte_ns: 1,
            loss_ppm: 0,
            chaos_ppm: 0,
        }
    }
}

/// The most bytes that an urgent frame waits for: one piece of a large frame, plus what the kernel has buffered.
const URGENT_WAIT_BYTES_MAX: u64 = (codec::PIECE_BYTES + (128 << 10)) as u64;

/// Two cores of different nodes, the smaller address first.
type Pair = [CoreAddr; 2];

/// A frame's kind and body.
type Frame = (FrameKind, Bytes);

/// An internal event of the network. The `u64` is the connection's generation, and the `usize` is a side of the
/// pair.
#[derive(Debug)]
pub enum NetEvent {
    /// Tries to connect a pair.
    Connect(Pair),
    /// One side learns of a new connection.
    Up(Pair, u64, usize),
    /// One side learns that a connection is gone.
    Down(Pair, u64, usize),
    /// Cuts a connection if a direction is still blocked.
    KeepAlive(Pair, u64),
    /// A frame's body arrives at one side.
    Arrive(Pair, u64, usize, Frame),
}

/// An input that the network delivers to a core.
#[derive(Debug)]
pub enum Delivery {
    /// A connection is up.
    Up {
        /// The core that is notified.
        to: CoreAddr,
        /// The other end.
        peer: CoreAddr,
        /// The number of cores on the peer's node.
        cores: u16,
    },
    /// A connection is gone.
    Down {
        /// The core that is notified.
        to: CoreAddr,
        /// The other end.
        peer: CoreAddr,
    },
    /// A frame's body.
    Frame {
        /// The receiver.
        to: CoreAddr,
        /// The sender.
        from: CoreAddr,
        /// The frame's kind and its aligned body.
        body: Frame,
    },
}

/// The state between one pair of cores. Arrays are indexed by the side of the pair.
#[derive(Debug, Default)]
struct Link {
    /// Counts the connections between the pair, so that events of an earlier one can be ignored.
    generation: u64,
    connected: bool,
    /// The generation that each side believes to be up.
    known: [Option<u64>; 2],
    /// The latest scheduled arrival, by receiving side and by urgency. Later frames arrive no earlier, which keeps
    /// the order.
    arrived_at: [[Nanos; 2]; 2],
    /// When the frames that were sent towards each side will have been transmitted.
    busy_until: [Nanos; 2],
    /// The frames that a block holds back from each side, and whether they are urgent.
    held: [Vec<(Frame, bool)>; 2],
    /// Whether frames towards each side are dropped without either end noticing.
    stuck: [bool; 2],
}

/// The network of a cluster.
#[derive(Debug)]
pub struct Network {
    random: Random,
    /// The current behavior.
    pub profile: NetworkProfile,
    /// The running nodes and their core counts.
    nodes: BTreeMap<NodeId, u16>,
    links: BTreeMap<Pair, Link>,
    /// How many faults block each direction, as `(from, to)`.
    blocked: BTreeMap<(NodeId, NodeId), u32>,
    /// Extra latency for frames that are not urgent, by direction, as `(from, to)`.
    pub slow_links: BTreeMap<(NodeId, NodeId), Nanos>,
    /// Extra latency for all frames between two nodes. The lower node id comes first.
    pub distances: BTreeMap<[NodeId; 2], Nanos>,
    /// How often `open_all` has been called.
    pub open_all_count: u64,
    /// Events for the cluster's queue, each with its time.
    pub scheduled: Vec<(Nanos, NetEvent)>,
    /// Inputs to deliver to cores now, in order.
    pub deliveries: Vec<Delivery>,
    /// What cores have sent since this was last reset.
    pub sent: SentStats,
}

/// Statistics of sent frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SentStats {
    /// The number of frames.
    pub frames: u64,
    /// The largest one's length, in bytes.
    pub bytes_max: usize,
}

impl Network {
    /// A network without nodes.
    pub fn new(random: Random, profile: NetworkProfile) -> Self {
        Self {
            random,
            profile,
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            blocked: BTreeMap::new(),
            slow_links: BTreeMap::new(),
            distances: BTreeMap::new(),
            open_all_count: 0,
            scheduled: Vec::new(),
            deliveries: Vec::new(),
            sent: SentStats::default(),
        }
    }

    pub(crate) fn draw_distances(&mut self, nodes: &[NodeId], ns_max: Nanos) {
        if ns_max == 0 {
            return;
        }
        for (at, &one) in nodes.iter().enumerate() {
            self.distances
                .extend(nodes[at + 1..].iter().map(|&other| ([one, other], self.random.below(ns_max))));
        }
    }

    /// Registers a node's new process, and schedules its connections to the other nodes.
    pub fn node_up(&mut self, now: Nanos, node: NodeId, cores: u16) {
        // The new process resets any connection that a peer still has to the old one.
        self.notify_peers(now, node, 20 * MS);
        self.nodes.insert(node, cores);
        for (&other, &other_cores) in self.nodes.iter().filter(|(other, _)| **other != node) {
            for pair in pairs((node, cores), (other, other_cores)) {
                self.scheduled.push((now + self.random.between(MS, 20 * MS), NetEvent::Connect(pair)));
            }
        }
    }

    /// A node's process is gone; its peers notice within about `notice_ns`.
    pub fn node_down(&mut self, now: Nanos, node: NodeId, notice_ns: Nanos) {
        self.nodes.remove(&node);
        for (pair, link) in self.links.iter_mut().filter(|(pair, _)| side_of(pair, node).is_some()) {
            let gone = side_of(pair, node).expect("the node is in the pair");
            link.connected = false;
            link.known[gone] = None;
            link.held = Default::default();
        }
        self.notify_peers(now, node, notice_ns);
    }

    /// Blocks or unblocks a direction. Blocks are counted, so it opens only when every fault has unblocked it.
    pub fn block(&mut self, now: Nanos, from: NodeId, to: NodeId, blocks: bool) {
        let count = self.blocked.entry((from, to)).or_default();
        *count = if blocks { *count + 1 } else { count.saturating_sub(1) };
        let open = *count == 0;
        let affected = |pair: &Pair| {
            pair[0].node.min(pair[1].node) == from.min(to)
                && side_of(pair, from).is_some()
                && side_of(pair, to).is_some()
        };
        let affected: Vec<Pair> = self.links.keys().filter(|pair| affected(pair)).copied().collect();
        for pair in affected {
            let side = side_of(&pair, to).expect("the node is in the pair");
            let link = self.links.get_mut(&pair).expect("the link exists");
            let generation = link.generation;
            if open {
                for (body, is_urgent) in std::mem::take(&mut link.held[side]) {
                    self.schedule(now, pair, side, body, is_urgent);
                }
            } else if link.connected {
                let timeout_ns = self.random.between(200 * MS, 3_000 * MS);
                self.scheduled.push((now + timeout_ns, NetEvent::KeepAlive(pair, generation)));
            }
        }
    }

    /// Returns the number of connections that have been established so far.
    pub fn connections_made(&self) -> u64 {
        self.links.values().map(|link| link.generation).sum()
    }

    /// Makes the current connections from one node to another silently drop everything in that direction, until
    /// they are replaced.
    pub fn blackhole(&mut self, from: NodeId, to: NodeId) {
        for (pair, link) in &mut self.links {
            if let (Some(_), Some(side)) = (side_of(pair, from), side_of(pair, to)) {
                link.stuck[side] = true;
            }
        }
    }

    /// Opens every direction.
    pub fn open_all(&mut self, now: Nanos) {
        self.open_all_count += 1;
        for (from, to) in self.blocked.keys().copied().collect::<Vec<_>>() {
            self.blocked.insert((from, to), 1);
            self.block(now, from, to, false);
        }
    }

    /// Cuts the connections of a node, or of one pair of nodes.
    pub fn cut(&mut self, now: Nanos, node: NodeId, other: Option<NodeId>) {
        let affected = |pair: &Pair| {
            side_of(pair, node).is_some() && other.is_none_or(|other| side_of(pair, other).is_some())
        };
        for pair in self.links.keys().filter(|pair| affected(pair)).copied().collect::<Vec<_>>() {
            self.cut_pair(now, pair);
        }
    }

    /// Cuts the connection of two cores.
    pub fn disconnect(&mut self, now: Nanos, one: CoreAddr, other: CoreAddr) {
        self.cut_pair(now, pair_of(one, other));
    }

    /// Sends a frame, or drops it if there is no connection. An urgent frame may overtake ordinary ones.
    pub fn send(&mut self, now: Nanos, from: CoreAddr, to: CoreAddr, frame: &OutFrame, is_urgent: bool) {
        let pair = pair_of(from, to);
        let Some(link) = self.links.get_mut(&pair) else { return };
        let side = usize::from(pair[1] == to);
        if !link.connected || link.stuck[side] || link.known[1 - side] != Some(link.generation) {
            return;
        }

        self.sent.frames += 1;
        self.sent.bytes_max = self.sent.bytes_max.max(frame.len());
        let body = receive_any(frame);
        if self.random.chance_ppm(self.profile.loss_ppm) {
            return self.cut_pair(now, pair);
        }

        let body = self.apply_chaos(now, pair, side, body);
        let link = self.links.get_mut(&pair).expect("the link exists");
        if self.blocked.get(&(from.node, to.node)).is_some_and(|count| *count > 0) {
            link.held[side].push((body, is_urgent));
        } else {
            self.schedule(now, pair, side, body, is_urgent);
        }
    }

    /// Handles a scheduled event.
    pub fn handle(&mut self, now: Nanos, event: NetEvent) {
        match event {
            NetEvent::Connect(pair) => self.connect(now, pair),
            NetEvent::KeepAlive(pair, generation) => {
                let link = &self.links[&pair];
                if link.generation == generation && link.connected && self.is_blocked(&pair) {
                    self.cut_pair(now, pair);
                }
            }
            NetEvent::Up(pair, generation, side) => self.on_up(pair, generation, side),
            NetEvent::Down(pair, generation, side) => {
                let link = self.links.get_mut(&pair).expect("links are never removed");
                if link.known[side] == Some(generation) {
                    link.known[side] = None;
                    self.deliveries.push(Delivery::Down { to: pair[side], peer: pair[1 - side] });
                }
            }
            NetEvent::Arrive(pair, generation, side, body) => {
                if self.links[&pair].known[side] == Some(generation) {
                    let to = pair[side];
                    let from = pair[1 - side];
                    self.deliveries.push(Delivery::Frame { to, from, body });
                }
            }
        }
    }

    /// Whether both sides of every pair that should be connected know their connection to be up. Nodes for which
    /// `apart` returns true are exempt.
    pub fn is_fully_connected(&self, apart: impl Fn(NodeId, NodeId) -> bool) -> bool {
        let nodes: Vec<(NodeId, u16)> = self.nodes.iter().map(|(node, cores)| (*node, *cores)).collect();
        let is_up = |pair: &Pair| {
            self.links.get(pair).is_some_and(|link| {
                link.connected && link.known.iter().all(|known| *known == Some(link.generation))
            })
        };
        nodes.iter().enumerate().all(|(at, &one)| {
            nodes[at + 1..].iter().all(|&other| pairs(one, other).iter().all(is_up) || apart(one.0, other.0))
        })
    }

    fn is_blocked(&self, [one, other]: &Pair) -> bool {
        !self.can_reach(one.node, other.node)
    }

    /// Whether both directions between two nodes are open.
    pub fn can_reach(&self, one: NodeId, other: NodeId) -> bool {
        let blocked =
            |from: NodeId, to: NodeId| self.blocked.get(&(from, to)).is_some_and(|count| *count > 0);
        !blocked(one, other) && !blocked(other, one)
    }

    /// Whether a pair should be connected, is not yet, and is not partitioned.
    pub fn can_connect(&self, pair: &Pair) -> bool {
        self.is_wanted(pair) && !self.is_blocked(pair)
    }

    /// Whether a pair should be connected and isn't.
    fn is_wanted(&self, pair: &Pair) -> bool {
        let ends = pair.map(|end| self.nodes.get(&end.node).map(|cores| (end.node, *cores)));
        let [Some(one), Some(other)] = ends else { return false };
        pairs(one, other).contains(pair) && !self.links.get(pair).is_some_and(|link| link.connected)
    }

    /// Schedules another attempt to connect a pair.
    pub fn connect_later(&mut self, now: Nanos, pair: Pair) {
        let again = now + self.random.between(20 * MS, 100 * MS);
        self.scheduled.push((again, NetEvent::Connect(pair)));
    }

    fn connect(&mut self, now: Nanos, pair: Pair) {
        if !self.is_wanted(&pair) {
            return;
        }
        if self.is_blocked(&pair) {
            return self.connect_later(now, pair);
        }
        let up_at = [0, 1].map(|_| now + self.profile.delay_ns + self.random.skewed(MS));
        let link = self.links.entry(pair).or_default();
        link.generation += 1;
        link.connected = true;
        link.stuck = [false; 2];
        link.arrived_at = up_at.map(|at| [at; 2]);
        link.busy_until = up_at;
        for (side, at) in up_at.into_iter().enumerate() {
            self.scheduled.push((at, NetEvent::Up(pair, link.generation, side)));
        }
    }

    fn on_up(&mut self, pair: Pair, generation: u64, side: usize) {
        let link = self.links.get_mut(&pair).expect("links are never removed");
        let cores = self.nodes.get(&pair[1 - side].node);
        let Some(&cores) = cores else { return };
        if !link.connected || link.generation != generation {
            return;
        }
        let to = pair[side];
        let peer = pair[1 - side];
        // A side that has not yet noticed the end of the previous connection learns of that first.
        if link.known[side].replace(generation).is_some() {
            self.deliveries.push(Delivery::Down { to, peer });
        }
        self.deliveries.push(Delivery::Up { to, peer, cores });
    }

    fn cut_pair(&mut self, now: Nanos, pair: Pair) {
        let Some(link) = self.links.get_mut(&pair).filter(|link| link.connected) else { return };
        link.connected = false;
        link.held = Default::default();
        let quick = self.random.percent(70);
        for (side, known) in link.known.into_iter().enumerate() {
            let within = if quick { 2 * MS } else { 500 * MS };
            if let Some(generation) = known {
                let at = now + self.random.between(0, within);
                self.scheduled.push((at, NetEvent::Down(pair, generation, side)));
            }
        }
        self.scheduled.push((now + self.random.between(MS, 100 * MS), NetEvent::Connect(pair)));
    }

    /// Notifies, within the given time, every peer that still believes in a dead connection to `node`.
    fn notify_peers(&mut self, now: Nanos, node: NodeId, within: Nanos) {
        for (pair, link) in &self.links {
            if link.connected {
                continue;
            }
            let Some(gone) = side_of(pair, node) else { continue };
            if let Some(generation) = link.known[1 - gone] {
                let at = now + self.random.between(0, within);
                self.scheduled.push((at, NetEvent::Down(*pair, generation, 1 - gone)));
            }
        }
    }

    /// Schedules the arrival of a frame at one side of a pair.
    fn schedule(&mut self, now: Nanos, pair: Pair, side: usize, body: Frame, is_urgent: bool) {
        let NetworkProfile { latency_ns: usual, delay_ns, byte_ns, .. } = self.profile;
        let slow_ns = self.slow_links.get(&(pair[1 - side].node, pair[side].node)).unwrap_or(&0);
        let delay_ns = delay_ns + if is_urgent { 0 } else { self.profile.ordinary_delay_ns + slow_ns };
        let latency = self.distances.get(&pair.map(|end| end.node)).unwrap_or(&0)
            + delay_ns
            + usual / 2
            + self.random.skewed(usual);

        let link = self.links.get_mut(&pair).expect("frames travel on links");
        // Model the bandwidth: a frame waits for those ahead of it, but an urgent one skips most of that queue.
        let queued = link.busy_until[side].saturating_sub(now);
        let ahead = if is_urgent { queued.min(URGENT_WAIT_BYTES_MAX * byte_ns) } else { queued };
        let transmit_ns = body.1.len() as u64 * byte_ns;
        link.busy_until[side] = now + queued + transmit_ns;
        let arrived_at = &mut link.arrived_at[side][usize::from(is_urgent)];
        *arrived_at = (now + ahead + transmit_ns + latency).max(*arrived_at);
        self.scheduled.push((*arrived_at, NetEvent::Arrive(pair, link.generation, side, body)));
    }

    /// Randomly drops or duplicates the Raft or support messages in a frame. Returns the frame to deliver.
    fn apply_chaos(&mut self, now: Nanos, pair: Pair, side: usize, body: Frame) -> Frame {
        if self.profile.chaos_ppm == 0 {
            return body;
        }
        let lose = self.random.chance_ppm(self.profile.chaos_ppm);
        let repeat = self.random.chance_ppm(self.profile.chaos_ppm);
        if !lose && !repeat {
            return body;
        }

        // Split the frame into the part that may be duplicated, and the part that survives a loss.
        let (duplicate, rest) = match body.0 {
            FrameKind::Control => return body,
            FrameKind::Support => (Some(body.clone()), Batch::default()),
            _ => {
                let Batch { replicas: whole, envelopes } =
                    codec::decode(body.1.clone()).expect("a core sends valid frames");
                let is_raft = |message: &PeerMessage| matches!(message, PeerMessage::Raft { .. });
                let (raft, rest): (Vec<_>, Vec<_>) = whole.messages.into_iter().partition(is_raft);
                let raft = PeerBatch { beat: whole.beat, beat_response: whole.beat_response, messages: raft };
                let duplicate = (!raft.is_empty()).then(|| receive_any(&codec::encode(&raft)));
                (
                    duplicate,
                    Batch { replicas: PeerBatch { messages: rest, ..PeerBatch::default() }, envelopes },
                )
            }
        };

        if repeat && let Some(duplicate) = duplicate {
            let at = now + self.random.between(0, 100 * MS);
            self.scheduled.push((at, NetEvent::Arrive(pair, self.links[&pair].generation, side, duplicate)));
        }
        if lose { receive_any(&codec::encode_batch(&rest)) } else { body }
    }
}

/// Returns a frame's body as a receiver gets it: verified, and in an aligned buffer.
pub fn receive(frame: &OutFrame) -> Bytes {
    receive_any(frame).1
}

/// Like [`receive`], but also returns the frame's kind.
pub fn receive_any(frame: &OutFrame) -> Frame {
    let mut header = [0; codec::HEADER_LEN];
    let mut filled = 0;
    let mut body = AlignedVec::<16>::with_capacity(frame.len());
    for part in &frame.parts {
        let (head, rest) = part.split_at(part.len().min(codec::HEADER_LEN - filled));
        header[filled..filled + head.len()].copy_from_slice(head);
        filled += head.len();
        body.extend_from_slice(rest);
    }
    let head = codec::parse_header(&header).expect("a core sends valid headers");
    codec::check_body(&head, &body).expect("a core sends whole bodies");
    (head.kind(), Bytes::from_owner(body))
}

fn pair_of(one: CoreAddr, other: CoreAddr) -> Pair {
    if one < other { [one, other] } else { [other, one] }
}

fn side_of(pair: &Pair, node: NodeId) -> Option<usize> {
    pair.iter().position(|end| end.node == node)
}

/// Returns the pairs of cores that connect between two nodes.
fn pairs((one, cores): (NodeId, u16), (other, other_cores): (NodeId, u16)) -> Vec<Pair> {
    let all = (0..cores).flat_map(|core| (0..other_cores).map(move |other_core| (core, other_core)));
    all.filter(|&(core, other_core)| floe_shard::may_share_shards((core, cores), (other_core, other_cores)))
        .map(|(core, other_core)| {
            pair_of(CoreAddr { node: one, core }, CoreAddr { node: other, core: other_core })
        })
        .collect()
}
