//! The durable store's state hash: a hash chain over every applied command and its result, which is saved in
//! flushes and snapshots.
//!
//! Replicas that applied the same commands with the same results have the same hash. Unlike the memory store's
//! hash, it does not cover the rows themselves, because that would require a read for every write. The hash
//! therefore detects replicas that applied different commands or got different results, while checksums detect
//! corrupt rows.

use floe_os::sys;
use floe_raft::Mark;
use floe_shard::CommandResult;

/// Returns the hash after one more command.
#[inline]
pub(super) fn chain(hash: u64, at: Mark, payload: &[u8], result: CommandResult) -> u64 {
    let outcome = match result {
        CommandResult::Written => 1,
        CommandResult::OutOfRange => 2,
        CommandResult::Malformed => 3,
        CommandResult::ConditionFailed(number) => 4 + u64::from(number),
        CommandResult::Pending => unreachable!("a pending command has not been applied"),
    };
    let mut z = hash.rotate_left(23) ^ sys::crc64(payload);
    z = (z ^ at.index.rotate_left(32) ^ outcome).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 29)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 32)
}
