//! [`Permit`]: authorization for a session over TLS. The node that receives a request makes the decision, so the
//! workers on the cores never see roles.
//!
//! | request | requires |
//! |---|---|
//! | the shard map, or the status of a node or the cluster | any certificate |
//! | get, scan | `read` on its keys |
//! | release of a scan's view, which reads no key | any certificate |
//! | batch | `write` on the keys of all its conditions and effects |
//! | command of a custom state machine, whose keys are opaque | `write` on its whole shard |
//! | query of a custom state machine | `read` on its whole shard |
//! | transaction, or batch across shards | `read` on its reads and conditions, and `write` on its effects |
//! | snapshot | `read` on its ranges |
//! | split | `admin` on its keys |
//! | join, or exchange of registries | a node's certificate, which grants no rights on keys |
//! | anything else | `admin` on all keys |

use super::Gateway;
use crate::dispatch::RequestSink;
use crate::tls::{Holder, InvalidRole, Right, Role};
use bytes::Bytes;
use floe_core::key_text::escape;
use floe_core::op::{HolderRequest, Op};
use floe_core::placement::{Change, MetaRequest};
use floe_core::protocol::codec::PlainRequest;
use floe_core::routing::routing_table::RoutingTable;
use floe_shard::command::{Batch, EffectView};
use floe_shard::request::{Query, Rejection};
use floe_shard::transaction::{Part, Span, decode_mutating_batch};
use floe_shard::{CommandHead, KeyRange, LeaderRequest, NodeId, Route, ShardId, with_batch};

/// The maximum number of bytes of a key that an error message quotes.
const QUOTED_BYTES_MAX: usize = 64;

/// Why a certificate does not allow a session, or one of its requests.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PermitError {
    #[error("{holder}: {error}")]
    InvalidRole { holder: Holder, error: InvalidRole },
    #[error("{0} has no role: issue a certificate with one using `floe cert client --role`")]
    NoRole(Holder),
    #[error("{0} can't speak for a node: that requires the node's own certificate")]
    NotANode(Holder),
    #[error("only the core of another node may ask this")]
    NotACore,
    #[error("{holder} lacks `{right}` on {keys}: use a client's certificate")]
    NodeLacksRight { holder: Holder, right: Right, keys: String },
    /// Clients learn their role from the end of this text ([`Role::of_denial`]), so it must not change.
    #[error("{holder} lacks `{right}` on {keys}; its role is `{role}`")]
    RoleLacksRight { holder: Holder, right: Right, keys: String, role: Box<Role> },
}

/// The permissions of one session: the holder of its certificate, and that holder's role.
pub(crate) struct Permit {
    holder: Holder,
    role: Role,
}

impl Permit {
    /// Derives the permissions from a certificate.
    ///
    /// # Errors
    /// Fails if the certificate's organizational unit is not a valid role, or if it is not a node's and grants no
    /// rights.
    pub(crate) fn new(holder: Holder, default_role: &Role) -> Result<Self, PermitError> {
        let role = match &holder {
            Holder::Node(_) => return Ok(Self { holder, role: Role::default() }),
            Holder::Client { role: Some(role), .. } => {
                role.parse().map_err(|error| PermitError::InvalidRole { holder: holder.clone(), error })?
            }
            Holder::Client { role: None, .. } => default_role.clone(),
            Holder::Authority(_) => Role::default(),
        };
        if role == Role::default() {
            return Err(PermitError::NoRole(holder));
        }
        Ok(Self { holder, role })
    }

    /// Returns the node that holds the certificate, or `None` for a client.
    pub(super) fn node(&self) -> Option<NodeId> {
        if let Holder::Node(node) = self.holder { Some(node) } else { None }
    }

    /// Checks that the session may run an op. The error says which permission is missing.
    pub(super) fn check(&self, request: &Op, gateway: &Gateway) -> Result<(), Rejection> {
        let table = gateway.routing_table();
        let checked = match request {
            Op::Query { route, .. } => {
                self.check_range(Right::Read, &self.range_of(*route, Right::Read, table)?)
            }
            Op::Read { query: Query::Get { key }, .. } => self.check_key(Right::Read, key),
            // A scan of an empty range with a view only releases that view.
            Op::Read { query: Query::Scan { start, end, view: Some(_), .. }, .. }
                if start == end && !end.is_empty() =>
            {
                Ok(())
            }
            // Check the scan's own bounds without clipping them to the shard, because a held view may extend beyond
            // it.
            Op::Read { query: Query::Scan { start, end, .. }, .. } => {
                self.check_range(Right::Read, &KeyRange { start: start.clone(), end: end.clone() })
            }
            Op::Write { shard, command } => {
                return self.check_write(*shard, command, table, gateway.commands_are_batches);
            }
            Op::Transact(transact, _) => self.check_batch_across(&transact.batch),
            Op::Snapshot { spans, backup: None, .. } => {
                spans.iter().try_for_each(|span| self.check_span(Right::Read, span))
            }
            Op::Leader(_, request) => match &**request {
                LeaderRequest::Read { span, .. } => self.check_span(Right::Read, span),
                LeaderRequest::ReadMany(reads) => {
                    reads.spans.iter().try_for_each(|(span, _)| self.check_span(Right::Read, span))
                }
                LeaderRequest::Changes(request) => {
                    request.spans().try_for_each(|span| self.check_span(Right::Read, span))
                }
                LeaderRequest::Size(start, end) => {
                    self.check_span(Right::Read, &Span::Range(start[..].into(), end[..].into()))
                }
                // These carry a random id that only its owner knows, as does the release of a snapshot below.
                LeaderRequest::Validate { .. }
                | LeaderRequest::Release { .. }
                | LeaderRequest::Leave(_)
                | LeaderRequest::Renew(_) => Ok(()),
                _ => self.check_admin(),
            },
            Op::Holder(_, HolderRequest::Release(_) | HolderRequest::Renew(_)) => Ok(()),
            Op::Meta(request) => self.check_meta(request),
            Op::TransferLeadership { .. }
            | Op::ChangeMembers { .. }
            | Op::Snapshot { .. }
            | Op::Holder(..) => self.check_admin(),
        };
        checked.map_err(denied)
    }

    /// Like [`Permit::check`], for a plain get or write with its key or command.
    pub(super) fn check_plain(
        &self,
        request: PlainRequest,
        payload: &[u8],
        gateway: &Gateway,
    ) -> Result<(), Rejection> {
        match request {
            PlainRequest::Get { .. } => self.check_key(Right::Read, payload).map_err(denied),
            PlainRequest::Write { shard } => {
                self.check_write(shard, payload, gateway.routing_table(), gateway.commands_are_batches)
            }
        }
    }

    /// Checks a write. If `commands_are_batches` is set, the command's keys are checked individually. Otherwise the
    /// client needs `write` on the whole shard.
    fn check_write(
        &self,
        shard: ShardId,
        command: &[u8],
        table: &RoutingTable,
        commands_are_batches: bool,
    ) -> Result<(), Rejection> {
        if self.role.allows(Right::Write, &KeyRange::all()) {
            return Ok(());
        }
        if let Some(batch) = decode_mutating_batch(command) {
            let mut spans = batch.spans().map(|(span, _)| span.cloned());
            return spans.try_for_each(|span| self.check_span(Right::Write, &span)).map_err(denied);
        }
        let range_epoch = CommandHead::split(command).map_or(0, |(head, _)| head.range_epoch);
        let route = Route { shard, range_epoch };
        // A command that is not a valid batch has opaque keys.
        if commands_are_batches
            && let Some((_, payload)) = CommandHead::split(command)
            && let Ok(checked) = with_batch(payload, |batch| self.check_batch(batch, route, table))
        {
            return checked;
        }
        self.check_range(Right::Write, &self.range_of(route, Right::Write, table)?).map_err(denied)
    }

    /// Returns a range that contains every key that a request with this route can touch.
    ///
    /// The known range is safe for the known range epoch, and for older ones because the shard rejects those. Under
    /// a newer epoch the shard may have grown through a merge, so the client has to retry.
    fn range_of(&self, route: Route, right: Right, table: &RoutingTable) -> Result<KeyRange, Rejection> {
        let Route { shard, range_epoch } = route;
        let map = table.map();
        match map.get(shard).or_else(|| map.successor(shard)) {
            // The client's keys may have moved to another shard that its role does cover, so let it reroute.
            Some(known) if known.epoch.range > range_epoch && !self.role.allows(right, &known.range) => {
                Err(Rejection::WrongEpoch { descriptor: Box::new(known.clone()) })
            }
            Some(known) if known.epoch.range >= range_epoch => Ok(known.range.clone()),
            _ if self.role.allows(right, &KeyRange::all()) => Ok(KeyRange::all()),
            _ => {
                table.request_refresh();
                Err(Rejection::NotLeader { leader: None })
            }
        }
    }

    fn check_batch_across(&self, batch: &Part) -> Result<(), PermitError> {
        batch.checks.iter().try_for_each(|check| self.check_span(Right::Read, &check.span().cloned()))?;
        batch.changes.iter().try_for_each(|change| self.check_span(Right::Write, &change.span().cloned()))
    }

    /// Whether status output may reveal this key to the client.
    pub(super) fn may_see(&self, key: &[u8]) -> bool {
        self.role.allows_key(Right::Read, key)
    }

    fn check_span(&self, right: Right, span: &Span) -> Result<(), PermitError> {
        match span {
            Span::Key(key) => self.check_key(right, key),
            range => self.check_range(right, &range.to_range()),
        }
    }

    /// Checks that the session may make a meta request.
    pub(super) fn check_meta(&self, request: &MetaRequest) -> Result<(), PermitError> {
        match request {
            MetaRequest::Status
            | MetaRequest::Explain(_)
            | MetaRequest::Plan
            | MetaRequest::Stuck
            | MetaRequest::Ttls => Ok(()),
            MetaRequest::SplitAt(_, keys) => {
                keys.iter().try_for_each(|key| self.check_key(Right::Admin, key))
            }
            MetaRequest::Gossip(..) if self.node().is_some() => Ok(()),
            MetaRequest::Change(Change::Join(node_info, _))
                if self.node() == Some(NodeId(node_info.node)) =>
            {
                Ok(())
            }
            MetaRequest::Gossip(..)
            | MetaRequest::Report(_)
            | MetaRequest::Load(_)
            | MetaRequest::RetiredRanges
            | MetaRequest::Change(Change::Join(..))
            | MetaRequest::ChangeAt(_, Change::Join(..)) => Err(PermitError::NotANode(self.holder.clone())),
            MetaRequest::Change(_)
            | MetaRequest::ChangeAt(..)
            | MetaRequest::RetiredSplit
            | MetaRequest::Merge(..)
            | MetaRequest::AutomaticAmong(_)
            | MetaRequest::SetTtl(..)
            | MetaRequest::RecordVersions(_)
            | MetaRequest::MakeAutomatic(_) => self.check_admin(),
        }
    }

    fn check_batch(&self, batch: &Batch<'_>, route: Route, table: &RoutingTable) -> Result<(), Rejection> {
        batch.keys_read().try_for_each(|key| self.check_key(Right::Write, key)).map_err(denied)?;
        batch.command.effects.iter().try_for_each(|effect| match effect {
            EffectView::Put { key, .. } | EffectView::Delete { key } => {
                self.check_key(Right::Write, key).map_err(denied)
            }
            EffectView::DeleteRange { start, end } => {
                let end = if end.is_empty() {
                    self.range_of(route, Right::Write, table)?.end
                } else {
                    Bytes::copy_from_slice(end)
                };
                self.check_range(Right::Write, &KeyRange { start: Bytes::copy_from_slice(start), end })
                    .map_err(denied)
            }
        })
    }

    /// Checks that the session may change the cluster or a node.
    pub(super) fn check_admin(&self) -> Result<(), PermitError> {
        self.check_range(Right::Admin, &KeyRange::all())
    }

    fn check_key(&self, right: Right, key: &[u8]) -> Result<(), PermitError> {
        if self.role.allows_key(right, key) {
            Ok(())
        } else {
            Err(self.lacks(right, format!("key {}", quoted(key))))
        }
    }

    fn check_range(&self, right: Right, keys: &KeyRange) -> Result<(), PermitError> {
        if self.role.allows(right, keys) {
            return Ok(());
        }
        let description = if *keys == KeyRange::all() {
            "all keys".into()
        } else {
            format!("keys {}..{}", quoted(&keys.start), quoted(&keys.end))
        };
        Err(self.lacks(right, description))
    }

    fn lacks(&self, right: Right, keys: String) -> PermitError {
        let holder = self.holder.clone();
        match holder {
            Holder::Node(_) => PermitError::NodeLacksRight { holder, right, keys },
            _ => PermitError::RoleLacksRight { holder, right, keys, role: self.role.clone().into() },
        }
    }
}

fn denied(error: PermitError) -> Rejection {
    Rejection::Denied { reason: error.to_string() }
}

fn quoted(key: &[u8]) -> String {
    let more = if key.len() > QUOTED_BYTES_MAX { "..." } else { "" };
    format!("\"{}{more}\"", escape(&key[..key.len().min(QUOTED_BYTES_MAX)]))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use floe_shard::{Descriptor, pre_split};

    #[test]
    fn client_learns_its_role_from_a_denial() {
        let role: Role = r"read:a`/,write:b\x2c".parse().unwrap();
        let permit = Permit::new(Holder::Client { name: "shop".into(), role: None }, &role).unwrap();
        let denial = permit.check_range(Right::Read, &KeyRange::all()).unwrap_err();
        assert_eq!(Role::of_denial(&denial.to_string()), Some(role));
    }

    #[test]
    fn write_with_unknown_route_is_retried_instead_of_denied_or_allowed() {
        let permit = Permit { holder: Holder::Node(NodeId(1)), role: "write:b/".parse().unwrap() };
        let mut shard = pre_split(&[NodeId(1)], 1, 1).remove(0);
        let table = RoutingTable::new(std::slice::from_ref(&shard));
        let check = |descriptor: &Descriptor| {
            let command =
                CommandHead { range_epoch: descriptor.epoch.range, stamp: None, wants_reply: false }
                    .join(b"own");
            permit.check_write(descriptor.shard, &command, &table, false)
        };
        // The shard first results from a split that fits the role's prefix, and then grows beyond it in a merge.
        for (end, is_allowed) in [("b0", true), ("c", false)] {
            shard.shard = ShardId(2);
            shard.range = KeyRange { start: "b/".into(), end: end.into() };
            shard.epoch.range += 1;
            assert_eq!(check(&shard), Err(Rejection::NotLeader { leader: None }));
            assert!(table.take_refresh_request());
            table.learn([&shard]);
            assert_matches!(
                (check(&shard), is_allowed),
                (Ok(()), true) | (Err(Rejection::Denied { .. }), false)
            );
        }
    }
}
