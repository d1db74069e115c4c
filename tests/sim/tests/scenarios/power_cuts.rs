//! Power cuts must never look like an older copy of a directory, so any majority recovers without an operator.

use crate::scenarios::{heal_and_check, load, on_seeds};
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::disk::Crash;

#[test]
fn any_majority_recovers_from_power_cuts_in_any_order() {
    // The node that loses its power last has the most entries, and stays down.
    for [first, second, last] in [[0, 1, 2], [2, 0, 1], [1, 2, 0]] {
        on_seeds(3, |cluster| {
            load(cluster, 50)?;
            cluster.crash_node(first, Crash::Power, 4 * SEC);
            cluster.run_for(2500 * MS)?;
            cluster.crash_node(second, Crash::Power, 2 * SEC);
            cluster.crash_node(last, Crash::Power, 3600 * SEC);
            let has_leaders = cluster.run_until(30 * SEC, |cluster| {
                let world = &cluster.world;
                world.node(second).is_started()
                    && world.shards.iter().all(|shard| world.leader(shard.shard).is_some())
            })?;
            assert!(has_leaders && !cluster.world.node(last).is_started());
            heal_and_check(cluster).map(drop)
        });
    }
}
