//! Persists a core's longest lease promise in the WAL.
//!
//! A leader's lease rests on its voters' promises not to vote for anybody else for a certain time. A restart must
//! not break those promises, so the next start has to know how long they can have been (rule 4 in
//! `raft/src/lease.rs`).
//!
//! The persisted duration is raised before any replica promises that much. It is lowered only when all longer
//! promises have expired, both those from before a restart and those made under earlier settings. So no change of
//! settings can break a lease.
//!
//! For example, the minimum election timeout is raised from 150 ms to 1 s. Replicas keep promising 150 ms until the
//! record with 1 s is durable. When it is lowered again, they promise 150 ms immediately, but the record keeps
//! saying 1 s for another second.

use crate::worker::startup::start::FoundAtStart;
use floe_raft::Nanos;
use floe_shard::MultiRaft;
use floe_wal::{FrameSeq, Record, Wal};

/// How long voters promise not to elect another leader. This is their minimum election timeout, or 0 if leases are
/// disabled.
pub(crate) fn wanted_promise_ns(raft: &floe_raft::Config) -> Nanos {
    if raft.leases { raft.election_timeout_min_ns } else { 0 }
}

/// The promise in the WAL, and the one that the settings ask for.
pub(crate) struct DurablePromise {
    wanted_ns: Nanos,
    /// The promise in the latest record.
    logged_ns: Nanos,
    /// What replicas may promise now. It exceeds neither `wanted_ns` nor what a restart would find in the WAL.
    allowed_ns: Nanos,
    /// Replicas may promise `wanted_ns` once the WAL is durable up to this frame. `None` means that they already
    /// may.
    until: Option<FrameSeq>,
    /// When all promises from before the restart, or under earlier settings, will have expired.
    lower_at: Nanos,
}

impl DurablePromise {
    /// Binds the replicas to the promise that was found at startup, and logs the wanted one. It must be called
    /// before the replicas are restored. A duration of 0 means no promise.
    pub(crate) fn start(
        now: Nanos,
        wanted_ns: Nanos,
        found: &FoundAtStart,
        wal: &mut Wal,
        multi: &mut MultiRaft,
    ) -> Self {
        multi.replicas_mut().owe_promises(found.promise_ns);
        // A stream without frames gets the record even if there is no promise, so that its loss can be detected.
        let own = found.own.as_ref().filter(|own| own.frames > 0).map(|own| own.promise_ns);
        let logged_ns = wanted_ns.max(found.promise_ns);
        if own != Some(logged_ns) {
            wal.append(Record::Promise { largest_ns: logged_ns });
        }
        let until = Some(wal.barrier());
        Self { wanted_ns, logged_ns, allowed_ns: 0, until, lower_at: now.saturating_add(found.promise_ns) }
    }

    /// Applies a change of settings.
    pub(crate) fn set_wanted(&mut self, now: Nanos, wanted_ns: Nanos, wal: &mut Wal, multi: &mut MultiRaft) {
        if std::mem::replace(&mut self.wanted_ns, wanted_ns) == wanted_ns {
            return;
        }
        // Promises made until now can last for up to `allowed_ns`, so the record must not be lowered before then.
        self.lower_at = self.lower_at.max(now.saturating_add(self.allowed_ns));
        self.allow(self.allowed_ns.min(wanted_ns), multi);
        if wanted_ns > self.logged_ns {
            self.logged_ns = wanted_ns;
            wal.append(Record::Promise { largest_ns: wanted_ns });
        }
        self.until = Some(wal.barrier());
    }

    fn allow(&mut self, ns: Nanos, multi: &mut MultiRaft) {
        debug_assert!(
            ns <= self.wanted_ns && ns <= self.logged_ns,
            "a promise of {ns} ns exceeds the wanted {} ns or the logged {} ns",
            self.wanted_ns,
            self.logged_ns
        );
        self.allowed_ns = ns;
        multi.replicas_mut().allow_promises(ns);
    }

    /// Allows a longer promise once its record is durable, and lowers the record once the old promises have
    /// expired.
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
