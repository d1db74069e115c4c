//! How a store takes the state that a snapshot names: a staged tree, a tree on the disk, or a checkpoint above one.

use std::sync::Arc;

use floe_shard::{BadPayload, open_dump_with};
use parking_lot::Mutex;

use super::LsmStore;
use crate::checkpoint::Saved;
use crate::memtable::Active;
use crate::snapshot_format;
use crate::stores::Home;

impl LsmStore {
    /// Takes the tree that a snapshot names, staged or on the disk.
    pub(super) fn take_tree(&mut self, number: u64, hash: u64) -> Result<(), BadPayload> {
        let Some(staged) = self.staged.take_if(|staged| staged.home().number() == number) else {
            return self.open_tree(number).map_err(BadPayload::Malformed);
        };
        (self.home, self.hash) = (staged.keep(), hash);
        Ok(())
    }

    /// Takes the state that a tree holds.
    fn open_tree(&mut self, number: u64) -> Result<(), String> {
        let stores = self.stores.clone();
        stores.claim(number, self.shard, |home| self.take_home(home))
    }

    fn take_home(&mut self, home: Arc<Home>) -> Result<(), String> {
        let number = home.number();
        let tree = home.tree().expect("it is open");
        let snapshot = tree.snapshot().ok_or_else(|| format!("tree {number} holds no flush"))?;
        let (head, results, body) =
            open_dump_with(&snapshot).map_err(|error| format!("tree {number}: its flush is {error}"))?;
        let named = snapshot_format::tree_of(&body).filter(|_| head.shard == self.shard);
        let (hash, _) = named.ok_or_else(|| format!("tree {number} is not one of shard {}", self.shard))?;
        if !self.is_frozen && tree.may_need_compaction() {
            self.stores.compact(&home);
        } else if !self.is_frozen {
            self.stores.compactors.watch(&home);
        }
        (self.home, self.hash, self.range) = (home, hash, head.descriptor.range.clone());
        self.found = Some(Box::new((head, Mutex::new(results.encode()))));
        Ok(())
    }

    /// Takes the state of a checkpoint, or that of its tree if the tree is as new.
    pub(super) fn open_checkpoint(&mut self, bytes: &[u8]) -> Result<(), String> {
        let saved = Saved::read(bytes)?;
        if let Some((number, needed)) = saved.tree {
            self.open_tree(number)?;
            let index = self.found.as_deref().map_or(0, |(head, _)| head.mark.index);
            if index >= saved.index {
                return Ok(());
            }
            if index < needed {
                self.retire_home();
                (self.hash, self.found) = (0, None);
                return Err(format!("tree {number} stands at index {index}, but was flushed up to {needed}"));
            }
        }
        (self.hash, self.range, self.found) = (saved.hash, saved.range, None);
        self.active = Mutex::new(Active::restored(saved.rows));
        self.charge.set(self.active.get_mut().bytes());
        Ok(())
    }
}
