//! Tests the replies to watch polls on shards with one replica. The simulator checks what consumers see end to end.

use super::*;
use crate::message::command::changes::net_effect;
use crate::message::command::transaction::Span;
use crate::testing::Turns;
use crate::*;
use floe_raft::Nanos;
use std::assert_matches;
use std::collections::BTreeMap;

const SECOND: Nanos = 1_000_000_000;
const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// A core that leads all of its shards, each of which records its changes.
struct Core {
    multi: MultiRaft,
    shards: Vec<Descriptor>,
    now: Nanos,
    requests: u64,
    answers: BTreeMap<RequestId, ShardResponse>,
    responses: BTreeMap<RequestId, LeaderResponse>,
}

impl Core {
    fn new(shards: u32, buffer_bytes: usize) -> Self {
        let mut core = Self {
            multi: MultiRaft::new(CoreAddr { node: NodeId(1), core: 0 }, ShardConfig::default(), 1, 1),
            shards: pre_split(&[NodeId(1)], shards, 1),
            now: 0,
            requests: 0,
            answers: BTreeMap::new(),
            responses: BTreeMap::new(),
        };
        core.multi.outbox_mut().set_origin(1);
        core.multi.limit_watches(WatchLimits { buffer_bytes, ..WatchLimits::default() });
        for shard in &core.shards {
            core.multi.bootstrap(0, shard.clone(), Box::new(MemoryStore::new()));
        }
        core.run_for(SECOND);
        for shard in 0..core.shards.len() {
            core.send_poll(shard, vec![(core.span(shard), 0)], WaitPolicy::None);
        }
        core
    }

    fn run_for(&mut self, ns: Nanos) {
        for _ in 0..20 {
            let mut out = Turns::default();
            self.now += ns / 20;
            self.multi.tick(self.now);
            out.run(&mut self.multi, self.now);
            self.multi.persisted(&out.persists);
            self.answers.extend(out.answers);
            for event in out.events {
                if let Event::Response(id, response) = event {
                    self.responses.insert(id, response);
                }
            }
        }
    }

    fn next_id(&mut self) -> RequestId {
        self.requests += 1;
        RequestId(self.requests)
    }

    fn span(&self, shard: usize) -> Span {
        self.shards[shard].range.clone().into()
    }

    fn write(&mut self, shard: usize, batch: &WriteBatch) -> ShardResponse {
        let id = self.next_id();
        self.multi.submit_write(self.now, id, self.shards[shard].shard, encode(batch, 1).unwrap()).unwrap();
        self.run_for(1000);
        self.answers.remove(&id).unwrap()
    }

    fn commit(&mut self, shard: usize, batch: &WriteBatch) -> u64 {
        match self.write(shard, batch) {
            ShardResponse::Written { version } => version,
            other => panic!("{other:?}"),
        }
    }

    fn put(&mut self, shard: usize, value_bytes: usize) -> u64 {
        let key = [&self.shards[shard].range.start[..], b"\0"].concat();
        self.commit(shard, WriteBatch::new().put(key, vec![7; value_bytes]))
    }

    fn send_poll(&mut self, shard: usize, pieces: Vec<PollPiece>, wait_policy: WaitPolicy) -> RequestId {
        let id = self.next_id();
        let request = LeaderRequest::Changes(ChangesRequest::Poll { pieces, wait_policy });
        self.multi.submit_to_leader(self.now, id, self.shards[shard].route(), request).unwrap();
        self.run_for(1000);
        id
    }

    /// Returns `None` while the poll is parked.
    fn respond(&mut self, id: RequestId) -> Option<(u64, ChangesFound)> {
        match self.responses.remove(&id)? {
            LeaderResponse::Changes(response) => Some((response.version, response.found)),
            other => panic!("{other:?}"),
        }
    }

    fn poll(&mut self, shard: usize, pieces: Vec<PollPiece>) -> (u64, ChangesFound) {
        let id = self.send_poll(shard, pieces, WaitPolicy::None);
        self.respond(id).unwrap()
    }

    /// Whether the change with this version is still buffered, so that a consumer that lacks it can get it.
    fn is_buffered(&mut self, shard: usize, version: u64) -> bool {
        matches!(self.poll(shard, vec![(self.span(shard), version - 1)]).1, ChangesFound::Records { .. })
    }

    fn buffer_bytes(&self) -> usize {
        self.multi.watch_stats().0 as usize
    }
}

#[test]
fn full_buffers_evict_oldest_changes_before_new_large_one() {
    let mut core = Core::new(16, MIB);
    for shard in (0..16).cycle().take(400) {
        core.put(shard, 4000);
    }
    assert!(core.buffer_bytes() > MIB - 16 * KIB);

    // This entry is larger than everything else in its buffer, but too small to be allowed to exceed the budget.
    let large = core.put(3, 200 * KIB);
    for shard in 0..16 {
        core.put(shard, 4000);
    }
    assert!(core.is_buffered(3, large));
    assert!(core.buffer_bytes() <= MIB);
}

#[test]
fn busy_shard_does_not_evict_changes_of_quiet_shard() {
    let mut core = Core::new(2, 256 * KIB);
    let quiet = core.put(0, 100);
    let busy = core.put(1, 100);
    for _ in 0..100 {
        core.put(1, 8000);
    }
    assert!(core.is_buffered(0, quiet));
    assert!(!core.is_buffered(1, busy));
}

#[test]
fn lowering_budget_evicts_from_previously_protected_buffers() {
    let mut core = Core::new(4, 4 * MIB);
    for shard in (0..4).cycle().take(40) {
        core.put(shard, 8000);
    }
    core.multi.limit_watches(WatchLimits { buffer_bytes: 64 * KIB, ..WatchLimits::default() });
    core.run_for(1000);
    assert!((48 * KIB..=64 * KIB).contains(&core.buffer_bytes()), "{}", core.buffer_bytes());
}

#[test]
fn entry_larger_than_budget_is_kept_temporarily() {
    let mut core = Core::new(1, 64 * KIB);
    let large = core.put(0, 500 * KIB);
    core.put(0, 100);
    assert!(core.is_buffered(0, large));
    assert!(core.buffer_bytes() <= 564 * KIB);
    core.run_for(11 * SECOND);
    assert!(core.buffer_bytes() <= 64 * KIB);
}

#[test]
fn large_conditions_do_not_evict_an_entry_that_exceeds_the_budget() {
    let mut core = Core::new(1, 64 * KIB);
    let value = vec![7; 3 * MIB];
    let mut puts = WriteBatch::new();
    let mut conditions = WriteBatch::new();
    for key in ["a", "b", "c", "d"] {
        puts.put(key, value.clone());
        conditions.if_equals(key, value.clone());
    }
    let large = core.commit(0, &puts);
    core.commit(0, conditions.put("e", "small"));
    assert!(core.is_buffered(0, large));
}

#[test]
fn parked_poll_with_old_version_gets_current_one_within_a_second() {
    let mut core = Core::new(1, MIB);
    let known = core.put(0, 1);
    core.write(0, WriteBatch::new().if_absent("\0").put("\0", ""));
    let [current, behind] =
        [known + 1, known].map(|version| core.send_poll(0, vec![(core.span(0), version)], WaitPolicy::Write));
    assert_eq!([core.respond(current), core.respond(behind)], [None, None], "both polls must park");
    core.run_for(SECOND);
    assert_eq!(core.respond(behind), Some((known + 1, ChangesFound::Nothing)));

    let again = core.send_poll(0, vec![(core.span(0), known + 1)], WaitPolicy::Write);
    core.run_for(PARKED_NS_MAX - SECOND);
    assert_eq!(core.respond(again), None);
}

#[test]
fn poll_from_earlier_range_epoch_gets_current_version_immediately() {
    let mut core = Core::new(1, MIB);
    let known = core.put(0, 1);
    core.shards[0].epoch.range += 1;
    let id = core.next_id();
    core.multi.change_descriptor(core.now, id, core.shards[0].clone()).unwrap();
    core.run_for(1000);
    let poll = core.send_poll(0, vec![(core.span(0), known)], WaitPolicy::Write);
    assert_eq!(core.respond(poll), Some((known + 1, ChangesFound::Nothing)));
}

#[test]
fn reply_stays_short_when_range_deletes_are_clipped_to_long_bounds() {
    let mut core = Core::new(1, 4 * MIB);
    let prefix = KeyRange::prefix(vec![b'k'; 16_000].into());
    let mut batch = WriteBatch::new();
    for _ in 0..1000 {
        batch.delete_range("k", "l");
    }
    let first = core.commit(0, batch.put(prefix.start.clone(), "last"));
    let second = core.commit(0, &batch);

    // The second entry would fit into the same reply if its range deletes were not clipped to the long prefix.
    for version in [first, second] {
        let (through, found) = core.poll(0, vec![(prefix.clone().into(), version - 1)]);
        let ChangesFound::Records { records, .. } = found else { panic!("there are no records") };
        assert_eq!(through, version);
        assert!(records.len() < 64 * KIB, "{} bytes", records.len());
        let changes = Vec::from_iter(ChangeRecords(&records).flat_map(|(_, record)| record));
        let [RecordedChange::Delete(deleted), RecordedChange::Put(_, b"last")] = changes[..] else {
            panic!("expected one range delete and the last put")
        };
        assert!(deleted == Span::Range(&prefix.start[..], &prefix.end[..]));
    }
}

/// Checks every entry of three changes over four keys. Its net effect must produce the same rows as the entry itself.
#[test]
fn net_effect_produces_same_rows_as_original_entry() {
    const KEYS: [&[u8]; 4] = [b"", b"a", b"b", b"c"];
    fn rows_after<'a>(changes: impl Iterator<Item = RecordedChange<'a>>) -> BTreeMap<&'a [u8], &'a [u8]> {
        let mut rows = BTreeMap::from(KEYS.map(|key| (key, &b"old"[..])));
        for change in changes {
            match change {
                RecordedChange::Put(key, value) => _ = rows.insert(key, value),
                RecordedChange::Delete(span) => rows.retain(|key, _| !span.overlaps(&Span::Key(key))),
            }
        }
        rows
    }
    let mut choices = Vec::new();
    for key in KEYS {
        choices.extend([RecordedChange::Put(key, b"new"), RecordedChange::Delete(Span::Key(key))]);
        choices.extend(KEYS.map(|end| RecordedChange::Delete(Span::Range(key, end))));
    }
    for number in 0..choices.len().pow(3) {
        let mut entry = Vec::new();
        for digit in 0..3 {
            choices[number / choices.len().pow(digit) % choices.len()].append_to(&mut entry);
        }
        let net = Vec::from_iter(net_effect(ChangeRecord(&entry)));
        assert_eq!(rows_after(net.iter().copied()), rows_after(ChangeRecord(&entry)), "entry {number}");
        let ranges = net.iter().map(|change| change.span()).filter(|span| matches!(span, Span::Range(..)));
        assert!(ranges.is_sorted_by(|low, high| !low.reaches(high.start())), "entry {number}");
    }
}

#[test]
fn sweep_of_empty_span_is_rejected() {
    let mut core = Core::new(1, MIB);
    let sweep = ChangesRequest::Sweep { span: Span::Range("b".into(), "a".into()), through: 1, window: 1 };
    let id = core.next_id();
    let immediate =
        core.multi.submit_to_leader(core.now, id, core.shards[0].route(), LeaderRequest::Changes(sweep));
    core.run_for(1000);
    let answer = immediate.err().or(core.answers.remove(&id));
    assert_matches!(answer, Some(ShardResponse::Rejected(Rejection::BadCommand { .. })));
}

#[test]
#[cfg(feature = "planted")]
fn planted_bugs_fail_their_tests() {
    use floe_raft::Bug;
    Bug::plant(Some(Bug::LargestBufferEvicted));
    assert!(std::panic::catch_unwind(full_buffers_evict_oldest_changes_before_new_large_one).is_err());
    Bug::plant(Some(Bug::IdlePollNotTold));
    assert!(std::panic::catch_unwind(parked_poll_with_old_version_gets_current_one_within_a_second).is_err());
}
