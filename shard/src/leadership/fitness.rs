//! [`Fitness`]: how well a core can do a leader's work. Each core announces its own in its heartbeats.
//!
//! A core that keeps refusing writes hands its leaderships to fitter ones (`hand_overs.rs`). Nothing moves to and fro:
//!
//! - A leadership goes only to a core that is strictly fitter, so it stays where it is if all are equally full.
//! - A core announces a shortage a second before it acts on it, so cores that fill up together know that of each other.
//! - It goes on announcing the shortage for [`HOLD_NS`] after its end.
//!
//! Fitness is a preference. An unfit core still campaigns, since it may have the only log that can win. It also accepts
//! a leadership that is handed to it: its sender has found nobody better, and writers would wait for a refusal.

use floe_raft::Nanos;

const SECOND: Nanos = 1_000_000_000;
/// The strain at which a shortage is announced, and at which leaderships are handed over.
const ANNOUNCE_NS: Nanos = SECOND;
const SHED_NS: Nanos = 2 * SECOND;
const STRAIN_NS_MAX: Nanos = 3 * SECOND;
/// Strain falls this many times as fast as it rises. So it builds up only on a core that refuses writes for more than
/// three quarters of the time, and ordinary backpressure moves nothing.
const RELIEF: Nanos = 3;
const HOLD_NS: Nanos = 10 * SECOND;

/// How well a core can do a leader's work, the best first. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// It takes all writes, or runs a release that doesn't say.
    #[default]
    Fit = 0,
    /// Its write buffer or its log is full, which flushes may end. Or its files keep failing with I/O errors.
    Congested = 1,
    /// Its disk is nearly full: it takes only deletes, and no checkpoints.
    DiskShort = 2,
    /// Its disk is full.
    DiskFull = 3,
    /// Its node stops, or its disk doesn't answer. It ignores a leadership that is handed to it.
    Unavailable = 4,
}

/// Tells a shortage that lasts from one that passes.
#[derive(Default)]
pub(super) struct Gauge {
    /// What the last sample has found.
    latest: Fitness,
    strain_ns: Nanos,
    announced: Fitness,
    announced_until: Nanos,
}

impl Gauge {
    /// Takes the fitness of this moment, which stands for one heartbeat interval.
    pub(super) fn sample(&mut self, now: Nanos, interval_ns: Nanos, latest: Fitness) {
        self.latest = latest;
        self.strain_ns = match latest {
            Fitness::Fit => self.strain_ns.saturating_sub(RELIEF * interval_ns),
            _ => (self.strain_ns + interval_ns.min(ANNOUNCE_NS)).min(STRAIN_NS_MAX),
        };
        let lasting = if self.strain_ns >= ANNOUNCE_NS { latest } else { Fitness::Fit };
        if lasting >= self.announced || now >= self.announced_until {
            (self.announced, self.announced_until) = (lasting, now.saturating_add(HOLD_NS));
        }
    }

    pub(super) fn announced(&self) -> Fitness {
        self.announced
    }

    /// The shortage, if it has lasted so long that fitter cores should lead.
    pub(super) fn lasting_shortage(&self) -> Option<Fitness> {
        Some(self.latest).filter(|&latest| latest > Fitness::Fit && self.strain_ns >= SHED_NS)
    }
}
