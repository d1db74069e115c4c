//! The WAL settings that a user can choose.

use std::time::Duration;

/// The limits and sizes of a core's WAL.
#[derive(Clone, Debug)]
pub struct WalSettings {
    /// The size of a stream's first segment in bytes. Each later one is twice as large, up to `segment_bytes_max`.
    /// A log that has only ever had few writes uses segments of at most 768 KiB.
    pub segment_bytes_min: u64,
    /// Largest size of a segment in bytes.
    pub segment_bytes_max: u64,
    /// The maximum number of frames, or synchronous writes, in flight at once.
    pub frames_in_flight: u32,
    /// Largest size of a frame in bytes. A longer record has a frame of its own.
    pub frame_bytes_max: usize,
    /// How many zero-filled segments are prepared in advance.
    pub spares: u32,
    /// The target size of a node's segments in use, which a restart has to read. The default is 512 MiB, which a node
    /// raises to a quarter more than its write buffer, but not beyond 1/32 of its disk.
    ///
    /// Beyond it, shards that pin old segments are flushed, or their entries are copied to a newer segment. Each
    /// core gets an equal share, and borrows what the others are not using. From 1.5 times its share, a core
    /// throttles writes, and at four times it rejects them with [`floe_shard::BusyReason::LogSpace`]. Up to five more
    /// segments per core are kept ready.
    pub bytes_max: u64,
    /// How many bytes may be waiting to be written before new requests are rejected.
    pub queued_bytes_max: usize,
    /// A core stops leading if its oldest write to the WAL takes longer than this while other nodes can still
    /// commit. If the disk has completed later calls in the meantime, it is slow rather than stuck, and the write
    /// may take ten times as long. A disk with more than 256 KiB to write gets up to one second more. Must be at
    /// least `heartbeat_interval`. The default is the maximum election timeout.
    ///
    /// That default is about as long as another node needs to take over. A shorter wait would move leaders for a
    /// stall that ends sooner than the move. A longer one could make callers wait more than twice as long as the
    /// best choice in hindsight.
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
