//! What one replica knows about its snapshots. `snapshot.rs` describes the protocol, and has the component that drives
//! this state.
//!
//! - `base` is the snapshot that the log builds on, and `save` the one that is being saved.
//! - `outgoing` holds a leader's transfers, and `file_reads` serves their pulls of exported files.
//! - `incoming` is a follower's transfer, whose chunks `download` and `file_pulls` collect.

mod base;
mod download;
mod file_pulls;
mod file_reads;
mod incoming;
mod outgoing;
mod save;

pub(crate) use base::Base;
pub(crate) use download::{Download, DownloadEnd, Received};
pub(crate) use file_reads::Manifest;
pub(crate) use incoming::{Incoming, IncomingState, Offer};
pub(crate) use outgoing::{ChunkId, LeaderContext, Outgoing, READS_MAX, Sendable, Transfer, TransferOutcome};
pub(crate) use save::{SaveState, SavingSnapshot, SnapshotKind};
