//! [`Token`] names something that a leader holds in memory for a caller.

use floe_raft::Term;
use rkyv::{Archive, Deserialize, Serialize};

/// Identifies an optimistic lock or a pause. It includes the leader's term, so a shard never issues the same token
/// twice.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Token(pub(crate) Term, pub(crate) u64);

impl Token {
    /// A token that no leader issues.
    pub const NONE: Self = Self(0, 0);
}
