//! Numbers the writer's disk calls, and remembers what each call in flight is for.

use crate::disk::{DiskCall, DiskCalls, DiskPath, OpId, OpOwner};
use std::collections::BTreeMap;

/// What a call was for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpPurpose {
    /// The frame with this sequence.
    Frame(u64),
    /// A step in preparing a segment.
    SegmentAllocator,
    /// A record of the stream's progress.
    Progress,
    /// The removal of an unneeded file of this size.
    Remove(u64),
}

/// A call in flight.
#[derive(Clone, Debug)]
pub(super) struct Op {
    pub purpose: OpPurpose,
    pub path: DiskPath,
    pub offset: u64,
}

/// The calls in flight, by number.
#[derive(Debug, Default)]
pub(super) struct Ops {
    last_number: u64,
    in_flight: BTreeMap<u64, Op>,
}

impl Ops {
    pub fn issue(&mut self, purpose: OpPurpose, call: DiskCall, calls: &mut DiskCalls) {
        self.last_number += 1;
        let (path, offset) = target(&call);
        self.in_flight.insert(self.last_number, Op { purpose, path, offset });
        calls.push((OpId { owner: OpOwner::Wal, number: self.last_number }, call));
    }

    /// Removes a completed call and returns it.
    ///
    /// # Panics
    /// If no call with this number is in flight.
    pub fn complete(&mut self, number: u64) -> Op {
        self.in_flight.remove(&number).unwrap_or_else(|| panic!("the WAL has no call {number} in flight"))
    }

    /// Returns how many calls have completed.
    pub fn completed(&self) -> u64 {
        self.last_number - self.in_flight.len() as u64
    }
}

fn target(call: &DiskCall) -> (DiskPath, u64) {
    match call {
        DiskCall::List { dir: path }
        | DiskCall::SyncDir { dir: path }
        | DiskCall::Create { path, .. }
        | DiskCall::Rename { to: path, .. }
        | DiskCall::Remove { path }
        | DiskCall::Identify { path }
        | DiskCall::Save { path, .. }
        | DiskCall::Serialize { path, .. } => (path.clone(), 0),
        DiskCall::Run { .. } => unreachable!("the WAL runs no jobs"),
        DiskCall::Read { path, offset, .. } | DiskCall::Write { path, offset, .. } => (path.clone(), *offset),
    }
}
