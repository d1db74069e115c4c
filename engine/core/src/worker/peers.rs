//! A core's traffic with the cores of other nodes. `connections` tracks the state of each connection, `inbox`
//! dispatches the messages that arrive, and `outbox` batches those that leave into frames.

pub(super) mod connections;
pub(super) mod inbox;
pub(super) mod outbox;
