//! Tests how the pauses of several snapshots share a shard with its writers.

use super::*;

const MS: Nanos = SECOND / 1000;

impl Leader {
    fn pause(&mut self) -> Token {
        let spans = vec![KeyRange::all().into()];
        let request =
            LeaderRequest::Pause { spans, limit_ns: 10 * SECOND, snapshot: 1, is_for_backup: false };
        assert_eq!(self.request_leader(request), None, "the pause is rejected");
        let Some(LeaderResponse::Paused(token)) = self.responses.pop() else { panic!("no view is taken") };
        token
    }

    fn resume(&mut self, pause: Token) {
        self.request_leader(LeaderRequest::Resume { pause, keeps_view: true });
        assert!(self.resumed.pop().is_some(), "the pause has broken");
    }

    /// Sends a ping, and returns how many milliseconds pass until its response.
    fn ping_ms(&mut self) -> u64 {
        assert_eq!(self.request_leader(LeaderRequest::Ping), None);
        let mut waited_ms = 0;
        while self.responses.pop() != Some(LeaderResponse::Done) {
            assert!(waited_ms < 2_000, "the ping has no response");
            self.run_for(10 * MS);
            waited_ms += 10;
        }
        waited_ms
    }
}

#[test]
fn pauses_overlap_while_a_writer_waits_and_no_snapshot_begins_until_it_has_had_its_turn() {
    let mut leader = Leader::new();
    let first = leader.pause();
    let held = leader.submit(put("a", "1"));
    leader.run_for(10 * MS);
    let second = leader.pause();
    leader.resume(first);

    // The rest after the first pause would be over by now, but the writer is still waiting.
    leader.request_leader(LeaderRequest::Ping);
    leader.run_for(100 * MS);
    assert_eq!((leader.answer(held), leader.responses.pop()), (None, None));
    leader.resume(second);
    assert!(is_written(leader.answer(held)));
    assert_eq!(leader.ping_ms(), 300);
    assert_eq!(leader.responses, [LeaderResponse::Done], "both pings get their responses together");
}

#[test]
fn shard_rests_only_after_holding_back_a_writer() {
    let mut leader = Leader::new();
    for (pause_ms, has_writer, rest_ms) in [(20, false, 0), (20, true, 60), (500, true, 1_500)] {
        let pause = leader.pause();
        if has_writer {
            assert_eq!(leader.call(prepare(1, put_part("a", 1))), LOCKED);
        }
        leader.run_for(pause_ms * MS);
        leader.resume(pause);
        assert_eq!(leader.ping_ms(), rest_ms);
    }
}

#[test]
fn shard_rests_for_at_most_a_second_after_a_failed_snapshot() {
    let mut leader = Leader::new();
    let pause = leader.pause();
    leader.submit(put("a", "1"));
    leader.run_for(2 * SECOND);
    leader.request_leader(LeaderRequest::Resume { pause, keeps_view: false });
    leader.responses.clear();
    assert_eq!(leader.ping_ms(), 1_000);
}
