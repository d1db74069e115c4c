//! Decodes a batch between cores, including the parts that only cores send: short rows and Raft heartbeats.

use super::{Columns, Result, replica, take, unknown};
use crate::protocol::codec::wire::*;
use crate::protocol::codec::{Batch, CodecError};
use bytes::Bytes;
use floe_raft::{Body, Entry, EntryKind, FollowerStamp, LeaderStamp, Mark, Message};
use floe_shard::peer::{Beat, BeatResponse, GroupBeat, GroupBeatResponse, PeerBatch, PeerMessage};
use floe_shard::{Epoch, RaftMessages, ShardId};

/// Decodes a body whose checksum has been verified. Payloads are 8-byte-aligned slices of `body`.
///
/// # Errors
/// The body is invalid, and its connection should be closed.
pub fn decode(body: Bytes) -> Result<Batch> {
    let mut all = Batch::default();
    read_parts(&body, |part| match part {
        BatchPart::Messages(batch) if all.is_empty() => all = batch,
        BatchPart::Messages(mut batch) => {
            all.replicas.messages.append(&mut batch.replicas.messages);
            all.envelopes.append(&mut batch.envelopes);
        }
        BatchPart::ShortRows(rows) => {
            while let Some(epoch) = rows.next_epoch()
                && let Some((shard, message)) = rows.next(&mut Vec::new())
            {
                all.replicas.messages.push(PeerMessage::Raft { shard, epoch, message });
            }
        }
    })?;
    Ok(all)
}

/// A part of a batch frame.
pub(crate) enum BatchPart<'r, 'a> {
    /// The full-size rows between two runs of short ones. The first part also has the frame's heartbeats.
    Messages(Batch),
    /// A run of short rows, all of which must be read.
    ShortRows(&'r mut ShortRows<'a>),
}

/// Passes the parts of a body to `take_part` in order. Short rows are read in place, and no batch is built for them.
///
/// # Errors
/// The body is invalid, and its connection should be closed. The parts before the fault have been passed on, as if they
/// had come in a frame of their own.
pub(crate) fn read_parts(body: &Bytes, mut take_part: impl FnMut(BatchPart<'_, '_>)) -> Result<()> {
    let mut rows = ShortRows { columns: Columns::of(body)?, run: &[], error: None };
    let meta = rows.columns.meta;
    let replicas = PeerBatch {
        beat: meta.beat.as_ref().map(beat).transpose()?,
        beat_response: meta.beat_response.as_ref().map(beat_response).transpose()?,
        messages: Vec::new(),
    };
    let mut batch = Batch { replicas, envelopes: Vec::new() };

    for (position, row) in meta.messages.iter().enumerate() {
        let ArchivedWireMessage::ShortRows(run) = row else {
            // Room for all rows up to the next short ones is reserved at once.
            let run_len = || {
                let rest = meta.messages[position..].iter();
                rest.take_while(|row| !matches!(row, ArchivedWireMessage::ShortRows(_))).count()
            };
            match rows.columns.envelope(row)? {
                Some(envelope) => push_reserving(&mut batch.envelopes, envelope, run_len),
                None => push_reserving(&mut batch.replicas.messages, rows.columns.message(row)?, run_len),
            }
            continue;
        };
        if !batch.is_empty() {
            take_part(BatchPart::Messages(std::mem::take(&mut batch)));
        }
        rows.run = run;
        take_part(BatchPart::ShortRows(&mut rows));
        if let Some(error) = rows.error.take() {
            return Err(error);
        }
    }

    rows.columns.check_fully_consumed()?;
    if !batch.is_empty() {
        take_part(BatchPart::Messages(batch));
    }
    Ok(())
}

fn push_reserving<T>(items: &mut Vec<T>, item: T, expected_len: impl FnOnce() -> usize) {
    if items.is_empty() {
        items.reserve_exact(expected_len());
    }
    items.push(item);
}

/// The unread rows of a run. They end early at an invalid one.
pub(crate) struct ShortRows<'a> {
    columns: Columns<'a>,
    run: &'a [ArchivedShortRow],
    error: Option<CodecError>,
}

impl ShortRows<'_> {
    fn next_epoch(&self) -> Option<Epoch> {
        let row = self.run.first()?;
        let range = row.epoch_range.to_native().into();
        Some(Epoch { range, membership: row.epoch_membership.to_native().into() })
    }
}

impl RaftMessages for ShortRows<'_> {
    fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.run.iter().map(|row| ShardId(row.shard.to_native().into()))
    }

    #[inline]
    fn next(&mut self, spare: &mut Vec<Entry>) -> Option<(ShardId, Message)> {
        let row = self.run.split_off_first()?;
        match self.columns.short_message(row, spare) {
            Ok(message) => Some((ShardId(row.shard.to_native().into()), message)),
            Err(error) => {
                self.error = Some(error);
                self.run = &[];
                None
            }
        }
    }
}

impl Columns<'_> {
    #[inline]
    fn short_message(&mut self, row: &ArchivedShortRow, spare: &mut Vec<Entry>) -> Result<Message> {
        let index = row.index.to_native();
        let leader_ns = row.leader_ns.to_native();
        let stamp = row.stamp.to_native();
        let term = u64::from(row.term.to_native());
        let from = replica(u64::from(row.from.to_native()).into())?;
        let to = replica(u64::from(row.to.to_native()).into())?;
        let body = match row.body {
            ArchivedShortBody::Append { entries, commit, held_by_all } => {
                let prev = Mark::new(term, index);
                self.entries_of_one_term(prev, entries.to_native().into(), spare)?;
                Body::Append {
                    prev,
                    commit: index.wrapping_add_signed(commit.to_native().into()),
                    held_by_all: index.wrapping_add_signed(held_by_all.to_native().into()),
                    entries: std::mem::take(spare),
                    stamp: LeaderStamp { sent_at_ns: leader_ns, echo: stamp },
                }
            }
            ArchivedShortBody::Accepted { promise_ns } => Body::AppendAccepted {
                matched: index,
                stamp: FollowerStamp { echo_ns: leader_ns, promise_ns: promise_ns.to_native().into(), stamp },
            },
        };
        Ok(Message { from, to, term, body })
    }

    /// Reads `count` entries that follow `prev` and have its term.
    #[inline]
    fn entries_of_one_term(&mut self, prev: Mark, count: usize, entries: &mut Vec<Entry>) -> Result<()> {
        if count == 0 {
            return Ok(());
        }
        // `Columns::of` has checked that parallel columns are equally long.
        let meta = self.meta;
        let run_at = self.run_at;
        let term = take(&meta.run_terms, &mut self.run_at, 1)?[0];
        if term != prev.term || meta.run_counts[run_at].to_native() as usize != count {
            return Err(CodecError::Inconsistent("a short row does not match its term run"));
        }
        if prev.index.checked_add(count as u64).is_none() {
            return Err(CodecError::Inconsistent("an entry's index overflows"));
        }

        let versions = &meta.entry_versions[self.entry_at..];
        let kinds = take(&meta.entry_kinds, &mut self.entry_at, count)?;
        let lens = take(&meta.lens, &mut self.len_at, count)?;
        entries.reserve_exact(count);
        for at in 0..count {
            let mark = Mark::new(prev.term, prev.index + 1 + at as u64);
            let kind = EntryKind::from_u8(kinds[at]).ok_or_else(|| unknown("entry kind", kinds[at]))?;
            let data = self.slice(lens[at].to_native() as usize)?;
            entries.push(Entry { mark, kind, version: versions[at], data });
        }
        Ok(())
    }
}

fn beat(wire: &ArchivedWireBeat) -> Result<Beat> {
    let columns =
        [&wire.from, &wire.to, &wire.terms, &wire.commits, &wire.read_rounds, &wire.sent_at_ns, &wire.echoes];
    let rows = wire.shards.len();
    if columns.iter().any(|column| column.len() != rows) {
        return Err(CodecError::Inconsistent("columns of a heartbeat differ in length"));
    }
    let mut groups = Vec::with_capacity(rows);
    for at in 0..rows {
        groups.push(GroupBeat {
            shard: ShardId(wire.shards[at].to_native()),
            from: replica(wire.from[at])?,
            to: replica(wire.to[at])?,
            term: wire.terms[at].to_native(),
            commit: wire.commits[at].to_native(),
            read_round: wire.read_rounds[at].to_native(),
            stamp: LeaderStamp {
                sent_at_ns: wire.sent_at_ns[at].to_native(),
                echo: wire.echoes[at].to_native(),
            },
        });
    }
    Ok(Beat { boot_epoch: wire.boot_epoch.to_native(), groups })
}

fn beat_response(wire: &ArchivedWireBeatResponse) -> Result<BeatResponse> {
    let columns =
        [&wire.from, &wire.to, &wire.terms, &wire.read_rounds, &wire.echo_ns, &wire.promise_ns, &wire.stamps];
    let rows = wire.shards.len();
    if columns.iter().any(|column| column.len() != rows) {
        return Err(CodecError::Inconsistent("columns of a heartbeat response differ in length"));
    }
    let mut groups = Vec::with_capacity(rows);
    for at in 0..rows {
        groups.push(GroupBeatResponse {
            shard: ShardId(wire.shards[at].to_native()),
            from: replica(wire.from[at])?,
            to: replica(wire.to[at])?,
            term: wire.terms[at].to_native(),
            read_round: wire.read_rounds[at].to_native(),
            stamp: FollowerStamp {
                echo_ns: wire.echo_ns[at].to_native(),
                promise_ns: wire.promise_ns[at].to_native(),
                stamp: wire.stamps[at].to_native(),
            },
        });
    }
    Ok(BeatResponse { boot_epoch: wire.boot_epoch.to_native(), groups })
}
