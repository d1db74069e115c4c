//! The section of `floe status` about cores that have more than their share of a node's replicas or work.
//!
//! The counts come from the list of replicas, which every release reports.

use floe::{CoreLoad, NodeStatus};

/// A core is overloaded if it is at least this busy, and the node's other cores are on average at most two thirds as
/// busy.
const OVERLOADED_PERCENT: u8 = 80;

/// The shards on one core.
#[derive(Clone, Copy, Default)]
pub struct CoreShards {
    pub replicas: usize,
    pub leads: usize,
}

/// Counts the shards on each of a node's cores.
pub fn count_shards(status: &NodeStatus) -> Vec<CoreShards> {
    let mut cores = vec![CoreShards::default(); status.cores.len()];
    for replica in &status.shards {
        let Some(core) = cores.get_mut(usize::from(replica.core)) else { continue };
        core.replicas += 1;
        core.leads += usize::from(replica.is_leader);
    }
    cores
}

/// Describes the node's fullest core, if it has over 1.2 times the mean of replicas, and at least two more.
pub fn text(node: u64, cores: &[CoreShards]) -> Option<String> {
    let (core, fullest) = cores.iter().enumerate().rev().max_by_key(|(_, core)| core.replicas)?;
    let mean = cores.iter().map(|core| core.replicas).sum::<usize>() as f64 / cores.len() as f64;
    let CoreShards { replicas, leads } = *fullest;
    let is_uneven = replicas as f64 > 1.2 * mean && replicas as f64 >= mean + 2.0;
    is_uneven.then(|| {
        format!(
            "fullest core of node {node}: core {core} has {replicas} replicas and leads {leads}; \
             the mean is {mean:.1} replicas\n"
        )
    })
}

/// Returns a warning about the node's busiest core, if it limits the node while other cores have time to spare.
pub fn overload_warning(node: u64, cores: &[CoreLoad]) -> Option<String> {
    let (core, busiest) = cores.iter().enumerate().max_by_key(|(_, core)| core.busy_percent)?;
    let own = usize::from(busiest.busy_percent);
    let total: usize = cores.iter().map(|core| usize::from(core.busy_percent)).sum();
    let others = (total - own).checked_div(cores.len() - 1)?;
    let is_overloaded = busiest.busy_percent >= OVERLOADED_PERCENT && 3 * others <= 2 * own;
    is_overloaded.then(|| {
        format!("core {core} of node {node} is overloaded: it is {own} % busy, and the others {others} % on average")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fullest_core_is_shown_only_if_it_is_well_above_the_mean() {
        let text = |counts: &[usize]| {
            text(
                2,
                &Vec::from_iter(counts.iter().map(|&replicas| CoreShards { replicas, leads: replicas / 3 })),
            )
        };
        for counts in [&[][..], &[40], &[1, 0, 0, 0], &[5, 4, 4, 4], &[110, 90]] {
            assert_eq!(text(counts), None, "{counts:?}");
        }
        assert_eq!(
            text(&[7, 16, 6, 7]).unwrap(),
            "fullest core of node 2: core 1 has 16 replicas and leads 5; the mean is 9.0 replicas\n"
        );
    }

    #[test]
    fn core_is_overloaded_only_if_it_is_nearly_saturated_and_the_others_are_not() {
        let warning = |percents: &[u8]| {
            let loads = percents.iter().map(|&busy_percent| CoreLoad { busy_percent, ..CoreLoad::default() });
            overload_warning(2, &Vec::from_iter(loads))
        };
        for percents in [&[][..], &[100], &[70, 1], &[99, 90, 80]] {
            assert_eq!(warning(percents), None, "{percents:?}");
        }
        assert_eq!(
            warning(&[50, 96, 54]).unwrap(),
            "core 1 of node 2 is overloaded: it is 96 % busy, and the others 52 % on average"
        );
    }
}
