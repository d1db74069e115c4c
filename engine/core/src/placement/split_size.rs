//! The automatic split size, which lets shards grow with the nodes.
//!
//! Each shard has its own LSM tree, so a node with fewer and larger shards makes fewer and larger flushes. The price is
//! that a move or a repair takes longer, which is why the size has an upper bound.
//!
//! The placement driver writes the size that it chooses into [`Policy::split_bytes`]. Leaders and operators of any
//! release therefore see an ordinary size, and it survives a change of the placement driver, whose successor knows no
//! sizes at first. A second field repeats the value. If they differ, somebody has set the size explicitly. That also
//! covers a policy that an earlier release has written, because it leaves the second field zeroed.

use super::directory::Directory;
use super::limits::SPLIT_MIB_MIN;
use super::registry::Policy;

const SPLIT_MIB_MAX: u16 = 4096;
/// The split size is the data per node divided by this.
const SHARDS_PER_NODE: u64 = 500;
/// The size changes in steps of at least this fraction, because each change is a write that all nodes must learn of.
const STEP_DIVISOR: u16 = 16;

impl Policy {
    /// Whether the cluster chooses [`Policy::split_bytes`]. It is then the data per node divided by 500, but between
    /// 512 MiB and 4 GiB.
    pub fn has_automatic_split_size(&self) -> bool {
        self.automatic_split_mib > 0 && self.split_bytes == u64::from(self.automatic_split_mib) << 20
    }

    /// Sets a fixed [`Policy::split_bytes`], or with `None` lets the cluster
    /// [choose it](Policy::has_automatic_split_size).
    pub fn set_split_bytes(&mut self, bytes: Option<u64>) {
        match bytes {
            Some(bytes) => {
                self.split_bytes = bytes;
                self.automatic_split_mib = 0;
            }
            None if self.has_automatic_split_size() => {}
            None => self.choose_split_mib(SPLIT_MIB_MIN),
        }
    }

    fn choose_split_mib(&mut self, mib: u16) {
        self.split_bytes = u64::from(mib) << 20;
        self.automatic_split_mib = mib;
    }

    /// Prepares an operator's policy to replace `current`. If it asks for an automatic size, the size that it carries
    /// is ignored, because that may be outdated.
    pub(super) fn inherit_split_size(&mut self, current: &Self, directory: &Directory) {
        if !self.has_automatic_split_size() {
            // Otherwise a later size that happens to equal the old choice would count as automatic.
            return self.set_split_bytes(Some(self.split_bytes));
        }
        if current.has_automatic_split_size() {
            return self.choose_split_mib(current.automatic_split_mib);
        }
        // If the sizes are not known yet, err on the large side, because a split cannot be undone.
        self.choose_split_mib(wanted_split_mib(directory).unwrap_or(SPLIT_MIB_MAX));
    }

    /// Adapts an automatic size to the amount of data. Takes O(nodes) time.
    pub(super) fn adapt_split_size(&mut self, directory: &Directory) {
        if !self.has_automatic_split_size() {
            return;
        }
        let Some(wanted) = wanted_split_mib(directory) else { return };
        let current = self.automatic_split_mib;
        if wanted.abs_diff(current) >= current / STEP_DIVISOR
            || [SPLIT_MIB_MIN, SPLIT_MIB_MAX].contains(&wanted)
        {
            self.choose_split_mib(wanted);
        }
    }
}

/// A choice that an explicit size has overridden makes no difference.
impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            balance,
            replication,
            dead_after,
            moves_per_node,
            merge_after_seconds,
            move_bytes_per_second,
            split_bytes,
            split_load,
            balance_after_split,
            automatic_split_mib: _,
        } = *self;
        balance == other.balance
            && replication == other.replication
            && dead_after == other.dead_after
            && moves_per_node == other.moves_per_node
            && merge_after_seconds == other.merge_after_seconds
            && move_bytes_per_second == other.move_bytes_per_second
            && split_bytes == other.split_bytes
            && split_load == other.split_load
            && balance_after_split == other.balance_after_split
            && self.has_automatic_split_size() == other.has_automatic_split_size()
    }
}

/// The size for the mean amount of data on the nodes that have any, or `None` while some shard's size is unknown.
fn wanted_split_mib(directory: &Directory) -> Option<u16> {
    if !directory.is_measured() {
        return None;
    }
    let sizes = directory.hosts().map(|node| directory.holding(node).bytes >> 20).filter(|&mib| mib > 0);
    let sizes = Vec::from_iter(sizes);
    let mib_per_node = sizes.iter().sum::<u64>() / sizes.len().max(1) as u64;
    Some((mib_per_node / SHARDS_PER_NODE).clamp(SPLIT_MIB_MIN.into(), SPLIT_MIB_MAX.into()) as u16)
}
