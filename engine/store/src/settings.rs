//! The durable store's settings.

/// Resource limits of the durable store. Each applies to all shards of a node together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LsmSettings {
    /// The memory for memtables, in bytes. When half of it is in use, the shards with the largest memtables are
    /// flushed. When all of it is in use, writes are rejected as `Busy` until a flush frees some. The default is
    /// 256 MiB.
    pub write_buffer_bytes: u64,
    /// The size of the block cache in bytes. The default is 64 MiB.
    pub cache_bytes: u64,
    /// The maximum number of SSTable files that are kept open. The default is 256, which a node raises to a quarter of
    /// what its clients and cores leave of the process's open file limit, up to 65,536.
    pub open_files_max: usize,
    /// The rate limit for flushes and compactions together, in bytes per second. Flushes exceed it while memory is
    /// short, and so do compactions that have fallen behind. The default is 128 MiB.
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

/// How the data blocks of new SSTables are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None,
    Lz4,
}

/// How SSTables are written and compacted. The `store.*` settings in the reference describe the fields.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    pub step_bytes: u64,
    pub after_tables: u8,
    pub table_bytes: u64,
    pub threads: usize,
    pub compression: Compression,
    pub key_version_bytes: usize,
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
            key_version_bytes: 0,
        }
    }
}
