//! The entry point for salvaging a stopped node's tree. `tree/salvage.rs` explains what is dropped.

use floe_os::vfs::DataPath;
use floe_shard::kinds::CHECKPOINT_MAGIC;

use crate::checkpoint::DecodedCheckpoint;
use crate::memtable::WriteBuffer;
use crate::tree::{Corruption, Tree, TreeResources};
use crate::{LsmSettings, snapshot_format, stores};

/// Verifies all SSTables of the tree that a snapshot's body refers to, and reports the corruption found. If
/// `drops_rows` is set, a corrupt tree is rewritten without its unreadable key ranges. Otherwise no file is changed.
/// The caller must hold the lock on the node's directory.
///
/// # Errors
/// Fails if the tree's table list is corrupt or an I/O error occurs. No rows are dropped in that case.
pub fn salvage(node_dir: &DataPath, snapshot: &[u8], drops_rows: bool) -> Result<Corruption, String> {
    let number = match snapshot.strip_prefix(CHECKPOINT_MAGIC) {
        Some(checkpoint) => DecodedCheckpoint::read(checkpoint)?.tree.map(|(number, _)| number),
        None => snapshot_format::decode_tree_reference(snapshot).map(|(_, number)| number),
    };
    let Some(number) = number else { return Ok(Corruption::default()) };
    let settings = LsmSettings::default();
    let resources = TreeResources::new(&settings, &WriteBuffer::new(settings.write_buffer_bytes));
    let node_dir = if drops_rows { node_dir.clone() } else { node_dir.read_only() };
    let dir = stores::tree_path(&node_dir.join(stores::DIR), number);
    let found = Tree::open_corrupt(&dir, &resources).and_then(|tree| tree.salvage(drops_rows));
    resources.files.remover.finish();
    Ok(found?)
}
