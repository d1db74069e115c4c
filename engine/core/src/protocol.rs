//! What travels between processes.
//!
//! A connection begins with a [`hello`] from each end, which is judged by the [`incarnations`] that a node has noted.
//! Frames follow ([`codec`]). They carry reads, writes and Raft's messages, or else [`control`] messages, among them
//! those of a [`transaction`]. Only [`v5`] knows how peers without control frames are served. [`ops`] puts
//! each op and reply into one of these.

pub mod codec;
pub mod control;
pub mod hello;
pub mod incarnations;
pub mod ops;
pub mod transaction;
pub mod v5;
