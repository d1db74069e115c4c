//! Builds the appends and heartbeats that a leader sends to one follower. What may be sent depends on the state of
//! the follower's [`Progress`]. `Leader::flush` calls this for each follower.

use crate::follower::may_reject_when_full;
use crate::if_planted;
use crate::leader::RaftView;
use crate::lend::{LentAppend, SendAppend};
use crate::message::{Body, LeaderStamp};
use crate::output::RaftOutbox;
use crate::progress::{Progress, ProgressState};
use crate::types::{Entry, Index, Mark};

fn stamp_for(peer: &Progress, view: &RaftView<'_>) -> LeaderStamp {
    LeaderStamp { sent_at_ns: view.now, echo: peer.stamps.echo }
}

/// Sends a heartbeat, which also asks the follower to confirm `read_round` unless that is 0.
pub(crate) fn send_heartbeat(
    peer: &mut Progress,
    read_round: u64,
    view: &RaftView<'_>,
    outbox: &mut RaftOutbox,
) {
    // A heartbeat has no consistency check, so it may only commit what the follower is known to match.
    let commit = view.announceable_commit.min(peer.matched);
    peer.record_sent(commit, view.announceable_commit, view.now);
    peer.sent_commit = peer.sent_commit.max(commit);

    // The echo would vouch for the freshness of this lower commit index (rule 3 of `freshness.rs`).
    let mut stamp = stamp_for(peer, view);
    if commit < view.announceable_commit {
        stamp.echo = 0;
        if_planted!(Bug::StampBesideLess => stamp.echo = peer.stamps.echo);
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
    view: &RaftView<'_>,
    outbox: &mut RaftOutbox,
    send: &mut SendAppend<'_>,
) -> Option<(Index, usize)> {
    debug_assert!(peer.matched < peer.next, "{}: matched {} >= next {}", peer.id, peer.matched, peer.next);
    let prev = Mark::new(view.log.term_at(peer.next - 1)?, peer.next - 1);
    let entries_max = if max_bytes.is_some() { view.append_entries_max } else { 0 };
    let to = view.log.last_index().min(prev.index + u64::from(entries_max));
    let mut count = view.log.count(peer.next, to, max_bytes.unwrap_or(0));

    // A follower with a full disk is sent only the entries before the first one that it would reject.
    if peer.full_until.is_some() {
        let would_reject = |entry: &Entry| may_reject_when_full(entry, view.term, view.announceable_commit);
        if let Some(first_rejected) = view.log.slice(peer.next, to, usize::MAX).position(would_reject) {
            count = count.min(first_rejected as u64);
        }
    }
    let entries = view.log.lend(peer.next..peer.next + count);
    let last_sent = prev.index + entries.len() as u64;
    let bytes = entries.iter().map(Entry::size).sum();

    peer.record_sent(last_sent, view.announceable_commit, view.now);
    peer.sent_commit = view.announceable_commit;
    let stamp = stamp_for(peer, view);
    let from = view.id;
    let to = peer.id;
    let term = view.term;
    let commit = view.announceable_commit;
    send(&mut outbox.messages, LentAppend { from, to, term, prev, commit, held_by_all, entries, stamp });
    Some((last_sent, bytes))
}

/// Sends one probe, unless another is outstanding. If the log no longer reaches back far enough, it asks the caller
/// for a snapshot transfer instead.
pub(crate) fn send_probe(
    peer: &mut Progress,
    held_by_all: Index,
    view: &RaftView<'_>,
    outbox: &mut RaftOutbox,
    send: &mut SendAppend<'_>,
) {
    let ProgressState::Probe { sent_at: None, omits_entries } = peer.state else { return };
    if peer.full_until.is_some_and(|until| view.now < until) {
        return;
    }

    let max_bytes = (!omits_entries).then_some(view.config.append_bytes_max);
    if send_append(peer, held_by_all, max_bytes, view, outbox, send).is_some() {
        peer.state = ProgressState::Probe { sent_at: Some(view.now), omits_entries };
    } else if should_send_snapshot(peer, view) {
        peer.become_snapshot();
        outbox.snapshots_needed.push(peer.id);
    }
}

/// Whether to start a snapshot transfer. Transfers are expensive, so none starts for a silent replica, or right
/// after a failed one.
fn should_send_snapshot(peer: &Progress, view: &RaftView<'_>) -> bool {
    let silent_at = peer.alive_at().saturating_add(view.config.election_timeout_max_ns);
    view.now >= peer.snapshot_not_before && view.now < silent_at
}

/// Sends as many entries as the window allows, or else the new commit index if the follower waits for it. Under memory
/// pressure, a follower that is behind the commit index gets one append at a time.
#[inline]
pub(crate) fn send_pipelined(
    peer: &mut Progress,
    held_by_all: Index,
    view: &RaftView<'_>,
    outbox: &mut RaftOutbox,
    send: &mut SendAppend<'_>,
) {
    let is_paced = view.is_memory_short && peer.matched < view.commit;
    let mut has_sent = false;
    loop {
        let awaits_commit = peer.awaits_commit();
        let ProgressState::Replicate { window, needs_empty_append, .. } = &mut peer.state else { return };
        let has_room = if is_paced { window.in_flight().0 == 0 } else { !window.is_full(view.config) };
        let has_entries = has_room && peer.next <= view.log.last_index();
        let has_new_commit = has_room && peer.sent_commit < view.announceable_commit && awaits_commit;
        // An empty append is needed only if no other append has just carried the commit index.
        let is_empty_append_due = !has_sent && (has_new_commit || *needs_empty_append);
        if !has_entries && !is_empty_append_due {
            return;
        }

        *needs_empty_append = false;
        let max_bytes = has_entries.then_some(view.config.append_bytes_max);
        let Some((last, bytes)) = send_append(peer, held_by_all, max_bytes, view, outbox, send) else {
            // The entries that the follower needs were compacted. Probing leads to a snapshot.
            peer.become_probe(peer.next);
            return send_probe(peer, held_by_all, view, outbox, send);
        };

        has_sent = true;
        if has_entries {
            peer.record_entries_sent(last, bytes, view.now);
        }
    }
}
