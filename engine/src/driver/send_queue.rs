//! The send queue of one connection. It has two priorities, so that urgent frames overtake all others.
//!
//! At 100 Mbit/s, sending a 4 MiB value takes longer than an election timeout, so heartbeats queued behind it would
//! cost the leader its leadership. Three measures prevent this head-of-line blocking. Heartbeats and votes are sent
//! as urgent frames. Long frames are cut into pieces, between which urgent frames can be sent. The kernel is
//! allowed to buffer at most 128 KiB of unsent data ([`sys::configure_connection`](floe_os::sys::watch_connection)).
//!
//! For example, if a heartbeat is queued while the second piece of a long frame is partly sent, the stream is:
//!
//! ```text
//! piece 1 | piece 2 | heartbeat | piece 3 | ...
//! ```
//!
//! TLS records cannot be reordered, so bytes are encrypted only when they are about to be sent, 64 KiB at a time.

use crate::tls::Cipher;
use bytes::{Buf, Bytes};
use floe_core::protocol::codec;
use floe_core::protocol::codec::PIECE_BYTES;
use floe_core::seam::OutFrame;
use floe_os::throttled;
use std::collections::VecDeque;

/// The maximum number of parts that are offered to one call of the cipher.
const SEALED_PARTS_MAX: usize = 256;

/// One buffer of a frame or of a piece.
struct Part {
    bytes: Bytes,
    is_urgent: bool,
    /// Whether this part ends its frame or piece, so that a part from the other queue may follow.
    is_last: bool,
}

/// The frames that wait to be sent on one connection, urgent ones first.
#[derive(Default)]
pub(super) struct SendQueue {
    urgent: VecDeque<Part>,
    others: VecDeque<Part>,
    /// Whether `others` starts with the rest of a partly sent frame or piece, which nothing may overtake.
    is_midway: bool,
    /// The parts that are being sent, in order.
    lent: VecDeque<Part>,
    /// The bytes of urgent frames that are queued or being sent.
    urgent_bytes: usize,
    /// The bytes of all other frames that are queued or being sent.
    other_bytes: usize,
    /// The size limit, which applies to each of the two queues separately.
    bytes_max: usize,
    cipher: Option<Cipher>,
    /// TLS records that the socket has not accepted yet. For the two queues, their contents count as sent.
    sealed: Bytes,
}

impl SendQueue {
    pub(super) fn new(bytes_max: usize, cipher: Option<Cipher>) -> Self {
        Self { bytes_max, cipher, ..Self::default() }
    }

    /// Queues a frame. Returns false if it would exceed its queue's limit, although an empty queue accepts any
    /// frame. Urgent frames are never cut, because the receiver could not tell the pieces of two frames apart.
    pub(super) fn push(&mut self, frame: OutFrame, is_urgent: bool) -> bool {
        let waiting = *self.bytes_of(is_urgent);
        if waiting > 0 && waiting + frame.len() > self.bytes_max {
            return false;
        }
        if is_urgent || frame.len() <= PIECE_BYTES {
            self.push_parts(frame.parts, is_urgent);
        } else {
            for piece in codec::cut(frame) {
                self.push_parts(piece, false);
            }
        }
        true
    }

    fn bytes_of(&mut self, is_urgent: bool) -> &mut usize {
        if is_urgent { &mut self.urgent_bytes } else { &mut self.other_bytes }
    }

    fn push_parts(&mut self, mut parts: Vec<Bytes>, is_urgent: bool) {
        parts.retain(|part| !part.is_empty());
        *self.bytes_of(is_urgent) += parts.iter().map(Bytes::len).sum::<usize>();
        let queue = if is_urgent { &mut self.urgent } else { &mut self.others };
        let count = parts.len();
        for (at, bytes) in parts.into_iter().enumerate() {
            queue.push_back(Part { bytes, is_urgent, is_last: at + 1 == count });
        }
    }

    /// Returns up to `parts_max` parts to send next. The caller must then call [`SendQueue::on_sent`]. If the peer
    /// is no longer trusted, the cipher fails and no parts are returned, and the resulting empty send closes the
    /// connection.
    pub(super) fn lend(&mut self, parts_max: usize) -> impl Iterator<Item = Bytes> {
        match self.cipher.clone() {
            None => self.pick(parts_max),
            Some(cipher) if self.sealed.is_empty() => self.seal(&cipher),
            Some(_) => {}
        }
        let sealed = Some(self.sealed.clone()).filter(|sealed| !sealed.is_empty());
        self.lent.iter().map(|part| part.bytes.clone()).chain(sealed)
    }

    fn seal(&mut self, cipher: &Cipher) {
        self.pick(SEALED_PARTS_MAX);
        match cipher.seal(self.lent.iter().map(|part| &part.bytes[..])) {
            Ok((plaintext_bytes, records)) => {
                self.sealed = records;
                self.advance(plaintext_bytes);
            }
            Err(error) => {
                throttled!(WARN, "connection closed", %error);
                self.advance(0);
            }
        }
    }

    /// Moves the next parts from the two queues to `lent`.
    fn pick(&mut self, parts_max: usize) {
        assert!(self.lent.is_empty(), "one send at a time");
        // Finish a partly sent frame or piece before anything else.
        let mut is_midway = self.is_midway;
        while is_midway && self.lent.len() < parts_max {
            let part = self.others.pop_front().expect("a piece ends with its last part");
            is_midway = !part.is_last;
            self.lent.push_back(part);
        }
        for queue in [&mut self.urgent, &mut self.others] {
            let count = queue.len().min(parts_max - self.lent.len());
            self.lent.extend(queue.drain(..count));
        }
    }

    /// Records that `sent` bytes of the lent parts have been sent.
    pub(super) fn on_sent(&mut self, sent: usize) {
        if self.cipher.is_some() { self.sealed.advance(sent) } else { self.advance(sent) }
    }

    /// Drops the first `sent` bytes of the lent parts, and returns the rest to their queues.
    fn advance(&mut self, mut sent: usize) {
        while sent > 0 {
            let part = self.lent.front_mut().expect("no more is sent than was lent");
            let consumed = sent.min(part.bytes.len());
            part.bytes.advance(consumed);
            sent -= consumed;
            let is_urgent = part.is_urgent;
            let is_fully_sent = part.bytes.is_empty();
            // A partly sent urgent frame needs no flag, because it stays at the front of the queue that goes first.
            self.is_midway = !(is_urgent || is_fully_sent && part.is_last);
            if is_fully_sent {
                self.lent.pop_front();
            }
            *self.bytes_of(is_urgent) -= consumed;
        }
        // Requeue the unsent parts, so that urgent frames that arrived in the meantime can overtake them.
        while let Some(part) = self.lent.pop_back() {
            let queue = if part.is_urgent { &mut self.urgent } else { &mut self.others };
            queue.push_front(part);
        }
        debug_assert!(
            !self.is_midway || !self.others.is_empty(),
            "the rest of a partly sent frame is missing"
        );
    }

    /// Whether nothing is queued or being sent.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Returns the bytes that are queued or being sent.
    pub(super) fn bytes(&self) -> usize {
        self.urgent_bytes + self.other_bytes + self.sealed.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(text: &'static str) -> OutFrame {
        let (head, rest) = text.split_at(1);
        OutFrame { parts: vec![Bytes::from(head), Bytes::from(rest)] }
    }

    /// Sends the given number of bytes, `parts_max` parts at a time.
    fn send(queue: &mut SendQueue, mut count: usize, parts_max: usize) -> String {
        let mut stream = Vec::new();
        while count > 0 && !queue.is_empty() {
            let lent = queue.lend(parts_max).collect::<Vec<_>>().concat();
            let sent = &lent[..lent.len().min(count)];
            queue.on_sent(sent.len());
            count -= sent.len();
            stream.extend(sent);
        }
        String::from_utf8(stream).unwrap()
    }

    #[test]
    fn urgent_frames_overtake_queued_frames_but_never_interrupt_one() {
        for (sent_before, expected) in
            [(0, "NOW,TOO,one,two,"), (1, "ne,NOW,TOO,two,"), (4, "NOW,TOO,two,"), (7, ",NOW,TOO,")]
        {
            for parts_max in [1, 2, 100] {
                let mut queue = SendQueue::new(1000, None);
                assert!(queue.push(frame("one,"), false) && queue.push(frame("two,"), false));
                send(&mut queue, sent_before, parts_max);
                assert!(queue.push(frame("NOW,"), true));
                // Queue another urgent frame during a send that makes no progress.
                let _ = queue.lend(parts_max);
                assert!(queue.push(frame("TOO,"), true));
                queue.on_sent(0);
                assert_eq!(
                    send(&mut queue, usize::MAX, parts_max),
                    expected,
                    "after {sent_before}, {parts_max} at a time"
                );
            }
        }
    }

    #[test]
    fn full_normal_queue_does_not_block_urgent_frames() {
        let mut queue = SendQueue::new(10, None);
        assert!(queue.push(frame("longer than that"), false), "an empty queue accepts any frame");
        let _ = queue.lend(100);
        assert!(!queue.push(frame("no"), false), "bytes being sent count against the limit");
        assert!(queue.push(frame("yes"), true));
        queue.on_sent(16);
        assert!(queue.push(frame("yes"), false) && !queue.is_empty());
    }
}
