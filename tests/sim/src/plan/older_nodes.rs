//! Decides which nodes act as an older release, which gives no support (`inspection/support.rs`).

/// Which nodes act as an older release without support. They run the current code, but their connections use an
/// older protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OlderNodes {
    /// No node is older.
    None,
    /// The first node is older.
    First,
    /// Each node is older until its first restart.
    UntilRestart,
    /// All nodes are older.
    All,
}

impl OlderNodes {
    pub(crate) fn of_seed(seed: u64) -> Self {
        match seed % 13 {
            1 | 8 => Self::All,
            3 => Self::First,
            5 | 11 => Self::UntilRestart,
            _ => Self::None,
        }
    }
}
