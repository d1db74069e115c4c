//! Who leads which shard, and whether that node lives. A group costs time only for a request or a failure.
//!
//! - `support`: heartbeats between cores, on which leases and election timers rest;
//! - `passes`: what a lapse, a return or the end of a leadership means for the replicas;
//! - `lists`: the leaders that have something left to do;
//! - `elections`: who campaigns when thousands want to;
//! - `heartbeat`: what a core does in each interval, and the heartbeats of single groups;
//! - `pauses`: a core that is about to apply a long entry asks for patience;
//! - `peers`: which cores can be reached, and when each was last heard;
//! - `spreading`: leaders of a node that stops go elsewhere, and afterwards spread again;
//! - `stall`: a core whose disk doesn't answer gives up leading, if others do better;
//! - `standstill`: a replica that can't apply what is committed leaves leading to others;
//! - `older`: groups with a member on a node that takes no part in support.
//!
//! Leases depend on the rules of `support` and `passes`. Only liveness depends on the rest.

mod elections;
mod heartbeat;
mod lists;
mod older;
mod passes;
mod pauses;
mod peers;
mod spreading;
mod stall;
mod standstill;
pub mod support;

pub(crate) use elections::Elections;
pub(crate) use heartbeat::post;
pub(crate) use lists::Lists;
pub(crate) use older::Older;
pub use passes::Liveness;
pub(crate) use pauses::Pauses;
pub(crate) use peers::Peers;
pub(crate) use spreading::Leaderships;
pub(crate) use stall::Stall;
pub(crate) use standstill::Behind;
pub(crate) use support::Supports;
