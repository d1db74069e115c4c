//! Restores a store from a snapshot. The snapshot refers to a staged tree or a tree on disk, or it is a checkpoint
//! with rows on top of a tree.

use std::sync::Arc;

use bytes::Bytes;
use floe_raft::if_planted;
use floe_shard::kinds::CHECKPOINT_MAGIC;
use floe_shard::{Fetched, KeyRange, open_snapshot_with};
use parking_lot::Mutex;

use super::LsmStore;
use crate::checkpoint::DecodedCheckpoint;
use crate::error::StoreError;
use crate::gaps::GapTracker;
use crate::memtable::ActiveMemtable;
use crate::snapshot_format;
use crate::stores::TreeHandle;

impl LsmStore {
    /// Discards the current state and loads that of a snapshot.
    pub(super) fn replace_state(&mut self, snapshot: &Bytes) -> Result<(), StoreError> {
        self.gap_tracker = GapTracker::default();
        self.drop_memtables();
        self.retire_tree();
        self.hash = 0;
        self.restored_head = None;
        self.fetched = Fetched::default();
        self.applied_bytes = 0;
        self.open_error = None;
        self.range = KeyRange::all();
        if let Some(bytes) = snapshot.strip_prefix(CHECKPOINT_MAGIC) {
            return self.open_checkpoint(bytes);
        }
        let no_name = || StoreError::corruption("the snapshot does not refer to a tree of the durable store");
        let (hash, number) = snapshot_format::decode_tree_reference(snapshot).ok_or_else(no_name)?;
        self.take_tree(number, hash)
    }

    /// Adopts the tree that a snapshot refers to. Uses the staged tree if it matches, and otherwise opens the tree
    /// on disk.
    fn take_tree(&mut self, number: u64, hash: u64) -> Result<(), StoreError> {
        let Some(staged) = self.staged.take_if(|staged| staged.tree_handle().number() == number) else {
            return self.open_tree(number);
        };
        self.tree_handle = staged.keep();
        self.hash = hash;
        Ok(())
    }

    /// Opens a tree on disk and adopts the state of its last flush.
    fn open_tree(&mut self, number: u64) -> Result<(), StoreError> {
        let stores = self.stores.clone();
        let opened = stores.claim(number, self.shard, |tree_handle| self.adopt_tree(tree_handle));
        self.open_error = opened.clone().err().filter(|error| !error.is_corruption()).map(Box::new);
        opened
    }

    fn adopt_tree(&mut self, tree_handle: Arc<TreeHandle>) -> Result<(), StoreError> {
        let number = tree_handle.number();
        let tree = tree_handle.tree().expect("`claim` has opened the tree");
        let snapshot =
            tree.snapshot().ok_or_else(|| StoreError::corruption(format!("tree {number} holds no flush")))?;
        let (head, results, body) = open_snapshot_with(&snapshot)
            .map_err(|error| StoreError::corruption(format!("tree {number}: its flush is {error}")))?;
        let hash = match snapshot_format::decode_tree_reference(&body) {
            Some((hash, _)) if head.shard == self.shard => hash,
            _ => {
                let message = format!("tree {number} does not belong to shard {}", self.shard);
                return Err(StoreError::corruption(message));
            }
        };
        if !self.is_frozen {
            if tree.may_need_compaction() {
                self.stores.compact(&tree_handle);
            } else {
                self.stores.compactors.watch(&tree_handle);
            }
        }
        self.tree_handle = tree_handle;
        self.hash = hash;
        self.range = head.descriptor.range.clone();
        self.restored_head = Some(Box::new((head, Mutex::new(results.encode()))));
        Ok(())
    }

    /// Loads a checkpoint, or only its tree if a later flush has made the tree at least as recent.
    fn open_checkpoint(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let saved = DecodedCheckpoint::read(bytes)?;
        if let Some((number, needed)) = saved.tree {
            self.open_tree(number)?;
            let index = self.restored_head.as_deref().map_or(0, |(head, _)| head.mark.index);
            let mut is_superseded = index >= saved.index;
            if_planted!(Bug::OldCheckpointLoaded if is_superseded => is_superseded = false);
            if is_superseded {
                return Ok(());
            }
            // The checkpoint holds only the changes since the flush at `needed`, so an older tree would lose rows.
            if index < needed {
                self.retire_tree();
                self.hash = 0;
                self.restored_head = None;
                let message = format!("tree {number} is at index {index}, but was flushed up to {needed}");
                return Err(StoreError::corruption(message));
            }
        }
        self.hash = saved.hash;
        self.range = saved.range;
        self.restored_head = None;
        self.active = Mutex::new(ActiveMemtable::restored(saved.rows));
        self.charge.set(self.active.get_mut().bytes());
        Ok(())
    }
}
