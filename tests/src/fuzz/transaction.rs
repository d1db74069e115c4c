//! Fuzzes the transaction messages, and the steps of two-phase commit, which are sent as commands.

use super::{aligned, example_descriptor};
use floe_core::op::{Envelope, HeldView, HolderRequest, Op, OpClass, QueueEntry, Response, Transact};
use floe_core::protocol::codec::HEADER_LEN;
use floe_core::protocol::control::ControlMessage;
use floe_shard::transaction::{
    Access, Change, Check, Claim, Cleanup, LeaderValidatedRange, Page, Pages, Part, Reads, Span, Ticket,
    Token, TransactionId, TransactionStep,
};
use floe_shard::{LeaderRequest, LeaderResponse, NodeId, Rejection, Route, ShardId, split_head};
use rkyv::rancor;

/// Parses the input both as the payload of a commit step and as the body of a control frame.
pub fn run(bytes: &[u8]) {
    if let Some(step) = TransactionStep::decode(bytes) {
        assert_eq!(TransactionStep::decode(&payload_of(&step)), Some(step), "a step does not round-trip");
    }
    let Ok(ControlMessage::Transactions(messages)) = ControlMessage::decode(&aligned(bytes)) else { return };
    for envelope in messages.into_iter().map(Envelope::from) {
        match &envelope {
            Envelope::Request { op: Op::Transact(transact, _), .. } => commit(transact),
            Envelope::Request { op: Op::Snapshot { spans, .. }, .. } => {
                for span in spans.iter() {
                    clip(span);
                }
            }
            Envelope::Request { op: Op::Leader(_, request), .. }
                if let LeaderRequest::Read { span, .. } = &**request =>
            {
                clip(span)
            }
            _ => {}
        }
        let again = ControlMessage::decode(&aligned(&body_of(envelope.clone())));
        let Ok(ControlMessage::Transactions(again)) = again else { panic!("{envelope:?} became {again:?}") };
        assert_eq!(
            Vec::from_iter(again.into_iter().map(Envelope::from)),
            [envelope],
            "it does not round-trip"
        );
    }
}

/// Checks that replicas can decode every batch that passes the coordinator's validation.
fn commit(Transact { batch, primary, .. }: &Transact) {
    if batch.check().is_ok() {
        for command in batch.encode_plain(1).iter() {
            super::command(command);
        }
        let id = TransactionId::default();
        let primary = primary.clone();
        let step = TransactionStep::Commit { id, primary, others: Vec::new(), part: batch.clone() };
        assert_eq!(TransactionStep::decode(&payload_of(&step)), Some(step), "no replica can apply it");
    }
}

fn clip(span: &Span) {
    let shard = example_descriptor().range;
    assert!(span.clip(&shard).is_none_or(|part| shard.covers(&part)), "{span:?} reaches beyond its shard");
}

fn payload_of(step: &TransactionStep) -> Vec<u8> {
    split_head(&step.encode(1, None)).expect("a command has a head").1.to_vec()
}

fn body_of(envelope: Envelope) -> Vec<u8> {
    Envelope::encode(vec![envelope]).concat().split_off(HEADER_LEN)
}

pub(super) fn examples() -> Vec<Vec<u8>> {
    let a = || "a".into();
    let long = || "key that is too long to be kept inline".into();
    let part = || Part {
        checks: vec![Check::Equals(a(), long()), Check::Version(a(), 3), Check::Rows((a(), long()), 2, 9)],
        changes: vec![
            Change::Put(long(), a()),
            Change::DeleteRange(a(), long()),
            Change::Add(a(), -1),
            Change::Mutate(a(), vec![floe_shard::Mutation::AddI64 { offset: 1, amount: 1 }]),
            Change::Append(floe_shard::transaction::Append::new(a(), long()).into()),
        ],
    };
    let plain = Part { checks: vec![Check::Absent(a())], changes: vec![Change::Delete(long())] };
    let id = TransactionId { coordinator: 1, serial: (2, 3) };
    let span = || Span::Range(a(), "".into());
    let lock = rkyv::from_bytes::<Token, rancor::Error>(&aligned(&[1; 16])).expect("a token is two numbers");
    let leader =
        |request| Op::Leader(Route { shard: ShardId(1), range_epoch: 2 }, std::sync::Arc::new(request));
    let ticket = Ticket { number: 1, call: 2 };
    let spans = vec![(span(), Access::Write)];
    let validated_range =
        Check::LeaderValidated(LeaderValidatedRange { range: (a(), long()), shard: 1, lock }.into());
    let vouched =
        Transact { batch: Part { checks: vec![validated_range], ..part() }, primary: a(), stamp: None };
    let requests = [
        Op::Transact(vouched.into(), Some(QueueEntry { ticket, has_joined: true })),
        leader(LeaderRequest::ReadMany(Reads { spans: spans.clone(), ..Reads::default() }.into())),
        leader(LeaderRequest::Claim(Claim { ticket, spans, reads: part().checks })),
        Op::Transact(Transact { batch: part(), primary: a(), stamp: Some((1, 2, 3)) }.into(), None),
        Op::Transact(Transact { batch: plain, primary: long(), stamp: None }.into(), None),
        Op::Snapshot { accepts_list: false, spans: vec![span(), Span::Key(long())], backup: Some(7) },
        Op::Holder(NodeId(1), HolderRequest::DropCheckpoints(7, Some(vec![1, 2]))),
        leader(LeaderRequest::Read { reader: 5, lock: Some(lock), span: span(), limit: 9, reverse: true }),
        leader(LeaderRequest::Pause { spans: vec![span()], limit_ns: 9, snapshot: 7, is_for_backup: true }),
        leader(LeaderRequest::Cleanup(Cleanup::CheckStatus { id, key: a() })),
    ];
    let page = Page { lock, covered: span(), rows: vec![(a(), 3, long())] };
    let view = HeldView { shard: 1, span: span(), index: 2, node: 3, number: 4 };
    let results = [
        Response::Leader(LeaderResponse::Pages(Pages::without_age(vec![page.clone()])).into()),
        Response::Leader(LeaderResponse::Page(page).into()),
        Response::Snapshot((7, vec![view]).into()),
        Response::Rejected(Rejection::WrongEpoch { descriptor: example_descriptor().into() }),
        Response::Rejected(Rejection::Denied { reason: "the role lacks a right".into() }),
    ];
    let steps = [
        TransactionStep::Prepare { id, primary: a(), time_to_live_ms: 1000, part: part() },
        TransactionStep::Commit { id, primary: a(), others: vec![span()], part: part() },
        TransactionStep::Stage {
            time_to_live_ms: 1000,
            primary: a(),
            id,
            witness: a(),
            covering_spans: vec![span()],
            part: part(),
        },
        TransactionStep::Cleanup(Cleanup::Decide { id, primary: a(), commits: true }),
        TransactionStep::Cleanup(Cleanup::Forget(vec![id; 2])),
        TransactionStep::Cleanup(Cleanup::CommitAll(vec![id; 2])),
    ];
    let requests = requests.into_iter().map(|op| Envelope::Request { id: 1, remaining_ns: 2, op });
    let messages = requests.chain(results.map(|response| Envelope::Response {
        id: 1,
        class: OpClass::Coordination,
        response,
    }));
    messages.map(body_of).chain(steps.iter().map(payload_of)).collect()
}
