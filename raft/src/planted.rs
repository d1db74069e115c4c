//! Fault injection: bugs that tests plant on purpose, to prove that the checkers find them.
//!
//! The bugs of all layers are listed here, because every layer depends on this crate. They need the feature
//! `planted`, which is never on by default. Without it, [`is`] always returns false and is compiled away.
//!
//! Add new bugs to [`Bug`]. [`Planted`] and the length of [`Planted::ALL`] are part of the released API, so neither
//! may grow.
//!
//! A bug should take one line of production code: either a condition that calls [`Bug::is_planted`], or an
//! `if_planted!`. Longer faulty logic belongs in a module named `planted`. Check for the bug last in a condition,
//! because the check itself counts as having reached the bug.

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
    /// One known way to break the store.
    pub enum Planted:

    // --- consensus
    /// A vote is neither handed out to be persisted nor waited for: after a crash the same replica
    /// votes twice in one term (breaks Election Safety, paper §5.2).
    VoteNotPersisted,
    /// Entries of older terms are committed by counting replicas (breaks Leader Completeness, paper
    /// §5.4.2, Figure 8).
    OldTermCommitCounted,
    /// A vote goes to any log, however old (breaks Leader Completeness, paper §5.4.1).
    VoteForStaleLog,
    /// A vote goes to every candidate of a term (breaks Election Safety, paper §5.2).
    VoteGivenTwice,
    /// A read is answered without the round that proves leadership: a leader that was replaced
    /// meanwhile serves old values (breaks linearizability, thesis §6.4).
    ReadWithoutRound,
    /// A second membership change is taken while the first is uncommitted: majorities of the first and
    /// the last configuration need not intersect (breaks Election Safety, thesis §4.1).
    SecondChangeUncommitted,
    /// A membership stays in force although its entry was cut from the log (paper §6).
    MembershipNotRolledBack,
    /// A joint configuration decides by one majority of all voters of both halves together (paper §6).
    JointAsUnion,
    /// A candidate also asks, and counts, voters that the membership in force has removed (paper §6).
    RemovedVoteCounted,
    /// A new leader serves reads before an entry of its own term is committed (paper §8).
    ReadBeforeOwnCommit,
    /// A follower keeps entries that contradict the leader's (breaks Log Matching, paper §5.3).
    ConflictKept,
    /// A follower acknowledges whatever it holds, also what the leader never sent (paper §5.3).
    AckOfUnknown,
    /// A follower commits beyond the last entry that it knows to be the leader's (paper §5.3).
    CommitBeyondMatch,
    /// A write in flight still vouches for entries that a cut log has replaced.
    OlderWriteVouches,
    /// A leader takes a membership change before it has committed an entry of its own term (thesis §4.1, as amended).
    ChangeBeforeOwnCommit,
    /// A replica answers what was meant for the one that its node had before, and in its name.
    HeardForPredecessor,
    // --- leases
    /// A lease goes on after TimeoutNow has left (lease rule 3): the successor is elected while voters'
    /// promises run.
    LeaseOutlivesTransfer,
    /// A restarted voter doesn't know that it has promised anything (lease rule 4).
    PromiseForgotten,
    /// A voter votes and campaigns while its promise runs (lease rule 2).
    PromiseBroken,
    /// A lease is as long as the promises that it rests on (lease rule 1): a leader with a slow clock reads
    /// after a voter with a fast one is free.
    LeaseWithoutDrift,
    /// A promise that only the log stream of an older core count knows of is forgotten (lease rule 4).
    OldStreamPromiseForgotten,
    /// A lease begins before the leader's first own entry is applied (lease rule 7).
    LeaseBeforeNoop,
    /// However late a replica gets a turn, little time has passed for it (lease rule 5): the ticks that it has missed
    /// then end its promises at once.
    TimeInSteps,
    /// What readers may go by is extended although its term is over: whoever took a state under the older term passes
    /// by the lease of the newer one.
    GrantOutlivesTerm,
    // --- freshness
    /// A leader echoes stamps without proof that it leads (rule 1 of `freshness.rs`).
    StampOfDeposedLeader,
    /// A leader echoes stamps before its first own entry is committed (rule 2).
    StampBeforeOwnCommit,
    /// A heartbeat to a lagging follower echoes a stamp beside a lower commit index (rule 3).
    StampBesideLess,
    /// A stamp of an earlier incarnation counts (rule 4).
    StampOfFormerLife [hunted: false],
    /// A stamp counts before the index beside it is applied (rule 5).
    FreshBeforeApplied,
    // --- shards
    /// A write is answered when it is in the leader's log.
    AnswerBeforeCommit,
    /// A proposal counts as done when anything is applied at its index.
    AnswerByIndex,
    /// A write whose outcome isn't known is sent again.
    DoubleForward,
    /// Another request gets the number of one that is still under way elsewhere.
    RequestNumberReused,
    /// A shard takes commands for keys outside of its range.
    RangeNotChecked,
    /// Of a command's effects only the first one comes to be.
    FirstEffectOnly,
    /// The deletion of a range deletes nothing.
    RangeDeleteIgnored,
    /// A scan passes over the row whose key its shard's range begins with.
    BoundaryRowSkipped,
    /// Quiet followers trust a core that has started anew, and has forgotten what it led.
    LeaderRestartIgnored,
    /// A later page of a scan is read from the state of now, not from the one that its first page was read from.
    PageOfCurrentState,
    /// What was read for one condition of a command pushes out what was read for another: it waits for ever.
    FetchedPushedOut,
    /// What was read for a command's conditions answers later ones, too.
    FetchedOutlivesCommand,
    /// A snapshot lacks the last row.
    DumpLosesRow,
    /// A snapshot says that it is older than it is: what it holds is applied again.
    DumpMarkTooOld,
    /// The log is cut before the snapshot's name is durable.
    DumpNameNotSynced,
    /// A transferred snapshot counts before its record is durable.
    InstallBeforeRecord,
    /// Nobody checks a snapshot's checksums.
    DumpNotChecked,
    /// Snapshots that nothing names stay for ever.
    StrayDumpsKept,
    /// What a machine's files hold is applied again, if they are ahead of the snapshot that names them.
    FilesAheadReplayed,
    /// Files of the state that a transferred one replaces go before the record of that is durable.
    FormerFilesGone,
    /// Files of a replica that was removed go before its tombstone is durable.
    FilesGoneBeforeTombstone,
    // --- the write-ahead log
    /// Frames count as durable when they are issued.
    AckBeforeDurable,
    /// With several frames in flight, the highest that is done counts for all before it.
    OutOfOrderDurable,
    /// More frames are in flight than their headers say.
    FrameBeyondLimit,
    /// A failed write counts as done.
    FailedWriteIgnored,
    /// Every bad frame is taken for a torn tail.
    TornTailIgnored,
    /// What a start finds at its log's end counts as durable, though it may be in the device's cache alone.
    TailNotSettled,
    /// Nothing ties a frame to its segment: those of a recycled file's former life count.
    StaleFramesReplayed,
    /// Recovery takes the term of a hard state, and not its vote.
    HardStateIgnored,
    /// Segments are freed although shards need them.
    FreedTooEarly,
    /// A segment is used before its name is durable.
    SegmentNameNotSynced,
    /// Streams of an older core count go when the first core has settled.
    SettledEarly,
    /// Of two older streams with a shard, the first is taken, and not the one to which the shard has moved.
    HomeEpochIgnored,
    /// A replica that one stream knows to be destroyed comes back from an older one.
    TombstoneIgnored,
    /// An empty directory founds its shards at once, also beside shards that others have founded.
    FoundedBeside,
    // --- nodes
    /// A node that runs on an older copy of its directory is taken back.
    OlderCopyTaken,
    /// A move gives its learner the vote as soon as that is heard.
    LearnerVotesUnfed,
    /// A move is begun under any membership epoch.
    MoveWithoutEpoch,
    /// Later voters of the first shard found a meta shard, too.
    MetaBornTwice,
    /// A founder of the meta shard makes its replica anew after that was destroyed.
    MetaTombstoneIgnored,
    /// A data directory that asks to join once more gets another number.
    JoinedTwice,
    /// A replica names a snapshot from after a split before the new shard has committed anything.
    DumpBeforeSplitEnds,
    /// A follower gets a snapshot from after a split before the new shard has committed anything.
    DumpSkipsSplit,
    /// A split that is replayed brings back a replica that was destroyed.
    HalfIgnoresTombstone,
    /// A split that is replayed takes the place of a living replica.
    HalfReplacesReplica,
    /// A shard that splits keeps its range epoch.
    SplitKeepsEpoch,
    /// The range epoch of a read is compared when it comes in, and not when it is answered.
    EpochCheckedOnEntry,
    /// Followers are told a commit that their leader has not applied, and the lease goes on.
    CommitToldEarly,
    /// The log of a shard that was split off begins as that of a founded one.
    VersionsBeginAnew,
    /// A shard that was split off doesn't get the results of exactly-once writes.
    ResultsNotInherited,
    /// Snapshots lack the results of exactly-once writes.
    ResultsNotDumped,
    /// The horizon doesn't rise when a client session's results are dropped.
    HorizonStays,
    /// An exactly-once write with the wrong range epoch is noted as if it had a result.
    RefusalNoted,
    /// A write's second copy is refused, and that is taken for the outcome of both.
    DoubtForgotten,
    /// After a split, parent and child both take a memtable for flushed when one of them has written it. A test of the
    /// store plants this one.
    HalvesShareFlush [hunted: false],
}

impl Planted {
    /// The bugs that the simulator must find. Two are left to tests of their own: `HalvesShareFlush`, which is in
    /// the store, and [`Planted::StampOfFormerLife`], which needs a clock that restarts where the previous one
    /// ended.
    pub const ALL: [Self; 82] = *Self::HUNTED.first_chunk().expect("the list is released");
}

bugs! {
    /// Any planted bug. Only this project's tests use it, so it may change in every release.
    #[doc(hidden)]
    #[non_exhaustive]
    pub enum Bug:

    /// One of the released list.
    Released(Planted) [hunted: false],
    // --- splits and moves
    /// A repeated addition gets its version, but not its sum.
    SumNotRepeated,
    /// A replica that applies a second split forgets that the first one's child is unfinished.
    FirstChildForgotten,
    /// A missed voter is created on a node that has lost a data directory, where it may have voted.
    LostVoterCreated,
    /// A move's learner stays for ever if another change of members came in between.
    LearnerLeftBehind,
    // --- identity
    /// Whoever answers at an address is taken for the node that was meant.
    IdentityByAddress,
    /// Nobody checks the origin in a hello.
    OriginNotChecked,
    /// A node takes a newer registry of any cluster.
    ForeignRegistryTaken,
    // --- support: the tests `support.rs` of this crate and of the shard layer plant these, too
    /// A tied replica votes in the same epoch, so the leader that was replaced reads again when its support resumes.
    VoteKeepsEpoch,
    /// A tied replica becomes a candidate in the same epoch.
    StandKeepsEpoch,
    /// A pre-vote ends a tie, so the replica later votes while its leader counts on it.
    PreVoteUnties,
    /// A higher term ends a tie.
    TermUnties,
    /// A learner isn't tied, although its leader may have promoted it.
    LearnerUntied,
    /// An answer from before an epoch confirms a follower in it.
    OldAnswerCounts,
    /// A new epoch extends the support of the one before.
    SupportReused,
    /// A follower is confirmed with the support of the core that its shard has now, not of the one that answered.
    SupportByRoute [hunted: false],
    /// Support counts from when the answer came in.
    SupportFromReceipt,
    /// A restart begins no new epoch.
    EpochOfFormerBoot,
    /// Followers are released before readers have lost the lease.
    ReleaseBeforePublish [hunted: false],
    /// A late release ends the tie of a later term.
    ReleaseOfAnyTerm,
    /// A replica applies, and so snapshots, what its own log doesn't hold durably.
    FlushAheadOfLog,
    /// A release that is lost isn't repeated.
    ReleaseOnce,
    /// A removed replica isn't released.
    RemovedNotReleased,
    /// A late append ties a replica that was released.
    TieAfterRelease,
    /// A core asks for the support of a core that it doesn't hear.
    AsksWhenDeaf,
    /// A bound replica doesn't call its leader when it is asked for a pre-vote.
    NoCall,
    /// A link keeps its slow heartbeats when its cores begin to share a group.
    SharedLinkStaysSlow,
    /// No pass plans elections when a support lapses.
    NoLapsePass,
    /// No pass lists leaders when a peer returns or has a new epoch.
    NoSettlePass,
    // --- transactions
    /// A plain write is tested against locks only where it is proposed.
    LocksTestedOnEntry,
    /// A prepared part locks only what it writes.
    ReadsNotLocked,
    /// A `Prepare` whose outcome is unknown counts as a yes.
    DoubtTakenForYes,
    /// A coordinator aborts the parts although the `Commit` may have succeeded.
    AbortAfterDoubt,
    /// A `Commit` succeeds although `CheckStatus` has overtaken it.
    WatermarkIgnored,
    /// A commit record is forgotten although a part may be unresolved.
    RecordForgottenEarly,
    /// A batch in doubt is sent again without a probe.
    SentAgainWithoutProbe,
    /// A published view shows keys that are locked.
    ViewIgnoresLocks,
    /// A follower reads keys that are locked.
    FollowerIgnoresLocks,
    /// A write lock drops no optimistic lock.
    WriteLockKeepsReaders,
    /// Writes that come while a job reads a page drop no optimistic lock.
    WritesDuringPageMissed,
    /// A leader validates without confirming its term.
    ValidatedByOldLeader [hunted: false],
    /// A read doesn't validate the earlier locks in its own shard.
    OwnShardNotValidated,
    /// A range condition misses rows that were deleted.
    RangeNotCounted,
    /// A split child begins with an empty lock table.
    LocksNotInherited,
    /// A pause holds no writer back.
    WritesPassPause,
    /// A pause takes its view while a write lock lies in its ranges.
    PauseIgnoresLocks,
    /// The conditions of a commit with a ticket aren't judged.
    ClaimTrusted,
    /// A call draws a new ticket for each attempt.
    NewTicketEachAttempt,
    /// A request waits for claims with higher tickets, too.
    WaitsForYounger,
    /// Plain writes ignore claims.
    PutsPassClaims,
    /// The claims of a dead client stay.
    ClaimsNeverLapse,
    /// The age of an absent key or of a range ignores deletes.
    AgeIgnoresDeletes,
    /// The rows of a part count as old as its lock.
    AgeFromPrepare,
    /// The rows of an installed snapshot count as old as the state that they replace.
    AgeOutlastsSnapshot,
    /// An age is counted back from the request instead of the answer.
    AgeFromSend,
    /// A page counts as true until its answer has come.
    TrueUntilAnswer,
    /// Ages allow for no drift of clocks.
    NoDriftMargin,
    /// A round of validation counts for reads that were answered after it began.
    RoundCoversLateReads,
    /// A caller gets a snapshot whose pauses began before its call.
    JoinsRunningSnapshot,
    /// What a snapshot keeps in memory counts against no budget.
    ViewNotCharged [hunted: false],
    /// A leader vouches for reads without a look at the entries in flight.
    VouchIgnoresTail,
    /// A leader vouches for reads that any optimistic lock covers.
    VouchAnyLock,
    /// A leader sends a table that has rotted.
    RotSent [hunted: false],
    /// A follower takes a table for whole without its checksum.
    TableNotChecked [hunted: false],
    /// A follower pulls tables for which its disk has no room.
    RoomNotChecked [hunted: false],
    /// A received tree doesn't keep to its shard's range.
    ForeignRowsReceived [hunted: false],
    /// A start keeps the staged tables of replicas that are gone.
    StagedTablesKept [hunted: false],
    /// A frozen shard goes back to work once it has sent its state.
    FrozenShardThaws,
    /// A frozen shard is read under its new range epoch.
    FrozenShardRead,
    /// A shard freezes with prepared parts or commit records.
    FreezeIgnoresLocks,
    /// A merge keeps the rows that a split has left in the left shard's tables.
    OldRowsNotDeleted [hunted: false],
    /// A merged shard goes on with its own versions.
    VersionsNotRaised,
    /// A merge drops the right shard's sessions and watermarks.
    SessionsNotAbsorbed [hunted: false],
    /// A frozen shard is taken in once more, after a split has made its boundary again.
    AbsorbedTwice [hunted: false],
    /// A merged descriptor is shown when its entry is proposed.
    ShownBeforeApplied,
    /// Survivors go on taking connections of lost nodes.
    LostNodesNotBarred,
    /// A recovery goes on with the versions that its survivor has.
    VersionsReused,
    /// A node carries out a plan before all survivors have stored it.
    PlanNotAwaited,
    /// A lost node that comes back serves on, although it is told that it is out.
    LostNodeServesOn,
    /// A recovery takes the survivor with the longest log instead of the newest.
    LongestLogChosen,
    /// A late `CheckStatus` lowers the watermark that bars commits.
    WatermarkLowered,
    /// A survivor that lags behind a split keeps its whole range.
    ParentKeepsRange [hunted: false],
    /// What a transaction's step writes isn't recorded.
    ResolveNotRecorded,
    /// A buffer's floor stays when its oldest entries go.
    EvictionKeepsFloor,
    /// Followers record no plain writes.
    OnlyLeaderRecords,
    /// A watch's page gets the version of writes that are still in flight.
    PageVersionTakenLate,
    /// A parked poll stays when its shard's range changes.
    PollOutlivesSplit,
    /// A watch always loads the lowest keys that it lacks.
    PagesFromLowestKey [hunted: false],
    /// A watch is told all of a range delete.
    RangeDeleteNotClipped,
    /// A mark gets the time of the tick before its version came in.
    MarkStampedEarly,
    /// When buffers are full, the largest one loses its changes, however new they are.
    LargestBufferEvicted,
    /// A poll that arrives with an old version and finds no change is not told the current version.
    IdlePollNotTold,
    /// Marks fall due by a clock that isn't committed.
    DueBeforeTick [hunted: false],
    /// A sweep deletes rows that were written since it has read them.
    DeleteUnconditional,
    /// A mark goes although its sweep has failed.
    MarkDroppedEarly [hunted: false],
    /// A poll brings all pieces what the oldest one lacks.
    PiecesShareVersion,
    /// Absorbed keys get the floor of their new shard.
    MergeKeepsFloor,
    /// A sweep goes on to its shard's end.
    MarkKeptByShard,
    /// A recovery computes its versions only from the surviving replicas, and so misses the jumps of lost ranges.
    JumpFromSurvivorsOnly,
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
