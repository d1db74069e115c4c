//! What a client's frames mean. This code runs at a client poller, mostly on a core's thread, so it never waits.
//!
//! Writes go into the mailbox of the core that owns the shard. Reads may need the disk, so all reads of a frame go to
//! one of the gateway's readers, which tries them under the lease and sends their answers together.

use super::{Gateway, Visit};
use crate::access::dispatch::{self, RequestSink};
use crate::access::frames::Frame;
use crate::access::mailbox::Slot;
use crate::access::page_size::PAGE_BYTES_MAX;
use crate::access::routed_request::{RoutedRequest, RoutingKey};
use crate::access::routing_table::RoutingTable;
use crate::access::session::{Session, Ticket};
use crate::clock;
use crate::codec::{Info, encode_info};
use crate::control::{MetaResult, legacy};
use crate::meta::MetaRequest;
use floe_raft::Nanos;
use floe_shard::ShardId;
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::request::{Answer, Query, Refusal, Request};
use std::sync::{Arc, Weak};

/// No client waits longer; a later deadline would let forgotten requests stay.
pub(super) const REMAINING_MAX_NS: Nanos = 3_600_000_000_000;
/// How long a request may wait for a leader to be known here: longer than an election takes. The client can ask a node
/// that isn't cut off from the others.
const PARK_NS: Nanos = 1_000_000_000;
/// How long a reader works for one frame before other clients' reads are due.
const READ_TURN_NS: Nanos = 2_000_000;

/// A request that its session has counted in.
struct Taken {
    ticket: Ticket,
    request: Request,
    deadline: Nanos,
    /// Whether its client can follow a split.
    knows_splits: bool,
}

impl Visit {
    pub(super) fn on_frame(&mut self, frame: Frame) -> Result<(), String> {
        match frame {
            Frame::Batch(batch) => self.on_batch(batch),
            Frame::Info(question) => self.on_question(question),
            Frame::Control(message, bytes) => self.on_control(*message, bytes),
        }
    }

    fn on_question(&self, mut question: Info) -> Result<(), String> {
        if let Info::AskMap { known } = &mut question
            && !self.knows_splits
        {
            // An older client takes it for a fault if the shards are left out and it has got another map meanwhile.
            *known = 0;
        }
        self.session.begin_question()?;
        if let (Info::ForgetStore { .. }, Some(permit)) = (&question, &self.permit)
            && let Err(refusal) = permit.check_admin()
        {
            self.session.reply(encode_info(&Info::Forgotten { refusal }));
            return Ok(());
        }
        // Clients take the map for a sign of life, so it doesn't wait behind questions that wait for a core.
        let is_quick = matches!(question, Info::AskMap { .. });
        let pool = if is_quick { &self.gateway.readers } else { &self.gateway.clerks };
        let (gateway, session) = (Arc::clone(&self.gateway), Arc::clone(&self.session));
        pool.run(move || match gateway.reply_to(question) {
            Ok(reply) => {
                session.reply(reply);
                let mut sessions = gateway.sessions.lock();
                if is_quick && sessions.full.contains_key(&session.number) {
                    sessions.mapped.insert(session.number);
                }
            }
            Err(why) => {
                tracing::warn!("connection closed: {why}");
                session.close();
            }
        })
    }

    fn on_batch(&mut self, batch: PeerBatch) -> Result<(), String> {
        if batch.beat.is_some() || batch.beat_reply.is_some() {
            return Err("a client sent a heartbeat, as only nodes do".into());
        }
        let (now, mut reads) = (clock::now(), Vec::new());
        for message in batch.messages {
            let (id, remaining_ns, request) = match message {
                PeerMessage::Request { id, remaining_ns, request, .. } => (id, remaining_ns, request),
                PeerMessage::Answer { .. } => return Err("a client sent an answer".into()),
                _ => return Err("a client sent a message of a replica".into()),
            };
            let deadline = now + remaining_ns.min(REMAINING_MAX_NS);
            if let Some(control) = legacy::decode_request(&request) {
                let session = Arc::clone(&self.session);
                match (session.begin_control(id, request.size()), control) {
                    (Err(refusal), _) => session.answer(id, Answer::Refused(refusal)),
                    (Ok(ticket), Err(error)) => session.finish(ticket, legacy::encode_reply(Err(error))),
                    (Ok(ticket), Ok(control)) => self.serve(control, deadline, move |reply| {
                        session.finish(ticket, legacy::encode_reply(reply))
                    }),
                }
                continue;
            }
            match self.take(id, request, deadline) {
                Ok(read @ Taken { request: Request::Read { .. }, .. }) => reads.push(read),
                Ok(other) => self.gateway.post(&self.session, other),
                Err(answer) => self.session.answer(id, answer),
            }
        }
        self.gateway.read_later(&self.session, reads.into_iter())
    }

    /// Counts a request in, unless it is answered at once.
    fn take(&mut self, id: u64, mut request: Request, deadline: Nanos) -> Result<Taken, Answer> {
        if let Some(permit) = &self.permit {
            let checked = permit.check(&request, self.gateway.routing_table(), self.gateway.takes_batches);
            checked.map_err(|reason| Answer::Refused(Refusal::Denied { reason }))?;
        }
        if matches!(request, Request::TransferLeadership { .. } | Request::ChangeMembers { .. }) {
            self.gateway.routing_table().check_shard(request.shard()).map_err(Answer::Refused)?;
        }
        if let Request::Read { query: Query::Scan { bytes_max, .. }, .. } = &mut request {
            *bytes_max = (*bytes_max).min(PAGE_BYTES_MAX);
        }
        if matches!(request, Request::Read { .. } | Request::Write { .. }) && !self.may_have_rows() {
            return Err(Answer::Refused(Refusal::Unavailable { reason: self.gateway.too_many() }));
        }
        let ticket = self.session.begin(id, &request).map_err(Answer::Refused)?;
        Ok(Taken { ticket, request, deadline, knows_splits: self.knows_splits })
    }
}

type Reads = std::vec::IntoIter<Taken>;

impl RequestSink for Gateway {
    fn routing_table(&self) -> &RoutingTable {
        self.shared.routing_table()
    }

    fn send(&self, request: Request, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Refusal> {
        self.shared.post(request, deadline, clock::now() + PARK_NS, slot)
    }

    fn ask(&self, request: MetaRequest, deadline: Nanos, slot: Arc<Slot<MetaResult>>) {
        self.shared.mailbox_of(ShardId::META).ask(request, deadline, clock::now() + PARK_NS, slot);
    }
}

/// What a client is told of a route that couldn't be mended here.
fn unmended(answer: Answer, knows_splits: bool, gateway: &Weak<Gateway>) -> Answer {
    const UPGRADE: &str = "a shard has split, and this client is too old to follow: connect again, or use a release with protocol 4";
    Answer::Refused(match answer {
        Answer::Refused(Refusal::WrongEpoch { .. } | Refusal::SpansShards { .. }) if !knows_splits => {
            Refusal::BadCommand { reason: UPGRADE.into() }
        }
        // The client finds the boundary by itself once it has a descriptor that ends there.
        Answer::Refused(Refusal::SpansShards { boundary }) => {
            let lower = gateway
                .upgrade()
                .and_then(|gateway| gateway.routing_table().map().last_below(&boundary).cloned());
            lower.map_or(Refusal::NotLeader { leader: None }, |lower| Refusal::WrongEpoch {
                descriptor: Box::new(lower),
            })
        }
        other => return other,
    })
}

impl Gateway {
    fn post(
        self: &Arc<Self>,
        session: &Arc<Session>,
        Taken { ticket, request, deadline, knows_splits }: Taken,
    ) {
        let (asker, gateway) = (Arc::clone(session), Arc::downgrade(self));
        let done = move |answer| asker.finish(ticket, unmended(answer, knows_splits, &gateway));
        let shows_keys = match &request {
            Request::Read { query: Query::Get { .. }, .. } => true,
            Request::Write { .. } => self.takes_batches,
            _ => false,
        };
        let posted = match shows_keys {
            true => dispatch::start(self, RoutedRequest::new(request, RoutingKey::Inside, deadline), done),
            false => self.send(request, deadline, Slot::calling(Box::new(done))),
        };
        posted.unwrap_or_else(|refusal| session.finish(ticket, Answer::Refused(refusal)));
    }

    fn read_later(self: &Arc<Self>, session: &Arc<Session>, reads: Reads) -> Result<(), String> {
        if reads.len() == 0 || session.is_closed() {
            return Ok(());
        }
        let (gateway, session) = (Arc::clone(self), Arc::clone(session));
        self.readers.run(move || gateway.read(&session, reads))
    }

    /// Reads on a reader's thread. What can't be read under a lease, or is too late, goes to the shard's core.
    fn read(self: &Arc<Self>, session: &Arc<Session>, mut reads: Reads) {
        let began = clock::now();
        let mut now = began;
        while now < began + READ_TURN_NS
            && let Some(read) = reads.next()
        {
            match (now < read.deadline).then(|| self.shared.read_here(&read.request)).flatten() {
                Some(answer) => session.finish_unsent(read.ticket, answer),
                None => self.post(session, read),
            }
            now = clock::now();
        }
        session.send();
        if self.read_later(session, reads).is_err() {
            session.close();
        }
    }
}
