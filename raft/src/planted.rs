//! Fault injection: bugs that tests plant on purpose, to prove that the checkers find them.
//!
//! The bugs of all layers are listed here, because every layer depends on this crate. They need the feature
//! `planted`, which is never on by default. Without it, [`is`] always returns false and is compiled away.
//!
//! Add new bugs to [`Bug`]. [`Planted`] and the length of [`Planted::ALL`] are part of the released API, so neither
//! may grow.
//!
//! A bug takes one `if_planted!` statement in production code, so deleting these statements leaves the correct program.
//! Longer faulty logic belongs in a module named `planted`. Put the conditions under which the bug has an effect into
//! the guard, because a check whose guard holds counts as having reached the bug.

pub(crate) mod wrong;

/// Runs a wrong statement if the bug is planted: `if_planted!(Bug::NoCall if is_tied => return)`.
/// The guard is optional.
#[doc(hidden)]
#[macro_export]
macro_rules! if_planted {
    (Planted::$bug:ident $(if $guard:expr)? => $wrong:expr) => {
        if $($guard &&)? $crate::is_planted($crate::Planted::$bug) {
            $wrong;
        }
    };
    (Bug::$bug:ident $(if $guard:expr)? => $wrong:expr) => {
        if $($guard &&)? $crate::Bug::$bug.is_planted() {
            $wrong;
        }
    };
}

/// Declares an enum of bugs, and the list of those that the simulator must find.
macro_rules! bugs {
    ($(#[$head:meta])* pub enum $name:ident:
        $($(#[$doc:meta])* $bug:ident $(($field:ty))? $([hunted: $is_hunted:tt])?,)*
    ) => {
        $(#[$head])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$doc])* $bug $(($field))?,)*
        }

        impl $name {
            const HUNTED: &[Self] = &[$($(#[cfg($is_hunted)])? Self::$bug,)*];
        }
    };
}

bugs! {
    /// A known bug that tests can plant to prove that the checkers detect it.
    pub enum Planted:

    // --- consensus
    /// A vote is sent without being persisted, so after a crash the replica can vote twice in one term (breaks Election
    /// Safety, paper §5.2).
    VoteNotPersisted,
    /// Entries of older terms are committed by counting replicas (breaks Leader Completeness, paper
    /// §5.4.2, Figure 8).
    OldTermCommitCounted,
    /// A replica votes for a candidate whose log is out of date (breaks Leader Completeness, paper §5.4.1).
    VoteForStaleLog,
    /// A replica votes for every candidate in a term (breaks Election Safety, paper §5.2).
    VoteGivenTwice,
    /// A read is served without the heartbeat round that confirms leadership, so a deposed leader returns stale values
    /// (breaks linearizability, thesis §6.4).
    ReadWithoutRound,
    /// A second membership change is accepted while the first is uncommitted, so majorities of the first and last
    /// configurations may not intersect (breaks Election Safety, thesis §4.1).
    SecondChangeUncommitted,
    /// A membership stays in effect after its entry is truncated from the log (paper §6).
    MembershipNotRolledBack,
    /// A joint configuration uses one majority of the union of its halves, instead of a majority of each (paper §6).
    JointAsUnion,
    /// A candidate requests and counts votes from voters that the current membership has removed (paper §6).
    RemovedVoteCounted,
    /// A new leader serves reads before an entry of its own term is committed (paper §8).
    ReadBeforeOwnCommit,
    /// A follower keeps entries that conflict with the leader's (breaks Log Matching, paper §5.3).
    ConflictKept,
    /// A follower acknowledges its whole log, including entries that the leader never sent (paper §5.3).
    AckOfUnknown,
    /// A follower commits past the last entry that is known to match the leader's log (paper §5.3).
    CommitBeyondMatch,
    /// A write that was in flight when the log was truncated marks the replacement entries as durable.
    OlderWriteVouches,
    /// A leader accepts a membership change before it commits an entry of its own term (thesis §4.1, as amended).
    ChangeBeforeOwnCommit,
    /// A replica responds to messages meant for an earlier replica on the same node, under that replica's identity.
    HeardForPredecessor,
    // --- leases
    /// A lease stays valid after TimeoutNow is sent (lease rule 3), although the successor can be elected before the
    /// voters' promises expire.
    LeaseOutlivesTransfer,
    /// A restarted voter forgets its promise (lease rule 4).
    PromiseForgotten,
    /// A voter votes and campaigns before its promise expires (lease rule 2).
    PromiseBroken,
    /// A lease lasts as long as the promises behind it, with no margin for clock drift (lease rule 1). A leader with a
    /// slow clock then serves reads after the promise of a voter with a fast clock has expired.
    LeaseWithoutDrift,
    /// A promise that is recorded only in a WAL stream from an earlier core count is forgotten (lease rule 4).
    OldStreamPromiseForgotten,
    /// A lease starts before the first entry of the leader's term is applied (lease rule 7).
    LeaseBeforeNoop,
    /// A replica's clock advances by only a small step per turn, however late the turn is (lease rule 5). The missed
    /// ticks then expire its promises all at once.
    TimeInSteps,
    /// The lease published to readers is extended after its term ends, so a read of state from the old term is
    /// validated by the new term's lease.
    GrantOutlivesTerm,
    // --- freshness
    /// A leader echoes stamps without confirming its leadership (rule 1 of `freshness.rs`).
    StampOfDeposedLeader,
    /// A leader echoes stamps before the first entry of its term is committed (rule 2).
    StampBeforeOwnCommit,
    /// A heartbeat to a lagging follower echoes a stamp with a commit index lower than the leader's (rule 3).
    StampBesideLess,
    /// A stamp from an earlier incarnation is accepted (rule 4).
    StampOfFormerLife [hunted: false],
    /// A stamp takes effect before the index that came with it is applied (rule 5).
    FreshBeforeApplied,
    // --- shards
    /// A write is acknowledged as soon as it is in the leader's log, before it commits.
    AnswerBeforeCommit,
    /// A proposal is reported as successful when any entry is applied at its index.
    AnswerByIndex,
    /// A write with an unknown outcome is sent again.
    DoubleForward,
    /// A request number is reused while the earlier request is still in flight elsewhere.
    RequestNumberReused,
    /// A shard accepts commands for keys outside its range.
    RangeNotChecked,
    /// Only the first of a command's effects is applied.
    FirstEffectOnly,
    /// A range delete has no effect.
    RangeDeleteIgnored,
    /// A scan skips the row at the start key of its shard's range.
    BoundaryRowSkipped,
    /// Quiescent followers keep trusting a core that has restarted and no longer leads their shards.
    LeaderRestartIgnored,
    /// Later pages of a scan read the current state instead of the view that the first page used.
    PageOfCurrentState,
    /// The result that a job computed for one command's conditions is reused for later commands.
    FetchedOutlivesCommand,
    /// A snapshot omits the last row.
    DumpLosesRow,
    /// A snapshot records too low an index, so entries that it already contains are applied again.
    DumpMarkTooOld,
    /// The log is truncated before the snapshot's directory entry is durable.
    DumpNameNotSynced,
    /// A received snapshot is treated as installed before its record is durable.
    InstallBeforeRecord,
    /// A snapshot's checksums are not verified.
    DumpNotChecked,
    /// Unreferenced snapshots are never deleted.
    StrayDumpsKept,
    /// When a state machine's files are ahead of the snapshot that references them, their entries are applied again.
    FilesAheadReplayed,
    /// The files that a received snapshot replaces are deleted before the record of the installation is durable.
    FormerFilesGone,
    /// A removed replica's files are deleted before its tombstone is durable.
    FilesGoneBeforeTombstone,
    // --- the write-ahead log
    /// Frames are treated as durable as soon as their writes are issued.
    AckBeforeDurable,
    /// With several frames in flight, the completion of one marks all earlier frames as durable.
    OutOfOrderDurable,
    /// More frames are in flight than their headers declare.
    FrameBeyondLimit,
    /// A failed write is treated as successful.
    FailedWriteIgnored,
    /// Every corrupt frame is treated as a torn tail.
    TornTailIgnored,
    /// Recovery treats the WAL's tail as durable, although it may only be in the device's write cache.
    TailNotSettled,
    /// Frames are not bound to their segment, so stale frames in a recycled file are replayed.
    StaleFramesReplayed,
    /// Recovery restores the term of a hard state but not its vote.
    HardStateIgnored,
    /// Segments are freed while shards still need them.
    FreedTooEarly,
    /// A segment is used before its directory entry is durable.
    SegmentNameNotSynced,
    /// WAL streams from an earlier core count are deleted once the first core has settled, instead of all cores.
    SettledEarly,
    /// If two older streams contain a shard, recovery uses the first instead of the one that the shard moved to.
    HomeEpochIgnored,
    /// A replica with a tombstone in one stream is resurrected from an older stream.
    TombstoneIgnored,
    /// A node with an empty directory bootstraps its shards immediately, even if other nodes already have.
    FoundedBeside,
    // --- nodes
    /// A node that runs on a stale copy of its data directory is allowed to rejoin.
    OlderCopyTaken,
    /// A move promotes its learner as soon as it responds, before it has caught up.
    LearnerVotesUnfed,
    /// A move starts without checking the membership epoch.
    MoveWithoutEpoch,
    /// Voters that were added to the first shard later also bootstrap a meta shard.
    MetaBornTwice,
    /// A founder of the meta shard recreates its replica after the replica was destroyed.
    MetaTombstoneIgnored,
    /// A data directory that repeats its join request is assigned a second node ID.
    JoinedTwice,
    /// A replica records a post-split snapshot before the new shard has committed anything.
    DumpBeforeSplitEnds,
    /// A follower is sent a post-split snapshot before the new shard has committed anything.
    DumpSkipsSplit,
    /// Replaying a split resurrects a destroyed replica.
    HalfIgnoresTombstone,
    /// Replaying a split replaces a live replica.
    HalfReplacesReplica,
    /// A shard that splits keeps its range epoch.
    SplitKeepsEpoch,
    /// A read's range epoch is checked when the read arrives instead of when it is served.
    EpochCheckedOnEntry,
    /// A leader sends followers a commit index that it has not applied, while it keeps serving lease reads.
    CommitToldEarly,
    /// The log of a split's child starts like that of a bootstrapped shard, so its versions restart.
    VersionsBeginAnew,
    /// A split's child does not inherit the results of exactly-once writes.
    ResultsNotInherited,
    /// Snapshots omit the results of exactly-once writes.
    ResultsNotDumped,
    /// The horizon does not advance when a client session's results are dropped.
    HorizonStays,
    /// An exactly-once write that is rejected for its range epoch is recorded as if it had a result.
    RefusalNoted,
    /// The rejection of a retried write is reported as final, although the first attempt may have been applied.
    DoubtForgotten,
    /// After a split, parent and child both treat a memtable as flushed once either has flushed it. Only a store test
    /// plants this bug.
    HalvesShareFlush [hunted: false],
}

impl Planted {
    /// The bugs that the simulator must find. Two are left to tests of their own: `HalvesShareFlush`, which is in
    /// the store, and [`Planted::StampOfFormerLife`], which needs a clock that restarts where the previous one
    /// ended.
    pub const ALL: [Self; 81] = *Self::HUNTED.first_chunk().expect("HUNTED starts with the released list");
}

bugs! {
    /// Any planted bug. Only this project's tests use it, so it may change in every release.
    #[doc(hidden)]
    #[non_exhaustive]
    pub enum Bug:

    /// A bug from the released list, [`Planted`].
    Released(Planted) [hunted: false],
    // --- splits and moves
    /// A retried addition returns its original version, but not its sum.
    SumNotRepeated,
    /// A replica that applies a second split forgets that the first one's child is unfinished.
    FirstChildForgotten,
    /// A missing voter is created on a node that has lost a data directory, where it may already have voted.
    LostVoterCreated,
    /// A move's learner is never removed if another membership change intervenes.
    LearnerLeftBehind,
    // --- identity
    /// Any node that responds at an address is assumed to be the intended node.
    IdentityByAddress,
    /// The origin in a hello message is not checked.
    OriginNotChecked,
    /// A node accepts a newer registry from any cluster.
    ForeignRegistryTaken,
    // --- support: the tests `support.rs` of this crate and of the shard layer plant these, too
    /// A tied replica votes without starting a new support epoch, so the deposed leader serves reads again when its
    /// support resumes.
    VoteKeepsEpoch,
    /// A tied replica becomes a candidate without starting a new support epoch.
    StandKeepsEpoch,
    /// A pre-vote ends a tie, so the replica later votes while its leader still relies on it.
    PreVoteUnties,
    /// A higher term ends a tie.
    TermUnties,
    /// A learner isn't tied, although its leader may have promoted it.
    LearnerUntied,
    /// A response from before a support epoch confirms a follower in that epoch.
    OldAnswerCounts,
    /// A new epoch extends the previous epoch's support.
    SupportReused,
    /// A follower is confirmed using the support of its shard's current core, instead of the core that responded.
    SupportByRoute [hunted: false],
    /// Support is timed from when the response arrived, instead of when the request was sent.
    SupportFromReceipt,
    /// A restart does not start a new support epoch.
    EpochOfFormerBoot,
    /// Followers are released before the lease is withdrawn from readers.
    ReleaseBeforePublish [hunted: false],
    /// A late release ends the tie of a later term.
    ReleaseOfAnyTerm,
    /// A replica applies, and therefore snapshots, entries that are not yet durable in its own log.
    FlushAheadOfLog,
    /// A lost release is not resent.
    ReleaseOnce,
    /// A removed replica isn't released.
    RemovedNotReleased,
    /// A late append ties a replica that was released.
    TieAfterRelease,
    /// A core requests support from a core that it cannot hear.
    AsksWhenDeaf,
    /// A tied replica does not notify its leader when it receives a pre-vote request.
    NoCall,
    /// A link keeps its slow heartbeats when its cores begin to share a group.
    SharedLinkStaysSlow,
    /// Replicas are not scanned to schedule elections when support expires.
    NoLapsePass,
    /// Leaders are not scanned when a peer returns or starts a new epoch.
    NoSettlePass,
    // --- transactions
    /// A plain write is checked against locks only when it is proposed, not when it is applied.
    LocksTestedOnEntry,
    /// A prepared part locks only the keys that it writes, not those that it read.
    ReadsNotLocked,
    /// A `Prepare` with an unknown outcome is treated as successful.
    DoubtTakenForYes,
    /// A coordinator aborts the parts although the `Commit` may have succeeded.
    AbortAfterDoubt,
    /// A `Commit` succeeds even after `CheckStatus` has overtaken it.
    WatermarkIgnored,
    /// A commit record is deleted while a part may still be unresolved.
    RecordForgottenEarly,
    /// A batch with an unknown outcome is resent without a probe.
    SentAgainWithoutProbe,
    /// A published view exposes locked keys.
    ViewIgnoresLocks,
    /// A follower serves reads of locked keys.
    FollowerIgnoresLocks,
    /// A write lock does not invalidate optimistic locks.
    WriteLockKeepsReaders,
    /// Writes that arrive while a job reads a page do not invalidate optimistic locks.
    WritesDuringPageMissed,
    /// A leader validates without confirming its term.
    ValidatedByOldLeader [hunted: false],
    /// A read doesn't validate the earlier locks in its own shard.
    OwnShardNotValidated,
    /// A range condition does not detect deleted rows.
    RangeNotCounted,
    /// A split child begins with an empty lock table.
    LocksNotInherited,
    /// A pause does not block writers.
    WritesPassPause,
    /// A pause takes its view while a write lock is held in its ranges.
    PauseIgnoresLocks,
    /// The conditions of a commit that has a ticket are not evaluated.
    ClaimTrusted,
    /// A call takes a new ticket for each attempt, and so loses its place in the queue.
    NewTicketEachAttempt,
    /// A request also waits for claims with higher tickets.
    WaitsForYounger,
    /// Plain writes ignore claims.
    PutsPassClaims,
    /// A dead client's claims never expire.
    ClaimsNeverLapse,
    /// The age of an absent key or of a range ignores deletes.
    AgeIgnoresDeletes,
    /// The age of a part's rows is measured from when the part was prepared, instead of when they were written.
    AgeFromPrepare,
    /// The rows of an installed snapshot inherit the age of the state that they replace.
    AgeOutlastsSnapshot,
    /// An age is subtracted from the time of the request instead of the time of the response.
    AgeFromSend,
    /// A page is considered valid until its response arrived, instead of until its request was sent.
    TrueUntilAnswer,
    /// Ages include no margin for clock drift.
    NoDriftMargin,
    /// A validation round also covers reads that completed after it started.
    RoundCoversLateReads,
    /// A caller joins a snapshot whose pauses started before its call.
    JoinsRunningSnapshot,
    /// The memory that a snapshot retains is not charged to any budget.
    ViewNotCharged [hunted: false],
    /// A leader validates reads without checking the entries in flight.
    VouchIgnoresTail,
    /// A leader validates reads that are covered by any optimistic lock.
    VouchAnyLock,
    /// A leader sends a corrupt SSTable.
    RotSent [hunted: false],
    /// A follower accepts an SSTable without verifying its checksum.
    TableNotChecked [hunted: false],
    /// A follower fetches SSTables without checking for free disk space.
    RoomNotChecked [hunted: false],
    /// A received LSM tree is not clipped to its shard's range.
    ForeignRowsReceived [hunted: false],
    /// Startup keeps the staged SSTables of replicas that no longer exist.
    StagedTablesKept [hunted: false],
    /// A frozen shard resumes serving once it has sent its state.
    FrozenShardThaws,
    /// A frozen shard serves reads under its new range epoch.
    FrozenShardRead,
    /// A shard freezes while it still has prepared parts or commit records.
    FreezeIgnoresLocks,
    /// A merge keeps the stale rows that an earlier split left in the left shard's SSTables.
    OldRowsNotDeleted [hunted: false],
    /// A merged shard continues with its own versions, instead of raising them above the right shard's.
    VersionsNotRaised,
    /// A merge drops the right shard's sessions and watermarks.
    SessionsNotAbsorbed [hunted: false],
    /// A frozen shard is absorbed a second time, after a split has recreated its boundary.
    AbsorbedTwice [hunted: false],
    /// A merged descriptor is published when its entry is proposed, instead of when it is applied.
    ShownBeforeApplied,
    /// Survivors keep accepting connections from lost nodes.
    LostNodesNotBarred,
    /// A recovery continues from the survivor's versions, and so reuses those of lost writes.
    VersionsReused,
    /// A node executes a recovery plan before all survivors have stored it.
    PlanNotAwaited,
    /// A lost node that returns keeps serving after it is told that it was removed.
    LostNodeServesOn,
    /// A recovery picks the survivor with the longest log instead of the most up-to-date one.
    LongestLogChosen,
    /// A late `CheckStatus` lowers the watermark that blocks commits.
    WatermarkLowered,
    /// A survivor that has not yet applied a split keeps its whole range.
    ParentKeepsRange [hunted: false],
    /// The writes of a transaction step are not recorded for watches.
    ResolveNotRecorded,
    /// A change buffer's floor does not advance when its oldest entries are evicted.
    EvictionKeepsFloor,
    /// Followers do not record plain writes for watches.
    OnlyLeaderRecords,
    /// A watch's page gets the version of writes that are still in flight.
    PageVersionTakenLate,
    /// A parked poll keeps waiting after its shard's range changes.
    PollOutlivesSplit,
    /// A watch always loads its lowest missing keys first.
    PagesFromLowestKey [hunted: false],
    /// A range delete is not clipped to the watched range.
    RangeDeleteNotClipped,
    /// An expiry mark is stamped with the time of the tick before its version was reached.
    MarkStampedEarly,
    /// When the change buffers are full, the largest one is evicted, however recent its changes are.
    LargestBufferEvicted,
    /// A poll that arrives with an old version and finds no change is not told the current version.
    IdlePollNotTold,
    /// Expiry marks become due based on an uncommitted clock value.
    DueBeforeTick [hunted: false],
    /// A sweep deletes rows that were rewritten after it read them.
    DeleteUnconditional,
    /// An expiry mark is dropped even though its sweep failed.
    MarkDroppedEarly [hunted: false],
    /// A poll returns changes for all pieces starting from the oldest piece's version.
    PiecesShareVersion,
    /// Keys absorbed by a merge get the floor of their new shard.
    MergeKeepsFloor,
    /// A sweep continues past its mark's range to the end of the shard.
    MarkKeptByShard,
    /// A recovery computes its versions only from the surviving replicas, and so misses the jumps of lost ranges.
    JumpFromSurvivorsOnly,
    /// The fast path sends a follower's acknowledgement before its entries are durable.
    HeldAckSentEarly,
    /// The fast path treats a replica's last write as durable without comparing its frame.
    UnreportedWriteTrusted,
    /// A replica that is stepped on receipt of a message responds to writers without publishing its new state.
    ReceiptNotPublished,
    /// A replica whose snapshot is in the WAL is copied forward without it.
    WalSnapshotNotCopied,
    /// Recovery uses the snapshot in a shard's base, although a later record names a newer one.
    StaleWalSnapshotRestored,
    // --- decided parts, staged commits, reads from views, and appends
    /// A transaction's get reads the value of a part whose outcome is not known.
    UndecidedPartRead,
    /// A transaction's get reads the value of an aborted part.
    AbortedPartRead,
    /// A row that is read from a decided part gets a guessed version, which may become that of another write.
    DecidedReadVersioned,
    /// The age of a row that is read from a decided part ignores when the decision arrived.
    AgeFromStage,
    /// A plain read passes the lock of a decided part.
    GetSkipsDecided,
    /// A pause takes its view while a decided part is not written yet.
    PauseSkipsDecided,
    /// A leader responds to `Resolve` before it is applied.
    ResolveAnsweredEarly,
    /// Deferred cleanups wait for their shard's next command forever.
    CleanupNeverDue,
    /// A staged part outside the primary leaves no record.
    NoReceipt,
    /// Those records are removed before the primary's part is resolved.
    ReceiptForgottenEarly,
    /// The primary's record does not name its own part, which may have split.
    RecordOmitsOwnSpan,
    /// An overdue primary also asks the split-off sides of the other parts, which keep no record.
    AsksEveryHalf,
    /// A late `Forget` for a receipt is routed by its key, and removes the primary's record after a merge.
    ForgetFollowsKey,
    /// `CheckStatus` matches only the transaction's id, and not the witness.
    StatusIgnoresKey,
    /// A `Stage` succeeds even after `CheckStatus` has overtaken it.
    StageIgnoresWatermark,
    /// An overdue part is written as soon as the primary reports that it is staged.
    StagedTakenForCommit,
    /// An overdue primary resolves all parts, instead of deciding in its own log first.
    RecoveryResolvesAll,
    /// A leader acts on `Decide` before it is applied.
    VerdictTakenForNews,
    /// A coordinator aborts all parts although each may have been staged.
    DoubtAbortsAll,
    /// A coordinator assumes an abort although its `Decide` did not find the primary's part.
    AbortTrustsAbsence,
    /// An exactly-once commit is recorded as written when its primary's part is staged.
    StampNotedAtStage,
    /// A validation round confirms reads from views, which have no lock.
    UnlockedReadValidated,
    /// A repeated read is assumed to have been valid since the first one.
    RereadKeepsStart,
    /// The age that a view reports to another node or a remote client includes no margin for clock drift.
    ViewAgeWithoutMargin,
    /// A view's note dates a row by the sample before the one that covers it.
    NoteSampleTooOld,
    /// A view's note dates an absent key without regard to deletes.
    NoteIgnoresDeletes,
    /// A view serves a transaction's read from another node or a remote client although its lease has ended.
    UnlockedReadWithoutLease,
    /// A response without a lock confirms the earlier reads that have none, as if they shared a lock.
    UnlockedReadConfirmsEarlier,
    /// A late response without a lock counts as valid for as long as the unlocked reads that have overtaken it.
    LateUnlockedReadExtended,
    /// An append ignores locks and leader-validated ranges on its prefix.
    AppendPassesLocks,
    /// An overdue primary counts a witness that does not respond as staged.
    SilentWitnessCounted,
    /// A get of a decided part whose value is long reads the stored row instead of waiting.
    LongDecidedValueSkipped,
    /// The range deletes of a prepared part are clipped one by one after a split, which can make its command too large.
    RangesClippedSingly,
    /// A watch poll that parks in the same turn as a write advances the older polls past that write.
    ParkAdvancesOlderPolls,
    /// An attempt of `read` gets the keys outside its snapshot from the leaders, instead of widening the snapshot.
    OutsideKeysReadAtLeaders,
    /// A read outside the snapshot does not fail the attempt of `read`, so a closure that ignores the error succeeds.
    OutsideReadKeepsAttempt,
    /// The snapshots of `read` never grow to all keys.
    WideningNeverCoversAll [hunted: false],
    /// The age of a shared snapshot counts from its response instead of its request.
    SnapshotAgeFromResponse,
    /// A call of `snapshot_all` shares the request in flight, however old that is.
    JoinsRequestInFlight,
    /// A scan of a snapshot does not become a condition of the commit.
    SnapshotScanNotValidated,
    /// A read of a snapshot that finds no row does not become a condition of the commit.
    EmptySnapshotReadNotValidated,

    // --- the durable store, the disk calls and the start
    /// An SSTable is not synced before a table list refers to it.
    TableNotSynced,
    /// The directory entries of new SSTables are not synced.
    TableNameNotSynced,
    /// A table list is not synced before its change is published.
    ListNotSynced,
    /// The directory entries of a new tree's table list are not synced.
    ListNameNotSynced,
    /// The SSTables of a table list whose write has failed are deleted, although a restart may find that list.
    DoubtfulTablesDeleted,
    /// The hard links of a tree's copy are not synced.
    LinksNotSynced,
    /// The directory entry of a new tree is not synced.
    TreeNameNotSynced,
    /// A downloaded SSTable is not synced before it is linked into a tree.
    DownloadNotSynced,
    /// A start deletes a tree that a replica has opened.
    LiveTreeDeleted,
    /// A compaction drops tombstones although an older run remains.
    TombstoneDroppedEarly,
    /// A flush writes no tombstones for the rows that a range delete covers.
    CoveredRowsKept,
    /// A checkpoint is taken although the memtable has range deletes, which it cannot store.
    CheckpointLosesRanges,
    /// A start loads a checkpoint's rows on top of a tree that is newer.
    OldCheckpointLoaded,
    /// A driver's cache of open files follows a rename even if it fails.
    FailedRenameFollowed,
    /// A snapshot or a boot record is not synced before it is renamed.
    SavedFileNotSynced,
    /// The directory entry of a new subdirectory is not synced.
    DirectoryNotSynced,
    /// A subdirectory that exists already is assumed to be durable.
    ExistingDirectoryNotSynced,
    /// A WAL write through the page cache is not synced.
    BufferedWriteNotSynced,
    /// The file of a backup's checkpoint is not synced.
    CheckpointNotSynced,
    /// A start treats a WAL stream that has lost its segments as a new one.
    LostWalTakenForNew,
}

impl Bug {
    /// Returns all bugs that the simulator must find.
    pub fn all() -> impl Iterator<Item = Self> {
        Planted::ALL.into_iter().map(Self::Released).chain(Self::HUNTED.iter().copied())
    }

    /// Returns the bug's name on the simulator's command line.
    pub fn name(self) -> String {
        format!("{self:?}").trim_start_matches("Released(").trim_end_matches(')').to_owned()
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
    #[doc(hidden)]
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

/// Plants a bug in all code that runs on this thread. `None` removes it.
#[cfg(feature = "planted")]
pub fn plant(bug: Option<Planted>) {
    Bug::plant(bug.map(Bug::Released));
}

/// Whether `bug` is planted on this thread.
#[cfg(feature = "planted")]
pub fn is(bug: Planted) -> bool {
    Bug::Released(bug).is_planted()
}

/// Always false, because the feature `planted` is off.
#[cfg(not(feature = "planted"))]
pub const fn is(_bug: Planted) -> bool {
    false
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
