//! [`NodeProgress`]: the progress file as the cores and the handshakes of a running node share it.

use super::{PEERS_MAX, ProgressFile, Tick};
use crate::placement::pack;
use bytes::Bytes;
use floe_raft::{Nanos, if_planted};
use floe_shard::NodeId;
use floe_wal::StreamProgress;
use floe_wal::slots::SlotPair;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// A copy becomes an ordinary directory once no core has had an unconfirmed replica for this long. In that time, the
/// leaders of shards that have split off since the copy was taken ask for their replicas.
const CONFIRMED_FOR_NS: Nanos = 2_000_000_000;

/// A running node's progress. It is empty until core 0 has booted.
#[derive(Debug, Default)]
pub struct NodeProgress(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    file: ProgressFile,
    /// Whether a WAL has advanced since the last tick.
    has_advanced: bool,
    /// Whether anything else has changed since the last write.
    is_dirty: bool,
    /// When each core last checked its replicas, and which nodes they were waiting for.
    checks: BTreeMap<u16, (Nanos, BTreeSet<NodeId>)>,
    /// When a core last found an unconfirmed replica.
    unconfirmed_at: Nanos,
}

impl NodeProgress {
    pub(crate) fn open(&self, file: ProgressFile) {
        self.0.lock().file = file;
    }

    /// This node's latest tick, which may not be durable yet.
    pub fn tick(&self) -> Tick {
        self.0.lock().file.tick()
    }

    pub(crate) fn stream(&self, stream: u32) -> StreamProgress {
        self.0.lock().file.stream(stream)
    }

    pub(crate) fn stream_slots(&self, core: u16) -> SlotPair {
        self.0.lock().file.stream_slots(core.into())
    }

    pub(crate) fn node_slots(&self) -> SlotPair {
        self.0.lock().file.node_slots()
    }

    /// Records that a WAL has advanced, so that the next write begins a new tick.
    pub(crate) fn record_advance(&self) {
        self.0.lock().has_advanced = true;
    }

    /// Whether there is something to write besides a new tick.
    pub(crate) fn is_dirty(&self) -> bool {
        self.0.lock().is_dirty
    }

    /// Returns the next value of the node's slots and the tick in it, if anything has changed.
    pub(crate) fn take_changes(&self) -> Option<(Bytes, Tick)> {
        let State { file, has_advanced, is_dirty, .. } = &mut *self.0.lock();
        let node = &mut file.header.node;
        node.tick.count += u64::from(*has_advanced);
        (std::mem::take(has_advanced) | std::mem::take(is_dirty)).then(|| (pack(node), node.tick))
    }

    /// Records a tick that is durable in a peer's directory.
    pub(crate) fn hear(&self, peer: NodeId, directory: u128, tick: Tick) {
        if tick <= self.heard(peer, directory) {
            return;
        }
        let mut state = self.0.lock();
        let heard = &mut state.file.header.node.heard;
        heard.retain(|(node, ..)| *node != peer.0);
        heard.push((peer.0, directory, tick));
        heard.drain(..heard.len().saturating_sub(PEERS_MAX));
        state.is_dirty = true;
    }

    /// The latest tick that was heard from a peer with this directory id.
    pub fn heard(&self, peer: NodeId, directory: u128) -> Tick {
        self.0.lock().file.heard(peer, directory)
    }

    /// Whether this directory never reached a tick that a peer has heard from this node. It is an older copy then.
    pub fn is_behind(&self, heard: Tick) -> bool {
        let state = self.0.lock();
        let mut own = state.file.header.final_ticks.iter().chain([&state.file.header.node.tick]);
        let is_behind = own.any(|own| own.boot_epoch == heard.boot_epoch && own.count < heard.count);
        if_planted!(Bug::OlderCopyTaken if is_behind => return false);
        if_planted!(Bug::LaterTickIgnored if is_behind => return false);
        is_behind
    }

    /// Whether the directory is a copy whose replicas are not all confirmed yet.
    pub fn is_copy(&self) -> bool {
        self.0.lock().file.is_copy()
    }

    /// Records which nodes the unconfirmed replicas of a core wait for. `None` says that it has no such replicas.
    pub(crate) fn record_check(&self, now: Nanos, core: u16, awaited: Option<BTreeSet<NodeId>>) {
        let State { file, is_dirty, checks, unconfirmed_at, .. } = &mut *self.0.lock();
        if awaited.is_some() {
            *unconfirmed_at = now.max(*unconfirmed_at);
        }
        checks.insert(core, (now, awaited.unwrap_or_default()));
        let confirmed = checks
            .values()
            .filter(|(at, _)| *unconfirmed_at == 0 || *at >= *unconfirmed_at + CONFIRMED_FOR_NS);
        if confirmed.count() == file.header.own_streams.len() {
            *is_dirty |= std::mem::take(&mut file.header.node.is_copy);
        }
    }

    /// Explains to the operator which nodes the unconfirmed replicas of `node` wait for, if there are any.
    pub fn describe_wait(&self, node: NodeId) -> Option<String> {
        let state = self.0.lock();
        let awaited = BTreeSet::from_iter(state.checks.values().flat_map(|(_, awaited)| awaited));
        let numbers = Vec::from_iter(awaited.iter().map(|node| node.0.to_string())).join(", ");
        (!awaited.is_empty()).then(|| {
            format!(
                "node {} runs on a copy of its directory, which may be out of date. Its replicas don't vote until a \
                 leader has brought them up to date, or these nodes are up: {numbers}. If they are lost, run `floe recover`",
                node.0
            )
        })
    }
}
