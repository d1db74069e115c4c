//! Builds the result of a recovery that has finished: the state of each shard, and the files and pins that the writer
//! takes over.

use super::Recovery;
use crate::{Recovered, RecoveredSegments, RecoveryError, StreamEnd};
use std::collections::BTreeMap;

impl Recovery {
    /// Sorts the files into those that hold the log, those that can be reused now, and those that must wait until this
    /// boot has recorded where the log ends.
    fn classify_files(&self, end: StreamEnd) -> RecoveredSegments {
        let in_runs: Vec<usize> = self.runs.iter().flat_map(|run| run.files.iter().copied()).collect();
        let named_by_spares = end.segment + 1..=self.newest_segment_reached();
        let mut segments = RecoveredSegments::default();
        for (at, scanned) in self.scanned.iter().enumerate() {
            let file = scanned.file.clone();
            let is_in_run = in_runs.contains(&at);
            let must_wait = if is_in_run {
                file.id > end.segment
            } else {
                // A torn file has lost its first frame. With a new header in front of the remaining frames, it would
                // look corrupt. And a file that a spare names would be reported as missing.
                self.torn_files.contains(&at) || named_by_spares.contains(&file.id)
            };
            if is_in_run && self.is_live(&file) {
                segments.live.push(file);
            } else if must_wait {
                segments.reusable_later.push(file);
            } else {
                segments.reusable_now.push(file);
            }
        }
        segments.next_id = self.scanned.last().map_or(1, |scanned| scanned.file.id + 1);
        segments
    }

    pub(super) fn finish(&mut self) -> Result<Recovered, RecoveryError> {
        let end = self.end();
        let headers = self.scanned.iter().filter_map(|scanned| scanned.header.as_ref());
        let boot_epoch = headers.map(|header| header.boot_epoch).max().unwrap_or(0);
        // The last boot may have issued up to K frames beyond the end, whose sequence numbers must not be reused.
        let last_boot = self.runs.last().and_then(|run| self.scanned[run.files[0]].header.as_ref());
        let frames_in_flight_max = last_boot.map_or(0, |header| u64::from(header.frames_in_flight));

        let mut segments = self.classify_files(end);
        let replay = std::mem::take(&mut self.replay);
        segments.pins.promise = replay.promise.map(|promise| promise.segment);
        for (&shard, tombstone) in &replay.tombstones {
            segments.pins.tombstones.set(shard, tombstone.segment);
        }
        let mut snapshots = BTreeMap::new();
        for (&shard, live) in &replay.shards {
            segments.pins.bases.set(shard, live.base);
            segments.bases.set_checked(&live.state, live.snapshot.len(), live.bounds);
            if !live.snapshot.is_empty() {
                snapshots.insert(shard, live.snapshot.clone());
            }
        }

        Ok(Recovered {
            shards: replay.shards.into_iter().map(|(shard, live)| (shard, live.finish())).collect(),
            snapshots,
            tombstones: replay
                .tombstones
                .iter()
                .map(|(&shard, tombstone)| (shard, tombstone.lowest_replica))
                .collect(),
            promise_ns: replay.promise.map_or(0, |promise| promise.largest_ns),
            boot_epoch,
            end,
            segment_ids: self
                .scanned
                .iter()
                .filter_map(|scanned| Some(scanned.header.as_ref()?.segment))
                .collect(),
            seq_next: end.seq + frames_in_flight_max,
            segments,
            frames: self.frames,
            bytes: self.bytes,
            torn_bytes: self.torn_bytes,
        })
    }
}
