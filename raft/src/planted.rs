//! Fault injection: bugs that tests plant on purpose, to prove that the checkers find them.
//!
//! The bugs of all layers are listed here, because every layer depends on this crate. They need the feature
//! `planted`, which is never on by default. Without it, [`Bug::is_planted`] always returns false and is compiled away.
//!
//! A bug takes one `if_planted!` statement in production code, so deleting these statements leaves the correct program.
//! Longer faulty logic belongs in a module named `planted`. Put the conditions under which the bug has an effect into
//! the guard, because a check whose guard holds counts as having reached the bug.
//!
//! Each statement makes the product harder to read. So once the simulator has found a new bug, keep it only if that
//! took over two seconds, if no other bug violates the same property, or if a test of its own plants it.

pub(crate) mod wrong;

/// Runs a wrong statement if the bug is planted: `if_planted!(Bug::NoCall if is_tied => return)`.
/// The guard is optional.
#[macro_export]
macro_rules! if_planted {
    (Bug::$bug:ident $(if $guard:expr)? => $wrong:expr) => {
        if $($guard &&)? $crate::Bug::$bug.is_planted() {
            $wrong;
        }
    };
}

/// Where a planted bug must be found. Most variants are named after the simulator's flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Hunt {
    /// Simulated clusters with any plan.
    Cluster,
    Elastic,
    Splits,
    Support,
    Transactions,
    Merges,
    Combined,
    /// Clusters with the real store.
    Store,
    /// Clusters with the real store and transactions, whose clients also take checkpoints.
    Backups,
    /// Clusters with the real store on small disks.
    LowSpace,
    Explorer,
    /// A test in the bug's own crate. The simulator does not look for it.
    OwnTest,
}

/// Declares [`Bug`], with a [`Hunt`] for each variant.
macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident: $hunt:ident,)*) => {
        /// A known bug that tests can plant.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            const ALL: &[Self] = &[$(Self::$bug,)*];

            /// Where the bug must be found.
            pub fn hunt(self) -> Hunt {
                match self {
                    $(Self::$bug => Hunt::$hunt,)*
                }
            }
        }
    };
}

bugs! {
    // --- consensus
    /// A vote is sent without being persisted, so after a crash the replica can vote twice in one term (breaks Election
    /// Safety, paper §5.2).
    VoteNotPersisted: Cluster,
    /// Entries of older terms are committed by counting replicas (breaks Leader Completeness, paper
    /// §5.4.2, Figure 8).
    OldTermCommitCounted: Cluster,
    /// A replica votes for every candidate in a term (breaks Election Safety, paper §5.2).
    VoteGivenTwice: Cluster,
    /// A second membership change is accepted while the first is uncommitted, so majorities of the first and last
    /// configurations may not intersect (breaks Election Safety, thesis §4.1).
    SecondChangeUncommitted: Cluster,
    /// A membership stays in effect after its entry is truncated from the log (paper §6).
    MembershipNotRolledBack: Cluster,
    /// A joint configuration uses one majority of the union of its halves, instead of a majority of each (paper §6).
    JointAsUnion: Cluster,
    /// A candidate requests and counts votes from voters that the current membership has removed (paper §6).
    RemovedVoteCounted: Cluster,
    /// A new leader serves reads before an entry of its own term is committed (paper §8).
    ReadBeforeOwnCommit: Cluster,
    /// A follower acknowledges its whole log, including entries that the leader never sent (paper §5.3).
    AckOfUnknown: Cluster,
    /// A leader accepts a membership change before it commits an entry of its own term (thesis §4.1, as amended).
    ChangeBeforeOwnCommit: Cluster,
    /// A replica responds to messages meant for an earlier replica on the same node, under that replica's identity.
    HeardForPredecessor: Cluster,
    // --- leases
    /// A lease stays valid after TimeoutNow is sent (lease rule 3), although the successor can be elected before the
    /// voters' promises expire.
    LeaseOutlivesTransfer: Cluster,
    /// A restarted voter forgets its promise (lease rule 4).
    PromiseForgotten: Cluster,
    /// A voter votes and campaigns before its promise expires (lease rule 2).
    PromiseBroken: Cluster,
    /// A lease lasts as long as the promises behind it, with no margin for clock drift (lease rule 1). A leader with a
    /// slow clock then serves reads after the promise of a voter with a fast clock has expired.
    LeaseWithoutDrift: Cluster,
    /// A promise that is recorded only in a WAL stream from an earlier core count is forgotten (lease rule 4).
    OldStreamPromiseForgotten: Cluster,
    /// A lease starts before the first entry of the leader's term is applied (lease rule 7).
    LeaseBeforeNoop: Cluster,
    /// A replica's clock advances by only a small step per turn, however late the turn is (lease rule 5). The missed
    /// ticks then expire its promises all at once.
    TimeInSteps: Cluster,
    // --- freshness
    /// A leader echoes stamps without confirming its leadership (rule 1 of `freshness.rs`).
    StampOfDeposedLeader: Cluster,
    /// A leader echoes stamps before the first entry of its term is committed (rule 2).
    StampBeforeOwnCommit: Cluster,
    /// A heartbeat to a lagging follower echoes a stamp with a commit index lower than the leader's (rule 3).
    StampBesideLess: Cluster,
    /// A stamp from an earlier incarnation is accepted (rule 4).
    StampOfFormerLife: OwnTest,
    /// A stamp takes effect before the index that came with it is applied (rule 5).
    FreshBeforeApplied: Cluster,
    // --- shards
    /// A request number is reused while the earlier request is still in flight elsewhere.
    RequestNumberReused: Cluster,
    /// Only the first of a command's effects is applied.
    FirstEffectOnly: Cluster,
    /// A scan skips the row at the start key of its shard's range.
    BoundaryRowSkipped: Cluster,
    /// Followers keep supporting a core that has restarted and no longer leads their shards.
    LeaderRestartIgnored: Cluster,
    /// A snapshot's checksums are not verified.
    SnapshotNotChecked: Cluster,
    /// A removed replica's files are deleted before its tombstone is durable.
    FilesGoneBeforeTombstone: Cluster,
    // --- the write-ahead log
    /// Frames are treated as durable as soon as their writes are issued.
    AckBeforeDurable: Cluster,
    /// Every corrupt frame is treated as a torn tail.
    TornTailIgnored: Cluster,
    /// Recovery does not rebuild a damaged block from its frame's parity.
    ParityIgnored: Cluster,
    /// A log that ends before its recorded progress is accepted.
    LostEndAccepted: OwnTest,
    /// A spare segment is recreated or recycled while the progress file still names it.
    NamedSegmentRecreated: OwnTest,
    /// WAL streams from an earlier core count are deleted once the first core has settled, instead of all cores.
    SettledEarly: Cluster,
    /// If two older streams contain a shard, recovery uses the first instead of the one that the shard moved to.
    HomeEpochIgnored: Cluster,
    /// A replica with a tombstone in one stream is resurrected from an older stream.
    TombstoneIgnored: Cluster,
    /// A node with an empty directory bootstraps its shards immediately, even if other nodes already have.
    FoundedBeside: Cluster,
    // --- nodes
    /// A node that runs on a stale copy of its data directory is allowed to rejoin.
    OlderCopyTaken: Cluster,
    /// A node ignores that a peer has heard a later tick of it than its directory has.
    LaterTickIgnored: OwnTest,
    /// A replica in a copied directory votes like any other.
    CopyTrusted: Cluster,
    /// A move promotes its learner as soon as it responds, before it has caught up.
    LearnerVotesUnfed: Elastic,
    /// A move starts without checking the membership epoch.
    MoveWithoutEpoch: Elastic,
    /// Voters that were added to the first shard later also bootstrap a meta shard.
    MetaBornTwice: Elastic,
    /// A founder of the meta shard recreates its replica after the replica was destroyed.
    MetaTombstoneIgnored: Elastic,
    /// A data directory that repeats its join request is assigned a second node ID.
    JoinedTwice: Elastic,
    /// Replaying a split resurrects a destroyed replica.
    HalfIgnoresTombstone: Splits,
    /// Replaying a split replaces a live replica.
    HalfReplacesReplica: Splits,
    /// The log of a split's child starts like that of a bootstrapped shard, so its versions restart.
    VersionsBeginAnew: Splits,
    /// The horizon does not advance when a client session's results are dropped.
    HorizonStays: Splits,
    /// After a split, parent and child both treat a memtable as flushed once either has flushed it.
    HalvesShareFlush: OwnTest,
    // --- splits and moves
    /// A retried addition returns its original version, but not its sum.
    SumNotRepeated: Splits,
    /// A replica that applies a second split forgets that the first one's child is unfinished.
    FirstChildForgotten: Splits,
    /// A missing voter is created on a node that has lost a data directory, where it may already have voted.
    LostVoterCreated: Splits,
    /// A move's learner is never removed if another membership change intervenes.
    LearnerLeftBehind: Elastic,
    // --- identity
    /// A node accepts a newer registry from any cluster.
    ForeignRegistryTaken: Elastic,
    // --- support: the tests `support.rs` of this crate and of the shard layer plant these, too
    /// A tied replica votes without starting a new support epoch, so the deposed leader serves reads again when its
    /// support resumes.
    VoteKeepsEpoch: Cluster,
    /// A tied replica becomes a candidate without starting a new support epoch.
    StandKeepsEpoch: Cluster,
    /// A pre-vote ends a tie, so the replica later votes while its leader still relies on it.
    PreVoteUnties: Cluster,
    /// A higher term ends a tie.
    TermUnties: Cluster,
    /// A learner isn't tied, although its leader may have promoted it.
    LearnerUntied: Cluster,
    /// A response from before a support epoch confirms a follower in that epoch.
    OldAnswerCounts: Support,
    /// A new epoch extends the previous epoch's support.
    SupportReused: Cluster,
    /// A follower is confirmed using the support of its shard's current core, instead of the core that responded.
    SupportByRoute: OwnTest,
    /// Support is timed from when the response arrived, instead of when the request was sent.
    SupportFromReceipt: Cluster,
    /// A restart does not start a new support epoch.
    EpochOfFormerBoot: Cluster,
    /// Followers are released before the lease is withdrawn from readers.
    ReleaseBeforePublish: OwnTest,
    /// A late release ends the tie of a later term.
    ReleaseOfAnyTerm: Cluster,
    /// A replica applies, and therefore snapshots, entries that are not yet durable in its own log.
    FlushAheadOfLog: Cluster,
    /// A lost release is not resent.
    ReleaseOnce: Cluster,
    /// A removed replica isn't released.
    RemovedNotReleased: Cluster,
    /// A late append ties a replica that was released.
    TieAfterRelease: Cluster,
    /// A core requests support from a core that it cannot hear.
    AsksWhenDeaf: Cluster,
    /// A tied replica does not notify its leader when it receives a pre-vote request.
    NoCall: Support,
    /// A link keeps its slow heartbeats when its cores begin to share a group.
    SharedLinkStaysSlow: Elastic,
    /// Replicas are not scanned to schedule elections when support expires.
    NoLapsePass: Cluster,
    /// Leaders are not scanned when a peer returns or starts a new epoch.
    NoSettlePass: Cluster,
    // --- transactions
    /// A coordinator aborts the parts although the `Commit` may have succeeded.
    AbortAfterDoubt: Explorer,
    /// A follower serves reads of locked keys.
    FollowerIgnoresLocks: Transactions,
    /// Writes that arrive while a job reads a page do not invalidate optimistic locks.
    WritesDuringPageMissed: Explorer,
    /// A leader validates without confirming its term.
    ValidatedByOldLeader: OwnTest,
    /// A call takes a new ticket for each attempt, and so loses its place in the queue.
    NewTicketEachAttempt: Explorer,
    /// Plain writes ignore claims.
    PutsPassClaims: Explorer,
    /// The age of a part's rows is measured from when the part was prepared, instead of when they were written.
    AgeFromPrepare: Explorer,
    /// The rows of an installed snapshot inherit the age of the state that they replace.
    AgeOutlastsSnapshot: Transactions,
    /// A validation round also covers reads that completed after it started.
    RoundCoversLateReads: Explorer,
    /// A caller joins a snapshot whose pauses started before its call.
    JoinsRunningSnapshot: Explorer,
    /// The memory that a snapshot retains is not charged to any budget.
    ViewNotCharged: OwnTest,
    /// A leader validates reads without checking the entries in flight.
    VouchIgnoresTail: Explorer,
    /// A leader validates reads that are covered by any optimistic lock.
    VouchAnyLock: Explorer,
    /// A leader sends a corrupt SSTable.
    RotSent: OwnTest,
    /// A follower accepts an SSTable without verifying its checksum.
    TableNotChecked: OwnTest,
    /// A follower fetches SSTables without checking for free disk space.
    RoomNotChecked: OwnTest,
    /// A received LSM tree is not clipped to its shard's range.
    ForeignRowsReceived: OwnTest,
    /// Startup keeps the staged SSTables of replicas that no longer exist.
    StagedTablesKept: OwnTest,
    /// A frozen shard serves reads under its new range epoch.
    FrozenShardRead: Merges,
    /// A shard freezes while it still has prepared parts or commit records.
    FreezeIgnoresLocks: Explorer,
    /// A merge keeps the stale rows that an earlier split left in the left shard's SSTables.
    OldRowsNotDeleted: OwnTest,
    /// A merged shard continues with its own versions, instead of raising them above the right shard's.
    VersionsNotRaised: Merges,
    /// A merge drops the right shard's sessions and watermarks.
    SessionsNotAbsorbed: OwnTest,
    /// A frozen shard is absorbed a second time, after a split has recreated its boundary.
    AbsorbedTwice: OwnTest,
    /// A merged descriptor is published when its entry is proposed, instead of when it is applied.
    ShownBeforeApplied: Merges,
    /// Survivors keep accepting connections from lost nodes.
    LostNodesNotBarred: Merges,
    /// A recovery continues from the survivor's versions, and so reuses those of lost writes.
    VersionsReused: Merges,
    /// A node executes a recovery plan before all survivors have stored it.
    PlanNotAwaited: Merges,
    /// A lost node that returns keeps serving after it is told that it was removed.
    LostNodeServesOn: Merges,
    /// A recovery picks the survivor with the longest log instead of the most up-to-date one.
    LongestLogChosen: Merges,
    /// A late `CheckStatus` lowers the watermark that blocks commits.
    WatermarkLowered: Explorer,
    /// A survivor that has not yet applied a split keeps its whole range.
    ParentKeepsRange: OwnTest,
    /// Followers do not record plain writes for watches.
    OnlyLeaderRecords: Transactions,
    /// A watch always loads its lowest missing keys first.
    PagesFromLowestKey: OwnTest,
    /// A range delete is not clipped to the watched range.
    RangeDeleteNotClipped: Explorer,
    /// An expiry mark is stamped with the time of the tick before its version was reached.
    MarkStampedEarly: Transactions,
    /// When the change buffers are full, the largest one is evicted, however recent its changes are.
    LargestBufferEvicted: Transactions,
    /// A poll that arrives with an old version and finds no change is not told the current version.
    IdlePollNotTold: Transactions,
    /// Expiry marks become due based on an uncommitted clock value.
    DueBeforeTick: OwnTest,
    /// An expiry mark is dropped even though its sweep failed.
    MarkDroppedEarly: OwnTest,
    /// Keys absorbed by a merge get the floor of their new shard.
    MergeKeepsFloor: Explorer,
    /// A sweep continues past its mark's range to the end of the shard.
    MarkKeptByShard: Explorer,
    /// A recovery computes its versions only from the surviving replicas, and so misses the jumps of lost ranges.
    JumpFromSurvivorsOnly: Combined,
    /// The fast path treats a replica's last write as durable without comparing its frame.
    UnreportedWriteTrusted: Cluster,
    /// A replica whose snapshot is in the WAL is copied forward without it.
    WalSnapshotNotCopied: Cluster,
    /// Recovery uses the snapshot in a shard's base, although a later record names a newer one.
    StaleWalSnapshotRestored: Cluster,
    // --- decided parts, staged commits, reads from views, and appends
    /// A plain read passes the lock of a decided part.
    GetSkipsDecided: Explorer,
    /// Deferred cleanups wait for their shard's next command forever.
    CleanupNeverDue: Explorer,
    /// Those records are removed before the primary's part is resolved.
    ReceiptForgottenEarly: Explorer,
    /// The primary's record does not name its own part, which may have split.
    RecordOmitsOwnSpan: Explorer,
    /// An overdue primary also asks the split-off sides of the other parts, which keep no record.
    AsksEveryHalf: Explorer,
    /// A late `Forget` for a receipt is routed by its key, and removes the primary's record after a merge.
    ForgetFollowsKey: Explorer,
    /// A coordinator assumes an abort although its `Decide` did not find the primary's part.
    AbortTrustsAbsence: Explorer,
    /// A repeated read is assumed to have been valid since the first one.
    RereadKeepsStart: Explorer,
    /// The age that a view reports to another node or a remote client includes no margin for clock drift.
    ViewAgeWithoutMargin: Explorer,
    /// The range deletes of a prepared part are clipped one by one after a split, which can make its command too large.
    RangesClippedSingly: Explorer,
    /// A watch poll that parks in the same turn as a write advances the older polls past that write.
    ParkAdvancesOlderPolls: Explorer,
    /// A read outside the snapshot does not fail the attempt of `read`, so a closure that ignores the error succeeds.
    OutsideReadKeepsAttempt: Explorer,
    /// The snapshots of `read` never grow to all keys.
    WideningNeverCoversAll: OwnTest,
    /// The age of a shared snapshot counts from its response instead of its request.
    SnapshotAgeFromResponse: Explorer,
    // --- the durable store, the disk calls and the start
    /// A table list is not synced before its change is published.
    ListNotSynced: Store,
    /// The directory entries of a new tree's table list are not synced.
    ListNameNotSynced: Store,
    /// The SSTables of a table list whose write has failed are deleted, although a restart may find that list.
    DoubtfulTablesDeleted: Store,
    /// The hard links of a tree's copy are not synced.
    LinksNotSynced: Store,
    /// A compaction drops tombstones although an older run remains.
    TombstoneDroppedEarly: Store,
    /// A flush writes no tombstones for the rows that a range delete covers.
    CoveredRowsKept: Store,
    /// A checkpoint is taken although the memtable has range deletes, which it cannot store.
    CheckpointLosesRanges: Store,
    /// A start loads a checkpoint's rows on top of a tree that is newer.
    OldCheckpointLoaded: Store,
    /// A driver's cache of open files follows a rename even if it fails.
    FailedRenameFollowed: LowSpace,
    /// A subdirectory that exists already is assumed to be durable.
    ExistingDirectoryNotSynced: Store,
    /// The file of a backup's checkpoint is not synced.
    CheckpointNotSynced: Backups,
    /// A start treats a WAL stream that has lost its segments as a new one.
    LostWalTakenForNew: Store,
    /// A compaction commits although a flush has cut one of its newer inputs, so deleted rows come back.
    CutInputCommitted: Store,
    /// A scan looks its prefix up in a filter under the wrong hash, and so skips SSTables that have its rows.
    PrefixHashedWrongly: Store,
}

impl Bug {
    /// Returns all bugs that the simulator must find.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(|bug| bug.hunt() != Hunt::OwnTest)
    }

    /// Returns the bug's name on the simulator's command line.
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    /// Plants a bug in all code that runs on this thread. `None` removes it.
    #[cfg(feature = "planted")]
    pub fn plant(bug: Option<Self>) {
        PLANTED.set(bug);
    }

    /// Whether this bug is planted on this thread.
    #[cfg(feature = "planted")]
    pub fn is_planted(self) -> bool {
        let is_planted = PLANTED.get() == Some(self);
        if is_planted {
            REACHED.set(true);
        }
        is_planted
    }

    /// Whether code on this thread has checked for the planted bug since the last call.
    #[cfg(feature = "planted")]
    pub fn take_reached() -> bool {
        REACHED.take()
    }

    /// Always false, because the feature `planted` is off.
    #[cfg(not(feature = "planted"))]
    pub const fn is_planted(self) -> bool {
        false
    }
}

#[cfg(feature = "planted")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
    static REACHED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

#[cfg(test)]
mod tests {
    #[cfg(feature = "planted")]
    #[test]
    fn only_the_site_of_the_planted_bug_counts_as_reached() {
        use super::Bug;
        Bug::plant(Some(Bug::NoCall));
        assert!(!Bug::ReleaseOnce.is_planted() && !Bug::take_reached());
        assert!(Bug::NoCall.is_planted() && Bug::take_reached());
        assert!(!Bug::take_reached());
    }
}
