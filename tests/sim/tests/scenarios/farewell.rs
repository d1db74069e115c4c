//! Tests of the *farewell*, which a stopping core sends to its peers after its last response. It tells them that all
//! their unanswered requests were rejected, and so can be retried.
//!
//! The tests cover both sending and receiving it, with one real core and a mock peer.

use floe_checker::random::Random;
use floe_core::boot_record::{BootstrapStage, Founding};
use floe_core::op::Response;
use floe_core::op::{Envelope, Op, OpClass};
use floe_core::protocol::codec;
use floe_core::protocol::codec::{FrameKind, OutFrame};
use floe_core::protocol::control::{ControlMessage, ControlRequest, ControlResponse};
use floe_core::seam::{Effects, Event, Input};
use floe_core::views::read_cell::ReadCells;
use floe_core::worker::{Worker, WorkerConfig};
use floe_raft::Nanos;
use floe_shard::command::encode_put;
use floe_shard::{CoreAddr, MemoryStore, NodeId, Rejection, RequestId, ShardConfig, ShardId, pre_split};
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::disk::{Disk, DiskProfile};
use floe_sim::world::network::receive_any;
use floe_wal::WalSettings;
use std::assert_matches;
use std::sync::Arc;

const SHARD: ShardId = ShardId(1);
/// A request to this shard id is addressed to the node itself.
const NODE: ShardId = ShardId(0);
const ME: NodeId = NodeId(1);
const PEER: CoreAddr = CoreAddr { node: NodeId(2), core: 0 };
const WRITTEN: Response = Response::Written { version: 9 };

/// Core 0 of node 1, with its disk.
struct Core {
    worker: Worker,
    disk: Disk,
    calls: Vec<u64>,
    inputs: Vec<Input>,
    now: Nanos,
    answers: Vec<(RequestId, Response)>,
    has_stopped: bool,
}

impl Core {
    /// Starts a core that is connected to the peer. The only shard has its replica on `holder`.
    fn start(members: &[NodeId], holder: NodeId) -> Self {
        let shards = Arc::new(pre_split(&[holder], 1, 1));
        let config = WorkerConfig {
            node_budgets: Default::default(),
            progress: Default::default(),
            descriptors_lacked: || 0,
            cluster_state: None,
            me: CoreAddr { node: ME, core: 0 },
            cores: 1,
            cluster: 5,
            new_store_uuid: 7,
            founding: Founding {
                members: members.to_vec(),
                shards: 1,
                replication: 1,
                boundaries: Vec::new(),
            },
            shard: ShardConfig::default(),
            wal: WalSettings::default(),
            cells: ReadCells::new(ME, 1, &shards),
            shortcuts: Default::default(),
            bootstrap: shards,
            machines: Arc::new(|_| Box::new(MemoryStore::new())),
            requests_max: 10,
            send_queue_bytes_max: 64 << 20,
            metrics: Arc::default(),
            disk: Arc::default(),
            file_calls: Arc::default(),
        };
        let mut effects = Effects::default();
        let worker = Worker::new(config, 1, SEC, &mut effects);
        let disk = Disk::new(Random::new(1), DiskProfile::default());
        let inputs = vec![Input::PeerUp { peer: PEER, cores: 1 }];
        let calls = Vec::new();
        let answers = Vec::new();
        let mut core = Self { worker, disk, calls, inputs, now: SEC, answers, has_stopped: false };
        core.execute_effects(&mut effects);
        while core.worker.multi().is_none() {
            core.turn();
        }
        core
    }

    /// Advances the time by a millisecond and runs one turn. Returns the messages for the peer, except for heartbeats
    /// and questions about bootstrapping.
    fn turn(&mut self) -> Vec<Envelope> {
        self.now += MS;
        if !self.disk.profile.stuck {
            self.calls.extend(self.disk.take_held());
        }
        for call in std::mem::take(&mut self.calls) {
            self.inputs.extend(self.disk.complete(call).map(|(_, op, result)| Input::Disk { op, result }));
        }
        let mut effects = Effects::default();
        self.worker.step(self.now, &mut self.inputs, &mut effects);
        self.execute_effects(&mut effects)
    }

    fn execute_effects(&mut self, effects: &mut Effects) -> Vec<Envelope> {
        self.calls.extend(effects.disk.drain(..).map(|(op, call)| self.disk.issue(0, op, call).0));
        self.answers.append(&mut effects.answers);
        self.has_stopped |= effects.events.iter().any(|event| matches!(event, Event::Stopped));
        let sent: Vec<_> = effects.sends.drain(..).flat_map(|(_, frame)| self.messages_in(&frame)).collect();
        let (questions, sent_to_peer): (Vec<_>, _) = sent.into_iter().partition(
            |message| matches!(message, Envelope::Request { op: request, .. } if request.shard() == NODE),
        );
        for question in questions {
            let Envelope::Request { id, .. } = question else { unreachable!() };
            // The peer responds that its cluster is already bootstrapped.
            self.receive(Envelope::Response {
                id,
                class: OpClass::Shard,
                response: Response::Rejected(Rejection::NoSuchShard { shard: NODE }),
            });
        }
        sent_to_peer
    }

    fn messages_in(&mut self, frame: &OutFrame) -> Vec<Envelope> {
        let (kind, body) = receive_any(frame);
        if kind == FrameKind::Batch {
            return codec::decode(body).unwrap().envelopes;
        }
        match ControlMessage::decode(&body).unwrap() {
            ControlMessage::Farewell => return vec![farewell()],
            ControlMessage::Request { id, request: ControlRequest::Bootstrap, .. } => {
                self.receive_control(&ControlMessage::Response(
                    id,
                    Ok(ControlResponse::Bootstrap(BootstrapStage::Bootstrapped, None)),
                ))
            }
            ControlMessage::Tick { .. } => {}
            other => panic!("{other:?}"),
        }
        Vec::new()
    }

    fn receive_control(&mut self, message: &ControlMessage) {
        let (kind, body) = receive_any(&OutFrame { parts: vec![message.encode().unwrap().into()] });
        self.inputs.push(Input::of_frame(PEER, kind, body));
    }

    /// Runs turns until the core sends a message that matches `is_awaited`, and returns that message.
    fn await_message(&mut self, is_awaited: impl Fn(&Envelope) -> bool) -> Envelope {
        let mut turns = (0..1000).flat_map(|_| self.turn());
        turns.find(is_awaited).expect("no such message was sent within a second")
    }

    /// Delivers a message from the peer.
    fn receive(&mut self, message: Envelope) {
        if message == farewell() {
            return self.receive_control(&ControlMessage::Farewell);
        }
        let frame = OutFrame { parts: Envelope::encode(vec![message]) };
        self.inputs.push(Input::Frame { from: PEER, body: receive_any(&frame).1 });
    }
}

fn write() -> Op {
    Op::Write { shard: SHARD, command: encode_put(1, b"k", b"v").unwrap() }
}

/// Builds a write that the peer forwards.
fn forwarded(id: u64) -> Envelope {
    Envelope::Request { id, remaining_ns: 10 * SEC, op: write() }
}

/// Stands for the control message in a list of batched ones.
fn farewell() -> Envelope {
    Envelope::Response {
        id: u64::MAX,
        class: OpClass::Shard,
        response: Response::Rejected(Rejection::NotLeader { leader: None }),
    }
}

/// Returns a core that was told to shut down while a write forwarded by its peer is still waiting for the disk.
fn stopping_core() -> Core {
    let mut core = Core::start(&[ME], ME);
    while core.worker.multi().is_some_and(|multi| multi.leadership().leading() == 0) {
        core.turn();
    }
    core.disk.profile.stuck = true;
    core.receive(forwarded(7));
    core.turn();
    core.inputs.push(Input::Shutdown);
    for _ in 0..1000 {
        assert_eq!(core.turn(), [], "the write is still in flight");
    }
    core
}

#[test]
fn stopping_core_sends_farewell_after_its_last_response_and_awaits_the_reply() {
    let mut core = stopping_core();
    core.disk.profile.stuck = false;
    let sent_to_peer: Vec<_> = (0..10).flat_map(|_| core.turn()).collect();
    assert_matches!(
        sent_to_peer[0],
        Envelope::Response { id: 7, class: OpClass::Shard, response: Response::Written { .. } },
        "{sent_to_peer:?}"
    );
    assert_eq!(sent_to_peer[1..], [farewell()]);
    // The peer sent this request before it received the farewell.
    core.receive(forwarded(8));
    let refused = |message: &Envelope| {
        matches!(
            message,
            Envelope::Response { id: 8, class: OpClass::Shard, response: Response::Rejected(_) }
        )
    };
    assert!(core.turn().iter().all(refused));
    assert!(!core.has_stopped, "the peer may not have read it yet");
    core.receive(farewell());
    for _ in 0..10 {
        assert_eq!(core.turn(), [], "the farewell is sent only once");
    }
    assert!(core.has_stopped);
}

#[test]
fn no_farewell_is_sent_if_a_response_may_have_been_dropped() {
    for is_last in [false, true] {
        let mut core = stopping_core();
        core.disk.profile.stuck = false;
        if !is_last {
            core.inputs.push(Input::FrameDropped { peer: PEER });
        }
        core.await_message(|message| matches!(message, Envelope::Response { id: 7, .. }));
        if is_last {
            core.inputs.push(Input::FrameDropped { peer: PEER });
        }
        while !core.has_stopped {
            assert_eq!(core.turn(), [], "the peer would treat its write as rejected: {is_last}");
        }
    }
}

#[test]
fn request_unanswered_at_a_farewell_is_retried() {
    let mut core = Core::start(&[ME, PEER.node], PEER.node);
    let is_request = |message: &Envelope| matches!(message, Envelope::Request { op: request, .. } if request.shard() == SHARD);
    let id = RequestId(3);
    let deadline = core.now + 10 * SEC;
    core.inputs.push(Input::Request { id, deadline, park_until: deadline, request: write() });
    core.await_message(is_request);
    core.receive(farewell());
    assert_eq!(core.turn(), [farewell()], "the peer waits for this reply");
    for _ in 0..100 {
        assert_eq!(core.turn(), [], "nothing more is sent to a stopping peer");
    }
    core.inputs.extend([Input::PeerDown { peer: PEER }, Input::PeerUp { peer: PEER, cores: 1 }]);
    core.turn();
    assert_eq!(core.answers, [], "nothing is in doubt");
    core.inputs.push(Input::Arriving { from: PEER });
    let Envelope::Request { id: again, .. } = core.await_message(is_request) else { unreachable!() };
    core.receive(Envelope::Response { id: again, class: OpClass::Shard, response: WRITTEN });
    core.turn();
    assert_eq!(core.answers, [(id, WRITTEN)]);
}

/// Otherwise the driver could drop a long frame of responses, and still send the short farewell that follows it.
#[test]
fn farewell_is_never_sent_in_the_same_turn_as_a_response() {
    let mut core = stopping_core();
    let is_unknown_outcome = |message: &Envelope| {
        matches!(message, Envelope::Response { id: 7, class: OpClass::Shard, response: Response::Unknown(_) })
    };
    let turn = (0..10_000)
        .map(|_| core.turn())
        .find(|sent_to_peer| sent_to_peer.iter().any(is_unknown_outcome))
        .unwrap();
    assert_eq!((turn.len(), core.turn()), (1, vec![farewell()]));
}
