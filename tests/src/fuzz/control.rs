//! Examples of control frames, for the target `frame`.

use floe::{Balance, Policy, RangePin};
use floe_core::placement::{Change, MetaRequest, MetaResponse, NodeInfo};
use floe_core::protocol::control::listing::{Listing, Lookup, Members, Page};
use floe_core::protocol::control::{ControlError, ControlMessage, ControlRequest, ControlResponse, Tune};
use floe_shard::transaction::Span;

pub(super) fn examples() -> impl Iterator<Item = Vec<u8>> {
    let requests = requests().map(|request| ControlMessage::Request { id: 1, remaining_ns: 2, request });
    let responses = responses().map(|response| ControlMessage::Response(1, response));
    let page = || Page { shards: vec![(vec![1, 2], 3)] };
    let others = [
        ControlMessage::Farewell,
        ControlMessage::Lookup(Lookup::Members),
        ControlMessage::Lookup(Lookup::Status),
        ControlMessage::Lookup(Lookup::ranges_from(b"key")),
        ControlMessage::Lookup(Lookup::Leaders(vec![(1, 2)])),
        ControlMessage::Listing(Listing::Ranges(page())),
        ControlMessage::Listing(Listing::Leaders { leaders: vec![(1, 2)], split: page() }),
        ControlMessage::Listing(Listing::Status { page: Default::default(), is_last: true }),
        ControlMessage::Listing(Listing::Members(Members {
            version: 1,
            nodes: vec![(2, "host:1".into())],
            replication: 3,
        })),
    ];
    requests.chain(responses).chain(others).map(|message| message.encode().expect("it is small"))
}

fn keys() -> Vec<Vec<u8>> {
    vec![b"key".to_vec()]
}

fn node() -> NodeInfo {
    NodeInfo { node: 1, store: 2, address: "host:1".into(), ..NodeInfo::default() }
}

fn requests() -> impl Iterator<Item = ControlRequest> {
    let changes = [
        Change::Drain(1),
        Change::Evict(1),
        Change::Admit(1),
        Change::Move { shard: 1, epoch: 2, from: 3, to: 4 },
        Change::Policy(Policy::new(Balance::Full, 3)),
        Change::Pin(RangePin::prefix("a").label("b=c")),
        Change::Unpin(b"a".to_vec()),
        Change::Cancel(1),
        Change::EnableTransactions(false),
        Change::FinishUpgrade,
    ];
    let to_placement_driver = [
        MetaRequest::Change(Change::Join(node(), "kind".into())),
        MetaRequest::Status,
        MetaRequest::Explain(1),
        MetaRequest::Plan,
        MetaRequest::Gossip(vec![node()], None),
        MetaRequest::Stuck,
        MetaRequest::SplitAt(Some(1), keys()),
        MetaRequest::Merge(Some(1), b"key".to_vec()),
        MetaRequest::AutomaticAmong(keys()),
        MetaRequest::MakeAutomatic(keys()),
        MetaRequest::Ttls,
        MetaRequest::SetTtl(Some(1), Span::Key("key".into()), Some(2)),
        MetaRequest::RecordVersions(1),
    ];
    let to_node = [
        ControlRequest::Notice,
        ControlRequest::Tls,
        ControlRequest::Driver,
        ControlRequest::Tune(Tune { changes: vec![("leases".into(), "false".into())], is_dry_run: true }),
        ControlRequest::Bootstrap,
        ControlRequest::Ranges(1),
        ControlRequest::LockedKeys,
        ControlRequest::Absent,
        ControlRequest::Checkpoints,
        ControlRequest::Losses(Box::default()),
        ControlRequest::ContendedKeys,
        ControlRequest::Metrics,
        ControlRequest::RecordStore { node: 1, store: 2, boot_epoch: 3 },
    ];
    let changes = changes.map(|change| MetaRequest::ChangeAt(Some(1), change));
    to_placement_driver.into_iter().chain(changes).map(ControlRequest::Meta).chain(to_node)
}

fn responses() -> impl Iterator<Item = Result<ControlResponse, ControlError>> {
    let from_placement_driver = [
        MetaResponse::Ranges(1, keys()),
        MetaResponse::NotYet,
        MetaResponse::Gossip(vec![node()], None),
        MetaResponse::Version(1),
        MetaResponse::Shard(1),
        MetaResponse::Automatic(keys()),
        MetaResponse::Leaders(vec![(1, 2)]),
    ];
    let from_node =
        [ControlResponse::Notice(None), ControlResponse::Ranges(1, keys()), ControlResponse::RecordStore];
    let errors = [
        ControlError::Refused("why".into()),
        ControlError::Denied("why".into()),
        ControlError::Unsupported,
        ControlError::NoMetaShard,
        ControlError::NotLeader(Some(1)),
        ControlError::Unavailable("why".into()),
        ControlError::Unanswered("why".into()),
    ];
    from_placement_driver
        .map(ControlResponse::Meta)
        .into_iter()
        .chain(from_node)
        .map(Ok)
        .chain(errors.map(Err))
}
