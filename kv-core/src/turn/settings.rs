//! The settings of a node, with defaults that work for most. Times are in ticks of the logical clock unless stated
//! otherwise.

use crate::{model::level::Level, state::sessions::SessionBounds, storage::log::record::BLOCK_BYTES_MAX};

/// The default of [`Settings::move_bytes_per_second`].
pub(crate) const MOVE_BYTES_PER_SECOND_DEFAULT: u64 = 32 * 1024 * 1024;

/// Settings of one node. All nodes of a cluster should have the same timing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Length of a tick in microseconds. Only used to convert a read's age and a request's deadline.
    pub tick_micros: u64,
    /// Time between two heartbeats of a leader.
    pub heartbeat_ticks: u64,
    /// Election timeout. A follower that has heard from no leader campaigns after a random time between this and twice
    /// as long.
    pub election_ticks: u64,
    /// Whether leaders answer reads without a round while a majority has promised not to elect another, and whether
    /// this node makes such promises. Reads are then only right while no node's clock runs 1.5 times as fast as
    /// another's.
    pub read_lease: bool,
    /// Time for which a shard's preferred leader must have been healthy and caught up before the leadership is handed
    /// over to it.
    pub hand_over_ticks: u64,
    /// Shortest time between two such transfers of one shard.
    pub hand_over_pause_ticks: u64,
    /// Time after which a shard with writes gets a checkpoint, even if no other bound requests one.
    pub checkpoint_ticks: u64,
    /// A checkpoint is due once this share of `active_bytes_max` or `kept_bytes_max` is used, in percent. With a higher
    /// value, a key that is overwritten often is written to files and key index less often. With a lower value, log and
    /// memory are freed sooner. Twelve shards with even loads should stay below `kept_node_bytes_max` and half of
    /// `tables_bytes_max`, since beyond these checkpoints are due in any case. Shards vary the share by up to a fifth.
    pub checkpoint_percent: usize,
    /// Bytes of a shard's active memtable. Beyond it, a checkpoint waits only a few ticks for a mark.
    pub active_bytes_max: usize,
    /// Bytes of the active and frozen memtables of all shards together. Beyond it, writes are refused and appends wait.
    pub tables_bytes_max: usize,
    /// Bytes of entries that are kept in memory behind a shard's checkpoint, for followers that lag.
    pub kept_bytes_max: usize,
    /// The same for all shards of the node together.
    pub kept_node_bytes_max: usize,
    /// Bytes of entries that one turn applies for all shards together. Beyond it, each shard applies one more entry,
    /// and the others wait for the next turn. After a start or a long absence there may be hundreds of MiB of entries,
    /// and ticks must not wait for them.
    pub apply_bytes_max: usize,
    /// Bytes of values that one turn reads for its answers, for all shards together. Beyond it, reads are refused as
    /// overloaded. Small requests may read large values, and all answers of a turn are in memory at once.
    pub answer_bytes_max: usize,
    /// Bytes of a shard's entries that are proposed but not committed yet.
    pub uncommitted_bytes_max: usize,
    /// Number of a shard's async writes that are acknowledged but not committed yet.
    pub async_commands_max: usize,
    /// Bytes of these writes.
    pub async_bytes_max: usize,
    /// Longest time for which they may be uncommitted, in microseconds of the node's clock. If the clock steps back by
    /// less than the time since the last turn, the node can't notice, and the time is longer by that much. The two
    /// bounds above hold whatever the clock does.
    pub async_micros_max: u64,
    /// Number of a shard's requests that wait for their answer. Further ones are refused.
    pub waiting_requests_max: usize,
    /// The bounds of a shard's memory of its clients' sessions. They must be the same for all replicas of a shard, so
    /// they are constants that no configuration sets. Only simulations use others.
    pub session_bounds: SessionBounds,
    /// Bytes of records in one block of the log; at most [`crate::storage::log::record::BLOCK_BYTES_MAX`], and well
    /// below the size of a segment.
    pub block_bytes_max: usize,
    /// Bytes of the log's segments beyond which client writes are refused, until checkpoints have freed some.
    pub log_bytes_max: u64,
    /// Free bytes on the disk below which puts are refused. Deletes are refused below half of it.
    pub disk_reserve_bytes: u64,
    /// Time after which a stream of files that has not ended is given up. See [`Settings::stream_ticks`].
    pub stream_ticks_max: u64,
    /// Time for which all nodes must have run a build of a new level before the cluster's level is raised, if one of
    /// them was older before. Until then a node can go back to the older build.
    pub raise_ticks: u64,
    /// A minute, in which a node was silent or not. After ten silent minutes within an hour its replicas are made anew
    /// on other nodes.
    pub silence_ticks: u64,
    /// Bytes of files that the node sends to new replicas in a second, and that each of its own new replicas verifies;
    /// 0 for no limit. It never holds up a voter that lags.
    pub move_bytes_per_second: u64,
    /// Bytes of keys and values beyond which a shard is split; 0 for never. The leader of the meta shard decides by its
    /// own value, as with the next two.
    pub split_bytes: u64,
    /// A cluster with more nodes than at its founding splits shards until it has so many for each node.
    pub shards_per_node: usize,
    /// With so many shards the cluster splits no more by itself. Only simulations set it.
    pub shards_max: usize,
    /// Bytes of recent changes that the node keeps for watches, for all shards together. Most are shared with the log.
    pub watch_history_bytes: usize,
    /// The newest level that this build understands. Only simulations of older builds set another than the default.
    pub level: Level,
}

/// Lower limit for reduced bounds, so that entries and answers with the longest value still fit.
const SHRUNK_BYTES_MIN: usize = 2 * 1024 * 1024;

/// The default of [`Settings::active_bytes_max`] and of [`Settings::kept_bytes_max`].
const SHARD_BYTES_DEFAULT: usize = 16 * 1024 * 1024;

impl Settings {
    /// Bytes of a shard's entries since its last checkpoint, beyond which the next waits only a few ticks for a mark.
    /// It takes more log to fill a memtable that is larger than usual.
    pub(crate) fn checkpoint_log_bytes_max(&self) -> usize {
        self.kept_bytes_max.saturating_add(self.active_bytes_max.saturating_sub(SHARD_BYTES_DEFAULT))
    }

    /// Most bytes of the sessions of all shards of a node: 256 MiB.
    pub(crate) fn node_sessions_bytes_max(&self) -> usize {
        self.session_bounds.bytes_max.saturating_mul(16)
    }

    /// The longest read lease of this node's leaders: half an election timeout, or 0 without leases.
    #[must_use]
    pub fn lease_micros(&self) -> u64 {
        if self.read_lease { self.tick_micros.saturating_mul(self.election_ticks) / 2 } else { 0 }
    }

    /// The time for which a replica helps to elect nobody after it has recognised its leader: one and a half leases.
    /// That is less than an election timeout, so that the election after a leader's death does not wait for it.
    #[must_use]
    pub fn promise_micros(&self) -> u64 {
        self.lease_micros() / 2 * 3
    }

    /// The lease that a peer's promise of this length allows.
    pub(crate) fn lease_micros_for(&self, promise_micros: u64) -> u64 {
        // The margin covers a peer whose clock runs up to 1.5 times as fast as this node's.
        self.lease_micros().min(promise_micros / 3 * 2)
    }

    /// The longest time of a stream. A later stream resumes the files, but not their verification. So that may take ten
    /// times as long: otherwise each attempt for a large shard could end at the same point.
    #[must_use]
    pub fn stream_ticks(&self, is_verifying: bool) -> u64 {
        self.stream_ticks_max.saturating_mul(if is_verifying { 10 } else { 1 })
    }

    /// The share of a tick in `move_bytes_per_second`.
    pub(crate) fn move_bytes_per_tick(&self) -> u64 {
        self.move_bytes_per_second.saturating_mul(self.tick_micros).div_ceil(1_000_000)
    }

    /// Settings for a node with less memory: each bound on memory is reduced to this many thousandths of its default.
    /// Bounds that were set to another value stay as they are. So do those of sessions, which must be the same for all
    /// replicas of a shard.
    #[must_use]
    pub fn shrunk_to(self, thousandths: usize) -> Self {
        let usual = Self::default();
        let shrunk = |set: usize, usual: usize| {
            if set == usual { shrunk_bytes(usual, thousandths).max(SHRUNK_BYTES_MIN) } else { set }
        };
        Self {
            active_bytes_max: shrunk(self.active_bytes_max, usual.active_bytes_max),
            tables_bytes_max: shrunk(self.tables_bytes_max, usual.tables_bytes_max),
            kept_bytes_max: shrunk(self.kept_bytes_max, usual.kept_bytes_max),
            kept_node_bytes_max: shrunk(self.kept_node_bytes_max, usual.kept_node_bytes_max),
            answer_bytes_max: shrunk(self.answer_bytes_max, usual.answer_bytes_max),
            uncommitted_bytes_max: shrunk(self.uncommitted_bytes_max, usual.uncommitted_bytes_max),
            watch_history_bytes: shrunk(self.watch_history_bytes, usual.watch_history_bytes),
            block_bytes_max: shrunk(self.block_bytes_max, usual.block_bytes_max),
            ..self
        }
    }
}

/// Reduces a bound to this many thousandths, at most to all of it.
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
            level: Level::NEWEST,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_shrink_together_but_for_those_that_were_set() {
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
}
