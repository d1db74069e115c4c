//! How a replica applies an [`OwnershipEntry`].

use bytes::Bytes;
use floe_raft::{Bug, Entry, Mark};

use super::{Ownership, OwnershipEntry, Release, Service};
use crate::group::Replica;
use crate::ids::ShardId;
use crate::snapshot::open_dump_with;
use crate::split::Splits;

impl Replica {
    /// Whether the shard serves a request that was routed by this range epoch.
    #[inline]
    pub(crate) fn serves(&self, range_epoch: u64) -> bool {
        range_epoch == self.descriptor.epoch.range && self.service() == Service::Serving
    }

    #[inline]
    pub(crate) fn service(&self) -> Service {
        self.sessions.ownership.service
    }

    /// An entry's mark as the machine gets it: with the version of its writes in place of its index.
    #[inline]
    pub(crate) fn versioned(&self, at: Mark) -> Mark {
        Mark::new(at.term, at.index + self.sessions.ownership.version_offset)
    }

    /// Does what the next entry says, if that is one of these. Returns false if the replica can't.
    pub(crate) fn maybe_change_ownership(&mut self, entry: &Entry, splits: &mut Splits) -> bool {
        let Some(change) = OwnershipEntry::of(entry) else { return true };
        let (mut next, at) = (self.descriptor.clone(), entry.mark);
        match change {
            OwnershipEntry::Freeze(measured) if measured + 1 == at.index && self.may_freeze() => {
                (next.epoch.range, self.sessions.ownership.service) = (next.epoch.range + 1, Service::Frozen);
                self.change_descriptor(next);
            }
            OwnershipEntry::Absorb(range_epoch, snapshot) if self.serves(range_epoch) => {
                if let Err(why) = self.absorb(at, &snapshot) {
                    self.break_down(format!("entry {at} merges two shards, but {why}"));
                }
            }
            OwnershipEntry::Hold(floor) => {
                next.epoch.membership = next.epoch.membership.max(floor);
                next.next_replica_id = next.next_replica_id.max(floor);
                self.change_descriptor(next);
                if self.shard != ShardId::META && self.service() == Service::Serving {
                    self.sessions.ownership.service = Service::Held;
                }
            }
            OwnershipEntry::Release(release) if self.service() != Service::Serving => {
                self.release(at, &release, splits)
            }
            OwnershipEntry::RaiseVersions(floor) if self.service() == Service::Serving => {
                self.sessions.ownership.raise_versions(at.index, floor);
            }
            _ => {}
        }
        splits.on_descriptor(&self.descriptor);
        self.takes_part()
    }

    /// Nobody could resolve a prepared part or a commit record of a frozen shard.
    pub(super) fn may_freeze(&self) -> bool {
        let has_locks = self.sessions.locks().is_some_and(|locks| locks.bytes() > 0);
        self.service() == Service::Serving && (!has_locks || Bug::FreezeIgnoresLocks.is_planted())
    }

    /// Whether the shard may take in one that begins at `start`, and is frozen under `range_epoch`.
    ///
    /// A part that a split has left with a range beyond the shard's end would delete rows there a second time.
    pub(super) fn may_absorb(&self, start: &[u8], range_epoch: u64) -> bool {
        let range = &self.descriptor.range;
        !start.is_empty()
            && range.end == start
            && (range_epoch > self.sessions.ownership.end_epoch || Bug::AbsorbedTwice.is_planted())
            && self.sessions.locks().is_none_or(|locks| !locks.writes_from(start))
    }

    fn absorb(&mut self, at: Mark, snapshot: &Bytes) -> Result<(), String> {
        let (head, sessions, rows) = open_dump_with(snapshot).map_err(|error| format!("it holds {error}"))?;
        let (right, theirs) = (head.descriptor, sessions.ownership);
        if !self.may_absorb(&right.range.start, right.epoch.range) {
            return Ok(());
        }
        if !Bug::VersionsNotRaised.is_planted() {
            self.sessions.ownership.raise_versions(at.index, head.mark.index + theirs.version_offset);
        }
        self.sessions.ownership.end_epoch = theirs.end_epoch.max(1);
        self.sessions.absorb(
            at.index,
            if Bug::SessionsNotAbsorbed.is_planted() { Default::default() } else { sessions },
        );
        let at = self.versioned(at);
        self.machine.merge(at, &right.range, &rows).map_err(|why| why.to_string())?;
        self.change_descriptor(self.descriptor.merged_with(&right));
        Ok(())
    }

    fn release(&mut self, at: Mark, release: &Release, splits: &mut Splits) {
        let Some(descriptors) = release.descriptors(&self.descriptor) else { return };
        let mut ownership = Ownership { service: Service::Serving, ..self.sessions.ownership };
        ownership.raise_versions(at.index, release.version);
        let ownerships =
            release.pieces.iter().map(|piece| Ownership { end_epoch: piece.end_epoch, ..ownership });
        splits.divide(self, at, descriptors.into_iter().zip(ownerships).collect());
    }
}
