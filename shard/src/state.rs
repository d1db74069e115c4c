//! The third layer: one replica's state for each feature. It knows nothing of `Replica`. It borrows what it needs for
//! the duration of a call, usually as a `ReplicaContext` (`context`), and writes its results to the `outbox`.
//!
//! | subject | modules |
//! |---|---|
//! | what is replicated besides the rows | `system_state`, which holds the `session` table and the `locks` |
//! | transactions and reads | `transaction` (`Participant`), `pause_view`, `pending_read` |
//! | watches | `watch` (`ChangeBuffer`), `parked_polls` |
//! | snapshots | `snapshot` (`SaveState`, `Outgoing`, `Incoming`), `snapshot_file` |
//! | splits, merges and repairs | `split`, `split_event`, `merge`, `repair` |
//! | the cores of other nodes | `peer_cores` |
//! | the results of a turn | `outbox` collects them, and they leave through `sink` and `output` |

pub(crate) mod context;
pub(crate) mod locks;
pub(crate) mod merge;
pub(crate) mod outbox;
pub mod output;
pub(crate) mod parked_polls;
pub(crate) mod pause_view;
pub(crate) mod peer_cores;
pub(crate) mod pending_read;
pub(crate) mod repair;
pub(crate) mod session;
pub(crate) mod sink;
pub(crate) mod snapshot;
pub(crate) mod snapshot_file;
pub(crate) mod split;
pub(crate) mod split_event;
pub(crate) mod system_state;
pub mod transaction;
pub mod watch;
