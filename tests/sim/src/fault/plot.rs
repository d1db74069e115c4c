//! Faults in several acts. What takes four or five events in a row, each at the right moment, hardly ever comes by
//! chance: so each act waits for what the one before has led to. One plot at a time, and no other fault meanwhile;
//! it is given up if what it waits for doesn't come.

mod change;
mod disk;
mod loan;
mod start;

use crate::clock::{SEC, US};
use crate::cluster::{Cluster, Event};
use crate::plan::FaultKind;
use floe_raft::{Nanos, Raft};
use floe_shard::ShardId;

/// How often a plot looks whether it can go on.
const LOOK_EVERY_NS: Nanos = 200 * US;
/// How long a plot may take.
const LASTS_NS_MAX: Nanos = 10 * SEC;

/// What a plot waits for.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    /// Another leader than the first, who is cut off with a change of its own: [`FaultKind::Rivals`].
    Rival(change::Rivals),
    /// The time to let the first leader come back to whoever hasn't heard the second.
    Return(change::Return),
    /// That a node has no replica of the shard any more: [`FaultKind::Replaced`].
    Removed(change::Replaced),
    /// That it has another one.
    Renewed(change::Replaced),
    /// That a node has started: [`FaultKind::Unsettled`].
    Started(start::Unsettled),
    /// The end of its short life.
    Struck(start::Unsettled),
    /// That the others have another leader: [`FaultKind::Outrun`].
    Outrun(disk::Outrun),
    /// That its log is replaced on the leader that was cut off.
    Overwritten(disk::Outrun),
    /// That something more is durable there.
    Vouched(disk::Outrun),
    /// That another leader has written something: [`FaultKind::Transfer`].
    Lent(loan::Loan),
    /// That time passes, and shows what came of it.
    End(Nanos),
}

/// A fault under way, and when it is given up.
#[derive(Clone, Debug)]
pub struct Plot {
    act: Act,
    until: Nanos,
}

impl Cluster {
    /// Begins a fault of several acts. If no shard is fit for it, members change, which may make one so; or, where they
    /// don't, a leader is cut off.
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

    /// Looks whether the next act can begin.
    pub(crate) fn go_on_plotting(&mut self) {
        let Some(Plot { act, until }) = self.plot.take().filter(|plot| self.now() < plot.until) else {
            return;
        };
        let waits_for = std::mem::discriminant(&act);
        let next = match act {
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

    /// A node's replica of a shard.
    pub(crate) fn raft_on(&self, node: usize, shard: ShardId) -> Option<&Raft> {
        let id = self.nodes[node].id;
        self.multis().filter(|(of, _)| of.id == id).find_map(|(_, multi)| multi.raft(shard))
    }

    /// These two nodes reach each other, and none of the others, for so many election timeouts.
    fn keep_together(&mut self, pair: [usize; 2], timeouts: Nanos) -> Act {
        let lasts = timeouts * self.plan.election_timeout_ns();
        let now = self.now();
        let others = (0..self.nodes.len()).filter(|node| !pair.contains(node));
        let id = |node: usize| self.nodes[node].id;
        let apart: Vec<_> = others.flat_map(|other| pair.map(|one| (id(one), id(other)))).collect();
        // What was held back between them is lost, and doesn't arrive now.
        apart.iter().for_each(|&(one, other)| self.network.cut(now, one, Some(other)));
        self.network.open_all(now);
        self.block(apart.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]).collect(), lasts);
        Act::End(now + lasts)
    }
}
