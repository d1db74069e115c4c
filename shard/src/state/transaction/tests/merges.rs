//! A shard continues to serve writes while a merge waits for its locks.

use super::*;
use crate::message::ownership::{MergeRequest, Service};

const RIGHT: ShardId = ShardId(2);

/// Returns the leader of a shard whose range starts at "a".
fn right_shard() -> Leader {
    let mut leader = Leader::new();
    let mut descriptor = pre_split(&[NodeId(1)], 2, 1).remove(1);
    descriptor.range.start = "a".into();
    leader.multi.bootstrap(leader.now, descriptor, Box::new(MemoryStore::new()));
    leader.run_for(SECOND);
    leader
}

fn to_right(request: Request) -> Request {
    let Request::Write { command, .. } = request else { unreachable!() };
    Request::Write { shard: RIGHT, command }
}

fn abort(number: u64) -> LeaderRequest {
    LeaderRequest::Cleanup(Cleanup::Resolve { id: id(1, number), commits: false })
}

fn request_leader(leader: &mut Leader, request: LeaderRequest) {
    leader.requests += 1;
    _ = leader.multi.submit_to_leader(
        leader.now,
        RequestId(leader.requests),
        crate::Route { shard: RIGHT, range_epoch: 1 },
        request,
    );
}

/// Requests a freeze and puts a key, 100 times over ten seconds. Returns how many of the puts had to wait.
fn delayed_puts(leader: &mut Leader) -> usize {
    let is_delayed = |_: &u32| {
        request_leader(leader, LeaderRequest::Merge(MergeRequest::Freeze));
        leader.run_for(SECOND / 10);
        !is_written(leader.call(to_right(put("y", ""))))
    };
    (0..100).filter(is_delayed).count()
}

#[test]
fn merge_waiting_for_lock_delays_no_writes_and_freezes_after_unlock() {
    let mut leader = right_shard();
    leader.call(to_right(prepare(1, put_part("x", 1))));
    assert_eq!(delayed_puts(&mut leader), 0);
    request_leader(&mut leader, abort(1));
    request_leader(&mut leader, LeaderRequest::Merge(MergeRequest::Freeze));
    leader.run_for(SECOND);
    assert_eq!(leader.multi.service(RIGHT), Some(Service::Frozen));
}

#[test]
fn failed_freeze_attempts_block_writers_only_part_of_the_time() {
    let mut leader = right_shard();
    let mut delayed = 0;
    // Each attempt to freeze starts while there is no lock, and then runs into one that lasts longer than the attempt.
    for number in 1..=10 {
        request_leader(&mut leader, LeaderRequest::Merge(MergeRequest::Freeze));
        leader.call(to_right(prepare(number, put_part("x", 1))));
        delayed += usize::from(!is_written(leader.call(to_right(put("y", "")))));
        leader.run_for(SECOND * 11 / 10);
        request_leader(&mut leader, abort(number));
        leader.run_for(0);
    }
    assert!((1..=3).contains(&delayed), "writers were held in {delayed} of 11 seconds");
}
