//! Limits that several parts of the placement driver enforce or report, and how sizes appear in their messages.

/// The maximum number of moves in the registry, including blocked ones.
pub(super) const MOVE_RECORDS_MAX: usize = 2048;

/// The lowest automatic split size, in MiB.
pub(super) const SPLIT_MIB_MIN: u16 = 512;

pub(super) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
