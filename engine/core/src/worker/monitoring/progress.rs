//! A core's duties for the progress file ([`crate::progress`]). Every core reports that its WAL has advanced, and
//! whether its replicas are confirmed. Core 0 writes the node's state, and tells the peers each durable tick.

use crate::placement::ClusterFeature;
use crate::progress::{NodeProgress, Tick};
use crate::protocol::control::ControlMessage;
use crate::worker::context::Context;
use floe_raft::Nanos;
use floe_shard::CoreAddr;
use floe_wal::FrameSeq;
use floe_wal::disk::{DiskCalls, OpId, OpOwner};
use floe_wal::slots::SlotPair;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The shortest time between two writes of the node's state.
const WRITE_EVERY_NS: Nanos = 1_000_000_000;
/// How often a core in a copied directory checks all its replicas.
const CHECK_EVERY_NS: Nanos = 250_000_000;

pub(crate) struct ProgressWatch {
    progress: Arc<NodeProgress>,
    directory: u128,
    /// The WAL's durable frame at the last housekeeping.
    durable: FrameSeq,
    /// When the replicas are checked next. It is `Nanos::MAX` unless the directory is a copy.
    check_at: Nanos,
    /// The node's slots, on core 0.
    slots: Option<SlotPair>,
    /// The tick in the write that is in flight.
    writing: Option<Tick>,
    write_at: Nanos,
    durable_tick: Tick,
    /// The last tick that was sent over each connection.
    told: BTreeMap<CoreAddr, Tick>,
}

impl ProgressWatch {
    pub(crate) fn new(progress: Arc<NodeProgress>, core: u16, directory: u128) -> Self {
        Self {
            directory,
            durable: 0,
            check_at: if progress.is_copy() { 0 } else { Nanos::MAX },
            slots: (core == 0).then(|| progress.node_slots()),
            writing: None,
            write_at: 0,
            durable_tick: Tick::default(),
            told: BTreeMap::new(),
            progress,
        }
    }

    /// Does the periodic work. Called during housekeeping.
    pub(crate) fn tick(&mut self, cx: &mut Context) {
        let state = cx.config.cluster_state.as_ref();
        let allows = |feature| state.is_none_or(|state| state.cluster_version().has(feature));
        if std::mem::replace(&mut self.durable, cx.wal.durable()) != self.durable {
            self.progress.record_advance();
            if allows(ClusterFeature::WalParity) {
                cx.wal.enable_parity();
            }
        }
        if cx.now >= self.check_at {
            self.check_replicas(cx);
        }
        if cx.now >= self.write_at && self.write(&mut cx.effects.disk) {
            self.write_at = cx.now + WRITE_EVERY_NS;
        }
        if self.durable_tick.count > 0 && allows(ClusterFeature::Ticks) {
            self.tell_peers(cx);
        }
    }

    fn check_replicas(&mut self, cx: &mut Context) {
        let state = cx.config.cluster_state.as_ref();
        let lacks_voters = state.is_some_and(|state| !state.locked().missed.is_empty());
        let awaited = cx.multi.replicas().awaited_nodes().or(lacks_voters.then(Default::default));
        self.progress.record_check(cx.now, cx.config.me.core, awaited);

        let is_copy = self.progress.is_copy();
        cx.multi.replicas_mut().set_copy(is_copy);
        self.check_at = if is_copy { cx.now + CHECK_EVERY_NS } else { Nanos::MAX };
    }

    /// Starts to write the node's state if it has changed. Returns whether it did.
    fn write(&mut self, calls: &mut DiskCalls) -> bool {
        let Some(slots) = self.slots.as_mut().filter(|_| self.writing.is_none()) else { return false };
        let Some((value, tick)) = self.progress.take_changes() else { return false };
        self.writing = Some(tick);
        calls.push((OpId { owner: OpOwner::Progress, number: 0 }, slots.write(&value)));
        true
    }

    pub(crate) fn on_written(&mut self) {
        self.durable_tick = self.writing.take().expect("a write was in flight");
    }

    /// Writes the ticks that were heard without further delay, because the node is stopping. Returns whether they are
    /// durable.
    pub(crate) fn flush(&mut self, calls: &mut DiskCalls) -> bool {
        if self.progress.is_dirty() {
            self.write(calls);
        }
        self.writing.is_none()
    }

    fn tell_peers(&mut self, cx: &mut Context) {
        let tick = self.durable_tick;
        self.told.retain(|peer, _| cx.connections.is_up(*peer));
        // Core 0 of any two nodes is connected, whatever their core counts.
        for peer in cx.connections.peers().filter(|peer| peer.core == 0) {
            if self.told.insert(peer, tick) != Some(tick) {
                cx.outbox.send_control(
                    peer,
                    ControlMessage::Tick { directory: self.directory.to_le_bytes(), tick },
                );
            }
        }
    }
}
