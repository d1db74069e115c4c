//! [`CoreHealth`] says how well a core can do a leader's work. Each core announces its own in its
//! heartbeats.
//!
//! A core that keeps rejecting writes transfers its leaderships to healthier cores
//! (`multi_raft/leadership/transfers.rs`). Three rules keep leaderships from moving back and forth:
//!
//! - A leadership moves only to a core that is strictly healthier, so it stays in place if all cores are equally
//!   full.
//! - A core announces a shortage one second before it acts on it, so cores that fill up together know about each
//!   other.
//! - It keeps announcing the shortage for [`HOLD_NS`] after it has ended.
//!
//! Health is only a preference. An unhealthy core still campaigns, because it may have the only log that can win.
//! It also accepts a leadership transfer, because the sender has found no better target, and writers would have to
//! wait for a rejected transfer to time out.

use floe_raft::Nanos;

const SECOND: Nanos = 1_000_000_000;
/// A shortage is announced once its accumulated time reaches this. At `SHED_NS`, leaderships are transferred away.
const ANNOUNCE_NS: Nanos = SECOND;
const SHED_NS: Nanos = 2 * SECOND;
const SHORTAGE_NS_MAX: Nanos = 3 * SECOND;
/// The accumulated time falls this many times as fast as it rises. It therefore builds up only on a core that rejects
/// writes more than three quarters of the time, and ordinary backpressure moves no leaders.
const SHORTAGE_DECAY_FACTOR: Nanos = 3;
const HOLD_NS: Nanos = 10 * SECOND;

/// How well a core can do a leader's work, from best to worst. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CoreHealth {
    /// The core accepts all writes, or runs a release that does not report its health.
    #[default]
    Fit = 0,
    /// Its write buffer or its WAL is full, which flushes may resolve, or its file calls hang or keep failing.
    Congested = 1,
    /// Its disk is nearly full, so it accepts only deletes, and no checkpoints.
    DiskShort = 2,
    /// Its disk is full.
    DiskFull = 3,
    /// Its node is stopping, or its disk is not responding. It ignores leadership transfers.
    Unavailable = 4,
}

/// Smooths the samples of a core's health, to distinguish a lasting shortage from a brief one.
#[derive(Default)]
pub(crate) struct HealthSampler {
    /// The most recent sample.
    latest: CoreHealth,
    shortage_ns: Nanos,
    announced: CoreHealth,
    announced_until: Nanos,
}

impl HealthSampler {
    /// Records the current health, which is assumed to have lasted for one heartbeat interval.
    pub(crate) fn sample(&mut self, now: Nanos, interval_ns: Nanos, latest: CoreHealth) {
        self.latest = latest;
        self.shortage_ns = match latest {
            CoreHealth::Fit => self.shortage_ns.saturating_sub(SHORTAGE_DECAY_FACTOR * interval_ns),
            _ => (self.shortage_ns + interval_ns.min(ANNOUNCE_NS)).min(SHORTAGE_NS_MAX),
        };

        let lasting = if self.shortage_ns >= ANNOUNCE_NS { latest } else { CoreHealth::Fit };
        // Worse health is announced immediately. Better health is announced only after the hold time.
        if lasting >= self.announced || now >= self.announced_until {
            self.announced = lasting;
            self.announced_until = now.saturating_add(HOLD_NS);
        }
    }

    pub(crate) fn announced(&self) -> CoreHealth {
        self.announced
    }

    /// Returns the current shortage if it has lasted so long that healthier cores should take over.
    pub(crate) fn lasting_shortage(&self) -> Option<CoreHealth> {
        let is_lasting = self.latest > CoreHealth::Fit && self.shortage_ns >= SHED_NS;
        is_lasting.then_some(self.latest)
    }
}
