//! The simulated world: nodes, their disks and clocks, and the network between them.
//!
//! | module | purpose |
//! |---|---|
//! | `clock`, `event` | virtual time, drifting clocks, and the queue of events |
//! | `network` | connections and partitions |
//! | `disk`, `content`, `damage` | files with separate live and durable contents; corruption |
//! | `node`, `lifecycle` | nodes, and how their processes start, stop and fail |
//! | `addresses`, `hellos` | peer discovery and the connection handshake |
//! | `store`, `directory`, `environment` | the real store and start, on a simulated file system |
//! | `machine`, `counter` | a model of the durable store; a custom state machine |

pub(crate) mod addresses;
pub mod clock;
pub(crate) mod content;
pub(crate) mod counter;
pub mod damage;
pub(crate) mod directory;
pub mod disk;
pub(crate) mod environment;
pub(crate) mod event;
pub(crate) mod hellos;
pub(crate) mod lifecycle;
pub mod machine;
pub mod network;
pub mod node;
pub mod store;
