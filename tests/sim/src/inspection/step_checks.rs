//! Feeds the checkers after each step of a core.
//!
//! `check_core` passes the core's replicas to the checkers one by one. It also checks across nodes that nobody can
//! read under a lease while another replica leads a later term, and it triggers the faults that wait for an
//! election or a snapshot install.
//!
//! With many shards, checking every replica after every step would take quadratic time. In that case only the
//! replicas that took a turn are checked, because nothing else changes a replica, and all of them are checked
//! periodically.

use crate::checker::ages::AgeChecker;
use crate::checker::moves::{CoreReplicas, MoveChecker};
use crate::checker::protocol::ProtocolChecker;
use crate::checker::raft_safety::RaftSafetyChecker;
use crate::checker::ranges::RangeChecker;
use crate::checker::recovery::CrashRecoveryChecker;
use crate::checker::votes::{Ballot, VoteChecker};
use crate::checker::{Violation, recovery};
use crate::cluster::Cluster;
use crate::fault::corrupt_replicas::{check_corruption_is_explained, check_log_losses_are_explained};
use crate::fault::triggered::maybe_crash_after_snapshot_install;
use crate::fault::wipe::Wipes;
use crate::inspection::support::check_supporters_are_bound;
use crate::operator::merges::Merges;
use crate::plan::{FaultKind, MetaShardMode};
use crate::world::node::{Node, Process};
use crate::world::{World, index};
use floe_raft::{Mark, Raft};
use floe_shard::{MultiRaft, ShardId};

/// With up to this many shards, every replica of a core is checked after each of its steps. No seed draws more.
const ALWAYS_CHECKED_SHARDS_MAX: usize = 64;
/// With more shards, all replicas are checked only once in this many steps. The same holds in runs with splits,
/// which also check all of them when the core has received support or has work left.
const STEPS_PER_FULL_CHECK: u64 = 256;

/// Checks that a leader accepts a membership change only after the previous one is committed (§4.1 of the Raft
/// thesis).
fn check_one_change_at_a_time(shard: ShardId, raft: &Raft) -> Result<(), Violation> {
    let mut open = raft.membership_entries(raft.commit()).map(|entry| entry.mark);
    let first = open.next();
    let last = open.last();
    match (first, last) {
        (Some(first), Some(last)) if raft.is_leader() && last.term == raft.term() => {
            let detail = format!("{shard}: {} took the change at {last} while {first} was open", raft.id());
            Err(Violation::new("one change at a time", detail))
        }
        _ => Ok(()),
    }
}

/// The checkers that inspect the replicas after each step.
#[derive(Default)]
pub struct ReplicaCheckers {
    /// The checker of Raft's safety properties, which also holds each shard's committed history.
    pub safety: RaftSafetyChecker,
    votes: VoteChecker,
    ages: AgeChecker,
    protocol: ProtocolChecker,
    pub(crate) recovery: CrashRecoveryChecker,
    pub(crate) ranges: RangeChecker,
    pub(crate) moves: MoveChecker,
}

impl ReplicaCheckers {
    /// Runs the checkers on every replica.
    ///
    /// # Errors
    /// Returns the first violation that is found.
    pub(crate) fn check_all_replicas(
        &mut self,
        world: &mut World,
        wipes: &Wipes,
        merges: &Merges,
    ) -> Result<(), Violation> {
        for node in 0..world.nodes.len() {
            let cores = world.nodes[node].process.as_ref().map_or(0, |process| process.cores.len());
            for core in 0..cores as u16 {
                self.check_replicas(world, wipes, merges, node, core, true)?;
            }
        }
        Ok(())
    }

    fn check_replicas(
        &mut self,
        world: &mut World,
        wipes: &Wipes,
        merges: &Merges,
        node: usize,
        core: u16,
        checks_all: bool,
    ) -> Result<(), Violation> {
        let Node { id, incarnation, ref process, .. } = world.nodes[node];
        let Some(process) = process else { return Ok(()) };
        let worker = &process.cores[usize::from(core)].worker;
        let Some(multi) = worker.multi() else { return Ok(()) };
        let elections = self.safety.elections;
        let shards: Vec<ShardId> =
            if checks_all { multi.replicas().shards().collect() } else { worker.turned().to_vec() };
        for &shard in &shards {
            check_corruption_is_explained(world, node, multi, shard)?;
            let (Some(raft), Some((applied, hash))) = (multi.replicas().raft(shard), state_of(multi, shard))
            else {
                continue;
            };
            if self.safety.is_at_creating_split(shard, applied.index)?
                && has_failed_before_writing(multi, shard, raft, applied)
            {
                continue;
            }
            check_not_recreated(world, wipes, node, shard, raft)?;

            if world.plan.load.has_transactions && shard != ShardId(0) && hash.is_some() {
                self.protocol.observe(shard, multi);
            }
            self.safety.observe_raft(id, shard, raft, (applied, hash))?;
            check_one_change_at_a_time(shard, raft)?;
            if let Some(published_by) = multi.replicas().published_by(shard) {
                self.ages.observe(id, shard, applied.index, published_by)?;
            }
            let term = raft.hard_state().term;
            let vote = raft.hard_state().vote;
            let replica = raft.id();
            let leader_membership = raft.is_leader().then(|| raft.membership());
            self.votes.observe(shard, Ballot { replica, incarnation, term, vote, leader_membership })?;
            if !may_have_lost_wal_data(world, node) {
                let view = recovery::DurableView {
                    replica,
                    incarnation,
                    ballot: (term, vote),
                    durable_ballot: raft.durable_ballot(),
                    durable: multi.durable_index(shard).expect("the replica exists"),
                    first: raft.first_index(),
                    term_at: &|index| raft.term_at(index),
                };
                self.recovery.observe(id, shard, &view)?;
            }

            if hash.is_none() {
                continue;
            }
            let Some(descriptor) = multi.replicas().descriptor(shard) else { continue };
            if shard != ShardId::META {
                self.ranges.observe(descriptor)?;
            }
            if shard == ShardId::META
                || world.plan.meta == MetaShardMode::Elastic && !merges.is_absorbed(shard)
            {
                self.moves.observe(descriptor, raft, applied.index)?;
            }
        }

        self.check_replica_placement(world, node, core, multi)?;
        check_no_message_was_rejected(id, core, multi)?;
        let has_new_leader = self.safety.elections > elections;
        self.check_leases(world, node, multi, &shards, has_new_leader)
    }

    /// Shows the checker of moves which replicas a core has, if that may have changed.
    fn check_replica_placement(
        &mut self,
        world: &World,
        node: usize,
        core: u16,
        multi: &MultiRaft,
    ) -> Result<(), Violation> {
        let Node { id, incarnation, process: Some(ref process), .. } = world.nodes[node] else {
            return Ok(());
        };
        let seen = || CoreReplicas {
            incarnation,
            splits: world.rare_events.splits,
            replicas: multi
                .replicas()
                .shards()
                .filter_map(|shard| Some((shard, multi.replicas().raft(shard)?.id())))
                .collect(),
        };
        if world.plan.meta == MetaShardMode::Elastic
            && !world.nodes_with_data_loss.contains(&node)
            && self.moves.has_changed((id, core), seen())
        {
            let is_own = |shard: &ShardId| shard.core(process.cores.len() as u16) == core;
            for shard in world.shard_ids().filter(is_own) {
                self.moves
                    .observe_replica((id, incarnation, shard), multi.replicas().raft(shard).map(Raft::id))?;
            }
        }
        Ok(())
    }

    fn check_leases(
        &self,
        world: &World,
        node: usize,
        multi: &MultiRaft,
        shards: &[ShardId],
        has_new_leader: bool,
    ) -> Result<(), Violation> {
        for &shard in shards {
            check_supporters_are_bound(world, self, node, multi, shard)?;
            self.check_lease_is_exclusive(world, node, multi, shard)?;
            // A new leader may be elected while another node still serves reads, even from a view that a destroyed
            // replica has published.
            if has_new_leader {
                for (host, other) in world.multi_rafts() {
                    self.check_lease_is_exclusive(world, index(host.id), other, shard)?;
                }
            }
        }
        Ok(())
    }

    /// Checks that if this node holds a lease, no later term has a leader, and the node has applied everything that
    /// was committed in earlier terms.
    fn check_lease_is_exclusive(
        &self,
        world: &World,
        node: usize,
        multi: &MultiRaft,
        shard: ShardId,
    ) -> Result<(), Violation> {
        let Some(term) = world.leased_term(node, multi, shard) else { return Ok(()) };
        let (latest, committed) = self.safety.leadership(shard, term);
        let lacks_entries =
            multi.replicas().state_hash(shard).is_some_and(|(applied, _)| applied.index < committed);
        if term < latest || lacks_entries {
            let detail = format!(
                "{} reads {shard} under a lease of term {term}, though {latest} has a leader; \
                 it must have applied {committed}, and lacks it: {lacks_entries}",
                world.nodes[node].id,
            );
            return Err(Violation::new("lease", detail));
        }
        Ok(())
    }

    /// Called when all cores of a node have started. Checks that every replica that was durable there is back,
    /// unless it was removed.
    pub(crate) fn check_started(&mut self, world: &mut World, merges: &Merges, node: usize) {
        let Node { id, incarnation, ref process, ref identity, .. } = world.nodes[node];
        // Otherwise a majority would not be enough to recover from power cuts.
        if process.as_ref().is_some_and(|process| process.progress.is_copy()) && !identity.is_copy {
            return world.record_violation(Violation::new(
                "older copy",
                format!("{id} treats its directory as a copy"),
            ));
        }
        if may_have_lost_wal_data(world, node) || world.disaster_phase.is_recovery_started {
            return self.recovery.forget(id);
        }
        let is_here = |shard: ShardId| {
            world.multi_rafts().any(|(host, multi)| host.id == id && multi.replicas().raft(shard).is_some())
        };
        let was_removed =
            |shard, replica| self.safety.members(shard).is_some_and(|now| !now.contains(replica));
        let is_lost = |&(shard, replica): &_| {
            !is_here(shard) && !was_removed(shard, replica) && !merges.is_absorbed(shard)
        };
        let lost = self.recovery.missing(id, incarnation).find(is_lost);
        if let Some((shard, replica)) = lost {
            let detail = format!("{replica} of {shard} is not on {id} any more");
            world.record_violation(Violation::new("durable state", detail));
        }
    }
}

impl Cluster {
    /// Runs the checkers on a core that has taken a step. `has_received_support` matters because support can extend
    /// the leases of replicas that took no turn.
    pub(crate) fn check_core(&mut self, node: usize, core: u16, has_received_support: bool) {
        if self.world.disaster_phase.is_recovery_started {
            return;
        }
        let elections = self.checkers.safety.elections;
        // A replica that waits for its turn may have committed entries, which that turn applies and drops.
        let has_work = self.world.nodes[node]
            .process
            .as_ref()
            .is_some_and(|process| process.cores[usize::from(core)].worker.has_work());
        let checks_all = self.world.shards.len() <= ALWAYS_CHECKED_SHARDS_MAX
            && (has_received_support || has_work || !self.world.plan.splits)
            || self.world.steps.is_multiple_of(STEPS_PER_FULL_CHECK);

        if let Err(violation) = self
            .merges
            .observe_merges(&mut self.world, &mut self.checkers, &self.workload, node, core)
            .and_then(|()| {
                self.elastic.observe_registry(&mut self.world, &mut self.checkers, &mut self.workload, node)
            })
            .and_then(|()| self.upgrade.observe_upgrade(&self.world, node))
            .and_then(|()| check_log_losses_are_explained(&self.world, node, core))
            .and_then(|()| {
                self.checkers.check_replicas(
                    &mut self.world,
                    &self.wipes,
                    &self.merges,
                    node,
                    core,
                    checks_all,
                )
            })
            .and_then(|()| self.checkers.protocol.check_if_complete())
        {
            self.world.record_violation(violation);
        }
        if self.world.plan.splits
            && let Err(violation) = self.splits.observe_splits(
                &mut self.world,
                &mut self.checkers,
                &mut self.workload,
                &mut self.wipes,
                node,
            )
        {
            self.world.record_violation(violation);
        }

        // Trigger the faults that wait for a particular event.
        if self.checkers.safety.elections > elections {
            self.injector.maybe_request_competing_change(
                &mut self.world,
                &self.checkers,
                &mut self.workload,
                node,
            );
            self.injector.maybe_fail_new_leader(&mut self.world, node);
        }
        self.injector.maybe_fail_leader_after_first_commit(&mut self.world, node);
        let installs = self.world.nodes[node].process.as_ref().map_or(0, Process::installs)
            + self.world.nodes[node].disk.machine_files.removed()
            + self.world.nodes[node].disk.store_files.removed_dirs();
        if installs > std::mem::replace(&mut self.world.nodes[node].installs_seen, installs) {
            maybe_crash_after_snapshot_install(&mut self.world, node);
        }
        self.injector.maybe_inject_at_candidate(&mut self.world, node);
    }
}

/// A lost replica must never be recreated. An older copy of the directory does bring it back, but peers reject
/// that.
fn check_not_recreated(
    world: &World,
    wipes: &Wipes,
    node: usize,
    shard: ShardId,
    raft: &Raft,
) -> Result<(), Violation> {
    let Node { id, identity, .. } = &world.nodes[node];
    if wipes.is_lost(shard, raft.id()) && !identity.is_copy {
        let detail = format!("{id} has lost {} of {shard} with its directory, and recreated it", raft.id());
        return Err(Violation::new("lost replica recreated", detail));
    }
    Ok(())
}

/// Whether a node may start without some of what was durable in its WAL. Lost files do not justify that, because
/// the node must notice them.
fn may_have_lost_wal_data(world: &World, node: usize) -> bool {
    let corrupts = |(kind, _): &(FaultKind, u64)| kind.destroys_data() && *kind != FaultKind::LostFiles;
    world.nodes_with_data_loss.contains(&node)
        && (!world.nodes[node].disk.has_lost_files || world.plan.faults.iter().any(corrupts))
}

/// Returns a replica's applied mark, and its state hash unless the state is lost.
fn state_of(multi: &MultiRaft, shard: ShardId) -> Option<(Mark, Option<u64>)> {
    let known = multi.replicas().state_hash(shard).map(|(applied, hash)| (applied, Some(hash)));
    known.or_else(|| Some((multi.status(shard)?.applied, None)))
}

/// Whether a new split child has failed before its first WAL record. Nothing of it is durable, so it is not checked.
fn has_failed_before_writing(multi: &MultiRaft, shard: ShardId, raft: &Raft, applied: Mark) -> bool {
    raft.last_mark() == applied
        && raft.hard_state().vote.is_none()
        && !multi.is_corrupt(shard)
        && multi.status(shard).is_some_and(|status| status.fault.is_some())
}

/// Checks that a core has rejected no message as invalid. All nodes run the same code, so that would be a bug in
/// the sender or in the validation.
fn check_no_message_was_rejected(
    id: floe_shard::NodeId,
    core: u16,
    multi: &MultiRaft,
) -> Result<(), Violation> {
    let refused = multi.outbox().stats().messages_refused;
    if refused > 0 {
        let detail = format!("{id} core {core} rejected {refused} messages from healthy replicas");
        return Err(Violation::new("invalid message", detail));
    }
    Ok(())
}
