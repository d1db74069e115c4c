//! The settings of a log that a user chooses.

use std::time::Duration;

/// Bounds and sizes of a core's log.
#[derive(Clone, Debug)]
pub struct WalSettings {
    /// Bytes of a stream's first segment. Each later one is twice as long, up to `segment_bytes_max`. A log to which
    /// little was ever written has segments of at most 768 KiB.
    pub segment_bytes_min: u64,
    /// Largest size of a segment in bytes.
    pub segment_bytes_max: u64,
    /// Frames in flight at once.
    pub frames_in_flight: u32,
    /// Largest size of a frame in bytes. A longer record has a frame of its own.
    pub frame_bytes_max: usize,
    /// Zeroed segments kept ready.
    pub spares: u32,
    /// Bytes of a node's segments in use. Beyond it, shards that pin old segments are flushed, or their entries are
    /// copied to a newer segment. Each core has an equal part of it, and borrows what the others leave. At four times
    /// what it has, a core refuses writes as [`floe_shard::BusyReason::LogSpace`]. A restart reads all segments in use.
    /// Up to five more segments per core are kept ready. Default 512 MiB.
    pub bytes_max: u64,
    /// Bytes that may wait for the log before new requests are refused.
    pub queued_bytes_max: usize,
    /// A core stops leading, and sends no heartbeats, while its oldest write to the log takes longer than this. If the
    /// disk has completed later calls meanwhile, it is slow and not stuck, and the write may take ten times as long. A
    /// disk with more than 256 KiB to write gets up to a second more. At least `heartbeat_interval`. Default: the upper
    /// election timeout.
    ///
    /// The default is about as long as another node needs to take over. A shorter wait would move leaders for a stall
    /// that ends sooner than the move. A longer one would make callers wait more than twice as long as the best choice
    /// in hindsight.
    pub stuck_after: Option<Duration>,
}

impl Default for WalSettings {
    fn default() -> Self {
        Self {
            segment_bytes_min: 4 << 20,
            segment_bytes_max: 64 << 20,
            frames_in_flight: 4,
            frame_bytes_max: 4 << 20,
            spares: 2,
            bytes_max: 512 << 20,
            queued_bytes_max: 64 << 20,
            stuck_after: None,
        }
    }
}
