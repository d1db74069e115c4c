//! Code that exists only because of earlier releases.
//!
//! The released enums and structs cannot get new variants or fields, because applications built against earlier
//! releases use them, and so does the codec of the released protocol. The replicas therefore work with internal
//! types that may grow, and most of these modules convert them.
//!
//! | module | what needs it |
//! |---|---|
//! | `collect`, `request` | applications that call `MultiRaft::collect` and `submit`, as every release allows |
//! | `offsets`, `refusals` | the released messages, which have no room for file positions or newer refusals |
//! | `results` | the released `Results` type, and the snapshot format, which has room only for a session table |
//! | `older` | nodes of releases 0.1 and 0.2, which do not take part in support, and applications that use only `PeerBatch` |
//! | `local_balancer` | clusters below version 0.4, and applications that use `MultiRaft` without a placement driver |

mod collect;
pub(crate) mod local_balancer;
mod offsets;
pub(crate) mod older;
mod refusals;
mod request;
pub(crate) mod results;

pub use refusals::NODE_STOPPED;
pub use request::Request;
