//! Coverage points: named, rarely taken branches that a safety or liveness rule depends on. The core counts how often
//! each is reached, so that the simulator can report those that a run never covered.
//!
//! A rule is only tested if the situation that it handles actually occurs. `point!(Name)` marks such a situation, and
//! the list below describes each in a sentence. A long simulation fails if it never reaches a point, which means that
//! either the scenario generator isn't aggressive enough or the branch has become unreachable.
//!
//! Counts are thread-local, because a simulation runs on a single thread. [`take`] returns the counts since the
//! previous call.
//!
//! Invariant: nothing in the core reads the counts, so they never affect its behaviour. They are compiled into every
//! build, because counting takes about a nanosecond in rarely executed code, and a Cargo feature would cause the core
//! to be built twice (the server must not depend on which other crates are built).
//!
//! *Not covered*: events that aren't branches in the core, such as disk and network faults, and branches that only a
//! malicious peer or a corrupt disk can trigger. Each of those has a dedicated test.

use std::cell::Cell;

/// Records that the named coverage [`Point`] was reached. `point!(Name if condition)` only records it if the condition
/// holds.
macro_rules! point {
    ($name:ident) => {
        $crate::points::reached($crate::points::Point::$name)
    };
    ($name:ident if $condition:expr) => {
        if $condition {
            $crate::points::reached($crate::points::Point::$name);
        }
    };
}

macro_rules! points {
    ($($name:ident: $sentence:literal,)*) => {
        /// A coverage point: a rarely taken branch in the core that simulations are expected to reach.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Point {
            $(#[doc = $sentence] $name,)*
        }

        impl Point {
            /// All coverage points, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the coverage point's variant name, for example `"TornBlockCut"`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }

            /// Returns a one-sentence description of the situation that the coverage point marks.
            #[must_use]
            pub fn sentence(self) -> &'static str {
                match self {
                    $(Self::$name => $sentence,)*
                }
            }
        }
    };
}

points! {
    PrepareMetALock: "a cross-shard transaction's `Prepare` found a key already locked, or the lock table full",
    PreparedTwice: "a retried `Prepare` found a key that its own transaction had already locked",
    ReadLockShared: "a `Prepare` took a read lock on a key that another transaction had locked for reading",
    SplitMovedSharedLock: "a split moved a key that several transactions had locked for reading",
    SharedLockLoaded: "a replica loaded a checkpoint in which several transactions had locked one key",
    RangeLocked: "a `Prepare` locked a key range",
    RangeChanged: "a leader found that a locked range didn't meet its requirement",
    SplitMovedRangeLock: "a split moved a range that a transaction had locked",
    RangeLockLoaded: "a replica loaded a checkpoint in which a transaction had locked a range",
    CounterGroupJoined: "a `Prepare` joined the counter group of another transaction",
    DecideJoinedAGroup: "a `Decide` added an increment in the primary shard to a counter group",
    CounterGroupLoaded: "a replica loaded a checkpoint that had a counter group",
    SplitMovedCounterGroup: "a split moved a counter that had a group",
    CutHadAPartialSum: "a snapshot or backup added up several members of a counter group",
    PrepareMetAWaiter: "a leader refused a `Prepare` because an earlier request was waiting for one of its keys",
    StepWaitedInLine: "a `Prepare` or a request for a turn had to wait in a lock queue",
    WaiterMetAStalledLock: "a leader refused to let a step wait for a lock that had been held for too long",
    DecideMetALock: "a cross-shard transaction aborted because a key in its primary shard was locked or had moved",
    StepMetASplit: "a two-phase commit step reached a shard that no longer owned one of its keys",
    ReadWaitedForALock: "a read waited for a transaction's lock",
    WriteWaitedForALock: "a write waited for a transaction's lock",
    GetWaitedForAFetch: "a get waited for a record to be fetched from disk",
    RangeWaitedForAFetch: "a scan or a watch waited for records to be fetched from disk",
    EntryWaitedForAFetch: "applying a committed entry had to wait for a record to be fetched from disk",
    EntryFetchedAhead: "a record was prefetched for a later log entry while an earlier entry waited for the disk",
    ExpiryWaitedForAFetch: "the search for expired keys waited for records to be fetched from disk",
    FetchTookTooLong: "a bounded-staleness read exceeded its staleness bound during a disk fetch",
    LookupWaitedForTheDisk: "a lookup missed the cache so often that the event loop blocked on the disk read",
    LookupFetchedOnceMore: "a lookup was fetched again because the event loop turn had no blocking reads left",
    LockRecovered: "a leader asked a transaction's primary shard to resolve a lock held for a second",
    LockRecoveredAsCommitted: "lock recovery learned from the primary shard that the lock's transaction had committed",
    ListRecovered: "a primary shard's leader finished a committed lock left on its commit list for a second",
    ListOutlivedItsOutcome: "a lock was still on a commit list after the session dropped the transaction's outcome",
    ReplicaKnownFromTheMap: "a replica missing from the local Raft configuration was found in the shard map",
    LeaderTransferToLeaveGroup: "a leader that had to leave its Raft group started a leadership transfer first",
    LevelRaised: "the meta shard's leader started to raise the cluster's feature level",
    ReplicaRequestedTooEarly: "a node was asked to create a replica that was not in its shard map yet",
    ReplicaCreated: "a replica was created at the request of its Raft group's leader",
    ReplicaRemoved: "a node dropped a replica that had been removed from its Raft group",
    ReplicaDestroyed: "the files of a removed replica were deleted",
    ScanMetASplit: "a scan page covered less of the hash ring than requested because the shard had split",
    ScanWaitedForOrder: "a scan was deferred to a later event loop turn, for memtable sorting or for scan budget",
    GapSkipped: "a scan skipped a key range in which an earlier scan had found only tombstones",
    GapCut: "a key was written into a tombstone-only range that scans skip",
    PageCut: "a scan page reached its size or cost limit before the end of the requested range",
    WatchMetASplit: "a watch response covered less of the hash ring than requested because the shard had split",
    WatchLeftAShard: "a watch on a newly split shard received the last pre-split changes from the parent shard",
    WatchLostHistory: "no replica still had the changes after a watch's position, so the watch relisted its keys",
    WatchCaughtUp: "a watch whose position had left the history received the changed keys from a shard's records",
    WatchResumedUnchanged: "a watch whose position had left the history resumed, because none of its keys had changed",
    CatchUpFellBehind: "a watch fell out of the history during a catch-up, and needed another pass",
    SectionSkipped: "a catch-up skipped a file section that had no newer change",
    DeletesForgotten: "a shard raised its deletion horizon",
    ForgottenRowDropped: "a compaction dropped a deletion row at or below the horizon",
    WatchReplicaIsolated: "a replica failed a waiting watch because it could not confirm that its state was recent",
    ExpiryContinued: "a full batch of key expirations was followed by another without waiting for a tick",
    KeyExpired: "a key was deleted because its TTL expired",
    ExpiryOvertaken: "an expiration was skipped because the key's deadline had been changed or removed",
    TimeRecorded: "a leader wrote the shard's clock to the Raft log before a leadership transfer",
    ShardSplit: "a shard was split",
    SplitBySize: "the planner decided to split a shard because it was too large",
    SplitByNodes: "the planner decided to split a shard because the cluster had too few shards for its nodes",
    SplitAborted: "a replica placement plan aborted a shard split that was not prepared yet",
    RepairHurried: "a lost replica was rebuilt faster than the rate limit for ordinary replica moves",
    PieceWaitedForTheRate: "a snapshot chunk for a new replica was delayed by the rate limit for replica moves",
    SplitChildWasPrepared: "a shard split reused a base file that the node had copied for the child in advance",
    SplitChildMade: "a shard split created a child replica from the local replica of the parent shard",
    SplitChildServedAtOnce: "a replica created by a shard split started serving without rereading its state",
    SplitChildNotMade: "a shard split's child replica could not be created, or was no longer needed",
    ReplicaMissing: "a node that missed a shard split created an empty replica of the child shard",
    SplitChildDropped: "after a split, a single log entry dropped all of the child's records from the parent shard",
    LeftoversDiscarded: "after a split, the parent shard discarded leftover records that belong to the child",
    NodeDeclaredDead: "a node was declared dead after being unresponsive for a long time",
    NodeDeclaredBack: "a node declared dead was responsive for long enough to be assigned replicas again",
    MapReceivedAsDelta: "a node updated its shard map by applying a delta from a peer",
    MapConfirmedByTwo: "a shard map was accepted because two nodes without a meta shard replica sent the same map",
    // Reads.
    ReadWaitedForAsync: "a read waited for an acknowledged async write beyond the confirmed commit index",
    ReadHeldUntilCommit: "a new leader delayed a read until it had committed an entry in its own term",
    ReadWaitedForARound: "a read waited because the maximum number of ReadIndex rounds was in flight",
    ReadRetried: "a role or term change cancelled a ReadIndex round, and its reads were retried",
    ConfirmedReadRetried: "a confirmed read was retried because role or term changed before its index was applied",
    StaleRoundConfirmed: "a ReadIndex response arrived after the leader was deposed or its node restarted",
    ReadByLease: "a leader served a read under its lease, without a ReadIndex round",
    LeaseRenewed: "a leader started a ReadIndex round only to renew its lease",
    LeaseGivenUp: "a leader did not use its lease because it had started a leadership transfer in this term",
    ElectionHeldByAPromise: "a replica ignored an election because a leader might still hold a read lease",
    RoundRetried: "a ReadIndex round timed out and was resent",
    ReadConfirmationTooSlow: "a bounded-staleness read was served as linearizable after a slow ReadIndex round",
    ProbeTookTooLong: "a follower served a bounded-staleness read as linearizable after a slow ReadIndex request",
    ReadMovedToTheLeader: "a replica became leader while it had bounded-staleness reads pending",
    ReadMovedToAFollower: "a deposed leader kept its pending bounded-staleness reads, to serve them as a follower",
    ProbeRetried: "a follower's ReadIndex request to its leader timed out and was retried",
    ProbeRefused: "a replica that was not the leader rejected a follower's ReadIndex request",
    ProbeAnsweredLate: "a follower received the response to a ReadIndex request that it had already abandoned",
    ProbeNotConfirmed: "a follower's ReadIndex request failed because the presumed leader could confirm no index",
    ProbeWaitedForApply: "a follower received a read index from its leader and had to wait until it was applied",
    ClockWentBack: "a node's clock jumped backwards between two event loop turns",

    // Writes.
    AsyncWaitedForItsTerm: "an async write fell back to sync because the leader had applied no entry in its term",
    AsyncWaitedForCommands: "an async write fell back to sync because too many commands were uncommitted",
    AsyncWaitedForBytes: "an async write fell back to sync because too many bytes were uncommitted",
    AsyncWaitedForAge: "an async write fell back to sync because an earlier write was uncommitted for too long",
    AsyncWaitedForItsSession: "an async write fell back to sync: its session was unknown or its sequence number used",
    AsyncWaitedForEviction: "an async write fell back to sync because a session might be evicted before it applied",
    AsyncWaitedForAFullSession: "an async write fell back to sync because its session might be at its write limit",
    AsyncWaitedForTwo: "an async write fell back to sync: a pending write used or retired its sequence number",
    ProposedTooMuch: "a proposal was rejected because the shard had too much uncommitted data",
    CommandsCut: "the commands from one event loop turn were split across several Raft entries",
    WriteWaitedForLeaderTransfer: "a write waited for a leadership transfer to finish",
    WritesUnknown: "a leader was deposed with uncommitted writes, and reported their outcome as unknown",
    WriteExpiredInItsQueue: "a write timed out before it was proposed",
    WriteExpiredUndecided: "a write timed out while its Raft entry was still uncommitted",
    TokenLost: "a client asked whether an async write was durable, and the write had been lost",
    TokenWaited: "a client asked whether an async write was durable before the write was committed",

    // Sessions.
    SessionReplayed: "a retried write was answered with the outcome cached in its session",
    SessionReplayedConflict: "a retried write was answered with the failed condition cached in its session",
    SessionUnknown: "a write referred to an unknown session",
    SessionFinished: "a write's sequence number was below the lowest that its session still tracks",
    SessionFull: "a write was rejected because its session had the maximum number of outstanding writes",
    SessionShrunk: "the previous values cached in a session were dropped to stay within the sessions' byte limit",
    SessionEvicted: "the least recently used session was evicted to stay within a limit",
    OutcomeCut: "a write's outcome was cached without the key's previous value, which was too large",

    // Admission.
    TooManyWaited: "a request was rejected because too many requests were queued for its shard",
    CameTooLate: "a request arrived after its deadline",
    RequestWaitedTooLong: "a request was rejected because it waited too long in the event loop's queue",
    TurnCut: "more inputs were queued than one event loop turn can process",
    ApplyCut: "more entries were committed than one event loop turn can apply",
    RefusedForDisk: "a write was rejected because the disk was nearly full",
    WriteDelayed: "a write was throttled because checkpoints had fallen behind",
    RefusedForTables: "a write was rejected because the node's memtables were full",
    RefusedForLogFiles: "a write was rejected because the node's WAL exceeded its size limit",
    RefusedForLog: "a write was rejected because the shard's in-memory Raft log was at its size limit",
    RefusedUnconfirmed: "a write was rejected because too much committed data was not in a confirmed checkpoint",
    RefusedInDispute: "a request was rejected because the replicas' states differed and no state had a quorum",
    RefusedForLeaving: "a write was rejected because the node was transferring its leaderships away",
    RefusedUnverified: "a request was rejected because the leader's state was not verified yet",
    RefusedForArc: "a request was rejected because its key belongs to another shard",

    // The client's request router.
    OperationHeldBack: "a client throttled an operation instead of sending it to an overloaded node",
    NodeRetried: "a client retried a node that had failed earlier",
    SessionRenewed: "a client replaced an expired session and resent its write",
    UncertainWriteResent: "a client resent a write with an unknown outcome, in the same session",
    UncertainWriteGivenUp: "a client gave up on a write with an unknown outcome because the write had no session",

    // The in-memory Raft log and the WAL.
    SuffixTruncated: "entries that conflicted with the leader's log were overwritten in the in-memory Raft log",
    ReadyWaitedForEarlier: "a Raft `Ready` that needed no fsync waited for an earlier `Ready` that did",
    RecordsCut: "WAL records that were submitted together were split across several blocks",
    LogWrittenToShrink: "an empty batch was written so that the WAL could shrink when over its limit or out of space",
    SpareSegmentRemoved: "a spare WAL segment was deleted because the disk was full",
    NodeHeldTooMuchLog: "a node's in-memory Raft logs exceeded their limit, and the largest were truncated",
    TermFromEntries: "a replica recovered its term from its log entries because the newer hard state was lost",
    OverwroteAcrossSegments: "a Raft entry overwrote entries stored in an earlier WAL segment",
    CorruptStampTolerated: "WAL recovery accepted a block with corrupt sector stamps but valid checksums",
    TornBlockCut: "recovery truncated a torn block at the end of the WAL",
    EntriesCopied: "live Raft entries were copied out of the oldest WAL segment in order to free it",
    EntryCopyRecovered: "WAL recovery used the copy of a Raft entry whose original segment was recycled",
    SegmentOpenedAtStart: "a node crashed between closing a WAL segment and writing the next segment's first block",
    SegmentHalfMade: "WAL recovery found a partially created segment",
    SegmentRemoved: "an obsolete WAL segment was deleted instead of recycled because there were enough spares",
    CorruptLogRefused: "a node refused to start because its WAL was corrupt",

    // Leadership.
    LeaderWaitedForItsTerm: "a replica that had elected itself held back its messages until its term was on disk",
    LeaderLostQuorum: "a leader stepped down because it lost contact with a quorum",
    PreVoteRefused: "a replica's pre-vote request was rejected",
    VoteRefused: "a candidate's vote request was rejected",
    LeaderUnverified: "a replica was elected leader before its state was verified",
    PreferredLeaderCampaigned: "a leaderless shard's preferred leader campaigned as soon as its state was verified",
    EarlyCampaignSpared: "a preferred leader skipped an early campaign because an election was already in progress",
    FirstCampaignRepeated: "a preferred leader retried its early campaign because the shard still had no leader",
    PreferredLeaderIneligibleAgain: "a preferred leader became ineligible before leadership was transferred to it",
    LeaderLost: "a follower campaigned immediately because its node lost the connection to the leader",
    LateMessageOfALostLeader: "an append or a heartbeat arrived after the connection to its sender was lost",
    LowerRankIgnored: "a follower that had lost its leader ignored a pre-vote request from a lower-ranked replica",
    YieldedToAHigherRank: "a follower that had lost its leader yielded the election to a higher-ranked replica",
    LeaderTransferLeaving: "a leadership transfer started because the node was shutting down or its WAL was stalled",
    LeaderTransferSlowNode: "a leader on a slow node started a leadership transfer",
    LeaderTransferDiskFull: "a leader with a full disk started a leadership transfer",
    LeaderTransferRepeated: "an ineligible leader regained leadership and started another leadership transfer",
    LeaderTransferLogFull: "a leader whose WAL exceeded its size limit started a leadership transfer",
    LeaderTransferUnverified: "a leader without a verified state started a leadership transfer",
    LeaderTransferWithoutTarget: "a leader needed to transfer leadership, but no other replica was eligible",
    LeaderTransferToPreferredLeader: "a leader started a leadership transfer to the shard's preferred leader",
    LeaderTransferToSubstitute: "leadership was offered to a better node because the preferred leader was ineligible",
    LeaderTransferTargetsExhausted: "a leader that was shutting down gave up after offering leadership to all voters",
    LeaderTransferRefused: "a replica ignored `TimeoutNow` because its node was stopping or declining leadership",
    LeaderTransferDrainTimedOut: "a leadership transfer timed out waiting for entries to be applied, and went ahead",
    StalledLeaderSteppedDown: "a leader stepped down because it committed nothing although its followers responded",
    LeaderTransferDone: "a leadership transfer completed, and the old leader stepped down",
    LeaderTransferAborted: "a leadership transfer was aborted, and the old leader stayed in place",

    // Quiescent replicas.
    QuiescentReplicaWoken: "a quiescent (idle) replica was woken up",
    WokenUnsent: "a quiescent replica was woken up while it had an unsent heartbeat or heartbeat response",

    // Resource limits.
    AppendWithoutEntries: "a follower dropped the entries from an append message because its log was full",
    TablesFull: "a replica stopped applying entries until a checkpoint freed a memtable",

    // Checkpoints, and the log truncation and compaction that follow them.
    CheckpointWaited: "a checkpoint became due while the previous checkpoint was still being written",
    CheckpointHadNoSpace: "a checkpoint was deferred because the disk was full",
    CheckpointFailed: "a checkpoint could not be written because of a problem with the key index",
    CheckpointOfALostState: "a checkpoint became durable after the replica's state had been discarded or replaced",
    LogKeptForASnapshot: "Raft log entries were retained for a replica that was receiving a snapshot",
    LogKeptLongEnough: "Raft log retention ended for a replica that took too long to receive its snapshot",
    LogPinned: "a shard truncated its Raft log all the way to its checkpoint, to free the oldest WAL segment",
    LogRelieved: "a node with too much Raft log discarded entries that a snapshot's receiver still needed",
    CheckpointDuringLoad: "a checkpoint made progress while another replica was being loaded",
    StateDistrusted: "a serving replica's state could no longer be trusted, and was reloaded",
    LoadOvertaken: "a checkpoint load finished after a newer load had started, and its result was ignored",
    StateLost: "a replica had no usable checkpoint, and waited for a checkpoint from a peer",
    OlderCheckpointTried: "a replica fell back to an older checkpoint because a newer one was corrupt",
    BeganFromTheLogAlone: "a replica with no usable checkpoint rebuilt its state from its complete Raft log",
    LoadedFromIndexes: "a replica loaded its state from stored key indexes, without reading its checkpoint files",
    FileReindexed: "a stored key index was missing or too large, and was rebuilt from its checkpoint file alone",
    VerificationFoundCorruption: "the checkpoint verification after startup found a corrupt file",
    TreeFailed: "the key index failed or turned out to be wrong while a replica's state was being loaded",
    TreeRebuilt: "a replica read all of its checkpoint files at startup because stored key indexes were missing",
    StoredIndexWrong: "a key index stored on disk was corrupt",
    ScrubPassed: "the background scrub finished checking a replica's checkpoint files and key index",
    ScrubFoundCorruption: "the background scrub found a corrupt file or record",
    BlockCompressed: "records were written to a checkpoint file as a compressed block",
    CompressedBlocksShareASection: "a key index put several compressed blocks into one section to save memory",
    ChainOfTwoFormats: "a delta file in checkpoint format 2 was written on top of files in format 1",
    OldRecordCached: "a checkpoint found the hash of an overwritten record in its cache",
    FileTreeCompacted: "a compacted file replaced its input files in a replica's key index",
    TombstoneCached: "a lookup found a tombstone in the row cache",
    SectionCorrupt: "a read found that a checkpoint file had changed on disk since it was written",
    DeltasCompacted: "many unconfirmed delta files were compacted into one",
    SimilarDeltasCompacted: "confirmed delta files were compacted into one, without rewriting the base file",
    UnneededTombstoneDropped: "a compaction of deltas dropped a tombstone because no older file had the key",
    ShadowingTombstoneKept: "a compaction of deltas looked up a deleted key, found it and kept its tombstone",
    CompactionPreempted: "a compaction was aborted because one of its input files was confirmed or pinned",
    MajorCompactionDone: "a major compaction merged a base file and its deltas into a new base file",
    CompactionForAFullDisk: "a major compaction was scheduled early because the disk was full",
    CompactionHadNoSpace: "a compaction was aborted because the disk was full",
    CompactionFoundCorruption: "a compaction found a corrupt file",
    CompactionAbandoned: "a compaction was aborted because its replica was being reloaded",

    // Checkpoint marks.
    MarkSkipped: "a replica skipped a group-wide checkpoint because it was too busy",
    MarkOverdue: "a replica at its limits took a checkpoint without waiting any longer for a group-wide checkpoint",
    StateDivergedFromQuorum: "a replica discarded its state because a quorum had a different state",
    StatesDisputed: "a shard stopped serving because its replicas' states differed and no state had a quorum",
    DisputeSettled: "a disagreement between replicas about their shard's state was resolved",

    // Transferring and installing checkpoints.
    SnapshotNotYet: "a follower needed a snapshot, but the leader had no recent enough checkpoint",
    OfferRefused: "a replica rejected a peer's offer to send a checkpoint",
    OfferOfWhatIsHere: "a snapshot was offered to a replica whose Raft log already covered it",
    OfferWhileStaging: "a checkpoint was offered while another was being set up for staging, or being verified",
    OfferWhileInstalling: "a checkpoint was offered while another was being installed or loaded",
    StreamContinued: "a new snapshot stream of the same files took over a transfer at its current position",
    StreamResumed: "a checkpoint was offered that an earlier snapshot stream had partially transferred",
    StagingLeftTooLong: "the files of an interrupted snapshot transfer were deleted because no stream resumed it",
    StagedFileTakenOver: "a file from an interrupted snapshot transfer was reused for a different checkpoint",
    StreamReplaced: "an offer of different checkpoint files replaced a snapshot stream in progress",
    StreamRefused: "a snapshot stream was not started because of other streams in progress",
    StreamForgotten: "a snapshot stream was closed in favour of a newer stream to the same replica",
    StreamOfTheDeposed: "a snapshot stream was closed because its sender was no longer the leader",
    StreamReceiverIdle: "a snapshot stream was closed because its receiver stopped requesting chunks",
    FileWasHere: "a checkpoint's receiver already had one of the files, and reused its local copy",
    LocalFileCorrupt: "a checkpoint's receiver fetched a file because its local copy was corrupt",
    StagingFailed: "checkpoint files from a peer could not be staged, or did not match the offer",
    FileKeptForAnOffer: "a compaction's input files were kept because they were being sent to a peer",
    OfferedFileCorrupt: "a checkpoint's sender found that one of the offered files was corrupt",
    PieceUnreadable: "a snapshot's sender could not read a chunk of a file",
    PieceElsewhere: "a snapshot chunk was dropped because it did not start where the staged file ended",
    PieceAskedTwice: "a snapshot chunk was requested while the sender was still reading another",
    PieceOutOfTurn: "a snapshot chunk was ignored because it was a duplicate or was not expected",
    PieceCameAhead: "a snapshot chunk arrived before the previous chunk was written",
    VerificationWaitedForTheRate: "verifying a new replica's files was delayed by the rate limit for replica moves",
    OnlyNewDeltasVerified: "a follow-up snapshot was verified without rereading the previous snapshot's files",
    PieceRetried: "a snapshot chunk did not arrive in time, and was requested again",
    StreamStalled: "a receiver abandoned a snapshot stream because no data arrived",
    StreamTooLong: "a receiver abandoned a snapshot stream because it took too long",
    SnapshotOvertaken: "a staged snapshot was discarded because the Raft log had caught up in the meantime",
    InstallOverConflict: "a snapshot was installed over a Raft log with a conflicting entry at the snapshot's index",
    InstallOverUndecided: "a snapshot was installed over uncommitted Raft entries",
    InstallFinishedByLoad: "loading a replica completed a snapshot install by switching to the staged files",
    StagingUnverified: "a replica found unverified staged files for a snapshot install at startup, and ignored them",
    StateTaken: "a replica without a readable checkpoint adopted a peer's checkpoint and kept its own Raft log",
    StateTooOldToGive: "a replica that had lost its checkpoint needed a newer checkpoint than its peer had",
    StateTooNewToGive: "a leader truncated its log to force a snapshot for a lagging replica without a checkpoint",
    TimeoutWhileInstalling: "an election timeout elapsed while a snapshot was being installed",
    TimeoutNowWhileInstalling: "a replica received `TimeoutNow` while it was installing a snapshot",

    // Snapshot cuts and pins.
    CutShared: "several read snapshots shared one cut (a consistent position across shards)",
    CutWaitedForARest: "a node rejected a cross-shard snapshot cut because it had paused its writes too recently",
    CutRelayed: "a message for a cross-shard snapshot cut was relayed through a third node",
    CutMetAGrownLog: "a cross-shard snapshot cut failed because a Raft log grew after writes were paused",
    CutMetASplit: "a cross-shard snapshot cut failed because a split left part of the hash ring uncovered",
    CutLostALeader: "a cross-shard snapshot cut failed because a leader was deposed after pausing writes",
    DistantNodeHeldFirst: "a cross-shard snapshot cut paused writes on distant nodes before nearby nodes",
    HoldLapsed: "a node resumed writes before a cross-shard snapshot cut released its write pause",
    HoldYieldedToWrites: "a leader ended a snapshot cut's write pause early because many writes were queued",
    PinnedWithoutACut: "a leader opened a read snapshot within one hash tag, without involving other shards",
    LockedTagNeededACut: "a read snapshot within one hash tag needed a cross-shard cut because a key was locked",
    SealedRecordReplaced: "a write replaced a memtable record that was sealed for a read snapshot",
    PinSettledALock: "a read snapshot applied the pending write of a lock whose transaction had committed",
    PinWaitedForAFetch: "a read from a pinned snapshot waited for records to be fetched from disk",
    PinLostItsReplica: "a pinned snapshot was dropped because its replica's state was lost or closed",
    PinNarrowed: "a pinned snapshot replaced its memtables with a copy of only the records in its key ranges",
    CheckpointForAPin: "a leader requested a checkpoint because its memtable was too large to pin for a snapshot",
    PinGaveUpMemory: "a pinned snapshot was evicted to free memory for the memtables",
    PinGaveUpDisk: "a pinned snapshot was evicted to free disk space",

    // Cluster bootstrap.
    BoundAnew: "during bootstrap, a node generated a new incarnation id because the coordinator's had changed",
    BootstrapSettingsDiffered: "during bootstrap, a node stopped because a node with a lower id had other settings",
    RecordNotAdopted: "a bootstrap record was ignored because its incarnation, sender or settings did not match",
    WipedMemberRefused: "a cluster member was rejected because its disk had been wiped",
    OlderCopyRefused: "a cluster member was rejected because its disk had been restored from an older copy",
    SecondStartRefused: "a restarted cluster member was rejected because its previous process still responded",
}

impl Point {
    /// The number of coverage points.
    pub const COUNT: usize = Self::ALL.len();
}

thread_local! {
    static COUNTS: [Cell<u64>; Point::COUNT] = const { [const { Cell::new(0) }; Point::COUNT] };
}

/// The number of times that each coverage point was reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counts([u64; Point::COUNT]);

impl Default for Counts {
    fn default() -> Self {
        Self([0; Point::COUNT])
    }
}

impl Counts {
    /// Returns the number of times that `point` was reached.
    #[must_use]
    pub fn of(&self, point: Point) -> u64 {
        self.0[point as usize]
    }

    /// Adds the counts in `other` to these counts.
    pub fn add(&mut self, other: &Self) {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own += other;
        }
    }
}

/// Increments the current thread's count for a coverage point.
pub(crate) fn reached(point: Point) {
    COUNTS.with(|counts| {
        let count = &counts[point as usize];
        count.set(count.get() + 1);
    });
}

/// Returns the current thread's coverage counts since the previous call, and resets them to zero.
#[must_use = "these counts are not told again"]
pub fn take() -> Counts {
    COUNTS.with(|counts| Counts(std::array::from_fn(|at| counts[at].take())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_resets_the_counts() {
        let _before = take();
        point!(TornBlockCut);
        point!(TornBlockCut if 1 > 0);
        point!(TreeFailed if 1 > 2);
        let mut counts = take();
        assert_eq!((counts.of(Point::TornBlockCut), counts.of(Point::TreeFailed)), (2, 0));
        point!(TreeFailed);
        counts.add(&take());
        assert_eq!((counts.of(Point::TornBlockCut), counts.of(Point::TreeFailed)), (2, 1));
        assert_eq!(take(), Counts::default());
    }

    #[test]
    fn names_and_descriptions_are_unique() {
        let mut texts: Vec<_> = Point::ALL.iter().flat_map(|point| [point.name(), point.sentence()]).collect();
        texts.sort_unstable();
        texts.dedup();
        assert_eq!(texts.len(), 2 * Point::COUNT);
    }
}
