//! Multi-stage faults, called *plots*.
//!
//! Some bugs need four or five events in a row, each at the right moment, which random faults almost never produce.
//! A plot is a small state machine in which each stage (`Act`) waits for the effect of the previous one, and then
//! injects the next fault. Only one plot runs at a time, and no other fault is drawn meanwhile. It is abandoned if
//! the awaited condition does not occur in time.

mod change;
mod disk;
mod loan;
mod start;

use crate::clock::{SEC, US};
use crate::cluster::{Cluster, Event};
use crate::plan::FaultKind;
use floe_raft::{Nanos, Raft};
use floe_shard::ShardId;

/// How often a plot checks whether its next stage can begin.
const LOOK_EVERY_NS: Nanos = 200 * US;
/// How long a plot may take.
const LASTS_NS_MAX: Nanos = 10 * SEC;

/// The current stage of a plot, and what it waits for.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    /// Waits for a second leader, while the first is isolated with its own membership change
    /// ([`FaultKind::Rivals`]).
    Rival(change::Rivals),
    /// Waits for the time to reconnect the first leader to the voter that has not heard from the second.
    Return(change::Return),
    /// Waits for a node to destroy its replica of the shard ([`FaultKind::Replaced`]).
    Removed(change::Replaced),
    /// Waits for that node to get a new replica.
    Renewed(change::Replaced),
    /// Waits for a node to start ([`FaultKind::Unsettled`]).
    Started(start::Unsettled),
    /// Waits for the time to crash that node again.
    Struck(start::Unsettled),
    /// Waits for the other nodes to elect a new leader ([`FaultKind::Outrun`]).
    Outrun(disk::Outrun),
    /// Waits for the new leader to overwrite the old leader's log.
    Overwritten(disk::Outrun),
    /// Waits for the old leader's durable index to advance.
    Vouched(disk::Outrun),
    /// Waits for the new leader to commit some writes ([`FaultKind::Transfer`]).
    Lent(loan::Loan),
    /// Waits until this time, so that the consequences can play out.
    End(Nanos),
}

/// A multi-stage fault in progress, and the time at which it is abandoned.
#[derive(Clone, Debug)]
pub struct Plot {
    act: Act,
    until: Nanos,
}

impl Cluster {
    /// Begins a multi-stage fault. If no shard is suitable, injects a membership change instead, which may make one
    /// suitable. A run without membership changes isolates a leader instead.
    pub(super) fn begin_plot(&mut self, kind: FaultKind, node: usize, lasts: Nanos) {
        let act = match kind {
            FaultKind::Rivals => self.part_rivals(),
            FaultKind::Replaced => self.replace_member(),
            FaultKind::Outrun => self.outrun(),
            _ => Some(self.unsettle(node, lasts)),
        };
        let Some(act) = act else {
            let members_change = self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::Members);
            let instead = if members_change { FaultKind::Members } else { FaultKind::IsolateLeader };
            return self.strike_at(instead, node);
        };
        let now = self.now();
        self.trace.note(now, &[27, kind as u64], || format!("{kind:?} begins: {act:?}"));
        self.plot = Some(Plot { act, until: now + LASTS_NS_MAX });
        self.queue.after(LOOK_EVERY_NS, Event::Plot);
    }

    /// Advances the plot if its next stage can begin.
    pub(crate) fn go_on_plotting(&mut self) {
        let Some(Plot { act, until }) = self.plot.take().filter(|plot| self.now() < plot.until) else {
            return;
        };
        let waits_for = std::mem::discriminant(&act);
        let next = match act {
            // `maybe_make_rival` advances this stage, right after the election.
            Act::Rival(_) => Some(act),
            Act::Return(end) => Some(self.return_to_one(end)),
            Act::Removed(replaced) => Some(self.make_anew(replaced)),
            Act::Renewed(replaced) => Some(self.reach_only_the_new(replaced)),
            Act::Started(unsettled) => Some(self.keep_unsettled(unsettled)),
            Act::Struck(unsettled) => self.strike_unsettled(unsettled),
            Act::Lent(loan) => self.take_back(loan),
            Act::End(at) => Some(act).filter(|_| self.now() < at),
            Act::Outrun(outrun) => Some(self.bring_back_outrun(outrun)),
            Act::Overwritten(outrun) => Some(self.watch_overwritten(outrun)),
            Act::Vouched(outrun) => self.strike_outrun(outrun),
        };
        if next.as_ref().map(std::mem::discriminant) != Some(waits_for) {
            let now = self.now();
            self.trace.note(now, &[28], || format!("the plot goes on: {next:?}"));
        }
        if let Some(act) = next {
            self.plot = Some(Plot { act, until });
            self.queue.after(LOOK_EVERY_NS, Event::Plot);
        }
    }

    /// Returns a node's replica of a shard.
    pub(crate) fn raft_on(&self, node: usize, shard: ShardId) -> Option<&Raft> {
        let id = self.nodes[node].id;
        self.multis().filter(|(of, _)| of.id == id).find_map(|(_, multi)| multi.raft(shard))
    }

    /// Partitions these two nodes, together, from all others for the given number of election timeouts.
    fn keep_together(&mut self, pair: [usize; 2], timeouts: Nanos) -> Act {
        let lasts = timeouts * self.plan.election_timeout_ns();
        let now = self.now();
        let others = (0..self.nodes.len()).filter(|node| !pair.contains(node));
        let id = |node: usize| self.nodes[node].id;
        let apart: Vec<_> = others.flat_map(|other| pair.map(|one| (id(one), id(other)))).collect();
        // Cut the connections first, so that the frames held back on them are lost rather than delivered by
        // `open_all`.
        for &(one, other) in &apart {
            self.network.cut(now, one, Some(other));
        }
        self.network.open_all(now);
        self.block(apart.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]).collect(), lasts);
        Act::End(now + lasts)
    }
}
