//! A fixture of three replicas whose writes are durable immediately, and whose messages arrive in order or not at all.

use floe_raft::{Config, HardState, Mark, Membership, Message, Raft, Ready, ReplicaId, Restored};

pub fn replica(number: u64) -> ReplicaId {
    ReplicaId::new(number).expect("not 0")
}

pub fn start(number: u64) -> Raft {
    let restored = Restored {
        hard_state: HardState::default(),
        snapshot: Mark::ZERO,
        membership: Membership::of_voters((1..=3).map(replica)),
        entries: Vec::new(),
        applied: 0,
    };
    Raft::new(replica(number), Config::default(), restored, 0, 1)
}

pub fn drain_messages(raft: &mut Raft) -> Vec<Message> {
    let mut messages = Vec::new();
    let mut ready = Ready::default();
    while raft.has_ready() {
        raft.ready(&mut ready);
        if let Some(write) = ready.write {
            raft.persisted(write);
        }
        if let Some(index) = ready.committed.clone().last() {
            raft.applied(index);
        }
        messages.append(&mut ready.messages);
        messages.append(&mut ready.messages_after_persist);
    }
    messages
}

/// Delivers messages until none is left. Only the first `reachable` replicas receive theirs, and the rest are dropped.
pub fn settle(group: &mut [Raft], reachable: usize) {
    loop {
        let messages: Vec<_> = group.iter_mut().flat_map(drain_messages).collect();
        if messages.is_empty() {
            return;
        }
        for message in messages {
            let to = message.to.get() as usize - 1;
            if to < reachable {
                group[to].step(0, message).expect("the message is valid");
            }
        }
    }
}

/// Returns a group in which replica 1 is the leader, and all replicas have its no-op entry.
pub fn group_led_by_first() -> Vec<Raft> {
    let mut group: Vec<_> = (1..=3).map(start).collect();
    group[0].campaign(0);
    settle(&mut group, 3);
    assert!(group[0].is_leader());
    group
}
