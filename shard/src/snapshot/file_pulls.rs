//! [`FilePulls`]: the chunks of a manifest's files that a follower has yet to pull, or to stage.

use super::file_reads::WAITING_MAX;
use std::collections::VecDeque;

use bytes::Bytes;

use crate::machine::FilePlace;

/// Pulls without an answer of a near leader. Appends share their connection, and wait behind them.
const UNANSWERED_MAX: usize = 3;
/// Chunks that are pulled while a job stages those before them.
const UNSTAGED_MAX: usize = 8;

struct Pull {
    place: FilePlace,
    len: u64,
    data: Option<Bytes>,
}

#[derive(Default)]
pub(super) struct FilePulls {
    /// For each file: from where on it isn't pulled, and its length.
    unpulled: VecDeque<(FilePlace, u64)>,
    pulled: VecDeque<Pull>,
}

impl FilePulls {
    pub(super) fn add_lacking(&mut self, lacking: Vec<(FilePlace, u64)>) {
        self.unpulled.extend(lacking);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unpulled.is_empty() && self.pulled.is_empty()
    }

    /// The chunk to ask for next, if the window has room.
    pub(super) fn next_pull(&mut self, chunk_bytes: u64, more: usize) -> Option<(FilePlace, u64)> {
        let more = more.min(WAITING_MAX - UNANSWERED_MAX);
        let unanswered = self.pulled.iter().filter(|pull| pull.data.is_none()).count();
        if unanswered >= UNANSWERED_MAX + more || self.pulled.len() >= UNSTAGED_MAX + more {
            return None;
        }
        let (next, end) = self.unpulled.front_mut()?;
        let (place, len) = (*next, chunk_bytes.min(*end - next.offset));
        next.offset += len;
        self.unpulled.pop_front_if(|(next, end)| next.offset == *end);
        self.pulled.push_back(Pull { place, len, data: None });
        Some((place, len))
    }

    /// Takes a chunk; one that nobody waits for is dropped. Returns false if it has the wrong length.
    pub(super) fn on_chunk(&mut self, place: FilePlace, data: Bytes) -> bool {
        let pull = self.pulled.iter_mut().find(|pull| pull.place == place);
        pull.is_none_or(|pull| pull.data.insert(data).len() as u64 == pull.len)
    }

    /// Takes out the chunks before which none is missing.
    pub(super) fn take_ready(&mut self) -> Vec<(FilePlace, Bytes)> {
        let ready = std::iter::from_fn(|| self.pulled.pop_front_if(|pull| pull.data.is_some()));
        ready.filter_map(|pull| Some((pull.place, pull.data?))).collect()
    }
}
