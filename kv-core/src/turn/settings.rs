//! A node's settings, with defaults that suit most deployments. Durations are in ticks of the logical clock unless
//! stated otherwise.

use crate::{
    model::{cluster_settings::CATCH_UP_HOURS_DEFAULT, level::Level},
    state::sessions::SessionBounds,
    storage::log::record::BLOCK_BYTES_MAX,
};

/// The default value of [`Settings::move_bytes_per_second`].
pub(crate) const MOVE_BYTES_PER_SECOND_DEFAULT: u64 = 32 * 1024 * 1024;

/// The timeouts and resource limits of one node. All nodes in a cluster should use the same timing settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Length of a tick in microseconds, used to convert between ticks and clock time.
    pub tick_micros: u64,
    /// Interval between a leader's heartbeats, in ticks.
    pub heartbeat_ticks: u64,
    /// The election timeout, in ticks. A follower that has no contact with a leader campaigns after a random delay
    /// between one and two times this value.
    pub election_ticks: u64,
    /// Whether to use read leases. If enabled, this node's leaders serve reads without a ReadIndex round while a quorum
    /// has promised not to elect another leader, and this node makes such promises to other leaders. Reads are then
    /// only correct as long as no node's clock runs 1.5 times as fast as another's.
    pub read_lease: bool,
    /// Number of ticks for which a shard's preferred leader must have been healthy and caught up before leadership is
    /// transferred to it.
    pub hand_over_ticks: u64,
    /// Minimum number of ticks between two transfers of a shard's leadership to its preferred leader.
    pub hand_over_pause_ticks: u64,
    /// Number of ticks after which a shard that has received writes takes a checkpoint, even if no size threshold has
    /// triggered one.
    pub checkpoint_ticks: u64,
    /// A shard takes a checkpoint when its memtable reaches this percentage of `active_bytes_max`, or its Raft log
    /// grows by this percentage of `checkpoint_log_bytes_max()`, which is based on `kept_bytes_max`. Each shard varies
    /// the threshold by up to a fifth.
    ///
    /// With a higher value, frequently overwritten keys are written to files and the key index less often. With a lower
    /// value, WAL space and memory are freed sooner.
    ///
    /// The value should be low enough that twelve evenly loaded shards together stay below half of
    /// `kept_node_bytes_max` and of `tables_bytes_max`. Exceeding either triggers checkpoints regardless of this
    /// setting.
    pub checkpoint_percent: usize,
    /// Soft limit on the size of a shard's active memtable, in bytes. A replica normally waits for a checkpoint mark,
    /// the log entry at which all replicas take the same checkpoint. Above this limit, it waits only a few ticks.
    pub active_bytes_max: usize,
    /// Maximum total size of all shards' active and frozen memtables, in bytes. Above it, writes are rejected and
    /// appends are delayed.
    pub tables_bytes_max: usize,
    /// Size in bytes to which a shard's in-memory Raft log is truncated. Entries that a checkpoint covers are retained
    /// for lagging followers as long as the whole log fits in this size. Entries after the last confirmed checkpoint
    /// are always retained.
    pub kept_bytes_max: usize,
    /// Number of bytes by which a busy shard's memtable, and its Raft log since the last checkpoint, may exceed
    /// `active_bytes_max` and `kept_bytes_max`. The node-wide limits still apply, so a shard can only use this memory
    /// while the others don't need it.
    pub spare_bytes_max: usize,
    /// Maximum total size in bytes of the log entries that all of the node's shards retain in memory.
    pub kept_node_bytes_max: usize,
    /// Soft limit on the bytes of log entries that one event loop turn applies across all shards. Above it, each shard
    /// applies one more entry, and the remaining entries wait for the next turn. After a restart or a long outage there
    /// may be hundreds of MiB to apply, which must not delay ticks.
    pub apply_bytes_max: usize,
    /// Maximum bytes of values that one event loop turn reads for responses, across all shards. Above it, reads are
    /// rejected as overloaded. This bounds memory, since small requests can read large values and all of a turn's
    /// responses are in memory at the same time.
    pub answer_bytes_max: usize,
    /// Maximum total size of a shard's proposed but uncommitted log entries, in bytes.
    pub uncommitted_bytes_max: usize,
    /// Maximum number of async writes per shard that are acknowledged but not yet committed.
    pub async_commands_max: usize,
    /// Maximum total size of a shard's acknowledged but uncommitted async writes, in bytes.
    pub async_bytes_max: usize,
    /// Maximum time for which acknowledged async writes may remain uncommitted, in microseconds on the node's clock. A
    /// small backward step of that clock (less than the time since the last event loop turn) goes undetected, and
    /// extends this time by the size of the step. The limits `async_commands_max` and `async_bytes_max` don't depend on
    /// the clock.
    pub async_micros_max: u64,
    /// Maximum number of requests per shard that are waiting for a response. Additional requests are rejected.
    pub waiting_requests_max: usize,
    /// The limits on each shard's client sessions. They must be identical on all replicas of a shard, so they are not
    /// configurable. Only simulations use values other than the defaults.
    pub session_bounds: SessionBounds,
    /// Maximum total size of the records in one WAL block, in bytes. It must not exceed
    /// [`crate::storage::log::record::BLOCK_BYTES_MAX`], and must be well below the segment size.
    pub block_bytes_max: usize,
    /// Total size of the WAL's segments, in bytes, above which client writes are rejected until checkpoints free some
    /// segments.
    pub log_bytes_max: u64,
    /// Free disk space in bytes below which puts are rejected. Deletes are rejected below half of this value.
    pub disk_reserve_bytes: u64,
    /// Timeout in ticks after which an unfinished Raft snapshot transfer is aborted. See [`Settings::stream_ticks`].
    pub stream_ticks_max: u64,
    /// Number of ticks to wait before raising the cluster's feature level after an upgrade. All nodes must have been
    /// running a build that supports the new level for this long. Until then, a node can be rolled back to the older
    /// build. There is no wait if no node ran an older build.
    pub raise_ticks: u64,
    /// Length in ticks of one failure detection interval, nominally a minute. In each interval, a node counts as either
    /// responsive or unresponsive. By default, a node's replicas are rebuilt on other nodes after ten unresponsive
    /// minutes within an hour.
    pub silence_ticks: u64,
    /// Rate limit for replica moves in bytes per second, or 0 for no limit. It applies to the files that the node sends
    /// to new replicas, and to the verification of files by each of its own new replicas. Catching up a lagging voter
    /// is never throttled.
    pub move_bytes_per_second: u64,
    /// Total size of a shard's keys and values, in bytes, above which the shard is split, or 0 to never split by size.
    /// As with `shards_per_node` and `shards_max`, only the value on the node that leads the meta shard takes effect.
    pub split_bytes: u64,
    /// Target number of shards per node. A cluster that has grown since its bootstrap splits shards until it reaches
    /// this number.
    pub shards_per_node: usize,
    /// Number of shards at which the cluster stops splitting automatically. Only simulations change the default.
    pub shards_max: usize,
    /// Maximum size in bytes of the recent changes that the node retains for watches, across all shards. Most of this
    /// memory is shared with Raft log entries.
    pub watch_history_bytes: usize,
    /// Number of hours for which a shard that this node leads keeps the names of deleted keys, unless the cluster
    /// setting `catch-up-hours` is set.
    #[doc(hidden)] // Only tests change it.
    pub catch_up_hours: u64,
    /// Length of one of those hours, in microseconds.
    #[doc(hidden)] // Only tests change it.
    pub catch_up_hour_micros: u64,
    /// The value to use while the cluster setting `catch-up-bytes` is not set.
    #[doc(hidden)] // Only tests change it.
    pub catch_up_bytes: u64,
    /// The highest feature level that this build supports. Only simulations of older builds change the default.
    #[doc(hidden)] // Only tests change it.
    pub level: Level,
}

/// Minimum value in bytes to which a memory limit can be scaled down, so that log entries and responses with a
/// maximum-size value still fit.
const SHRUNK_BYTES_MIN: usize = 2 * 1024 * 1024;

/// The default value of both [`Settings::active_bytes_max`] and [`Settings::kept_bytes_max`].
const SHARD_BYTES_DEFAULT: usize = 16 * 1024 * 1024;

/// With a small memory budget, one shard's memtable and log may each use the node's limit divided by this number. A
/// shard needs about twice that while it writes a checkpoint.
const BUSY_SHARD_DIVISOR: usize = 3;

impl Settings {
    /// Returns the soft limit on the size of a shard's active memtable, in bytes.
    pub(crate) fn memtable_bytes_max(&self) -> usize {
        self.active_bytes_max.saturating_add(self.spare_bytes_max)
    }

    /// Returns the soft limit on how much a shard's Raft log may grow between checkpoints, in bytes. Above it, a
    /// replica waits only a few ticks for a checkpoint mark, the log entry at which all replicas take the same
    /// checkpoint. The limit is higher if the memtable limit exceeds its default, since a larger memtable takes more
    /// log entries to fill.
    pub(crate) fn checkpoint_log_bytes_max(&self) -> usize {
        let growth = self.active_bytes_max.saturating_sub(SHARD_BYTES_DEFAULT);
        self.kept_bytes_max.saturating_add(growth).saturating_add(self.spare_bytes_max)
    }

    /// Returns the lowest feature level at which the node serves clients. A test that plays an older build, in order to
    /// write that build's data, serves at that build's level.
    #[must_use]
    pub fn level_min(&self) -> Level {
        self.level.min(Level::SERVED_MIN)
    }

    /// Returns the maximum total size in bytes of the sessions of all shards on a node. This is 256 MiB, or 16 times
    /// the per-shard limit.
    pub(crate) fn node_sessions_bytes_max(&self) -> usize {
        self.session_bounds.bytes_max.saturating_mul(16)
    }

    /// Returns the maximum duration of a read lease for this node's leaders, in microseconds: half an election timeout,
    /// or 0 if leases are disabled.
    #[must_use]
    pub fn lease_micros(&self) -> u64 {
        if self.read_lease { self.tick_micros.saturating_mul(self.election_ticks) / 2 } else { 0 }
    }

    /// Returns how long a replica withholds its vote from other candidates after it confirms the current leader, in
    /// microseconds. This is 1.5 times the read lease duration. It is shorter than an election timeout, so it does not
    /// delay the election after a leader fails.
    #[must_use]
    pub fn promise_micros(&self) -> u64 {
        self.lease_micros() / 2 * 3
    }

    /// Returns the duration in microseconds of the read lease that a leader gets if a peer promises not to help elect
    /// another leader for `promise_micros`.
    pub(crate) fn lease_micros_for(&self, promise_micros: u64) -> u64 {
        // The margin allows for a peer whose clock runs up to 1.5 times as fast as this node's.
        self.lease_micros().min(promise_micros / 3 * 2)
    }

    /// Returns the timeout of a Raft snapshot transfer, in ticks. A retried transfer resumes downloading the files, but
    /// has to restart their verification. Verification therefore gets ten times as long, since every attempt for a
    /// large shard could otherwise time out at the same point.
    #[must_use]
    pub fn stream_ticks(&self, is_verifying: bool) -> u64 {
        self.stream_ticks_max.saturating_mul(if is_verifying { 10 } else { 1 })
    }

    /// Returns the replica move rate limit (`move_bytes_per_second`) in bytes per tick.
    pub(crate) fn move_bytes_per_tick(&self) -> u64 {
        self.move_bytes_per_second.saturating_mul(self.tick_micros).div_ceil(1_000_000)
    }

    /// Scales the settings down for a node with less memory, reducing each memory limit to `thousandths / 1000` of its
    /// default. Limits that were already set to a non-default value are left unchanged. So are the session limits,
    /// which must be identical on all replicas of a shard.
    ///
    /// The reduced limits of a shard assume that all shards are equally busy, so a shard gets `spare_bytes_max` on top.
    #[must_use]
    pub fn shrunk_to(self, thousandths: usize) -> Self {
        let usual = Self::default();
        let shrunk = |set: usize, usual: usize| {
            if set == usual { shrunk_bytes(usual, thousandths).max(SHRUNK_BYTES_MIN) } else { set }
        };
        let active_bytes_max = shrunk(self.active_bytes_max, usual.active_bytes_max);
        let tables_bytes_max = shrunk(self.tables_bytes_max, usual.tables_bytes_max);
        let kept_node_bytes_max = shrunk(self.kept_node_bytes_max, usual.kept_node_bytes_max);

        let busy_shard_bytes = SHARD_BYTES_DEFAULT.min(tables_bytes_max.min(kept_node_bytes_max) / BUSY_SHARD_DIVISOR);
        let has_default_shard_limits = self.active_bytes_max == usual.active_bytes_max
            && self.kept_bytes_max == usual.kept_bytes_max
            && self.spare_bytes_max == usual.spare_bytes_max;
        let spare_bytes_max = if has_default_shard_limits {
            busy_shard_bytes.saturating_sub(active_bytes_max)
        } else {
            self.spare_bytes_max
        };
        Self {
            active_bytes_max,
            tables_bytes_max,
            kept_bytes_max: shrunk(self.kept_bytes_max, usual.kept_bytes_max),
            spare_bytes_max,
            kept_node_bytes_max,
            answer_bytes_max: shrunk(self.answer_bytes_max, usual.answer_bytes_max),
            uncommitted_bytes_max: shrunk(self.uncommitted_bytes_max, usual.uncommitted_bytes_max),
            watch_history_bytes: shrunk(self.watch_history_bytes, usual.watch_history_bytes),
            block_bytes_max: shrunk(self.block_bytes_max, usual.block_bytes_max),
            ..self
        }
    }
}

/// Scales a size limit to `thousandths / 1000` of its value. The result never exceeds `bytes`.
#[must_use]
pub fn shrunk_bytes(bytes: usize, thousandths: usize) -> usize {
    bytes - bytes / 1_000 * 1_000_usize.saturating_sub(thousandths)
}

impl Default for Settings {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self {
            tick_micros: 50_000,
            heartbeat_ticks: 2,
            election_ticks: 10,
            read_lease: false,
            hand_over_ticks: 200,
            hand_over_pause_ticks: 1_200,

            checkpoint_ticks: 1_200,
            checkpoint_percent: 65,
            active_bytes_max: SHARD_BYTES_DEFAULT,
            tables_bytes_max: 256 * MIB,
            kept_bytes_max: SHARD_BYTES_DEFAULT,
            spare_bytes_max: 0,
            kept_node_bytes_max: 256 * MIB,

            apply_bytes_max: 4 * MIB,
            answer_bytes_max: 64 * MIB,
            uncommitted_bytes_max: 16 * MIB,

            async_commands_max: 1_000,
            async_bytes_max: MIB,
            async_micros_max: 100_000,

            waiting_requests_max: 65_536,
            session_bounds: SessionBounds::default(),
            block_bytes_max: BLOCK_BYTES_MAX,
            log_bytes_max: 1024 * MIB as u64,
            disk_reserve_bytes: 256 * MIB as u64,

            stream_ticks_max: 12_000,
            raise_ticks: 1_200,
            silence_ticks: 1_200,
            move_bytes_per_second: MOVE_BYTES_PER_SECOND_DEFAULT,
            split_bytes: 4_096 * MIB as u64,
            shards_per_node: 4,
            shards_max: Level::NEWEST.shards_max(),

            watch_history_bytes: 64 * MIB,
            catch_up_hours: CATCH_UP_HOURS_DEFAULT,
            catch_up_hour_micros: 3_600_000_000,
            catch_up_bytes: 0,
            level: Level::NEWEST,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_shrink_together_unless_explicitly_set() {
        let usual = Settings::default();
        assert_eq!(usual.clone().shrunk_to(1_000), usual);
        assert_eq!(usual.clone().shrunk_to(usize::MAX), usual);
        let set = Settings { active_bytes_max: 4_000, ..usual.clone() };
        let half = set.shrunk_to(500);
        assert_eq!((half.active_bytes_max, half.tables_bytes_max.div_ceil(1024 * 1024)), (4_000, 129));
        assert_eq!((half.session_bounds, half.log_bytes_max), (usual.session_bounds, usual.log_bytes_max));
        let none = usual.shrunk_to(0);
        assert_eq!((none.uncommitted_bytes_max, none.tables_bytes_max), (SHRUNK_BYTES_MIN, SHRUNK_BYTES_MIN));
    }

    #[test]
    fn a_busy_shard_may_use_a_third_of_a_small_node() {
        let small = Settings::default().shrunk_to(100);
        assert_eq!(small.memtable_bytes_max(), small.tables_bytes_max / 3);
        assert_eq!(small.checkpoint_log_bytes_max(), small.kept_node_bytes_max / 3);
        assert_eq!(Settings::default().shrunk_to(500).memtable_bytes_max(), SHARD_BYTES_DEFAULT);

        let set = Settings { kept_bytes_max: 4_000, ..Settings::default() };
        assert_eq!(set.shrunk_to(100).checkpoint_log_bytes_max(), 4_000);
    }
}
