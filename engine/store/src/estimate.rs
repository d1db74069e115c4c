//! Estimates the size of a key range from the memtables and the SSTables' indexes. A sample of the rows tells how much
//! of that has been overwritten or deleted (`tree/sample.rs`).

use floe_shard::{KeyRange, StoredKey};

use crate::error::StoreError;
use crate::format::metadata::Size;
use crate::ranges::RangeTombstones;
use crate::tree::{RowStatus, intersection, stored_keys_of, stored_keys_of_range};
use crate::view::LsmView;

/// The bytes that a row takes in a block in addition to its key and value, for the version and the lengths.
const OVERHEAD_BYTES: u64 = 13;
/// With this many rows, the standard error is at most 3 % of the range's bytes.
const SAMPLES: u64 = 256;

/// Returns the estimated bytes and rows in `range`. Blocks on disk I/O.
pub(super) fn estimate(view: &LsmView, range: &KeyRange) -> Result<(u64, u64), StoreError> {
    let mut in_memory = Size::default();
    let mut deleted = RangeTombstones::default();
    for memtable in view.memtables() {
        memtable.visit(range, &mut |key, row| {
            in_memory.keys += 1;
            in_memory.deleted += u64::from(row.is_none());
            in_memory.bytes += row.map_or(0, |(_, value)| (key.len() + value.len()) as u64);
            true
        });
        for range in memtable.ranges().to_vec() {
            deleted.add(range);
        }
    }
    let rows_in_memory = in_memory.keys - in_memory.deleted;
    let Some(tables) = &view.tables else { return Ok((in_memory.bytes, rows_in_memory)) };

    // Add up the SSTable data between the ranges that the memtables have deleted.
    let mut sizes = Vec::new();
    let mut left = stored_keys_of(range);
    for hole in deleted.to_vec().iter().map(stored_keys_of_range) {
        sizes.push(tables.size_of(&intersection(&left, &(Vec::new()..hole.start)))?);
        left.start = left.start.max(hole.end);
    }
    let on_disk: Size = sizes.into_iter().chain([tables.size_of(&left)?]).sum();

    let may_have_garbage = tables.runs() > 1 || on_disk.deleted > 0 || in_memory.keys > 0;
    let mut sample =
        if may_have_garbage { tables.sample_rows(&stored_keys_of(range), SAMPLES)? } else { Vec::new() };
    sample.retain(|row| deleted.covering(&StoredKey::new(&row.key)).is_none());
    let sampled = sample.len().max(1) as f64;
    // From here on, the sample holds only garbage: rows that a newer run or a memtable hides, and tombstones.
    let is_in_memtable = |key: &[u8]| view.memtables().any(|memtable| memtable.version(key).is_some());
    sample.retain(|row| row.status != RowStatus::Live || is_in_memtable(&row.key));

    let live_share = 1.0 - sample.len() as f64 / sampled;
    let bytes = on_disk.bytes.saturating_sub(OVERHEAD_BYTES * on_disk.keys) as f64 * live_share;
    // Each sampled row stands for the same number of bytes, so a small one stands for more rows.
    let values = sample.iter().filter(|row| row.status != RowStatus::Tombstone);
    let hidden_rows: f64 =
        values.map(|row| on_disk.disk_bytes as f64 / sampled / row.disk_bytes as f64).sum();
    let rows = (on_disk.keys - on_disk.deleted).saturating_sub(hidden_rows.round() as u64);
    Ok((in_memory.bytes + bytes as u64, rows_in_memory + rows))
}
