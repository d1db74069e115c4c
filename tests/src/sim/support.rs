//! Support between cores: which nodes take part in it, and what must hold of the leases that rest on it.

use crate::checker::Violation;
use crate::sim::clock::MS;
use crate::sim::cluster::{Cluster, index};
use crate::sim::run::LIVENESS_TIMEOUTS;
use floe::codec::{PROTOCOL_VERSION, SUPPORT_VERSION};
use floe_raft::{Raft, Term};
use floe_shard::{CoreAddr, MultiRaft, ShardId};

/// Which nodes take no part in support. They run today's code, and their connections have an older protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Older {
    /// All take part.
    None,
    /// The first node doesn't.
    First,
    /// A node takes part once it has restarted.
    UntilRestart,
    /// No node does.
    All,
}

impl Older {
    pub(crate) fn of_seed(seed: u64) -> Self {
        match seed % 13 {
            1 | 8 => Self::All,
            3 => Self::First,
            5 | 11 => Self::UntilRestart,
            _ => Self::None,
        }
    }
}

impl Cluster {
    fn is_older(&self, node: usize) -> bool {
        match self.plan.older {
            Older::None => false,
            Older::First => node == 0,
            Older::UntilRestart => self.nodes[node].incarnation <= 1,
            Older::All => true,
        }
    }

    /// The protocol version of a connection.
    pub(crate) fn version_between(&self, one: CoreAddr, other: CoreAddr) -> u16 {
        let is_older = [one, other].iter().any(|end| self.is_older(index(end.node)));
        if is_older { SUPPORT_VERSION - 1 } else { PROTOCOL_VERSION }
    }

    /// The term of the lease under which this node may read the shard as of now, by its own clock: on the core, or by
    /// what that has published.
    pub(crate) fn leased_term(&self, node: usize, multi: &MultiRaft, shard: ShardId) -> Option<Term> {
        let local = self.nodes[node].clock.local(self.queue.now());
        let on_core = multi.readable(shard).and_then(|it| it.lease).filter(|lease| local < lease.until);
        let published = self.nodes[node].process.as_ref()?.cells.leased_term(shard, local);
        on_core.map(|lease| lease.term).into_iter().chain(published).min()
    }

    /// A voter that the newest leader counts on is bound for as long as the support of its core runs.
    pub(crate) fn confirmed_are_bound(
        &self,
        node: usize,
        multi: &MultiRaft,
        shard: ShardId,
    ) -> Result<(), Violation> {
        let is_newest = |raft: &&Raft| self.safety.leadership(shard, raft.term()).0 == raft.term();
        let Some(raft) =
            multi.raft(shard).filter(|_| multi.lease_supports(shard).is_some()).filter(is_newest)
        else {
            return Ok(());
        };
        let local = self.nodes[node].clock.local(self.queue.now());
        let counted =
            raft.confirmed().filter(|(id, it)| raft.membership().is_voter(*id) && local < it.until());
        for (id, _) in counted {
            // An older copy of a directory may have forgotten its promise. Its peers refuse it.
            let sound = self.multis().filter(|(of, _)| !self.damaged.contains(&index(of.id)));
            let mut replicas = sound.filter_map(|(_, multi)| multi.raft(shard));
            if replicas.any(|voter| voter.id() == id && !voter.is_bound()) {
                let detail =
                    format!("{} counts on {id} in term {} of {shard}, which is free", raft.id(), raft.term());
                return Err(Violation::new("support", detail));
            }
        }
        Ok(())
    }

    /// Demands that, with no client, every shard gets a leader with a lease. An idle group with a member on an older
    /// node has none.
    ///
    /// # Errors
    /// A shard that didn't.
    pub fn demand_idle_leases(&mut self) -> Result<(), Violation> {
        if (0..self.nodes.len()).any(|node| self.is_older(node)) {
            return Ok(());
        }
        let is_leased = |cluster: &Self, shard| {
            cluster.multis().any(|(of, multi)| cluster.leased_term(index(of.id), multi, shard).is_some())
        };
        let within = 2 * LIVENESS_TIMEOUTS * self.plan.election_timeout_ns();
        let mut left = Vec::from_iter(self.shards.iter().map(|shard| shard.shard));
        self.run_until(within, |cluster| {
            left.retain(|&shard| !is_leased(cluster, shard));
            left.is_empty()
        })?;
        let Some(&shard) = left.first() else { return Ok(()) };
        let detail = format!("{shard} got no lease in {} ms:\n{}", within / MS, self.describe(shard));
        Err(Violation::new("idle lease", detail))
    }
}
