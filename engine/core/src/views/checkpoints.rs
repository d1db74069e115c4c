//! The list of *checkpoints* that a node holds for a backup. These are views of shards that survive restarts, moves
//! and splits. `checkpoint_files.rs` in `floe-directory` makes them durable.
//!
//! A node holds the checkpoints of only one backup. A running backup requests the list every few seconds. So when
//! another backup arrives, the node has it wait for the next such request, and lets it replace the first if none comes.
//! The time of the last use is saved with the files, so a restart does not make a backup look alive again.

use super::MaintenanceError;
use crate::protocol::control::HeldCheckpoints;
use floe_raft::Nanos;
use floe_shard::StateView;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

const MINUTE: Nanos = 60_000_000_000;
/// Checkpoints that have been unused for this long may be replaced by those of another backup.
const RUNNING_NS: Nanos = MINUTE;
/// How long a new backup waits for a sign of the previous one, which would come three times in that time.
const CHALLENGE_NS: Nanos = MINUTE / 4;
/// Checkpoints that have been unused for this long are dropped.
const UNUSED_NS_MAX: Nanos = 60 * MINUTE;

/// The maximum number of checkpoints in a response, which must fit in a frame.
pub const LISTED_MAX: usize = 1 << 18;

/// The time of the last use is saved at most this often.
const SAVE_USE_NS: Nanos = 1_000_000_000;

/// A node's checkpoints.
#[derive(Default)]
pub struct Checkpoints(Mutex<CheckpointList>);

#[derive(Default)]
struct CheckpointList {
    backup: u128,
    /// The time of the last use, or of the node's start.
    used_at: Nanos,
    /// How long the checkpoints had already been unused at `used_at`. The clock's times from before a start are lost.
    unused_before_ns: Nanos,
    /// The last value of `used_at` that was saved, and when it may be saved again.
    saved_use: Nanos,
    save_at: Nanos,
    /// The backup that is waiting to replace this one, and since when.
    challenger: Option<(u128, Nanos)>,
    /// The checkpoints by view number. `None` means that one is not durable yet.
    states: BTreeMap<u64, Option<StateView>>,
    /// The checkpoints whose files have yet to be removed.
    dropped: Vec<(u64, Option<StateView>)>,
}

impl CheckpointList {
    fn on_used(&mut self, now: Nanos) {
        self.used_at = now;
        self.unused_before_ns = 0;
    }

    fn unused_ns(&self, now: Nanos) -> Nanos {
        now.saturating_sub(self.used_at).saturating_add(self.unused_before_ns)
    }

    /// Fails unless the backup that has the checkpoints has evidently ended, so that `next` may replace it.
    fn check_ended(&mut self, now: Nanos, next: u128) -> Result<(), MaintenanceError> {
        let waiting =
            self.challenger.filter(|&(backup, since)| backup == next && now < since + 2 * CHALLENGE_NS);
        let (_, since) = *self.challenger.insert(waiting.unwrap_or((next, now)));
        if self.used_at > since {
            Err(MaintenanceError::BackupRunning)
        } else if now < since + CHALLENGE_NS && self.unused_ns(now) < RUNNING_NS {
            Err(MaintenanceError::BackupMayBeRunning)
        } else {
            Ok(())
        }
    }

    fn drop_all(&mut self) {
        self.dropped.extend(std::mem::take(&mut self.states));
    }
}

impl Checkpoints {
    /// Registers a checkpoint that is about to be saved.
    ///
    /// # Errors
    /// Another backup is running, or may be.
    pub fn begin(&self, now: Nanos, backup: u128, number: u64) -> Result<(), MaintenanceError> {
        let mut list = self.0.lock();
        if list.backup != backup && !list.states.is_empty() {
            list.check_ended(now, backup)?;
            list.drop_all();
        }
        list.backup = backup;
        list.on_used(now);
        list.states.insert(number, None);
        Ok(())
    }

    /// Records that the checkpoints have been reopened after a restart, and for how long they have been unused.
    pub fn on_reopened(&self, unused_ns: Nanos) {
        let mut list = self.0.lock();
        list.unused_before_ns = unused_ns;
        list.saved_use = list.used_at;
    }

    /// Returns whether there is a recent use, whose time should be saved now.
    pub(crate) fn take_unsaved_use(&self, now: Nanos) -> bool {
        let mut list = self.0.lock();
        let is_due = !list.states.is_empty() && list.saved_use != list.used_at && now >= list.save_at;
        if is_due {
            list.saved_use = list.used_at;
            list.save_at = now + SAVE_USE_NS;
        }
        is_due
    }

    /// Whether a checkpoint is still wanted.
    pub fn has(&self, number: u64) -> bool {
        self.0.lock().states.contains_key(&number)
    }

    /// Makes a checkpoint readable once it is durable. Returns `false` if it was dropped in the meantime.
    pub fn serve(&self, number: u64, state: StateView) -> bool {
        let mut list = self.0.lock();
        let Some(slot) = list.states.get_mut(&number) else { return false };
        *slot = Some(state);
        true
    }

    pub(crate) fn get(&self, now: Nanos, number: u64) -> Option<StateView> {
        let mut list = self.0.lock();
        let state = list.states.get(&number)?.clone()?;
        list.on_used(now);
        Some(state)
    }

    /// Lists the backup's checkpoints, each with whether it is durable. This counts as a use.
    ///
    /// Those that are not durable come first, so a list that is cut at [`LISTED_MAX`] still shows whether all are.
    pub(crate) fn list(&self, now: Nanos, backup: u128) -> Vec<(u64, bool)> {
        let mut list = self.0.lock();
        if list.backup != backup {
            return Vec::new();
        }
        list.on_used(now);
        let all = list.states.iter().map(|(number, state)| (*number, state.is_some()));
        let saving = all.clone().filter(|(_, is_durable)| !is_durable);
        saving.chain(all.filter(|(_, is_durable)| *is_durable)).take(LISTED_MAX).collect()
    }

    /// A summary for operators. This does not count as a use.
    pub fn held(&self, now: Nanos) -> Option<HeldCheckpoints> {
        let list = self.0.lock();
        (!list.states.is_empty()).then(|| HeldCheckpoints {
            count: list.states.len() as u64,
            unused_for: Duration::from_nanos(list.unused_ns(now)),
            dropped_in: Duration::from_nanos(UNUSED_NS_MAX.saturating_sub(list.unused_ns(now))),
        })
    }

    /// Drops some of a backup's checkpoints, or all of them if `numbers` is `None`.
    pub fn release(&self, backup: u128, numbers: Option<&[u64]>) {
        let list = &mut *self.0.lock();
        if list.backup != backup {
            return;
        }
        match numbers {
            Some(numbers) => {
                list.dropped.extend(numbers.iter().filter_map(|number| list.states.remove_entry(number)))
            }
            None => list.drop_all(),
        }
    }

    /// Takes the checkpoints whose files should be removed. That includes all of them if they have been unused for
    /// too long, or if the disk is nearly full.
    pub(crate) fn take_dropped(&self, now: Nanos, is_disk_short: bool) -> Vec<(u64, Option<StateView>)> {
        let mut list = self.0.lock();
        if !list.states.is_empty() && (is_disk_short || list.unused_ns(now) >= UNUSED_NS_MAX) {
            let reason =
                if is_disk_short { "the disk is nearly full" } else { "they have not been read for an hour" };
            tracing::warn!("dropping a backup's checkpoints: {reason}");
            list.drop_all();
        }
        std::mem::take(&mut list.dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_backup_is_rejected_only_if_the_previous_one_shows_that_it_runs() {
        for (is_running, expected) in [(true, Err(MaintenanceError::BackupRunning)), (false, Ok(()))] {
            let checkpoints = Checkpoints::default();
            checkpoints.begin(0, 1, 10).unwrap();
            assert_eq!(checkpoints.begin(1, 2, 20), Err(MaintenanceError::BackupMayBeRunning));
            if is_running {
                checkpoints.list(2, 1);
            }
            assert_eq!(checkpoints.begin(1 + CHALLENGE_NS, 2, 20), expected);
        }
    }

    #[test]
    fn checkpoints_are_dropped_only_when_unused_or_the_disk_is_nearly_full() {
        let checkpoints = Checkpoints::default();
        let dropped = |numbers: &[u64]| Vec::from_iter(numbers.iter().map(|number| (*number, None)));
        checkpoints.begin(0, 1, 10).unwrap();
        assert_eq!(checkpoints.list(RUNNING_NS, 1), [(10, false)]);
        assert_eq!(checkpoints.begin(2 * RUNNING_NS - 1, 2, 20), Err(MaintenanceError::BackupMayBeRunning));
        checkpoints.release(2, None);
        assert_eq!(checkpoints.take_dropped(UNUSED_NS_MAX, false), []);
        checkpoints.begin(UNUSED_NS_MAX, 2, 20).unwrap();
        assert_eq!(checkpoints.take_dropped(UNUSED_NS_MAX, false), dropped(&[10]));
        assert_eq!(checkpoints.take_dropped(2 * UNUSED_NS_MAX, false), dropped(&[20]));
        checkpoints.begin(2 * UNUSED_NS_MAX, 3, 30).unwrap();
        assert_eq!(checkpoints.take_dropped(2 * UNUSED_NS_MAX, true), dropped(&[30]));
    }
}
