//! What a replica starts from.

use crate::membership::Membership;
use crate::types::{Entry, EntryKind, HardState, Index, Mark};

/// What a replica starts from: everything in it is durable.
#[derive(Clone, Debug)]
pub struct Restored {
    /// Term, vote, and a hint of the commit index.
    pub hard_state: HardState,
    /// The last entry that the state machine's snapshot includes. The log starts after it.
    pub snapshot: Mark,
    /// The membership at `snapshot`; the newest in `entries`, if there is one, is in force.
    pub membership: Membership,
    /// Contiguous from `snapshot.index + 1`.
    pub entries: Vec<Entry>,
    /// At least `snapshot.index`, and normally that.
    pub applied: Index,
}

impl Restored {
    /// Describes an invalid membership in the snapshot or in an entry; `None` if all are valid.
    /// [`Raft::new`](crate::Raft::new) panics on an invalid one, so check untrusted data first. Linear in the entries.
    pub fn membership_flaw(&self) -> Option<String> {
        if let Some(rule) = self.membership.broken_rule() {
            return Some(format!("{rule}: {:?}", self.membership));
        }
        let is_bad =
            |entry: &&Entry| entry.kind == EntryKind::Membership && Membership::decode(&entry.data).is_none();
        let bad = self.entries.iter().find(is_bad);
        bad.map(|entry| format!("entry {} holds no sound membership", entry.mark))
    }
}
