//! The operations of a shard that backups and restores rely on.

use std::assert_matches;

use super::*;

#[test]
fn long_pause_causes_no_extra_wakeups() {
    let [idle, paused] = [false, true].map(|is_paused| {
        let mut leader = Leader::new();
        let spans = vec![KeyRange::all().into()];
        let mut wakeups = 0;
        // Shift the time, so that the pause's timers do not coincide with the heartbeats.
        leader.run_for(SECOND / 77);
        let request = if is_paused {
            LeaderRequest::Pause { spans, limit_ns: 10 * SECOND, snapshot: 1, is_for_backup: true }
        } else {
            LeaderRequest::Ping
        };
        leader.request_leader(request);
        while leader.multi.deadline() < 6 * SECOND {
            leader.run_for(leader.multi.deadline().saturating_sub(leader.now).max(SECOND / 1000));
            wakeups += 1;
        }
        wakeups
    });
    assert_eq!(paused, idle);
}

#[test]
fn raise_versions_never_lowers_them_and_rejects_overflow() {
    let mut leader = Leader::new();
    for (floor, response) in
        [(1000, None), (1000, Some(LeaderResponse::Done)), (10, Some(LeaderResponse::Done))]
    {
        leader.request_leader(LeaderRequest::RaiseVersions(floor));
        assert_eq!(leader.responses.pop(), response);
    }
    let refused = leader.request_leader(LeaderRequest::RaiseVersions(u64::MAX));
    assert_matches!(refused, Some(ShardResponse::Rejected(Rejection::BadCommand { .. })));
    assert_eq!(leader.call(put("a", "")), Some(ShardResponse::Written { version: 1001 }));
}
