//! Requests a snapshot or a backup's checkpoints from a coordinator. If the response has only the address of the
//! views' list (`view_list.rs`), the client also reads that.

use super::Caller;
use crate::op::{HeldView, HolderRequest, Op, Outcome, Response};
use crate::routing::port::{BACKGROUND_TIMEOUT_NS, Backoff};
use crate::transaction::common::{by_node, release_views};
use crate::transaction::view_list::{address_in, id_of_list, view_of};
use crate::views::PAGE_BYTES_MAX;
use crate::views::held_views::HELD_NS_MAX;
use floe_os::environment::limit;
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{Consistency, KeyRange, NodeId, Query, Rejection, Rest, Row, ShardId, ViewId};

/// The renewal interval. It is short enough that several renewals in a row may be lost.
pub(super) const RENEW_NS: Nanos = HELD_NS_MAX / 6;

impl Caller {
    /// Takes a snapshot of these ranges, whose views are checkpoints if there is a backup's id. Returns its id, and its
    /// views in key order. The caller must release them.
    pub async fn request_snapshot(
        &self,
        ranges: Vec<KeyRange>,
        backup: Option<u128>,
        deadline: Nanos,
    ) -> Outcome<(u128, Vec<HeldView>)> {
        let spans = ranges.iter().cloned().map(Span::from).collect();
        let request = Op::Snapshot { spans, backup, accepts_list: true };
        let Response::Snapshot(snapshot) = self.send_with_retries(&request, deadline).await? else {
            return Err(Response::MISMATCHED);
        };
        let (id, response) = *snapshot;
        let Some(address) = address_in(&response) else { return Ok((id, response)) };

        let renew_at = self.port.now() + RENEW_NS;
        let mut reader = ListReader { caller: self, id, address, deadline, renew_at, views: Vec::new() };
        let result = Box::pin(reader.read(ranges)).await;
        release_views(&*self.port, id_of_list(id), &response, false);
        if let Err(failure) = result {
            release_views(&*self.port, id, &reader.views, backup.is_some());
            return Err(failure);
        }
        Ok((id, reader.views))
    }
}

struct ListReader<'a> {
    caller: &'a Caller,
    /// The snapshot's id.
    id: u128,
    address: &'a HeldView,
    deadline: Nanos,
    renew_at: Nanos,
    views: Vec<HeldView>,
}

impl ListReader<'_> {
    async fn read(&mut self, ranges: Vec<KeyRange>) -> Outcome<()> {
        for mut unread in ranges {
            loop {
                let (rows, rest) = self.page(unread.clone()).await?;
                for row in rows {
                    let view = view_of(row).ok_or(Response::MISMATCHED)?;
                    unread.start = view.span.to_range().end;
                    self.views.push(view);
                }
                if rest == Rest::Nothing || unread.start.is_empty() {
                    break;
                }
                self.renew_if_due();
            }
        }
        // A shard that overlaps several ranges was listed for each, and the first entry covers them all.
        self.views.sort_by(|one, other| one.span.start().cmp(other.span.start()));
        self.views.dedup_by_key(|view| view.shard);
        Ok(())
    }

    async fn page(&self, KeyRange { start, end }: KeyRange) -> Outcome<(Vec<Row>, Rest)> {
        let port = &*self.caller.port;
        let HeldView { shard, node, number, .. } = *self.address;
        let view = Some(ViewId { node: NodeId(node), number });
        let bytes_max = limit(PAGE_BYTES_MAX.into()) as u32;
        let query = Query::Scan { start, end, limit: 0, bytes_max, reverse: false, view };
        let consistency = Consistency::Linearizable;
        let request = Op::Read { shard: ShardId(shard), range_epoch: 1, query, consistency };
        // Giving up would waste the writers' pause.
        let mut backoff = Backoff::default();
        loop {
            match port.send(request.clone(), self.deadline).await {
                Response::Rows { rows, rest } => return Ok((rows, rest)),
                Response::Rejected(Rejection::Busy(_) | Rejection::NotLeader { .. }) => {
                    backoff.wait(port, self.deadline).await?
                }
                other => return Err(other.outcome().err().unwrap_or(Response::MISMATCHED)),
            }
        }
    }

    /// Keeps the list and the views alive, in case reading takes longer than they are held. Checkpoints last longer
    /// anyway, and their nodes ignore this.
    fn renew_if_due(&mut self) {
        let port = &*self.caller.port;
        let now = port.now();
        if now < self.renew_at {
            return;
        }
        self.renew_at = now + RENEW_NS;
        let holders = by_node(&self.views).into_keys().map(|node| (node, self.id));
        for (node, id) in holders.chain([(NodeId(self.address.node), id_of_list(self.id))]) {
            port.send(Op::Holder(node, HolderRequest::Renew(id)), now + BACKGROUND_TIMEOUT_NS);
        }
    }
}
