//! Levels, by which builds of different ages work in one cluster.
//!
//! A build has a level, which says which entries, records, files and messages it understands. A cluster has a level
//! too. It is raised by an entry of the meta shard, once every member runs a build of the new level. Until then each
//! node can be upgraded, and can go back to the older build.
//!
//! | level | needed for |
//! |---|---|
//! | 1 | all that release 0.1.0 writes |
//! | 2 | entries that change the members of a group, or the cluster; batches of commands and state headers of format 2; blocks of the log of version 2; nodes that joined after the founding; users, and sessions that belong to them |
//! | 3 | batches of commands of format 3; generations in state headers; blocks of the log of version 3; writes that keep or remove a deadline, and their locks; read-only `Prepare`s and their refusal; reports of a shard's time; `Drop`, and dropped children in state headers; the policy, with the settings of the cluster; topics, and increments in transactions; hosts with several members; more than 100 members or 4,096 shards |
//! | 4 | batches of commands of format 4; blocks of the log of version 4; timers of topics, with delays, fair retries, deduplication and order; no expiry during a restore; pings; the settings `slow-ms`, `leader-zone` and `leaders`; leaders that an operator has chosen; checkpoint files of format 2, with compressed blocks |
//! | 5 | batches of commands of format 5; blocks of the log of version 5; retries whose messages stay in their partition; expiry that no lock or timer holds up; the messages of cuts, for snapshots and for backups of one moment |
//!
//! Invariant: nothing that needs a level is written or sent before the cluster has it. A build of a lower level is
//! refused from then on: it could not read the entries that it would get.
//!
//! Invariant: a shard's state has a level of its own, which only an entry of that shard raises. All that the state
//! does, and how it is encoded, follows from this level. If it followed from the cluster's level, replicas that hear of
//! the raise at different times would differ.
//!
//! Invariant: from the first record on that needs a level, every block of a node's log has the version of that level.
//! An older build that is started on such a directory ends, and changes nothing.
//!
//! A cluster or a shard may skip a level: it rises to the lowest level of the members' builds.

use std::fmt;

use crate::model::codec::{CodecError, Reader};

/// A level.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Level(pub u32);

impl Level {
    /// The level of release 0.1.0, which knows of no levels. One that is not stated anywhere is this.
    pub const FIRST: Self = Self(1);
    /// The level from which on members can change.
    pub const MEMBERS: Self = Self(2);

    /// The level of release 0.1.2. A check for one of its features uses that feature's constant.
    pub const THIRD: Self = Self(3);
    /// The level from which on a shard's state has generations.
    pub const GENERATIONS: Self = Self(3);
    /// The level from which on shards keep notes of backups and restores.
    pub const BACKUP_NOTES: Self = Self(3);
    /// The level from which on a user can have the right to take backups.
    pub const BACKUP_RIGHT: Self = Self(3);
    /// The level from which on the meta shard keeps a policy, such as a hold of the level.
    pub const POLICY: Self = Self(3);
    /// The level from which on the policy has settings of the cluster.
    pub const CLUSTER_SETTINGS: Self = Self(3);
    /// The level from which on the user store records audit events that no user has requested.
    pub const CLUSTER_EVENTS: Self = Self(3);
    /// The level from which on a host can have several members.
    pub const HOSTS: Self = Self(3);
    /// The level from which on a cluster can have more than 100 members and 4,096 shards.
    pub const LARGE_CLUSTERS: Self = Self(3);
    /// The level from which on the founders and the planner spread each shard's replicas over the zones.
    pub const ZONE_PLACEMENT: Self = Self(3);
    /// The level from which on cancelling a drain or a removal also withdraws its plans.
    pub const PLAN_WITHDRAWAL: Self = Self(3);
    /// The level from which on one `Drop` gives up all records of a split child.
    pub const DROPPED_CHILDREN: Self = Self(3);
    /// The level from which on a `Recover` command states how far revisions leap.
    pub const RECOVERY_LEAPS: Self = Self(3);
    /// The level from which on a node with too many sessions drops old ones instead of refusing new ones.
    pub const SESSION_TRIMMING: Self = Self(3);
    /// The level from which on a write can keep or remove a key's deadline.
    pub const KEPT_DEADLINES: Self = Self(3);
    /// The level from which on replicas exchange their estimates of the shard's time.
    pub const SHARED_TIME: Self = Self(3);
    /// The level from which on a `Prepare` can be read-only, and then gives way to writers.
    pub const READ_ONLY_PREPARES: Self = Self(3);
    /// The level from which on a transaction can increment counters.
    pub const TRANSACTION_INCREMENTS: Self = Self(3);
    /// The level from which on a third node passes requests on to a leader that their sender does not reach.
    pub const DETOURS: Self = Self(3);
    /// The level from which on a cluster has topics.
    pub const TOPICS: Self = Self(3);

    /// The level of release 0.1.3. A check for one of its features uses that feature's constant.
    pub const FOURTH: Self = Self(4);
    /// The level from which on topics have timers: delayed messages, and retries that hold up no other message.
    pub const TOPIC_TIMERS: Self = Self(4);
    /// The level from which on no key expires during a restore.
    pub const RESTORES_WITHOUT_EXPIRY: Self = Self(4);
    /// The level of the first build whose followers elect at once. The cluster needs no level for that.
    pub const QUICK_ELECTIONS: Self = Self(4);
    /// The level from which on nodes measure each other, and a slow one gives its leaderships away.
    pub const SLOW_NODES: Self = Self(4);
    /// The level from which on the cluster places its leaders, and remembers those that an operator has chosen.
    pub const LEADER_PLACEMENT: Self = Self(4);
    /// The level from which on checkpoint files have format 2, and may have compressed blocks.
    pub const COMPRESSION: Self = Self(4);

    /// The level from which on a message stays in its partition while its retry waits.
    pub const LISTED_RETRIES: Self = Self(5);
    /// The level from which on no lock and no timer holds up the expiry of other keys.
    pub const FAIR_EXPIRY: Self = Self(5);
    /// The level from which on the nodes run cuts, for snapshots and for backups of one moment.
    pub const SNAPSHOTS: Self = Self(5);

    /// The level of this build.
    pub const NEWEST: Self = Self(5);

    /// Most members of a cluster at this level. A further one is refused.
    #[must_use]
    pub const fn members_max(self) -> usize {
        if self.0 < Self::LARGE_CLUSTERS.0 { 100 } else { 1_024 }
    }

    /// Most shards, without the meta shard. A further split is refused.
    #[must_use]
    pub const fn shards_max(self) -> usize {
        if self.0 < Self::LARGE_CLUSTERS.0 { 4_096 } else { 16_384 }
    }

    /// Reads a level that was written as a varint.
    ///
    /// # Errors
    /// If it is none.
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
