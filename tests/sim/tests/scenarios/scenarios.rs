//! Scenarios that are named after the guarantee that they test. Most end with the final checks of every simulator
//! run: each shard accepts new writes, all operations get a response, the replicas are equal, and the history is
//! linearizable.

use floe_core::op::{Envelope, OpClass, Response};
use floe_core::seam::Input;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, NodeId, Rest, ShardConfig};
use floe_sim::checker::Violation;
use floe_sim::cluster::Cluster;
use floe_sim::plan::{FaultKind, RunPlan};
use floe_sim::workload::FIRST_PROBE_CLIENT;
use floe_sim::workload::client::{Call, ClientId, Clients};
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::disk::{CallKind, Crash};
use floe_wal::WalSettings;

/// Runs the workload until a total of `operations` operations have started.
pub(crate) fn load(cluster: &mut Cluster, operations: u64) -> Result<(), Violation> {
    let done = cluster.run_until(120 * SEC, |cluster| cluster.workload.clients.counts.begun >= operations)?;
    assert!(done, "only {:?} operations in two minutes", cluster.workload.clients.counts);
    Ok(())
}

pub(crate) fn heal_and_check(cluster: &mut Cluster) -> Result<Nanos, Violation> {
    cluster.heal();
    cluster.wait_until_started()?;
    let recovery_ns = cluster.require_new_writes()?;
    cluster.finish()?;
    Ok(recovery_ns)
}

/// Runs a scenario on a few seeds. If it finds a violation, the panic names the seed.
pub(crate) fn on_seeds(nodes: usize, scenario: impl Fn(&mut Cluster) -> Result<(), Violation>) {
    on_plans(|seed| RunPlan::quiet(seed, nodes), scenario);
}

pub(crate) fn on_plans(
    plan: impl Fn(u64) -> RunPlan,
    scenario: impl Fn(&mut Cluster) -> Result<(), Violation>,
) {
    for seed in 1..=3 {
        let mut cluster = Cluster::new(plan(seed));
        cluster.start_clients();
        if let Err(violation) = scenario(&mut cluster) {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn run_without_faults_has_no_unknown_outcomes() {
    on_seeds(3, |cluster| {
        // Allow time for the first elections, so that no operation reaches its deadline.
        load(cluster, 1_000)?;
        heal_and_check(cluster)?;
        let counts = cluster.workload.clients.counts;
        assert!(counts.unknown == 0, "nothing went wrong, but outcomes are unknown: {counts:?}");
        assert!(counts.written > 300 && counts.read > 300, "{counts:?}");
        Ok(())
    });
}

#[test]
fn acknowledged_writes_survive_a_power_cut_of_all_nodes() {
    on_seeds(3, |cluster| {
        for operations in [200, 400, 600, 800] {
            load(cluster, operations)?;
            cluster.power_cut_all(50 * MS);
            cluster.run_for(SEC)?;
        }
        heal_and_check(cluster).map(|_| ())
    });
}

/// Runs one call on a cluster without other load. Returns whether it was carried out.
fn is_served(
    cluster: &mut Cluster,
    node: usize,
    call: impl FnOnce(&mut Clients, Nanos, ClientId) -> Call,
) -> Result<bool, Violation> {
    let now = cluster.now();
    let before = cluster.workload.clients.counts;
    let client = FIRST_PROBE_CLIENT + 50_000 + before.begun as ClientId;
    let call = call(&mut cluster.workload.clients, now, client);
    cluster.submit(client, node, call);
    assert!(cluster.run_until(10 * SEC, |cluster| !cluster.workload.clients.is_waiting(client))?);
    let after = cluster.workload.clients.counts;
    Ok(after.read + after.written > before.read + before.written)
}

/// The test keeps reading from the old leader while it is isolated, and reads once more after the new leader has
/// overwritten the key.
#[test]
fn isolated_leader_serves_no_stale_read() {
    let scenario = |cluster: &mut Cluster| {
        cluster.wait_until_started()?;
        cluster.require_new_writes()?;
        let shard = cluster.workload.clients.shard_of(0);
        let get = |clients: &mut Clients, now, id| clients.get(now, id, 0);
        let old = cluster.world.leader(shard).unwrap();
        assert!(is_served(cluster, old, get)?);
        cluster.world.isolate(old, 600 * SEC);
        let until = cluster.now() + 60 * SEC;
        while is_served(cluster, old, get)? {
            let next = cluster.world.leader(shard).filter(|&next| next != old);
            assert!(next.is_none() && cluster.now() < until, "{old} still serves reads, and {next:?} leads");
            cluster.run_for(MS)?;
        }
        assert!(cluster.run_until(60 * SEC, |cluster| {
            cluster.world.leader(shard).is_some_and(|leader| leader != old)
        })?);
        let next = cluster.world.leader(shard).unwrap();
        assert!(is_served(cluster, next, |clients, now, id| clients.put(now, id, 0))?);
        assert!(!is_served(cluster, old, get)?, "{old} has served a read after {next} wrote");
        heal_and_check(cluster).map(drop)
    };
    for seed in 1..=3 {
        if let Err(violation) = scenario(&mut Cluster::new(RunPlan::quiet(seed, 3))) {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn writes_resume_within_two_election_timeouts_after_a_leader_crashes() {
    on_seeds(3, |cluster| {
        load(cluster, 200)?;
        let shard = cluster.world.shards[0].shard;
        let leader = cluster.world.leader(shard).expect("the shard has a leader");
        cluster.crash_node(leader, Crash::Process, 60 * SEC);
        let recovery_ns = cluster.require_new_writes()?;
        let bound = 2 * cluster.world.plan.election_timeout_ns();
        assert!(recovery_ns <= bound, "{recovery_ns} ns, at most {bound}");
        heal_and_check(cluster).map(|_| ())
    });
}

/// A TCP connection can stop delivering data without either end noticing. The follower must close it, and receive the
/// missing entries over a new one.
#[test]
fn silently_dead_connection_is_replaced() {
    on_seeds(3, |cluster| {
        load(cluster, 200)?;
        let shard = cluster.world.shards[0].shard;
        let leader = cluster.world.leader(shard).expect("the shard has a leader");
        cluster.world.blackhole(leader, (leader + 1) % 3);
        heal_and_check(cluster).map(|_| ())
    });
}

/// At 100 Mbit/s, sending a 4 MiB value takes longer than an election timeout, so heartbeats must overtake it.
#[test]
fn large_values_on_a_slow_network_cause_no_election() {
    let plan = |seed| {
        let mut plan = RunPlan::quiet(seed, 3);
        plan.network.byte_ns = 80;
        plan.load.clients = 4;
        plan.load.value_bytes_max = 4 << 20;
        plan.wal = WalSettings::default();
        plan.shard = ShardConfig::default();
        plan
    };
    on_plans(plan, |cluster| {
        load(cluster, 20)?;
        let elections = cluster.checkers.safety.elections;
        load(cluster, 100)?;
        assert_eq!(cluster.checkers.safety.elections, elections, "leaders were elected");
        let counts = cluster.workload.clients.counts;
        assert!(counts.written > 20, "{counts:?}");
        // No time limit applies to new writes here, because one round of these values takes seconds to replicate.
        cluster.heal();
        cluster.finish()
    });
}

/// A core whose disk is stuck stops heartbeating, but it still sends enough to keep its connections open.
#[test]
fn stuck_disk_closes_no_connection() {
    on_seeds(3, |cluster| {
        load(cluster, 200)?;
        let shard = cluster.world.shards[0].shard;
        let leader = cluster.world.leader(shard).expect("the shard has a leader");
        let before = cluster.world.network.connections_made();
        cluster.world.slow_disk(leader, 500_000, 10 * SEC);
        cluster.run_for(10 * SEC)?;
        assert_eq!(cluster.world.network.connections_made(), before, "connections were replaced");
        heal_and_check(cluster).map(|_| ())
    });
}

/// After one election timeout without a disk completion, the leader's core steps down. After a second one, another
/// node leads.
#[test]
fn writes_continue_while_the_leaders_disk_is_stuck() {
    on_seeds(3, |cluster| {
        load(cluster, 200)?;
        let shard = cluster.world.shards[0].shard;
        let leader = cluster.world.leader(shard).expect("the shard has a leader");
        cluster.world.slow_disk(leader, 50_000, SEC);
        let stalled_at = cluster.now();
        let bound = 3 * cluster.world.plan.election_timeout_ns();
        // Wait for the stuck leader to step down, because any write that it accepted would wait for its disk.
        cluster.run_until(bound, |cluster| {
            cluster.world.multi_rafts().all(|(node, multi)| {
                node.id != NodeId(leader as u64 + 1) || multi.leadership().leading() == 0
            })
        })?;
        cluster.require_new_writes()?;
        let recovery_ns = cluster.now() - stalled_at;
        assert!(recovery_ns <= bound, "{recovery_ns} ns, at most {bound}");
        let next = cluster.world.leader(shard);
        assert!(next.is_some_and(|next| next != leader), "{next:?} leads after {leader}");
        heal_and_check(cluster).map(|_| ())
    });
}

/// Individual disk writes take longer than an election timeout, but others complete in the meantime.
#[test]
fn slow_but_responsive_disk_causes_no_election() {
    // A placement driver would transfer the leaderships of a slow node, and those count as elections.
    let plan = |seed| RunPlan { meta: floe_sim::plan::MetaShardMode::Absent, ..RunPlan::quiet(seed, 3) };
    on_plans(plan, |cluster| {
        load(cluster, 200)?;
        let shard = cluster.world.shards[0].shard;
        let leader = cluster.world.leader(shard).expect("the shard has a leader");
        let elections = cluster.checkers.safety.elections;
        cluster.world.slow_disk(leader, 1_000, 5 * SEC);
        cluster.run_for(5 * SEC)?;
        assert_eq!(cluster.checkers.safety.elections, elections, "leaders were elected");
        heal_and_check(cluster).map(|_| ())
    });
}

#[test]
fn leader_that_cannot_send_is_replaced() {
    on_seeds(3, |cluster| {
        load(cluster, 100)?;
        let shard = cluster.world.shards[0].shard;
        let leader = cluster.world.leader(shard).expect("the shard has a leader");
        cluster.world.mute(leader, 10 * SEC);
        cluster.run_for(5 * SEC)?;
        let next = cluster.world.leader(shard);
        assert!(next.is_some_and(|next| next != leader), "{next:?} leads after {leader}");
        heal_and_check(cluster).map(|_| ())
    });
}

#[test]
fn restart_with_another_core_count_loses_nothing() {
    on_seeds(3, |cluster| {
        let restarts = [(0, 1), (1, 3), (2, 1), (0, 3)];
        for (step, (node, cores)) in (1..).zip(restarts) {
            load(cluster, 200 * step)?;
            cluster.world.set_cores(node, cores);
            match step % 2 {
                0 => cluster.world.restart_cleanly(node, 10 * MS),
                _ => cluster.crash_node(node, Crash::Power, 10 * MS),
            }
            cluster.run_for(500 * MS)?;
        }
        heal_and_check(cluster)?;
        assert!(cluster.rare_events().rehomed > 0, "no replica moved to another core");
        Ok(())
    });
}

#[test]
fn starting_core_uses_the_core_count_of_each_peers_newest_process() {
    on_seeds(3, |cluster| {
        load(cluster, 100)?;
        cluster.crash_node(0, Crash::Process, 10 * MS);
        cluster.world.slow_disk(0, 1_000, SEC);
        cluster.run_until(SEC, |cluster| cluster.world.node(0).process.is_some())?;
        // Pretend that the previous processes of both peers had nine cores, and that their last connections close
        // only after this node has started.
        let deliver = |cluster: &mut Cluster, input: fn(CoreAddr) -> Input| {
            for peer in [2, 3].map(|node| CoreAddr { node: NodeId(node), core: 8 }) {
                cluster.world.input(0, cluster.world.node(0).incarnation, 0, input(peer));
            }
        };
        deliver(cluster, |peer| Input::PeerUp { peer, cores: 9 });
        cluster.wait_until_started()?;
        deliver(cluster, |peer| Input::PeerDown { peer });
        load(cluster, cluster.workload.clients.counts.begun + 100)?;
        heal_and_check(cluster).map(|_| ())
    });
}

#[test]
fn a_lagging_follower_catches_up_through_a_snapshot() {
    let plan = |seed| {
        let mut plan = RunPlan::quiet(seed, 3);
        plan.shard.flush_log_bytes = 4 << 10;
        plan.shard.log_bytes_max = 8 << 10;
        plan.shard.snapshot_chunk_bytes = 4 << 10;
        plan
    };
    on_plans(plan, |cluster| {
        load(cluster, 100)?;
        cluster.crash_node(2, Crash::Process, 60 * SEC);
        load(cluster, 900)?;
        heal_and_check(cluster)?;
        assert!(cluster.rare_events().installs > 0, "no snapshot was installed");
        Ok(())
    });
}

#[test]
fn a_clean_shutdown_of_each_node_in_turn_loses_nothing() {
    on_seeds(3, |cluster| {
        for node in 0..3 {
            load(cluster, 200 * (node as u64 + 1))?;
            cluster.world.restart_cleanly(node, 10 * MS);
            cluster.run_for(2 * SEC)?;
        }
        heal_and_check(cluster).map(|_| ())
    });
}

/// Each node is restarted cleanly while the clients keep running. No operation may end with an unknown outcome, and
/// afterwards each node must lead its share of the shards again.
#[test]
fn clean_restarts_leave_no_unknown_outcome_and_leaders_rebalance() {
    on_plans(
        |seed| {
            let mut plan = RunPlan { shards: 12, ..RunPlan::quiet(seed, 3) };
            // Keep the load light, because the scenario lasts half a minute.
            plan.load.think_ns = 20 * MS;
            plan
        },
        |cluster| {
            load(cluster, 200)?;
            for restart in 0..6 {
                cluster.world.restart_cleanly(restart % 3, 10 * MS);
                cluster.run_for(2 * SEC)?;
                cluster.wait_until_started()?;
            }
            let counts = cluster.workload.clients.counts;
            assert!(counts.unknown == 0 && counts.written > 1_000, "{counts:?}");
            cluster.run_for(20 * SEC)?;
            let shards: Vec<_> = cluster.world.shards.iter().map(|shard| shard.shard).collect();
            let leaders: Vec<_> = shards.into_iter().map(|shard| cluster.world.leader(shard)).collect();
            let led = [0, 1, 2].map(|node| leaders.iter().filter(|leader| **leader == Some(node)).count());
            // Each core balances only its own shards, so the totals may be off by one.
            assert!(led.iter().all(|led| (3..=5).contains(led)), "{led:?}");
            heal_and_check(cluster).map(|_| ())
        },
    );
}

#[test]
fn leader_balancing_stops_on_nodes_with_different_core_counts() -> Result<(), Violation> {
    let mut cluster = Cluster::new(RunPlan { shards: 17, cores: vec![2, 3, 1], ..RunPlan::quiet(1, 3) });
    cluster.run_for(20 * SEC)?;
    let before = cluster.checkers.safety.elections;
    cluster.run_for(5 * SEC)?;
    assert_eq!(cluster.checkers.safety.elections, before);
    Ok(())
}

#[test]
fn five_replicas_survive_two_crashes() {
    let plan = |seed| RunPlan { replication: 5, ..RunPlan::quiet(seed, 5) };
    on_plans(plan, |cluster| {
        load(cluster, 200)?;
        cluster.crash_node(0, Crash::Power, 60 * SEC);
        cluster.crash_node(1, Crash::Process, 60 * SEC);
        cluster.run_for(2 * SEC)?;
        load(cluster, 800)?;
        heal_and_check(cluster).map(|_| ())
    });
}

/// Once the WALs run out of space, writes are rejected with that reason and reads continue. The nodes must then
/// recover without a restart.
#[test]
fn full_disk_rejects_writes_and_recovers_without_a_restart() {
    let plan = |seed| {
        let mut plan = RunPlan::quiet(seed, 3);
        plan.load.value_bytes_max = 16 << 10;
        plan
    };
    on_plans(plan, |cluster| {
        load(cluster, 100)?;
        let processes = |cluster: &Cluster| [0, 1, 2].map(|node| cluster.world.node(node).incarnation);
        let before_fault = processes(cluster);
        for node in 0..3 {
            cluster.world.fill_disk(node, 600 * SEC);
        }
        loop {
            let before = cluster.workload.clients.counts;
            load(cluster, before.begun + 200)?;
            let after = cluster.workload.clients.counts;
            if after.written == before.written {
                assert!(
                    after.disk_full > before.disk_full && after.read > before.read,
                    "{before:?}, {after:?}"
                );
                break;
            }
            assert!(after.begun < 10_000, "full disks still take writes: {after:?}");
        }
        heal_and_check(cluster)?;
        assert_eq!(processes(cluster), before_fault, "a node has stopped");
        Ok(())
    });
}

#[test]
fn nearly_full_disks_accept_deletes_and_reject_other_writes() {
    on_seeds(3, |cluster| {
        load(cluster, 200)?;
        for node in 0..3 {
            cluster.world.report_low_disk_space(node, 600 * SEC);
        }
        // Let the writes that were already admitted finish.
        cluster.run_for(5 * SEC)?;
        let before = cluster.workload.clients.counts;
        load(cluster, before.begun + 600)?;
        let counts = cluster.workload.clients.counts;
        let written = counts.written - before.written;
        let busy = counts.busy - before.busy;
        assert!(written > 0 && busy > written, "{written} written, {busy} busy");
        heal_and_check(cluster).map(|_| ())
    });
}

/// A snapshot that ran out of space or was left incomplete must not occupy the remaining space.
#[test]
fn incomplete_snapshots_are_removed_after_a_full_disk() {
    on_seeds(3, |cluster| {
        load(cluster, 300)?;
        for node in 0..3 {
            cluster.world.fill_disk(node, 2 * SEC);
        }
        load(cluster, 900)?;
        heal_and_check(cluster)?;
        cluster.run_for(2 * SEC)?;
        for node in 0..3 {
            let files = cluster.world.node(node).disk.listing();
            let snapshots = files.iter().filter(|(path, _)| path.starts_with("dump/"));
            for (path, _) in snapshots.clone() {
                let content = cluster.world.node(node).disk.content(path).expect("it is listed");
                assert!(floe_shard::open_snapshot(&content).is_ok(), "{path} is truncated");
            }
            let replicas = Vec::from_iter(snapshots.filter_map(|(path, _)| Some(path.rsplit_once("-g")?.0)));
            assert!(replicas.is_sorted_by(|one, next| one < next), "a replica has two snapshots: {files:?}");
        }
        Ok(())
    });
}

/// One of the three disks is corrupted. Its node must name the corrupt file and stay down, and no data may be lost.
#[test]
fn node_with_corrupt_disk_names_the_file_and_stays_down_without_data_loss() {
    for kind in [FaultKind::BitRot, FaultKind::LostWrite, FaultKind::MisdirectedWrite] {
        on_seeds(3, |cluster| {
            load(cluster, 300)?;
            let node = cluster.world.leader(cluster.world.shards[0].shard).expect("the shard has a leader");
            // Inject enough faults that at least one hits data that is still needed.
            for _ in 0..20 {
                cluster.inject_fault_at(kind, node);
            }
            cluster.crash_node(node, Crash::Power, 10 * MS);
            load(cluster, 600)?;
            heal_and_check(cluster)?;
            assert_eq!(cluster.rare_events().retired_nodes, 1, "{kind:?}: the corruption was not detected");
            Ok(())
        });
    }
}

/// Whichever disk call fails, and whenever it does, the worst result is that its core stops with an error that names
/// the failure, and recovers on restart.
#[test]
fn failed_disk_call_loses_no_data() {
    for nth in [1, 2, 3, 5, 8, 13] {
        on_seeds(3, |cluster| {
            load(cluster, 100)?;
            for (step, kind) in (1..).zip(CallKind::ALL) {
                let node = step as usize % 3;
                cluster.world.fail_disk_call(node, kind, nth);
                load(cluster, 100 + 50 * step)?;
                // Restart the node, because reads happen at startup. Most other calls are made while it is running.
                cluster.crash_node(node, Crash::Process, 10 * MS);
                load(cluster, 120 + 50 * step)?;
            }
            heal_and_check(cluster).map(|_| ())
        });
    }
}

#[test]
fn overload_is_rejected_early_and_loses_nothing() {
    on_plans(
        |seed| RunPlan { requests_max: 60, ..RunPlan::quiet(seed, 3) },
        |cluster| {
            load(cluster, 200)?;
            for node in 0..3 {
                cluster.inject_fault_at(FaultKind::Overload, node);
                cluster.run_for(50 * MS)?;
            }
            load(cluster, 600)?;
            heal_and_check(cluster)?;
            let counts = cluster.workload.clients.counts;
            assert!(counts.burst >= 3 * 2 * 60 && counts.busy > 10, "{counts:?}");
            assert_eq!(counts.unknown, 0, "an admitted request has an unknown outcome: {counts:?}");
            Ok(())
        },
    );
}

/// The leader sends responses of the wrong type to forwarded requests. The caller must be told that a write's outcome
/// is unknown, or that a read failed. The request is not retried, and the node keeps running.
#[test]
fn response_of_the_wrong_type_makes_a_write_unknown_and_fails_a_read() {
    for seed in 1..=3 {
        let mut cluster = Cluster::new(RunPlan::quiet(seed, 3));
        let mut run = || {
            cluster.wait_until_started()?;
            cluster.require_new_writes()?;
            let shard = cluster.workload.clients.shard_of(0);
            let leader = cluster.world.leader(shard).unwrap();
            let other = (leader + 1) % 3;
            for (client, answer) in [
                (FIRST_PROBE_CLIENT + 1, Response::Done),
                (FIRST_PROBE_CLIENT + 2, Response::Value(None)),
                (FIRST_PROBE_CLIENT + 3, Response::Written { version: 1 }),
                (FIRST_PROBE_CLIENT + 4, Response::Rows { rows: Vec::new(), rest: Rest::More }),
            ] {
                let now = cluster.now();
                let before = cluster.workload.clients.counts;
                let is_read = client > FIRST_PROBE_CLIENT + 2;
                let call = if is_read {
                    cluster.workload.clients.get(now, client, 0)
                } else {
                    cluster.workload.clients.put(now, client, 0)
                };
                cluster.submit(client, other, call);
                // Forge a response for every id that the forwarded request might have. Those that match no request in
                // flight are ignored.
                let numbers = (0..64).flat_map(|usage| (0..4).map(move |slot| usage << 32 | slot));
                let envelopes = numbers
                    .map(|id| Envelope::Response { id, class: OpClass::Shard, response: answer.clone() })
                    .collect();
                let forged = floe_core::protocol::codec::Batch { envelopes, ..Default::default() };
                for _ in 0..5 {
                    cluster.run_for(10_000)?;
                    cluster.world.forge(other, leader, shard, &forged);
                }
                cluster.run_until(SEC, |cluster| !cluster.workload.clients.is_waiting(client))?;
                let after = cluster.workload.clients.counts;
                let unknown = after.unknown - before.unknown;
                let refused = after.refused - before.refused;
                assert_eq!((unknown, refused), (u64::from(!is_read), u64::from(is_read)), "{answer:?}");
            }
            heal_and_check(&mut cluster).map(|_| ())
        };
        if let Err(violation) = run() {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn node_with_an_older_copy_of_its_directory_is_rejected() {
    let plan = |seed| RunPlan { faults: vec![(FaultKind::OlderCopy, 1)], ..RunPlan::quiet(seed, 3) };
    on_plans(plan, |cluster| {
        cluster.start_faults();
        let is_out = cluster.run_until(120 * SEC, |cluster| cluster.rare_events().retired_nodes > 0)?;
        assert!(is_out, "the older copy was not rejected");
        heal_and_check(cluster).map(drop)
    });
}

#[test]
fn older_copy_is_rejected_even_after_a_wipe() {
    on_seeds(3, |cluster| {
        cluster.start_faults();
        cluster.run_for(SEC)?;
        cluster.inject_fault_at(FaultKind::OlderCopy, 1);
        cluster.run_for(SEC / 2)?;
        cluster.wipe(1, MS);
        assert!(
            cluster.run_until(10 * SEC, |cluster| cluster.rare_events().retired_nodes > 0)?,
            "the older copy was not rejected"
        );
        cluster.run_for(SEC)
    });
}
