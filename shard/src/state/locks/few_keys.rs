//! [`FewKeys`] is a small unordered list of keys and their owners, which `SpanIndex` uses before it resorts to its
//! tree. A lookup scans an array of 16-bit hashes that fits in a few cache lines, whereas a tree would miss the
//! cache at each level.

use crate::message::command::transaction::{SmallBytes, Span};

const KEYS_MAX: usize = if cfg!(test) { 8 } else { 96 };

#[derive(Clone, Debug)]
pub(super) struct FewKeys<O> {
    hashes: [u16; KEYS_MAX],
    keys: Vec<(SmallBytes, O)>,
}

/// Hashes only the last 16 bytes, because keys mostly differ at their ends.
fn hash_of(key: &[u8]) -> u16 {
    key.iter().rev().take(16).fold(0, |hash, byte| hash.wrapping_mul(0x9E37).wrapping_add(u16::from(*byte)))
}

impl<O> Default for FewKeys<O> {
    fn default() -> Self {
        Self { hashes: [0; KEYS_MAX], keys: Vec::new() }
    }
}

impl<O: Copy + Eq> FewKeys<O> {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.keys.len() < KEYS_MAX
    }

    pub(super) fn push(&mut self, key: SmallBytes, owner: O) {
        self.hashes[self.keys.len()] = hash_of(&key);
        self.keys.push((key, owner));
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.keys.swap_remove(at);
        self.hashes[at] = self.hashes[self.keys.len()];
    }

    /// Returns the position and the owner of the first key in the span whose owner satisfies `accepts`.
    pub(super) fn find(&self, span: Span<&[u8]>, mut accepts: impl FnMut(O) -> bool) -> Option<(usize, O)> {
        let mut entries = self.keys.iter().zip(&self.hashes);
        let wanted_hash = hash_of(span.start());
        let at = match span {
            Span::Key(wanted) => entries.position(|((key, owner), hash)| {
                *hash == wanted_hash && **key == *wanted && accepts(*owner)
            })?,
            Span::Range(..) => {
                entries.position(|((key, owner), _)| span.overlaps(&Span::Key(key)) && accepts(*owner))?
            }
        };
        Some((at, self.keys[at].1))
    }
}
