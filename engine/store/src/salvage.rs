//! The entry point for salvaging a stopped node's tree. `tree/salvage.rs` explains what is dropped.

use std::path::Path;

use floe_shard::kinds::CHECKPOINT_MAGIC;

use crate::checkpoint::Saved;
use crate::memtable::Budget;
use crate::tree::{Corruption, Tree, TreeResources};
use crate::{LsmSettings, snapshot_format, stores};

/// Reads all tables of the tree that a snapshot's body names. With `drops_rows`, a corrupt tree is rewritten without
/// its unreadable key ranges. The caller holds the lock of the node's directory.
///
/// # Errors
/// The tree's list is corrupt, or an I/O error has occurred. No rows were dropped then.
pub fn salvage(node_dir: &Path, snapshot: &[u8], drops_rows: bool) -> Result<Corruption, String> {
    let number = match snapshot.strip_prefix(CHECKPOINT_MAGIC) {
        Some(checkpoint) => Saved::read(checkpoint)?.tree.map(|(number, _)| number),
        None => snapshot_format::tree_of(snapshot).map(|(_, number)| number),
    };
    let Some(number) = number else { return Ok(Corruption::default()) };
    let settings = LsmSettings::default();
    let resources = TreeResources::new(&settings, &Budget::new(settings.write_buffer_bytes));
    let dir = stores::tree_path(&node_dir.join(stores::DIR), number);
    let found = Tree::open_corrupt(&dir, &resources).and_then(|tree| tree.salvage(drops_rows));
    resources.files.remover.finish();
    Ok(found?)
}
