//! Code that exists only because of earlier releases.
//!
//! The released enums and structs cannot get new variants or fields, because applications built against earlier
//! releases use them, and so does the codec of the released protocol. The replicas therefore work with internal
//! types that may grow. This module converts them at the surface of `MultiRaft`. The lower layers need the rest of
//! such code themselves, so it is next to its users.
//!
//! | module | what needs it |
//! |---|---|
//! | `collect`, `request` | applications that call `MultiRaft::collect` and `submit`, as every release allows |
//! | `refusals`, `peer/chunk_position.rs` | the released messages, which have no room for newer refusals or file positions |
//! | `system_state/results.rs` | the released `Results` type, and the snapshot format, which has room only for a session table |
//! | `leadership/older.rs` | nodes of releases 0.1 and 0.2, which do not take part in support, and applications that use only `PeerBatch` |
//! | `leadership/local_balancer.rs` | clusters below version 0.4, and applications that use `MultiRaft` without a placement driver |

mod collect;
mod refusals;
mod request;

pub use refusals::NODE_STOPPED;
