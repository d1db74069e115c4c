//! Guards the cost of a put with counts instead of times, and checks the rules of the fast path on real workers.
//!
//! The limits are about a tenth above the measured counts, which `--nocapture` prints. Lower them after a gain.

#![allow(clippy::unwrap_used, reason = "a panic shows where the test failed")]

mod allocator;
mod trio;

use floe_checker::random::Random;
use floe_core::tuning::Shortcuts;
use floe_shard::ShardId;
use trio::{Counts, Trio};

const SHARD: ShardId = ShardId(1);

/// The average work for one put, on all three nodes together.
#[derive(Debug)]
struct Cost {
    replica_turns: f64,
    /// Steps on the general path, and visits that only report a completed write.
    slow_visits: f64,
    allocations: f64,
}

/// Measures overwrites of 20 keys per shard, after the same number of puts as a warm-up.
fn cost(shards: u32, callers: u64, puts: u64, shortcuts: Shortcuts) -> Cost {
    let mut trio = Trio::start(shards, shortcuts);
    let mut random = Random::new(1);
    let mut load = |trio: &mut Trio| {
        trio.counts = Counts::default();
        let mut sent = 0;
        while trio.counts.acknowledged_puts < puts {
            while sent < puts.min(trio.counts.acknowledged_puts + callers) {
                trio.put(ShardId(1 + random.below(shards.into())), random.below(20));
                sent += 1;
            }
            trio.run(1);
        }
    };
    let slow_visits =
        |trio: &Trio| trio.nodes.iter().map(|node| node.worker.multi().unwrap().slow_visits()).sum::<u64>();

    load(&mut trio);
    let slow_before = slow_visits(&trio);
    load(&mut trio);
    let per_put = |count: u64| count as f64 / puts as f64;
    let cost = Cost {
        replica_turns: per_put(trio.counts.replica_turns),
        slow_visits: per_put(slow_visits(&trio) - slow_before),
        allocations: per_put(trio.counts.allocations),
    };
    println!("{shards} shards, {callers} callers: {cost:.2?}");
    cost
}

#[test]
fn put_cost_with_many_shards_stays_within_budget() {
    let cost = cost(1000, 256, 40_000, Shortcuts::default());
    assert!(cost.replica_turns <= 3.9 && cost.slow_visits <= 0.1 && cost.allocations <= 1.9, "{cost:?}");
}

#[test]
fn puts_to_few_shards_share_replica_turns() {
    let cost = cost(48, 1024, 40_000, Shortcuts::default());
    assert!(cost.replica_turns <= 0.22 && cost.slow_visits <= 0.1 && cost.allocations <= 0.6, "{cost:?}");
}

#[test]
fn put_cost_with_single_caller_stays_within_budget() {
    let cost = cost(48, 1, 2000, Shortcuts::default());
    assert!(cost.replica_turns <= 6.2 && cost.slow_visits <= 0.1 && cost.allocations <= 30.0, "{cost:?}");
}

#[test]
fn slow_visits_rise_when_fast_path_is_disabled() {
    let cost = cost(48, 1, 200, Shortcuts { fast_path: false, ..Shortcuts::default() });
    assert!(cost.slow_visits >= 7.0, "{cost:?}");
}

/// Sends a put while the disks of either the leader or both followers are paused. Returns the leader too.
fn put_with_paused_disks(of_leader: bool) -> (Trio, usize) {
    let mut trio = Trio::start(1, Shortcuts::default());
    let leader = trio.leader(SHARD);
    for (number, node) in trio.nodes.iter_mut().enumerate() {
        node.is_disk_paused = (number == leader) == of_leader;
    }
    trio.put(SHARD, 0);
    trio.run(5);
    (trio, leader)
}

#[test]
fn put_needs_only_the_disks_of_leader_and_one_follower() {
    for of_leader in [true, false] {
        let (mut trio, leader) = put_with_paused_disks(of_leader);
        assert_eq!(trio.counts.acknowledged_puts, 0);
        trio.nodes[leader].is_disk_paused = false;
        trio.nodes[(leader + 1) % 3].is_disk_paused = false;
        trio.run(3);
        assert_eq!(trio.counts.acknowledged_puts, 1);
    }
}

#[test]
fn reconnect_drops_pending_acknowledgement_and_leader_retries() {
    let (mut trio, leader) = put_with_paused_disks(false);
    let follower = (leader + 1) % 3;
    trio.reconnect(follower, leader);
    trio.nodes[follower].is_disk_paused = false;
    trio.run(3);
    assert_eq!(trio.counts.acknowledged_puts, 0);
    trio.run(400);
    assert_eq!(trio.counts.acknowledged_puts, 1);
}
