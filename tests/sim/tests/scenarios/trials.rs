//! Faults in an idle cluster. A seed runs one of them, if a shard is fit for it; here each is known to run.

use crate::scenarios::{heal_and_judge, load, on_plans};
use floe_sim::plan::Plan;
use floe_sim::trial::Trial;

#[test]
fn idle_groups_get_over_every_trial() {
    let plan = |seed| Plan { replication: 5, ..Plan::quiet(seed, 5) };
    on_plans(plan, |cluster| {
        load(cluster, 200)?;
        heal_and_judge(cluster)?;
        cluster.demand_quiet()?;
        for trial in Trial::ALL {
            assert!(cluster.run_trial(trial)?, "no shard is fit for {trial:?}");
        }
        cluster.finish()
    });
}
