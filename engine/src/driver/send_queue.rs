//! What waits to be sent on one connection, in two lines: urgent frames overtake all others.
//!
//! At 100 Mbit/s a value of 4 MiB is on its way for longer than an election timeout, and heartbeats that came after it
//! would cost its leader the leadership. So heartbeats and votes travel in urgent frames, long frames are cut into
//! pieces with urgent frames between them, and the kernel holds at most 128 KiB of unsent bytes
//! ([`sys::watch_connection`](floe_os::sys::watch_connection)).
//!
//! With TLS, bytes are encrypted only when they are next to leave, 64 KiB at a time, because records can't be
//! reordered.

use crate::tls::Cipher;
use bytes::{Buf, Bytes};
use floe_core::protocol::codec;
use floe_core::protocol::codec::PIECE_BYTES;
use floe_core::seam::OutFrame;
use std::collections::VecDeque;

/// Parts that are looked at for one call of the cipher.
const SEALED_PARTS_MAX: usize = 256;

/// A part of a frame, or of a piece of one.
struct Part {
    bytes: Bytes,
    is_urgent: bool,
    /// The frame or piece ends with this part, so a part of the other line may follow.
    is_last: bool,
}

/// The frames that wait to be sent on one connection, urgent ones first.
#[derive(Default)]
pub(super) struct SendQueue {
    urgent: VecDeque<Part>,
    others: VecDeque<Part>,
    /// The first of `others` is the rest of a frame or piece that was sent in part: nothing may come before it.
    is_midway: bool,
    /// Parts that are being sent, in order.
    lent: VecDeque<Part>,
    /// Bytes of urgent frames that wait or are being sent.
    urgent_bytes: usize,
    /// Bytes of all other frames that wait or are being sent.
    other_bytes: usize,
    /// The bound of either line.
    bytes_max: usize,
    /// The peer understands pieces. Else an urgent frame waits for the end of a long one.
    cuts: bool,
    cipher: Option<Cipher>,
    /// Records that the socket has yet to take. What they hold counts as sent for the lines.
    sealed: Bytes,
}

impl SendQueue {
    pub(super) fn new(bytes_max: usize, cuts: bool, cipher: Option<Cipher>) -> Self {
        Self { bytes_max, cuts, cipher, ..Self::default() }
    }

    /// Queues a frame; false if it would exceed the bound of its line. Urgent frames aren't cut, because the pieces of
    /// two frames couldn't be told apart.
    pub(super) fn push(&mut self, frame: OutFrame, is_urgent: bool) -> bool {
        let waiting = *self.bytes_of(is_urgent);
        if waiting > 0 && waiting + frame.len() > self.bytes_max {
            return false;
        }
        if is_urgent || !self.cuts || frame.len() <= PIECE_BYTES {
            self.push_parts(frame.parts, is_urgent);
        } else {
            codec::cut(frame).into_iter().for_each(|piece| self.push_parts(piece, false));
        }
        true
    }

    fn bytes_of(&mut self, is_urgent: bool) -> &mut usize {
        if is_urgent { &mut self.urgent_bytes } else { &mut self.other_bytes }
    }

    fn push_parts(&mut self, mut parts: Vec<Bytes>, is_urgent: bool) {
        parts.retain(|part| !part.is_empty());
        *self.bytes_of(is_urgent) += parts.iter().map(Bytes::len).sum::<usize>();
        let line = if is_urgent { &mut self.urgent } else { &mut self.others };
        let count = parts.len();
        for (at, bytes) in parts.into_iter().enumerate() {
            line.push_back(Part { bytes, is_urgent, is_last: at + 1 == count });
        }
    }

    /// The parts to send next, `most` of them at the most. [`SendQueue::on_sent`] follows. If the cipher lets nothing
    /// pass any more there are none, and a send of nothing ends the connection.
    pub(super) fn lend(&mut self, most: usize) -> impl Iterator<Item = Bytes> {
        match self.cipher.clone() {
            None => self.pick(most),
            Some(cipher) if self.sealed.is_empty() => self.seal(&cipher),
            Some(_) => {}
        }
        let sealed = Some(self.sealed.clone()).filter(|sealed| !sealed.is_empty());
        self.lent.iter().map(|part| part.bytes.clone()).chain(sealed)
    }

    fn seal(&mut self, cipher: &Cipher) {
        self.pick(SEALED_PARTS_MAX);
        let sealed = cipher.seal(self.lent.iter().map(|part| &part.bytes[..]));
        let taken;
        (taken, self.sealed) =
            sealed.inspect_err(|error| tracing::warn!(%error, "connection closed")).unwrap_or_default();
        self.advance(taken);
    }

    /// Lends the next parts of the lines.
    fn pick(&mut self, most: usize) {
        assert!(self.lent.is_empty(), "one send at a time");
        let mut is_midway = self.is_midway;
        while is_midway && self.lent.len() < most {
            let part = self.others.pop_front().expect("a piece ends with its last part");
            is_midway = !part.is_last;
            self.lent.push_back(part);
        }
        for line in [&mut self.urgent, &mut self.others] {
            let count = line.len().min(most - self.lent.len());
            self.lent.extend(line.drain(..count));
        }
    }

    /// `sent` bytes of the lent parts have left.
    pub(super) fn on_sent(&mut self, sent: usize) {
        if self.cipher.is_some() { self.sealed.advance(sent) } else { self.advance(sent) }
    }

    /// Drops the first bytes of the lent parts, and puts the others back into their lines.
    fn advance(&mut self, mut sent: usize) {
        while sent > 0 {
            let part = self.lent.front_mut().expect("no more is sent than was lent");
            let gone = sent.min(part.bytes.len());
            part.bytes.advance(gone);
            sent -= gone;
            let (is_urgent, is_gone) = (part.is_urgent, part.bytes.is_empty());
            self.is_midway = !(is_urgent || is_gone && part.is_last);
            if is_gone {
                self.lent.pop_front();
            }
            *self.bytes_of(is_urgent) -= gone;
        }
        while let Some(part) = self.lent.pop_back() {
            let line = if part.is_urgent { &mut self.urgent } else { &mut self.others };
            line.push_front(part);
        }
    }

    /// Whether nothing waits and nothing is being sent.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Bytes that wait or are being sent.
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

    /// Sends so many bytes, `most` parts at a time.
    fn send(queue: &mut SendQueue, mut count: usize, most: usize) -> String {
        let mut stream = Vec::new();
        while count > 0 && !queue.is_empty() {
            let lent = queue.lend(most).collect::<Vec<_>>().concat();
            let sent = &lent[..lent.len().min(count)];
            queue.on_sent(sent.len());
            count -= sent.len();
            stream.extend(sent);
        }
        String::from_utf8(stream).unwrap()
    }

    #[test]
    fn urgent_frames_overtake_others_but_break_into_none() {
        for (sent_before, then) in
            [(0, "NOW,TOO,one,two,"), (1, "ne,NOW,TOO,two,"), (4, "NOW,TOO,two,"), (7, ",NOW,TOO,")]
        {
            for most in [1, 2, 100] {
                let mut queue = SendQueue::new(1000, true, None);
                assert!(queue.push(frame("one,"), false) && queue.push(frame("two,"), false));
                send(&mut queue, sent_before, most);
                assert!(queue.push(frame("NOW,"), true));
                // One that comes while others are being sent, of which nothing gets away.
                let _ = queue.lend(most);
                assert!(queue.push(frame("TOO,"), true));
                queue.on_sent(0);
                assert_eq!(send(&mut queue, usize::MAX, most), then, "after {sent_before}, {most} at a time");
            }
        }
    }

    #[test]
    fn what_fills_one_line_keeps_nothing_out_of_the_other() {
        let mut queue = SendQueue::new(10, true, None);
        assert!(queue.push(frame("longer than that"), false), "one always fits");
        let _ = queue.lend(100);
        assert!(!queue.push(frame("no"), false), "what is being sent counts");
        assert!(queue.push(frame("yes"), true));
        queue.on_sent(16);
        assert!(queue.push(frame("yes"), false) && !queue.is_empty());
    }
}
