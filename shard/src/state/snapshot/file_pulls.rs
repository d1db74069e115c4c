//! [`FilePulls`] is the follower's sliding window over the files of a manifest. It tracks the chunks that still
//! have to be pulled or staged, and releases them for staging in order.

use super::file_reads::WAITING_MAX;
use std::collections::VecDeque;

use bytes::Bytes;

use crate::machine::FilePosition;

/// The most unanswered pulls when the leader is near. It is small because appends share the connection and queue
/// behind the chunks.
const UNANSWERED_MAX: usize = 3;
/// The most chunks that are pulled ahead while a job stages earlier ones.
const UNSTAGED_MAX: usize = 8;

struct Pull {
    position: FilePosition,
    len: u64,
    data: Option<Bytes>,
}

#[derive(Default)]
pub(super) struct FilePulls {
    /// For each file, the first position that has not been pulled, and the file's length.
    unpulled: VecDeque<(FilePosition, u64)>,
    pulled: VecDeque<Pull>,
}

impl FilePulls {
    pub(super) fn add_lacking(&mut self, lacking: Vec<(FilePosition, u64)>) {
        self.unpulled.extend(lacking);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unpulled.is_empty() && self.pulled.is_empty()
    }

    /// The next chunk to request, if the window has room.
    pub(super) fn next_pull(&mut self, chunk_bytes: u64, extra_pulls: usize) -> Option<(FilePosition, u64)> {
        let extra_pulls = extra_pulls.min(WAITING_MAX - UNANSWERED_MAX);
        let unanswered = self.pulled.iter().filter(|pull| pull.data.is_none()).count();
        if unanswered >= UNANSWERED_MAX + extra_pulls || self.pulled.len() >= UNSTAGED_MAX + extra_pulls {
            return None;
        }
        let (next, end) = self.unpulled.front_mut()?;
        let position = *next;
        let len = chunk_bytes.min(*end - next.offset);
        next.offset += len;
        self.unpulled.pop_front_if(|(next, end)| next.offset == *end);
        self.pulled.push_back(Pull { position, len, data: None });
        Some((position, len))
    }

    /// Stores a chunk, or drops it if it was not requested. Returns false if it has the wrong length.
    pub(super) fn on_chunk(&mut self, position: FilePosition, data: Bytes) -> bool {
        let pull = self.pulled.iter_mut().find(|pull| pull.position == position);
        let Some(pull) = pull else { return true };
        let has_requested_len = data.len() as u64 == pull.len;
        pull.data = Some(data);
        has_requested_len
    }

    /// Removes and returns the chunks that have arrived without a gap before them.
    pub(super) fn take_ready(&mut self) -> Vec<(FilePosition, Bytes)> {
        let ready = std::iter::from_fn(|| self.pulled.pop_front_if(|pull| pull.data.is_some()));
        ready.filter_map(|pull| Some((pull.position, pull.data?))).collect()
    }
}
