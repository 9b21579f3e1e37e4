//! Feature levels, which let builds from different releases run in the same cluster.
//!
//! Each build has a level, which determines the log entries, records, files and messages that it understands. The
//! cluster has a level too, which a meta shard entry raises once every member runs a build that supports the new level.
//! Until then, each node can be upgraded, and rolled back to the older build.
//!
//! | level | required for |
//! |---|---|
//! | 1 | everything that release 0.1.0 writes |
//! | 2 | entries that change Raft group or cluster membership; command batches and state headers in format 2; WAL blocks in version 2; nodes that joined after bootstrap; users, and user-owned sessions |
//! | 3 | command batches in format 3; generations in state headers; WAL blocks in version 3; writes that keep or remove an expiry deadline, and their locks; read-only `Prepare`s and their rejection; reports of a shard's time; `Drop`, and dropped children in state headers; the cluster policy, including cluster-wide settings; topics, and increments in transactions; hosts with several members; more than 100 members or 4,096 shards |
//! | 4 | command batches in format 4; WAL blocks in version 4; topic timers, with delays, fair retries, deduplication and ordering; no expiry during a restore; pings; the settings `slow-ms`, `leader-zone` and `leaders`; operator-chosen leaders; checkpoint files in format 2, with compressed blocks |
//! | 5 | command batches in format 5; WAL blocks in version 5; retries whose messages stay in their partition; expiry that locks and timers can't block; the messages for cuts, used by snapshots and point-in-time backups |
//! | 6 | command batches in format 6; WAL blocks in version 6; read locks that several transactions share; increments with bounds, and rejections that name their increment; puts that keep a deadline fail on an absent key; reports of a split's advance copies |
//! | 7 | WAL blocks in version 7, which may hold copies of entries from older segments; command batches in format 7; the deletion of expired tokens; increments with a TTL in transactions; steps that wait in lock queues; range locks; counter groups; deletion rows, places in records, and all generations in split children |
//!
//! Invariant: nothing that requires a level is written or sent before the cluster has reached that level. From then on,
//! a build with a lower level is rejected, since it could not read the entries it would receive.
//!
//! Invariant: each shard's state has its own level, which only an entry in that shard's Raft log can raise. The
//! behaviour and encoding of the state depend on this level alone. If they depended on the cluster's level, replicas
//! that learn of the change at different times would diverge.
//!
//! Invariant: starting with the first record that requires a level, every block in a node's WAL has that level's
//! version. An older build that is started on such a directory exits without changing anything.
//!
//! A new cluster starts at the level in its bootstrap record, which is that of the build that created it. Clusters of
//! releases up to 0.1.8 started at level 1. A cluster or shard may skip a level: it rises directly to the lowest level
//! among the members' builds.
//!
//! Below [`Level::SERVED_MIN`], a node only replays stored data and accepts administrative requests.
//!
//! To add a level:
//!
//! 1. Raise `NEWEST`, add a row to the table above, and give each feature its own constant. Never gate a feature on
//!    `NEWEST`, which will rise again. Raise `DATA_FORMAT` to the same number.
//! 2. Return the level from `Command::level`, and from `Operation::level`, which gives level 1 to any request that it
//!    does not list. Keep the old behaviour and its golden bytes.
//! 3. Raise `OLDER_BUILD` in the simulator's plan to the last release's level, and add new messages to `level_needed`.
//! 4. Test the feature before and after a raise. `Settings::level` makes a test node start at a lower level.
//! 5. Update the level in `docs/compatibility.md`, the changelog, the test of `--version` and the manual's sample
//!    output.
//! 6. Run `just regenerate-scripts`, and then `.ci/long upgrade backups day mutants`.

use std::fmt;

use crate::model::codec::{CodecError, Reader};

/// A feature level: the set of formats and features that a build supports, or that a cluster or shard uses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Level(pub u32);

impl Level {
    /// The feature level of release 0.1.0, which predates levels. It is the default wherever no level is specified.
    pub const FIRST: Self = Self(1);
    /// The first feature level that supports membership changes.
    pub const MEMBERS: Self = Self(2);

    /// The feature level of release 0.1.2. To check for a specific feature, use that feature's constant instead.
    pub const THIRD: Self = Self(3);
    /// The first feature level at which sessions and watch tokens contain a random *generation* id. The id lets a shard
    /// that was restored from a disk copy reject those issued after the copy was made.
    pub const GENERATIONS: Self = Self(3);
    /// The first feature level at which shards keep a record of backups and restores.
    pub const BACKUP_NOTES: Self = Self(3);
    /// The first feature level at which a user can be granted the permission to take backups.
    pub const BACKUP_RIGHT: Self = Self(3);
    /// The first feature level at which the meta shard stores the administrators' cluster policy, such as whether the
    /// feature level may rise.
    pub const POLICY: Self = Self(3);
    /// The first feature level at which administrators can store cluster-wide settings in the cluster policy.
    pub const CLUSTER_SETTINGS: Self = Self(3);
    /// The first feature level at which the audit log that is stored with the users also records events that no user
    /// request caused.
    pub const CLUSTER_EVENTS: Self = Self(3);
    /// The first feature level at which one server process (host) can run several cluster members.
    pub const HOSTS: Self = Self(3);
    /// The first feature level at which a cluster can have more than 100 members and 4,096 shards.
    pub const LARGE_CLUSTERS: Self = Self(3);
    /// The first feature level at which each shard's replicas are spread across zones, both at bootstrap and when
    /// replica moves are planned.
    pub const ZONE_PLACEMENT: Self = Self(3);
    /// The first feature level at which cancelling a node's drain or removal also withdraws the replica moves that were
    /// planned for it.
    pub const PLAN_WITHDRAWAL: Self = Self(3);
    /// The first feature level at which a shard can remove all records of a split-off child shard with a single `Drop`
    /// command.
    pub const DROPPED_CHILDREN: Self = Self(3);
    /// The first feature level at which the `Recover` command, which follows a quorum loss, specifies how far to
    /// advance revisions.
    pub const RECOVERY_LEAPS: Self = Self(3);
    /// The first feature level at which a node with too many sessions evicts old sessions instead of rejecting new
    /// ones.
    pub const SESSION_TRIMMING: Self = Self(3);
    /// The first feature level at which a write can keep or remove a key's expiry deadline.
    pub const KEPT_DEADLINES: Self = Self(3);
    /// The first feature level at which replicas exchange their estimates of the shard's clock, which drives key
    /// expiry.
    pub const SHARED_TIME: Self = Self(3);
    /// The first feature level at which a two-phase commit `Prepare` can be marked as read-only, so that writers get
    /// priority over it.
    pub const READ_ONLY_PREPARES: Self = Self(3);
    /// The first feature level at which a transaction can increment counters.
    pub const TRANSACTION_INCREMENTS: Self = Self(3);
    /// The first feature level that supports topics.
    pub const TOPICS: Self = Self(3);

    /// The first feature level at which topics have timers. Timers enable delayed messages, and let a message wait for
    /// a retry without blocking other messages.
    pub const TOPIC_TIMERS: Self = Self(4);
    /// The first feature level at which key expiry is suspended while a backup is being restored.
    pub const RESTORES_WITHOUT_EXPIRY: Self = Self(4);
    /// The first feature level at which nodes measure each other's latency, and a slow node transfers its leaderships
    /// away.
    pub const SLOW_NODES: Self = Self(4);
    /// The first feature level at which the cluster assigns preferred leaders automatically, and records which of them
    /// an operator chose.
    pub const LEADER_PLACEMENT: Self = Self(4);
    /// The first feature level at which checkpoint files use format 2, and may contain compressed blocks.
    pub const COMPRESSION: Self = Self(4);

    /// The first feature level at which a topic message stays in its partition while it waits for a retry.
    pub const LISTED_RETRIES: Self = Self(5);
    /// The first feature level at which transaction locks and topic timers can't delay the expiry of other keys.
    pub const FAIR_EXPIRY: Self = Self(5);

    /// The first feature level at which cross-shard transactions that only read a key can lock it at the same time.
    pub const SHARED_LOCKS: Self = Self(6);
    /// The first feature level at which an increment can have bounds, and at which a transaction that is rejected for
    /// one of its increments reports which one.
    pub const BOUNDED_INCREMENTS: Self = Self(6);
    /// The first feature level at which a put that keeps a key's expiry deadline fails if the key is absent.
    pub const KEPT_DEADLINES_NEED_KEY: Self = Self(6);

    /// The first feature level at which the WAL copies the entries of a stuck shard, in order to free old segments.
    pub const ENTRY_COPIES: Self = Self(7);
    /// The first feature level at which an old token is deleted from the user table when its overlap ends.
    pub const TOKEN_DELETION: Self = Self(7);
    /// The first feature level at which an increment in a transaction can have a time to live.
    pub const EXPIRING_INCREMENTS: Self = Self(7);
    /// The first feature level at which conflicting cross-shard transactions wait in their shards' lock queues.
    pub const LOCK_QUEUES: Self = Self(7);
    /// The first feature level at which a transaction can lock a key range, and require its contents.
    pub const RANGE_LOCKS: Self = Self(7);
    /// The first feature level at which cross-shard transactions can share the write lock on a counter.
    pub const COUNTER_GROUPS: Self = Self(7);
    /// The first feature level at which a shard records its deletes, so that watches can catch up from its files.
    pub const CATCH_UPS: Self = Self(7);

    /// The lowest feature level at which a cluster serves clients, and the lowest that a peer's build may have. It is
    /// the level of release 0.1.8.
    pub const SERVED_MIN: Self = Self(6);
    /// The highest feature level that this build supports.
    pub const NEWEST: Self = Self(7);

    /// Returns the maximum number of cluster members at this level. Joins beyond that are rejected.
    #[must_use]
    pub const fn members_max(self) -> usize {
        if self.0 < Self::LARGE_CLUSTERS.0 { 100 } else { 1_024 }
    }

    /// Returns the maximum number of shards at this level, not counting the meta shard. Splits beyond that are
    /// rejected.
    #[must_use]
    pub const fn shards_max(self) -> usize {
        if self.0 < Self::LARGE_CLUSTERS.0 { 4_096 } else { 16_384 }
    }

    /// Decodes a feature level from a varint.
    ///
    /// # Errors
    /// Fails if the varint is malformed, is 0, or doesn't fit in a `u32`.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let level = u32::try_from(reader.varint()?).map_err(|_| CodecError("a level"))?;
        if level < Self::FIRST.0 { Err(CodecError("a level from 1 on")) } else { Ok(Self(level)) }
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Level({})", self.0)
    }
}
