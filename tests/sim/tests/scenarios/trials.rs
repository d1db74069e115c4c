//! Tests of *trials*, which are faults in an idle cluster. A random seed runs only one trial, and only if it has a
//! suitable shard. These tests make sure that every trial runs.

use crate::scenarios::{heal_and_check, load, on_plans, on_seeds};
use floe_sim::fault::Fault;
use floe_sim::fault::trial::Trial;
use floe_sim::plan::RunPlan;
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::network::NetworkProfile;

#[test]
fn idle_groups_pass_every_trial() {
    let plan = |seed| RunPlan { replication: 5, ..RunPlan::quiet(seed, 5) };
    on_plans(plan, |cluster| {
        load(cluster, 200)?;
        heal_and_check(cluster)?;
        cluster.require_quiet()?;
        for trial in Trial::ALL {
            assert!(cluster.run_trial(trial)?, "no shard is fit for {trial:?}");
        }
        cluster.finish()
    });
}

#[test]
fn network_fault_ending_after_healing_does_not_disturb_a_trial() {
    let network = NetworkProfile { chaos_ppm: 300_000, ..NetworkProfile::default() };
    on_plans(
        |seed| RunPlan { network: network.clone(), ..RunPlan::quiet(seed, 3) },
        |cluster| {
            cluster.heal();
            load(cluster, 20)?;
            heal_and_check(cluster)?;
            cluster.end_fault(&Fault::Network);
            assert_eq!(cluster.world.network.profile.chaos_ppm, 0);
            cluster.require_quiet()?;
            assert!(cluster.run_trial(Trial::DeafLeader)?);
            cluster.finish()
        },
    );
}

/// If the end of an earlier fault freed the followers' disks, the leader would rightly step down.
#[test]
fn disk_faults_due_to_end_after_healing_do_not_disturb_a_trial() {
    for still_stalled in 0..3 {
        on_seeds(3, |cluster| {
            load(cluster, 20)?;
            let end = cluster.now() + 10 * SEC;
            for node in (0..3).filter(|node| *node != still_stalled) {
                cluster.world.stall_disk(node, 10 * SEC);
            }
            heal_and_check(cluster)?;
            cluster.require_quiet()?;
            cluster.run_for(end - 100 * MS - cluster.now())?;
            assert!(cluster.run_trial(Trial::DiskStall)?);
            cluster.finish()
        });
    }
}
