//! The wire protocol between nodes, and between clients and nodes.
//!
//! A connection starts with a handshake in which each end sends a [`hello`]. A node checks its peer's hello against
//! the [`incarnations`] that it has recorded, to detect a lost or outdated data directory.
//!
//! After that, both ends send frames ([`codec`]). A frame carries either a batch of reads, writes and Raft
//! messages, or a [`control`] message. Ops and their responses travel in both kinds (`envelope.rs`).

pub mod codec;
pub mod control;
mod envelope;
pub mod hello;
pub mod incarnations;
mod transaction;
