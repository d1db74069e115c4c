//! Builds the appends and heartbeats that a leader sends to one follower. What may be sent depends on the state of
//! the follower's [`Progress`]. `Leader::flush` calls this for each follower.

use crate::follower::can_wait_for_room;
use crate::leader::View;
use crate::lend::{LentAppend, SendAppend};
use crate::message::{Body, LeaderStamp};
use crate::output::RaftOutbox;
use crate::planted::{self, Planted};
use crate::progress::{Feed, Progress};
use crate::types::{Entry, Index, Mark};

fn stamp_for(peer: &Progress, view: &View<'_>) -> LeaderStamp {
    LeaderStamp { sent_at_ns: view.now, echo: peer.stamps.echo }
}

/// Sends a heartbeat, which also asks the follower to confirm `read_round` unless that is 0.
pub(crate) fn send_heartbeat(peer: &mut Progress, read_round: u64, view: &View<'_>, outbox: &mut RaftOutbox) {
    // A heartbeat has no consistency check, so it may only commit what the follower is known to match.
    let commit = view.tellable.min(peer.matched);
    peer.record_sent(commit, view.tellable, view.now);
    peer.told_commit = peer.told_commit.max(commit);

    // The echo would vouch for the freshness of this lower commit index (rule 3 of `freshness.rs`).
    let mut stamp = stamp_for(peer, view);
    if commit < view.tellable && !planted::is(Planted::StampBesideLess) {
        stamp.echo = 0;
    }

    outbox.send(view, peer.id, Body::Heartbeat { commit, read_round, stamp });
}

/// Sends up to `max_bytes` of entries, starting at `peer.next`, or an empty append if `max_bytes` is `None`.
/// Returns the last index and the bytes that were sent, or `None` if the preceding entry is no longer in the log.
#[inline]
fn send_append(
    peer: &mut Progress,
    held_by_all: Index,
    max_bytes: Option<usize>,
    view: &View<'_>,
    outbox: &mut RaftOutbox,
    send: &mut SendAppend<'_>,
) -> Option<(Index, usize)> {
    let prev = Mark::new(view.log.term_at(peer.next - 1)?, peer.next - 1);
    let entries_max = if max_bytes.is_some() { view.append_entries_max } else { 0 };
    let to = view.log.last_index().min(prev.index + u64::from(entries_max));
    let count = view.log.count(peer.next, to, max_bytes.unwrap_or(0));

    // A follower with a full disk is sent only the entries before the first one that it would reject.
    let is_full = peer.full_until.is_some();
    let can_wait = |entry: &Entry| can_wait_for_room(entry, view.term, view.tellable);
    let first_to_wait = || view.log.slice(peer.next, to, usize::MAX).position(can_wait);
    let room = is_full.then(first_to_wait).flatten().unwrap_or(usize::MAX);
    let entries = view.log.lend(peer.next..peer.next + count.min(room as u64));
    let sent = (prev.index + entries.len() as u64, entries.iter().map(Entry::size).sum());

    peer.record_sent(sent.0, view.tellable, view.now);
    peer.told_commit = view.tellable;
    let stamp = stamp_for(peer, view);
    let from = view.id;
    let to = peer.id;
    let term = view.term;
    let commit = view.tellable;
    send(&mut outbox.messages, LentAppend { from, to, term, prev, commit, held_by_all, entries, stamp });
    Some(sent)
}

/// Sends one probe, unless another is outstanding. If the log no longer reaches back far enough, it asks the caller
/// for a snapshot transfer instead.
pub(crate) fn feed_probe(
    peer: &mut Progress,
    held_by_all: Index,
    view: &View<'_>,
    outbox: &mut RaftOutbox,
    send: &mut SendAppend<'_>,
) {
    let Feed::Probe { sent_at: None, bare } = peer.feed else { return };
    if peer.full_until.is_some_and(|until| view.now < until) {
        return;
    }

    let max_bytes = (!bare).then_some(view.config.append_bytes_max);
    if send_append(peer, held_by_all, max_bytes, view, outbox, send).is_some() {
        peer.feed = Feed::Probe { sent_at: Some(view.now), bare };
    } else if is_worth_a_snapshot(peer, view) {
        peer.become_snapshot();
        outbox.snapshots_needed.push(peer.id);
    }
}

/// Whether to start a snapshot transfer. Transfers are expensive, so none starts for a silent replica, or right
/// after a failed one.
fn is_worth_a_snapshot(peer: &Progress, view: &View<'_>) -> bool {
    let silent_at = peer.alive_at().saturating_add(view.config.election_timeout_max_ns);
    view.now >= peer.snapshot_not_before && view.now < silent_at
}

/// Sends as many entries as the window allows, or else the new commit index if the follower waits for it. Under memory
/// pressure, a follower that is behind the commit index gets one append at a time.
#[inline]
pub(crate) fn feed_replicate(
    peer: &mut Progress,
    held_by_all: Index,
    view: &View<'_>,
    outbox: &mut RaftOutbox,
    send: &mut SendAppend<'_>,
) {
    let is_paced = view.pressed && peer.matched < view.commit;
    let mut sent = false;
    loop {
        let awaits_commit = peer.awaits_commit();
        let Feed::Replicate { window, nudge, .. } = &mut peer.feed else { return };
        let room = if is_paced { window.in_flight().0 == 0 } else { !window.is_full(view.config) };
        let has_entries = room && peer.next <= view.log.last_index();
        let has_news = room && peer.told_commit < view.tellable && awaits_commit;
        if !has_entries && (sent || !(has_news || *nudge)) {
            return;
        }

        *nudge = false;
        let max_bytes = has_entries.then_some(view.config.append_bytes_max);
        let Some((last, bytes)) = send_append(peer, held_by_all, max_bytes, view, outbox, send) else {
            // The entries that the follower needs were compacted. Probing leads to a snapshot.
            peer.become_probe(peer.next);
            return feed_probe(peer, held_by_all, view, outbox, send);
        };

        sent = true;
        if has_entries {
            peer.sent_entries(last, bytes, view.now);
        }
    }
}
