//! Drives a [`MultiRaft`] without a WAL or a network, for the tests of this crate and of the engine.

use crate::machine::Job;
use crate::message::ids::{CoreAddr, Epoch, NodeId, Route, ShardId};
use crate::message::peer::{PeerBatch, PeerMessage};
use crate::message::query::Query;
use crate::message::record::Record;
use crate::message::request::{Consistency, MemberChange, RequestId, ShardResponse};
use crate::multi_raft::facade::MultiRaft;
use crate::state::output::{
    Event, Output, PersistToken, RejectedMessage, SnapshotRead, SnapshotRemove, SnapshotSave,
};
use crate::state::sink::Sink;
use bytes::Bytes;
use floe_raft::{Entries, LentAppend, Nanos, ReplicaId};
use std::collections::BTreeMap;

/// The arguments of one of the `submit_*` methods of [`MultiRaft`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Request {
    Write { shard: ShardId, command: Bytes },
    Read { shard: ShardId, range_epoch: u64, query: Query, consistency: Consistency },
    TransferLeadership { shard: ShardId, to: NodeId },
    ChangeMembers { shard: ShardId, changes: Vec<MemberChange>, force: bool },
}

impl Request {
    /// Submits the request.
    ///
    /// # Errors
    /// The answer, if it is available immediately.
    pub fn submit(self, multi: &mut MultiRaft, now: Nanos, id: RequestId) -> Result<(), ShardResponse> {
        match self {
            Self::Write { shard, command } => multi.submit_write(now, id, shard, command),
            Self::Read { shard, range_epoch, query, consistency } => {
                multi.submit_read(now, id, Route { shard, range_epoch }, query, consistency)
            }
            Self::TransferLeadership { shard, to } => multi.submit_transfer(now, id, shard, to),
            Self::ChangeMembers { shard, changes, force } => {
                multi.submit_member_change(now, id, shard, changes, force)
            }
        }
    }
}

/// Everything that some turns have produced, as owned data that is sorted by kind. Their records share one WAL frame.
#[derive(Default)]
#[allow(missing_docs)]
pub struct Turns {
    /// The number of that frame, which the fast path needs.
    pub frame: u64,
    pub writes: Vec<Record>,
    pub persists: Vec<PersistToken>,
    pub sends: BTreeMap<CoreAddr, PeerBatch>,
    pub sends_after: Vec<(CoreAddr, PeerMessage)>,
    pub answers: Vec<(RequestId, ShardResponse)>,
    pub turned: Vec<ShardId>,
    pub snapshot_saves: Vec<SnapshotSave>,
    pub snapshot_reads: Vec<SnapshotRead>,
    pub snapshot_removes: Vec<SnapshotRemove>,
    pub jobs: Vec<(u64, Job)>,
    /// The jobs that stage chunks of incoming snapshots.
    pub stagings: Vec<(u64, Job)>,
    pub refused: Vec<RejectedMessage>,
    /// The remaining events, except for those that only describe activities.
    pub events: Vec<Event>,
}

impl Turns {
    /// Runs one turn, and adds its output.
    pub fn run(&mut self, multi: &mut MultiRaft, now: Nanos) {
        self.continue_with(Output::default(), multi, now);
    }

    /// Like [`Turns::run`], for a turn to whose `output` the fast path has already added.
    pub fn continue_with(&mut self, mut output: Output, multi: &mut MultiRaft, now: Nanos) {
        multi.collect(now, &mut output, self);
        self.persists.append(&mut output.persists);
        self.sends_after.append(&mut output.sends_after);
        self.answers.append(&mut output.answers);
        self.turned.append(&mut output.turned);
        for (peer, PeerBatch { beat, beat_response, .. }) in output.heartbeats {
            let batch = self.sends.entry(peer).or_default();
            if let Some(mut beat) = beat {
                beat.groups.splice(..0, batch.beat.take().into_iter().flat_map(|earlier| earlier.groups));
                batch.beat = Some(beat);
            }
            if let Some(mut response) = beat_response {
                response
                    .groups
                    .splice(..0, batch.beat_response.take().into_iter().flat_map(|earlier| earlier.groups));
                batch.beat_response = Some(response);
            }
        }
        for event in output.events {
            match event {
                Event::SaveSnapshot(save) => self.snapshot_saves.push(save),
                Event::ReadSnapshot(read) => self.snapshot_reads.push(read),
                Event::RemoveSnapshot(remove) => self.snapshot_removes.push(remove),
                Event::Job { token, job, is_long: false } => self.jobs.push((token, job)),
                Event::Job { token, job, is_long: true } => self.stagings.push((token, job)),
                Event::Rejected(refused) => self.refused.push(refused),
                Event::Activity(_) => {}
                event => self.events.push(event),
            }
        }
    }
}

impl Sink for Turns {
    fn write(&mut self, record: Record) {
        self.writes.push(record);
    }

    fn write_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>) {
        self.write(Record::Entries { shard, replica, entries: entries.to_vec() });
    }

    fn last_frame(&self) -> u64 {
        self.frame
    }

    fn send(&mut self, peer: CoreAddr, message: PeerMessage) {
        self.sends.entry(peer).or_default().messages.push(message);
    }

    fn send_append(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, append: LentAppend<'_>) {
        self.send(peer, PeerMessage::Raft { shard, epoch, message: append.to_message() });
    }
}
