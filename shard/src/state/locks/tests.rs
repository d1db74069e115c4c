//! Counts the work of searches, for the tests of long queues in `state/transaction/tests/queues.rs`.

use std::cell::Cell;

thread_local! {
    /// The number of nodes that searches in span indexes have visited.
    pub(crate) static VISITED_NODES: Cell<u64> = const { Cell::new(0) };
}

pub(super) fn count_visited_node() {
    VISITED_NODES.set(VISITED_NODES.get() + 1);
}
