//! The durable store's settings.

/// Bounds of the durable store, for all shards of a node together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LsmSettings {
    /// Bytes of memory for memtables. At half of it, the shards with the largest ones are flushed. When it is used up,
    /// writes are refused as `Busy` until a flush frees some. Default 256 MiB.
    pub write_buffer_bytes: u64,
    /// Bytes of the block cache. Default 64 MiB.
    pub cache_bytes: u64,
    /// Table files that are kept open. Default 256.
    pub open_files_max: usize,
    /// Bytes that flushes and compaction together may write per second. Flushes go beyond it while memory is
    /// short. Default 128 MiB.
    pub background_bytes_per_second: u64,
}

impl Default for LsmSettings {
    fn default() -> Self {
        Self {
            write_buffer_bytes: 256 << 20,
            cache_bytes: 64 << 20,
            open_files_max: 256,
            background_bytes_per_second: 128 << 20,
        }
    }
}

/// How the rows of new tables are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None,
    Lz4,
}

/// How tables are written and merged. The rows `store.*` of the table explain the fields.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    pub step_bytes: u64,
    pub after_tables: u8,
    pub table_bytes: u64,
    pub threads: usize,
    pub compression: Compression,
}

impl Default for Compaction {
    fn default() -> Self {
        // Two threads are enough to reach the default rate.
        Self {
            step_bytes: 512 << 10,
            after_tables: 4,
            table_bytes: 64 << 20,
            threads: 2,
            compression: Compression::Lz4,
        }
    }
}
