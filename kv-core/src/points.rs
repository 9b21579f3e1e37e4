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
    PrepareMetALock: "a transaction over shards found a key of another shard locked",
    PreparedTwice: "a transaction over shards found a key locked by itself",
    DecideMetALock: "a transaction over shards found a key of its primary shard locked or gone",
    StepMetASplit: "a step of a transaction came to a shard that had given one of its keys away",
    ReadWaitedForALock: "a read waited for the lock of a transaction",
    WriteWaitedForALock: "a write waited for the lock of a transaction",
    GetWaitedForAFetch: "a get waited for a record that was not in memory",
    RangeWaitedForAFetch: "a scan or a watch waited for records that were not in memory",
    EntryWaitedForAFetch: "a committed entry waited for a record that was not in memory",
    EntryFetchedAhead: "a record was fetched for an entry behind one that waited",
    ExpiryWaitedForAFetch: "the search for due keys waited for records that were not in memory",
    FetchTookTooLong: "a read of bounded age needed a new proof after its fetch",
    LookupWaitedForTheDisk: "a lookup had missed so often that its turn waited for the disk",
    LookupFetchedOnceMore: "such a lookup was fetched again, since its turn had waited often enough",
    LockRecovered: "a leader asked the primary shard about a lock that had stood for a second",
    LockRecoveredAsCommitted: "the primary shard said that such a lock was committed",
    ListRecovered: "the leader of a primary shard finished a lock that had stood on its list for a second",
    ListOutlivedItsOutcome: "a lock was on its primary shard's list when the session had forgotten the transaction",
    ReplicaKnownFromTheMap: "a replica that was not in the group's configuration here was known from the map",
    LeaderTransferToLeaveGroup: "a leader that had to leave its group handed the leadership over first",
    LevelRaised: "the leader of the meta shard began to raise the cluster's level",
    ReplicaRequestedTooEarly: "a replica was requested that the map here did not know yet",
    ReplicaCreated: "a replica was created at the request of its group's leader",
    ReplicaRemoved: "a replica that its group had removed left its node",
    ReplicaDestroyed: "the files of a removed replica were deleted",
    ScanMetASplit: "a shard's page covered less of the ring than the scan had asked for",
    ScanWaitedForOrder: "a scan waited for another turn, in which the memtables are ordered further or it gets its share",
    GapSkipped: "a scan began behind a range in which an earlier one had found only tombstones",
    GapCut: "a key was stored in a range that scans skip",
    PageCut: "a page ended before the end of its range",
    WatchMetASplit: "a shard's changes covered less of the ring than the watch had asked for",
    WatchLeftAShard: "a watch got the last changes of an arc from the shard that it was split off from",
    WatchLostHistory: "no replica had the changes behind the place of a watch",
    WatchReplicaIsolated: "a replica ended a watch's wait, since it could not prove that its state is recent",
    ExpiryContinued: "the next expiry followed a full one without waiting for a tick",
    KeyExpired: "a key was deleted at its deadline",
    ExpiryOvertaken: "an expiry found its key with another deadline, or with none",
    TimeRecorded: "a leader noted the shard's time in the log before a hand-over",
    ShardSplit: "a shard was split",
    SplitBySize: "the cluster planned to split a shard that was too large",
    SplitByNodes: "the cluster planned to split a shard because it had too few for its nodes",
    SplitAborted: "a plan for replicas ended a split that was not prepared yet",
    RepairHurried: "the replacement of a lost replica went faster than other moves",
    PieceWaitedForTheRate: "a piece of a file for a new replica waited for the rate of moves",
    SplitChildWasPrepared: "a node had copied most of a shard before it was split off",
    SplitChildMade: "a replica of a shard that was split off was made from one of the other shard",
    SplitChildServedAtOnce: "such a replica served without reading its state again",
    SplitChildNotMade: "such a replica could not be made, or was not needed any more",
    ReplicaMissing: "a node made an empty replica of a shard that was split off while it was away",
    SplitChildDropped: "one entry dropped all records of a shard that was split off",
    LeftoversDiscarded: "records that were left of a shard that was split off were discarded",
    NodeDeclaredDead: "a node was declared dead after a long silence",
    NodeDeclaredBack: "a dead node had answered for long enough to get replicas again",
    MapReceivedAsDelta: "a node made a map from its own and the changes that a peer told",
    MapConfirmedByTwo: "a map was taken because two nodes without the meta shard told the same",
    // Reads.
    ReadWaitedForAsync: "a read waited for an async write that its leader had acknowledged above the index proven",
    ReadHeldUntilCommit: "a new leader held a read until it had committed an entry of its own term",
    ReadWaitedForARound: "a read waited because as many rounds as may be were under way",
    ReadRetried: "a change of role or term swept a round away, and its reads were asked again",
    ConfirmedReadRetried: "a read was proven and its index not yet applied when role or term changed: it was asked again",
    StaleRoundConfirmed: "a round was answered to a replica that had been deposed since, or in an earlier start",
    ReadByLease: "a leader answered a read on its lease",
    LeaseRenewed: "a leader began a round only to renew its lease",
    LeaseGivenUp: "a leader did not use its lease, because it had begun a hand-over in its term",
    ElectionHeldByAPromise: "a replica took no part in an election, because a leader may have had a lease",
    RoundRetried: "a round was not answered in time, and its replica asked again",
    ReadConfirmationTooSlow: "a round took too long for a read of bounded age, which was answered as linearizable",
    ProbeTookTooLong: "a follower's probe took too long for a read of bounded age, which was answered as linearizable",
    ReadMovedToTheLeader: "a replica became leader while reads of bounded age waited at it",
    ReadMovedToAFollower: "a leader was deposed while reads of bounded age waited at it, and they went on",
    ProbeRetried: "a follower's probe was not answered in time and was asked again",
    ProbeRefused: "a replica that does not lead was asked by a probe",
    ProbeAnsweredLate: "the answer to a probe came after the probe had been given up",
    ProbeNotConfirmed: "the node that a follower took for the leader could prove no index",
    ProbeWaitedForApply: "a follower had to apply more before its probe's index proved the age of its state",
    ClockWentBack: "a node's clock stepped back between two turns",

    // Writes.
    AsyncWaitedForItsTerm: "an async write waited as sync: its leader had not applied an entry of its own term",
    AsyncWaitedForCommands: "an async write waited as sync: too many commands were uncommitted",
    AsyncWaitedForBytes: "an async write waited as sync: too many bytes were uncommitted",
    AsyncWaitedForAge: "an async write waited as sync: the oldest had been uncommitted for too long",
    AsyncWaitedForItsSession: "an async write waited as sync: its session is unknown or has heard of its sequence",
    AsyncWaitedForEviction: "an async write waited as sync: a session might be evicted before it is applied",
    AsyncWaitedForAFullSession: "an async write waited as sync: its session might have as many writes open as it may",
    AsyncWaitedForTwo: "an async write waited as sync: the same sequence was under way, or a floor above it",
    ProposedTooMuch: "a shard had so much uncommitted that a proposal was refused",
    CommandsCut: "the commands of one turn were cut into several entries",
    WriteWaitedForLeaderTransfer: "a write waited for a hand-over of the leadership to end",
    WritesUnknown: "a leader was deposed with writes uncommitted, and called their outcome unknown",
    WriteExpiredInItsQueue: "a write's deadline passed before it was proposed",
    WriteExpiredUndecided: "a write's deadline passed while its entry was uncommitted",
    TokenLost: "an async write that was asked about was found lost",
    TokenWaited: "an async write was asked about before it was committed",

    // Sessions.
    SessionReplayed: "a write that was sent again was answered from its session",
    SessionReplayedConflict: "a write that was sent again was answered with the failed condition that was remembered",
    SessionUnknown: "a write came in a session that is not known",
    SessionFinished: "a write came below its session's floor",
    SessionFull: "a write came in a session with as many writes open as it may have",
    SessionShrunk: "a session's previous entries were forgotten to keep the bound of bytes",
    SessionEvicted: "the session used least recently was dropped to keep a bound",
    OutcomeCut: "an outcome was too large to be remembered with the previous entry",

    // Admission.
    TooManyWaited: "a request was refused because too many waited for its shard",
    CameTooLate: "a request came when its deadline had passed",
    RequestWaitedTooLong: "a request was given back because it had waited too long for a turn",
    TurnCut: "more waited for a turn than one takes",
    ApplyCut: "more was committed than one turn applies",
    RefusedForDisk: "a write was refused because the disk is nearly full",
    WriteDelayed: "a write waited because checkpoints had fallen behind",
    RefusedForTables: "a write was refused because the node's memtables are full",
    RefusedForLogFiles: "a write was refused because the node's log is past its bound",
    RefusedForLog: "a write was refused because the shard's log in memory is at its bound",
    RefusedUnconfirmed: "a write was refused because too much is committed and not confirmed by a mark",
    RefusedInDispute: "a request was refused because replicas hold different states and none has a majority",
    RefusedForLeaving: "a write was refused because the node hands its leaderships over",
    RefusedUnverified: "a request was refused because its leader's state was not proven yet",
    RefusedForEpoch: "a request was refused because its map was old",
    RefusedForArc: "a request was refused because its key lies elsewhere",

    // The client's request router.
    OperationHeldBack: "a client held an operation back from an overloaded node",
    NodeRetried: "a client tried a node again that had failed",
    SessionRenewed: "a client replaced a session that had expired, and sent its write again",
    UncertainWriteResent: "a write of unknown outcome was sent again in its session",
    UncertainWriteGivenUp: "a write of unknown outcome without a session was given up",

    // The in-memory Raft log and the WAL.
    SuffixTruncated: "entries that conflict with the leader's were overwritten in the log in memory",
    ReadyWaitedForEarlier: "a Ready that needs no sync waited for one before it that does",
    RecordsCut: "records that were put in together were cut into several blocks",
    LogWrittenToShrink: "a log past its bound or on a full disk was written to, so that it could shrink",
    SpareSegmentRemoved: "the log gave a spare segment up because the disk was full",
    NodeHeldTooMuchLog: "a node held more log in memory than it may, and its largest shards gave some up",
    TermFromEntries: "a start took its term from entries: the block with the newer hard state had been lost",
    OverwroteAcrossSegments: "an entry overwrote others that stand in an earlier segment",
    CorruptStampTolerated: "recovery took a block whose stamps had rotted, and whose checksums were right",
    TornBlockCut: "recovery cut a torn block from the end of the log",
    SegmentOpenedAtStart: "a crash fell between the end of a segment and the first block of the next",
    SegmentHalfMade: "recovery found a segment whose making had been cut short",
    SegmentRemoved: "a segment was given up while enough waited to be used",
    CorruptLogRefused: "a damaged log was refused at a start",

    // Leadership.
    LeaderWaitedForItsTerm: "a replica that had elected itself kept silent until its term was synced",
    LeaderLostQuorum: "a leader that heard of no majority stepped down",
    PreVoteRefused: "a replica that meant to campaign was refused a pre-vote",
    VoteRefused: "a candidate was refused a vote",
    LeaderUnverified: "a replica without a proven state was elected",
    PreferredLeaderCampaigned: "the preferred leader campaigned as soon as its state was proven, since there was no leader",
    EarlyCampaignSpared: "a preferred leader that would have campaigned without waiting left a candidacy under way to its end",
    FirstCampaignRepeated: "a preferred leader that campaigned without waiting campaigned again because there was no leader",
    PreferredLeaderIneligibleAgain: "the preferred leader ceased to be fit before it was handed the leadership",
    LeaderLost: "a follower campaigned at once because its node had lost the leader",
    LateMessageOfALostLeader: "an append or a heartbeat came after the connection to its sender was gone",
    LowerRankIgnored: "a follower that had lost its leader ignored the pre-vote of a lower rank",
    YieldedToAHigherRank: "a follower that had lost its leader left the campaign to a higher rank",
    LeaderTransferLeaving: "a leader whose node stops, or whose log's disk is silent, began to hand over",
    LeaderTransferSlowNode: "a leader on a slow node began to hand over",
    LeaderTransferDiskFull: "a leader with a full disk began to hand over",
    LeaderTransferRepeated: "a leader that was not fit began to hand over again, having got the leadership back",
    LeaderTransferLogFull: "a leader whose log is past its bound began to hand over",
    LeaderTransferUnverified: "a leader without a proven state began to hand over",
    LeaderTransferWithoutTarget: "a leader had to hand over and no other replica was fit to lead",
    LeaderTransferToPreferredLeader: "a leader handed over to the preferred leader",
    LeaderTransferToSubstitute: "a leader handed over to a more suitable node, because the preferred leader was not fit",
    LeaderTransferTargetsExhausted: "a leader whose node stops had offered the leadership to all others, and gave up",
    LeaderTransferRefused: "a replica whose node stops did not campaign when it was told to",
    LeaderTransferDrainTimedOut: "a leader handed over although some of its entries were not applied",
    StalledLeaderSteppedDown: "a leader stepped down because it committed nothing, although its followers answered",
    LeaderTransferDone: "a hand-over ended with another leader",
    LeaderTransferAborted: "a hand-over ended with the old leader",

    // Quiescent replicas.
    QuiescentReplicaWoken: "a quiescent replica was woken",
    WokenUnsent: "a quiescent replica was woken in the turn in which it was to send a heartbeat, or to answer one",

    // Resource limits.
    AppendWithoutEntries: "a follower at its log's bound took an append for one without entries",
    TablesFull: "a replica stopped applying until a checkpoint has taken a memtable over",

    // Checkpoints, and the log truncation and compaction that follow them.
    CheckpointWaited: "a checkpoint was due while the one before was being written",
    CheckpointHadNoSpace: "a checkpoint was put off because the disk was full",
    CheckpointFailed: "a checkpoint could not be made of what the key index says",
    CheckpointOfALostState: "a checkpoint became durable after its state had been given up",
    LogKeptForASnapshot: "log was kept for a replica that is being sent a snapshot",
    LogKeptLongEnough: "log was no longer kept for a replica that took too long over its snapshot",
    LogPinned: "a shard gave up all log behind its checkpoint, to free the oldest segment",
    LogRelieved: "a node with too much log gave up even what a replica being sent a snapshot needs next",
    CheckpointDuringLoad: "a checkpoint went on while another replica was being loaded",
    StateDistrusted: "a state that served could not be trusted any more, and was loaded again",
    LoadOvertaken: "a load ended after another had begun: only the last counts",
    StateLost: "a replica found no checkpoint of use, and waited for a peer's",
    OlderCheckpointTried: "a checkpoint was damaged, and an older one tried",
    BeganFromTheLogAlone: "no checkpoint was of use, and the log had all since the beginning",
    LoadedFromIndexes: "a start took a state from stored indexes, without reading its files",
    FileReindexed: "a stored index was missing or too large, and was rebuilt from its file alone",
    VerificationFoundCorruption: "the proof after a start found a damaged file",
    TreeFailed: "the key index failed while a state was being loaded, or was found wrong",
    TreeRebuilt: "a start lacked stored indexes, and read all files of a replica",
    StoredIndexWrong: "a stored index was damaged",
    ScrubPassed: "the scrub came to the end of a replica's files and tree",
    ScrubFoundCorruption: "the scrub found a file or a record that is not what was written",
    BlockCompressed: "records became a compressed block",
    CompressedBlocksShareASection: "an index that was short of memory put compressed blocks into one section",
    ChainOfTwoFormats: "a delta of format 2 was written on top of files of format 1",
    OldRecordCached: "a checkpoint took the hash of a replaced record from its cache",
    FileTreeCompacted: "a merged file took the place of its sources in a tree of files",
    TombstoneCached: "a lookup ended at a tombstone in the cache of rows",
    SectionCorrupt: "a read from a tree of files found that a file has changed",
    DeltasCompacted: "many unconfirmed deltas became one",
    SimilarDeltasCompacted: "confirmed deltas became one, and the base stayed",
    CompactionPreempted: "a merge was given up because one of its sources was confirmed or pinned",
    MajorCompactionDone: "a base and its deltas were merged into a new base",
    CompactionForAFullDisk: "a base merge was due early because the disk was full",
    CompactionHadNoSpace: "a merge was given up because the disk was full",
    CompactionFoundCorruption: "a merge found a damaged file",
    CompactionAbandoned: "a merge was given up because its replica is loaded anew",

    // Checkpoint marks.
    MarkSkipped: "a replica was too busy for a mark, and skipped it",
    MarkOverdue: "a replica at its bounds made a checkpoint without waiting for a mark any longer",
    StateDivergedFromQuorum: "a replica gave its state up because a majority holds another",
    StatesDisputed: "replicas hold different states and none has a majority: they answered no client",
    DisputeSettled: "a dispute about states ended",

    // Transferring and installing checkpoints.
    SnapshotNotYet: "a leader had no checkpoint new enough for a follower that needs one",
    OfferRefused: "an offer of a checkpoint was refused",
    OfferOfWhatIsHere: "a snapshot was offered to a replica that has all of it in its log",
    OfferWhileStaging: "a checkpoint was offered while the place for another was being made, or that was verified",
    OfferWhileInstalling: "a checkpoint was offered while another was being installed or loaded",
    StreamContinued: "a stream of the same files went on where another had stopped",
    StreamResumed: "a checkpoint was offered of which an earlier stream had left a part",
    StagingLeftTooLong: "files that a stream had left were thrown away, since no other stream went on with them",
    StagedFileTakenOver: "a file that a stream had left was part of another checkpoint that was offered",
    StreamReplaced: "an offer of other files took the place of a stream under way",
    StreamRefused: "a stream was not begun because of others under way",
    StreamForgotten: "a stream was dropped for a newer one to the same replica",
    StreamOfTheDeposed: "a stream ended because its sender no longer leads",
    StreamReceiverIdle: "a stream ended because its receiver asked for nothing more",
    FileWasHere: "a receiver of a checkpoint had a file of it and kept that",
    LocalFileCorrupt: "a receiver's own file of a checkpoint had rotted and was fetched",
    StagingFailed: "files from a peer could not be gathered, or were not what was offered",
    FileKeptForAnOffer: "files that were merged were kept because they are being sent",
    OfferedFileCorrupt: "a sender found that a file that it offers had rotted",
    PieceUnreadable: "a sender could not read a piece",
    PieceElsewhere: "a piece came that does not follow what was written",
    PieceAskedTwice: "a piece was asked for while another was being read",
    PieceOutOfTurn: "a piece came twice, or when another was expected",
    PieceCameAhead: "a piece came before the one before it was written",
    VerificationWaitedForTheRate: "the verification of a new replica's files waited for the rate of moves",
    OnlyNewDeltasVerified: "a further snapshot was verified without reading the files of the last one",
    PieceRetried: "a piece did not come and was asked for again",
    StreamStalled: "a stream was given up because nothing came",
    StreamTooLong: "a stream was given up because it took too long",
    SnapshotOvertaken: "a snapshot was staged, and the log had gone on without it meanwhile",
    InstallOverConflict: "a snapshot was installed over a log that conflicts with it at its index",
    InstallOverUndecided: "a snapshot was installed over entries that were not committed",
    InstallFinishedByLoad: "a load switched to the files of an install",
    StagingUnverified: "a start found files of an install's name that were not proven, and left them",
    StateTaken: "a replica without a readable checkpoint took a peer's over and went on with its own log",
    StateTooOldToGive: "a replica without a checkpoint asked for one that no other has yet",
    StateTooNewToGive: "a replica without a checkpoint had less log than any checkpoint needs: its leader gave up log",
    TimeoutWhileInstalling: "an election timeout passed while a snapshot was being installed",
    TimeoutNowWhileInstalling: "a replica was told to campaign at once while it installed a snapshot",

    // Snapshot cuts and pins.
    CutShared: "several snapshots shared a cut",
    CutWaitedForARest: "a node refused a cut because it had held its writes too recently",
    CutRelayed: "a third node passed a message of a cut on",
    CutMetAGrownLog: "a cut failed because a log had grown since its hold",
    CutMetASplit: "a cut failed because its pins left a gap in the ring",
    CutLostALeader: "a cut failed because a leader was deposed after its hold",
    DistantNodeHeldFirst: "a distant node held its writes before the near ones",
    HoldLapsed: "a node proposed again before the release of a cut came",
    HoldYieldedToWrites: "a leader ended its hold because many writes waited",
    PinnedWithoutACut: "a leader alone opened a snapshot within one hash tag",
    LockedTagNeededACut: "a snapshot within one hash tag needed a cut because of a lock",
    SealedRecordReplaced: "a write replaced a record that a pin had sealed",
    PinSettledALock: "a pin took the write of a lock whose transaction had committed",
    PinWaitedForAFetch: "a read of a pin waited for the disk",
    PinLostItsReplica: "a pin was dropped because its replica's state was gone or closed",
    PinNarrowed: "a pin replaced its memtables by a copy of the records in its ranges",
    CheckpointForAPin: "a leader sought a checkpoint because a pin of its memtable had found no room",
    PinGaveUpMemory: "a pin was dropped because the memtables needed its memory",
    PinGaveUpDisk: "a pin was dropped because the disk needed the room of its files",

    // Cluster bootstrap.
    BoundAnew: "a member was asked to bind to another incarnation, and drew a new one for itself",
    BootstrapSettingsDiffered: "a member gave way to another that was started with other settings",
    RecordNotAdopted: "a founding record was not adopted: it names another incarnation or comes from another",
    WipedMemberRefused: "a member whose disk was wiped was refused",
    OlderCopyRefused: "a member whose disk was put back as it had been was refused",
    SecondStartRefused: "a member was refused while the start before still answered",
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
