//! Keeps a core's largest lease promise on disk, so that the next boot knows what its voters may have promised (rule 4
//! of `raft/src/lease.rs`).
//!
//! The promise is raised in the log before any replica promises that much. It is lowered only when all longer promises
//! have run out: those of earlier boots, and those given under earlier settings. So no change of settings breaks a
//! lease.

use crate::worker::start::FoundAtStart;
use floe_raft::Nanos;
use floe_shard::MultiRaft;
use floe_wal::{FrameSeq, Record, Wal};

/// How long voters promise not to elect another leader: their minimum election timeout; 0 without leases.
pub(crate) fn wanted_promise_ns(raft: &floe_raft::Config) -> Nanos {
    if raft.leases { raft.election_timeout_min_ns } else { 0 }
}

/// The promise in the log, and what it should be.
pub(crate) struct DurablePromise {
    wanted_ns: Nanos,
    /// The promise in the latest record.
    logged_ns: Nanos,
    /// What replicas may promise now: at most `wanted_ns`, and at most what a restart could find in the log.
    allowed_ns: Nanos,
    /// Replicas may promise `wanted_ns` once the log is durable up to this frame; `None` = they may already.
    until: Option<FrameSeq>,
    /// When all promises of earlier boots and settings have run out.
    lower_at: Nanos,
}

impl DurablePromise {
    /// Binds the replicas, which are restored after this, to the promise that was found, and logs the wanted one. 0 =
    /// no promise.
    pub(crate) fn start(
        now: Nanos,
        wanted_ns: Nanos,
        found: &FoundAtStart,
        wal: &mut Wal,
        multi: &mut MultiRaft,
    ) -> Self {
        multi.owe_promises(found.promise_ns);
        let own = found.own.as_ref().map_or(0, |own| own.promise_ns);
        let logged_ns = wanted_ns.max(found.promise_ns);
        if own != logged_ns {
            wal.append(Record::Promise { largest_ns: logged_ns });
        }
        let until = Some(wal.barrier());
        Self { wanted_ns, logged_ns, allowed_ns: 0, until, lower_at: now.saturating_add(found.promise_ns) }
    }

    /// The settings ask for this promise from now on.
    pub(crate) fn want(&mut self, now: Nanos, wanted_ns: Nanos, wal: &mut Wal, multi: &mut MultiRaft) {
        if std::mem::replace(&mut self.wanted_ns, wanted_ns) == wanted_ns {
            return;
        }
        self.lower_at = self.lower_at.max(now.saturating_add(self.allowed_ns));
        self.allow(self.allowed_ns.min(wanted_ns), multi);
        if wanted_ns > self.logged_ns {
            self.logged_ns = wanted_ns;
            wal.append(Record::Promise { largest_ns: wanted_ns });
        }
        self.until = Some(wal.barrier());
    }

    fn allow(&mut self, ns: Nanos, multi: &mut MultiRaft) {
        self.allowed_ns = ns;
        multi.allow_promises(ns);
    }

    /// Looks at what has become durable, and at the time.
    pub(crate) fn turn(&mut self, now: Nanos, wal: &mut Wal, multi: &mut MultiRaft) {
        if self.until.take_if(|until| *until <= wal.durable()).is_some() {
            self.allow(self.wanted_ns, multi);
        }
        if self.logged_ns > self.wanted_ns && now >= self.lower_at {
            self.logged_ns = self.wanted_ns;
            wal.append(Record::Promise { largest_ns: self.wanted_ns });
        }
    }
}
