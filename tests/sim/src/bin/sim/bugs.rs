//! The planted bugs, sorted by the way in which [`crate::mutants`] searches for them.

/// The planted bugs; `mutant!` marks their places in kv-core. Bugs with a B are from the catalogue. Those with an A, F, G,
/// S, R, M, L, N, T, U or W break promises that only this store makes.
pub(crate) const BUGS: &[(&str, &str)] = &[
    ("B1", "a leader reads its own state without proof that it still leads"),
    ("B2", "the number of a round of reads is used twice"),
    ("B3", "a new leader answers reads before it has committed in its term"),
    ("B4", "a round of reads whose answers are lost is never asked again, and whoever waits for it hangs"),
    ("B5", "reads are answered on a lease that is measured in ticks"),
    ("B6", "a follower answers a read before it has applied up to the index that it asked for"),
    ("B7", "a bounded read is answered at the start, before the log is replayed"),
    ("B8", "a read is answered at the old owner after a split"),
    ("B9", "a write is acknowledged before it is synced"),
    ("B10", "a vote leaves before it is synced"),
    ("B11", "an append is acknowledged to the leader before it is synced"),
    ("B12", "a failed sync of the log is ignored"),
    ("B13", "a new file's name is not synced in its directory"),
    ("B14", "the log is given up before the checkpoint is durable"),
    ("B15", "recovery drops a good end of the log"),
    ("B16", "entries that conflict are not overwritten"),
    ("B17", "damage at the end of the log is taken for a torn write, and cut"),
    ("B18", "a recycled segment shows old records as new"),
    ("B19", "the applied index is ahead of the state after a restart"),
    ("B20", "after a restart, all that is in the log counts as committed"),
    ("B21", "after a restart, what is committed counts as applied"),
    ("B22", "a snapshot's files are switched before the log says so"),
    ("B23", "a second snapshot is taken in while one is being installed"),
    ("B24", "a snapshot comes without its sessions"),
    ("B25", "a replica draws a number of its own while it applies"),
    ("B26", "a retry of a write of unknown outcome runs twice"),
    ("B27", "a session that is read back has forgotten its outcomes"),
    ("B28", "each replica's own clock decides which sessions have expired"),
    ("B29", "a write of unknown outcome is reported as not applied"),
    ("B30", "a condition is evaluated when the write is proposed, not when it is applied"),
    ("B34", "a node comes back under its id with a wiped disk"),
    ("GA4", "a node comes back under its id with an older copy of its disk"),
    ("GB7", "a shard that is split off begins without the sessions of the other"),
    ("GX2", "both halves of a split shard give the same numbers to sessions"),
    ("B41", "requests queue without a bound"),
    ("B42", "heartbeats wait behind a flood of requests"),
    ("A1", "a leader acknowledges async writes past their bound"),
    ("A2", "wait_durable goes by the applied index, whatever its term"),
    ("A3", "an async write of unknown outcome is sent again as async, and its last token believed"),
    ("A4", "a write of unknown outcome goes on under another session"),
    ("A5", "an async write is acknowledged though its session may refuse it"),
    ("S1", "all replicas alike forget an entry when they make a checkpoint"),
    ("S2", "all replicas alike forget the session that was used last"),
    ("S3", "the arcs of two shards overlap by one position"),
    ("S4", "a node stops again and again though its disk is in order"),
    ("S5", "a shard takes no writes while any of its replicas is away"),
    ("S6", "a start takes files from a peer for proven by the name of their directory"),
    ("R1", "a read joins a round that began before it came"),
    ("R2", "a replica whose term is newer still recognises the leader of an older one"),
    ("R3", "an answer to an earlier round of reads counts for the one under way"),
    ("F1", "a lookup in a tree of files passes a tombstone, and finds the deleted value"),
    ("F2", "a merged file also takes the place of the newer files of its tree"),
    ("F3", "a tree of files believes what it reads, without the checksum"),
    ("N1", "a new generation goes on with the numbers of sessions"),
    ("N2", "a watch goes on from a generation that the shard does not know"),
    ("N3", "a watch goes on from behind the end of its generation"),
    ("N4", "a recovery leaps without the clock"),
    ("M1", "a checkpoint that no majority holds is given to others"),
    ("M2", "a replica throws its state away because one other differs"),
    ("M3", "a replica keeps a state that a majority contradicts"),
    ("GB14", "a shard is split by its last reported size, even one from before its last split"),
    ("U1", "a node decides by the older rights in its own replica of the meta shard"),
    ("U2", "a start forgets that authentication is on"),
    ("U3", "the meta shard believes the node that an order comes from an administrator"),
    ("L2", "a recovery keeps only the shards that the stored map names"),
    ("L1", "after a lost majority the longest log goes on, not the newest"),
];

/// Planted bugs of read leases.
pub(crate) const IN_LEASES: &[(&str, &str)] = &[
    ("R4", "a voter votes and campaigns though it has promised not to"),
    ("R5", "a voter forgets its promises in a restart"),
    ("R6", "a leader trusts its lease again when it has given a hand-over up"),
    ("R7", "a lease is as long as the promise, as if all clocks ran alike"),
    ("R8", "a late answer gives a lease from the newest round on"),
];

/// Planted bugs in single steps of moves and splits.
pub(crate) const IN_CHANGES: &[(&str, &str)] = &[
    ("B31", "the acknowledgement of a replica without a vote counts for a commit"),
    ("B32", "a joint configuration is left before it is decided: two changes at once"),
    ("B33", "a start brings a removed replica back from the founding record"),
    ("B35", "a joint configuration is left only by the leader that entered it"),
    ("B36", "a replica gets its vote before it has caught up"),
    ("B38", "a leader with an old map tries a move again that was given up"),
    ("B39", "a split drops the writes between the copy and the cut"),
    ("B40", "a replica is deleted before its successor has the state"),
    ("GA1", "a step of a move counts as done when it is proposed"),
    ("GA2", "raft hears that an entry is applied before it hears of its configuration"),
    ("GA3", "a start forgets the commit index, and goes by an old configuration"),
    ("GA3b", "a start takes two changes in its log for undecided"),
    ("GA5", "a request for a vote creates an empty replica of an unknown shard"),
    ("GA5b", "a replica's files are deleted before its tombstone is synced"),
    ("GA6", "a replica of the meta shard that hears no leader asks nobody for the map"),
    ("GA7", "an old voter is deleted with the entry that leaves the joint configuration"),
    ("GA8", "the voters change without a count of those that answer"),
    ("GA9", "no voter changes while any is silent"),
    ("GA10", "a learner is sent a snapshot from before it was added"),
    ("GA11", "the log above a snapshot is given up while that is being sent"),
    ("GA12", "a replica leads on after it has lost its vote"),
    ("GA13", "a learner that is still being filled is removed as a leftover"),
    ("GA14", "silent nodes are replaced however many there are"),
    ("GB1", "a split counts as done before any disk has the new shard"),
    ("GB2", "a request for a vote creates the new shard early, and the split resets it"),
    ("GB3", "files of a new shard count though its creation was never synced"),
    ("GB4", "a new replica takes the sync of an earlier block for that of its own records"),
    ("GB5", "a shard is split while a learner has no state yet"),
    ("GB6", "a split that is proposed again cuts anew"),
    ("GB9", "a write that waited while its shard was split still runs there (also B37)"),
    ("GX1", "a write behind a split is acknowledged early, though its key may be gone"),
    ("GX3", "a group shrinks to two voters whose states differ"),
];

/// Planted bugs of scans, expiry, transactions and watches.
pub(crate) const IN_DATA: &[(&str, &str)] = &[
    ("GF1", "a scan does not look into the frozen table"),
    ("GF2", "a scan believes its map during a split"),
    ("GF3", "a shard's page has the records that are left of a split"),
    ("GF4", "a scan gives out keys before all shards have come that far"),
    ("GF5", "a scan ends a shard's part at an empty page"),
    ("GF6", "a scan with nothing left of its limit goes on without one"),
    ("GF7", "the bound of a page counts only its entries"),
    ("GF8", "the judge demands one moment for all entries of a scan"),
    ("GF9", "a scan's merge compares lengths first"),
    ("GF10", "the caller of a scan leaves out a shard that does not answer"),
    ("GF12", "an open scan holds a frozen table"),
    ("GF13", "a backward page goes on at its last key, not below it"),
    ("GE1", "each replica adds a time to live to its own clock"),
    ("GE2", "a read hides a key that is due by the replica's estimate"),
    ("GE3", "an expiry names only the key"),
    ("GE4", "a deposed leader keeps its estimate of the time, and expires keys by it later"),
    ("GE5", "a write with a time to live brings no time with it"),
    ("GE6", "a new leader counts the shard's time anew from the last entry"),
    ("GE13", "a replica that has just started does not ask the others for the shard's time"),
    ("GE14", "a replica takes an estimate of the shard's time that counts from another entry"),
    ("GE15", "a put that is to keep the deadline makes the key permanent"),
    ("GE7", "the shard's time follows a clock that jumps"),
    ("GE8", "all keys that are due go in one entry"),
    ("GE9", "a state that is loaded forgets that keys have deadlines"),
    ("GE10", "a put without a time to live keeps the old deadline"),
    ("GE11", "a checkpoint leaves out the keys that are about to be due"),
    ("GE12", "an expiry is no event of a watch"),
    ("T1", "a transaction checks only its first requirement"),
    ("T2", "a transaction that is sent again runs again"),
    ("GD1", "the token of an event names the revision after it"),
    ("GD2", "a watch that has lost its place goes on from now, and says nothing"),
    ("GD3", "the history claims one change more than it keeps"),
    ("GD4", "a watch's progress overtakes its events"),
    ("GD5", "a watch makes no progress while its keys do not change"),
    ("GD6", "a watch that has lost its place does not list the entries"),
    ("GD7", "after a split a watch begins in the new shard with its present revision"),
    ("GD8", "a leader's progress counts the writes that it has only proposed"),
    ("GD9", "a replica that is cut off tells watches that nothing has changed"),
    ("GD11", "a watch goes on over a recovery, by the number of its revision"),
    ("GD12", "the history is kept for a watch that is not read"),
    ("W1", "a watch does not tell that its place has moved to a shard that was split off"),
    ("W2", "a watch does not tell that the listing of an arc has ended"),
];

/// Planted bugs of transactions over shards.
pub(crate) const IN_TRANSACTIONS: &[(&str, &str)] = &[
    ("GC1", "a coordinator whose commit goes unanswered drops its locks"),
    ("GC2", "the primary shard does not remember an abort"),
    ("GC3", "the locks of a transaction that its session has forgotten are dropped, though they are listed"),
    ("GC4", "a lock that a late copy has taken is committed again"),
    ("GC5", "a transaction whose commit goes unanswered is reported as aborted"),
    ("GC6", "a caller hears of a refused `Prepare` without a decision of the primary shard"),
    ("GC8", "a lock stays if its primary shard does not know the transaction"),
    ("GC9", "nobody asks about a lock that its coordinator has left"),
    ("GC10", "a read of a locked key answers the old value at once"),
    ("GC11", "a shard rules for a primary shard that it has given away"),
    ("GC12", "an aborted transaction begins again at once"),
    ("T6", "transactions that only read do not give way to writers"),
    ("GB8", "the list of a primary shard stays behind at a split"),
    ("GD10", "a watch finds the write of a lock at the place of its `Prepare`"),
    ("GE12b", "an expiry takes a locked key"),
    ("GF11", "a scan does not wait for locks"),
    ("T3", "a primary shard commits on a key that another transaction has locked"),
    ("T4", "a write passes a lock"),
    ("T5", "a write behind a `Prepare` is acknowledged early, though its key may be locked"),
];

/// Bugs that need a chain of rare faults, each with the choices that make these faults frequent in every seed. Without
/// them a search may take minutes.
pub(crate) const HINTS: &[(&str, &str)] = &[
    ("F3", "faults_micros=20000000 file_trees_percent=100 faults.rot_file=10"),
    ("GB14", "members.own_splits=3"),
    ("B17", "faults_micros=10000000 faults.rot_log=60 faults.lasts_micros=300000"),
    (
        "B23",
        "faults_micros=30000000 costs.install_micros_max=8000000 settings.kept_bytes_max=2048 \
         settings.active_bytes_max=2048 workload.operations_per_second=60 faults.partition=10 faults.transfer=30",
    ),
    (
        "A3",
        "faults_micros=20000000 losses.often=60 losses.cut_micros_max=60000 shards=1 workload.operations_per_second=60 \
         workload.async_percent=90 clients.answer_micros_max=30000 clients.held_micros_max=3000000 clients.prompt_percent=70",
    ),
    (
        "S6",
        "faults_micros=60000000 nodes=3 replication=3 refetched=20 settings.kept_bytes_max=2048 settings.checkpoint_ticks=400 \
         settings.active_bytes_max=8192 workload.value_bytes_max=24 workload.operations_per_second=20 faults.pause=8 \
         faults.lasts_micros=8000000 members.moves=0 members.joins=0",
    ),
    (
        "GD9",
        "faults_micros=90000000 faults.partition=3 faults.lasts_micros=60000000 data.operations_per_second=2 \
         data.interrupted_percent=0 workload.operations_per_second=5 workload.keys=60 members.splits=0 members.moves=0",
    ),
    (
        "W1",
        "faults_micros=6000000 shards=1 members.splits=5 data.watches=24 data.operations_per_second=40 \
         data.interrupted_percent=30 data.pause_micros_max=1000 settings.watch_history_bytes=67108864",
    ),
];

/// Bugs that only load reveals.
pub(crate) const UNDER_LOAD: &[&str] = &["B42"];

/// Bugs of the recovery from a lost majority, and of restores.
pub(crate) const IN_RECOVERIES: &[&str] = &["L1", "L2", "GD11", "N1", "N2", "N3", "N4"];

/// Bugs that break only a limit on time or work, or need much data.
pub(crate) const IN_LIMITS: &[&str] = &["GC12", "GD5", "GD12", "GE4", "GE6", "GE8", "GE13", "GE14", "GF5", "GF7", "T6"];

/// Bugs of the catalogue that can't be planted yet, each with the reason.
pub(crate) const LEFT_OUT: &[(&str, &str, &str)] = &[(
    "B43",
    "a log sink that blocks stops the loop",
    "the core writes no log; whether the shell's sink blocks no simulation shows",
)];
