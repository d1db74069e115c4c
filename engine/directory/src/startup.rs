//! [`OpenDirectory`]: the steps of a node's start that come before and after its cores recover their replicas.
//!
//! 1. [`OpenDirectory::lock`] keeps other processes out, and frees the space that the last start has reserved.
//! 2. [`OpenDirectory::check_machine`] rejects a state machine that did not write the directory.
//! 3. The cores read the boot record and the WAL, and restore their replicas.
//! 4. [`OpenDirectory::finish_start`] reserves the space again, and deletes the files that no replica needs.
//!
//! A start that fails before the last step has deleted no data.

use crate::lock::{DirLock, LockError, lock_dir};
use crate::machine_kind::{self, KindRecord};
use floe_core::metrics::CoreMetrics;
use floe_core::seam::Failure;
use floe_os::space::Spare;
use floe_os::vfs::DataPath;
use floe_store::BackgroundGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A data directory that this process has locked. It must be kept until the cores have exited.
pub struct OpenDirectory {
    root: DataPath,
    /// The kind of state machine, if the directory has no record of it yet.
    unrecorded_kind: Option<&'static str>,
    // Dropping the reserve renews it, which has to happen while the lock is still held.
    spare: Spare,
    _lock: DirLock,
}

impl OpenDirectory {
    pub fn lock(root: &DataPath) -> Result<Self, LockError> {
        let lock = lock_dir(root)?;
        Ok(Self { root: root.clone(), unrecorded_kind: None, spare: Spare::release(root), _lock: lock })
    }

    /// The space that is reserved for the next start.
    pub fn spare(&self) -> &Spare {
        &self.spare
    }

    /// Checks that a state machine of this kind may open the directory.
    pub fn check_machine(&mut self, kind: &'static str) -> Result<(), Failure> {
        let record =
            machine_kind::check(&self.root, kind).map_err(|error| Failure::Boot(error.to_string()))?;
        self.unrecorded_kind = (record == KindRecord::DueAfterStart).then_some(kind);
        Ok(())
    }

    /// Makes the changes that had to wait until all cores had restored their replicas.
    pub fn finish_start(
        &self,
        store: Option<&BackgroundGuard>,
        cores: &[Arc<CoreMetrics>],
    ) -> Result<(), Failure> {
        self.spare.renew();
        // The snapshots were restored successfully, which shows that this kind of state machine wrote them.
        if let Some(kind) = self.unrecorded_kind {
            machine_kind::record(&self.root, kind).map_err(|error| Failure::Boot(error.to_string()))?;
        }
        if let Some(store) = store {
            remove_strays(store, cores.to_vec());
        }
        Ok(())
    }
}

/// Removes the store's files that no replica needs. A replica that has lost its snapshot cannot tell which LSM tree is
/// its own, so no tree is removed while any replica is awaiting repair.
fn remove_strays(store: &BackgroundGuard, cores: Vec<Arc<CoreMetrics>>) {
    store.keep_staged(|shard| cores.iter().any(|core| core.leaders.lock().contains_key(&shard)));
    store.remove_strays_once(move || {
        cores.iter().all(|core| core.replicas_damaged.load(Ordering::Relaxed) == 0)
    });
}
