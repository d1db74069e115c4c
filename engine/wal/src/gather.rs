//! [`Gather`]: a buffer for building a frame, either for a peer or for the WAL.
//!
//! A small payload is copied, because that is cheaper than holding a reference to it. A large one is shared, and
//! only its position among the copied bytes is recorded.

use bytes::Bytes;

/// Payloads below this many bytes are copied into the frame's buffer; larger ones become parts of their own.
pub const COPY_BYTES_MAX: usize = 4096;
/// The maximum capacity that is reserved in advance.
const RESERVED_BYTES_MAX: usize = 256 << 10;

/// An append-only sequence of copied and shared bytes.
#[derive(Default)]
pub struct Gather {
    copied: Vec<u8>,
    /// The shared payloads in order, each with the number of copied bytes that precede it.
    shared: Vec<(usize, Bytes)>,
}

impl Gather {
    /// Creates an empty buffer that expects about `bytes` copied bytes.
    pub fn with_expected_len(bytes: usize) -> Self {
        Self { copied: Vec::with_capacity((2 * bytes).min(RESERVED_BYTES_MAX)), shared: Vec::new() }
    }

    /// How many bytes were copied.
    pub fn copied_len(&self) -> usize {
        self.copied.len()
    }

    /// Copies bytes.
    #[inline]
    pub fn put(&mut self, bytes: &[u8]) {
        self.copied.extend_from_slice(bytes);
    }

    /// Adds a payload and its padding. It is shared if it has at least `shared_from` bytes.
    #[inline]
    pub fn put_payload(&mut self, payload: &Bytes, shared_from: usize) {
        if payload.len() < shared_from {
            self.put(payload);
        } else {
            self.shared.push((self.copied.len(), payload.clone()));
        }
        self.pad(payload.len());
    }

    /// Adds the zeros that bring a payload of `len` bytes to a multiple of 8.
    #[inline]
    pub fn pad(&mut self, len: usize) {
        // Copy 8 zeros and truncate, because a copy of a fixed length is a single instruction.
        let end = self.copied.len() + len.next_multiple_of(8) - len;
        self.put(&[0; 8]);
        self.copied.truncate(end);
    }

    /// Visits all bytes in order.
    pub fn for_each_slice(&self, mut visit: impl FnMut(&[u8])) {
        let mut from = 0;
        for (at, payload) in &self.shared {
            visit(&self.copied[from..*at]);
            visit(payload);
            from = *at;
        }
        visit(&self.copied[from..]);
    }

    /// Copies all bytes into `out`.
    ///
    /// # Panics
    /// If `out` has a different length.
    pub(crate) fn copy_to(&self, out: &mut [u8]) {
        let mut at = 0;
        self.for_each_slice(|slice| {
            out[at..at + slice.len()].copy_from_slice(slice);
            at += slice.len();
        });
        assert_eq!(at, out.len(), "the gathered bytes must fill the buffer exactly");
    }

    /// Appends `head` and then all bytes to `parts`, and leaves this buffer empty. If only a few copied bytes come
    /// first, they are appended to `head`, so that a small frame has a single part.
    pub fn drain_into_parts(&mut self, mut head: Vec<u8>, parts: &mut Vec<Bytes>) {
        let front = self.shared.first().map_or(self.copied.len(), |(at, _)| *at);
        let mut from = if front < COPY_BYTES_MAX { front } else { 0 };
        head.extend_from_slice(&self.copied[..from]);
        parts.push(head.into());

        if self.shared.is_empty() && from == self.copied.len() {
            return self.copied.clear();
        }

        let Self { copied, shared } = std::mem::replace(self, Self::with_expected_len(self.copied.len()));
        let copied = Bytes::from(copied);
        for (at, payload) in shared {
            if from < at {
                parts.push(copied.slice(from..at));
            }
            parts.push(payload);
            from = at;
        }
        if from < copied.len() {
            parts.push(copied.slice(from..));
        }
    }
}
