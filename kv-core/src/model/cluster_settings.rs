//! Cluster-wide settings that can be changed at runtime. The meta shard stores them from level 3.
//!
//! Every setting is a number. If a setting has no cluster-wide value, each node uses its local value.

use xxhash_rust::xxh3::xxh3_64;

use super::{
    codec::{CodecError, Reader, put_option, put_varint},
    level::Level,
};

/// Minimum non-zero value for the replica transfer rate (in bytes per second), and for the settings that are sizes in
/// bytes. At a lower rate, a transfer would time out between two chunks.
pub const MOVED_BYTES_MIN: u64 = 65_536;
/// The default value of [`Setting::RepairMinutes`].
pub const REPAIR_MINUTES_DEFAULT: u32 = 10;
/// The log level names. The value of [`Setting::LogLevel`] is an index into this array.
pub const LOG_LEVELS: [&str; 4] = ["error", "warn", "info", "debug"];
/// The default value of [`Setting::SlowMs`].
pub const SLOW_MS_DEFAULT: u64 = 10;
/// The default value of [`Setting::CatchUpHours`].
pub const CATCH_UP_HOURS_DEFAULT: u64 = 24;
/// The names of the leader placement modes. The value of [`Setting::Leaders`] is an index into this array.
pub const LEADER_MODES: [&str; 2] = ["spread", "gathered"];

/// Number of settings that exist at cluster feature level 3. The encoding always includes these settings. Newer
/// settings follow them, but trailing ones without a value are omitted.
const SETTINGS_OF_LEVEL_3: usize = 7;

/// Hashes a zone name to the number that represents it in [`Setting::LeaderZone`].
#[must_use]
pub fn zone_hash(zone: &str) -> u64 {
    xxh3_64(zone.as_bytes())
}

/// A cluster-wide setting that can be changed at runtime. The variant's position is stored on disk, so a new setting
/// must be added at the end, and needs a new feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The replication factor: the number of replicas of every shard except the meta shard.
    Replication,
    /// Maximum rate at which a node sends data to new replicas, in bytes per second. 0 means unlimited.
    MoveBytesPerSecond,
    /// The size in bytes above which a shard is split. 0 disables splitting by size.
    SplitBytes,
    /// Target number of shards per node. When nodes are added, the cluster splits shards until it reaches this number.
    ShardsPerNode,
    /// A node is declared dead once it has been unreachable for this many minutes within the last hour.
    RepairMinutes,
    /// Set to 1 to pause automatic repair, so that no node is declared dead.
    RepairPaused,
    /// The logging verbosity, as an index into [`LOG_LEVELS`].
    LogLevel,
    /// Minimum number of milliseconds by which a node's latency must exceed that of its peers for the node to be
    /// considered slow. Only peers that share a shard with the node are compared. 0 disables slow node detection.
    SlowMs,
    /// The zone in which leaders should be placed, as the [`zone_hash`] of its name.
    LeaderZone,
    /// Whether leaders are spread across all nodes or gathered on a few, as an index into [`LEADER_MODES`].
    Leaders,
    /// Number of hours for which a shard keeps the names of deleted keys, so that watches can catch up. 0 keeps none.
    CatchUpHours,
    /// Maximum size in bytes of the names of deleted keys that one shard keeps. 0 selects 16 MiB or 5 % of the shard's
    /// data, whichever is larger.
    CatchUpBytes,
}

impl Setting {
    /// All settings in declaration order, so that `setting as usize` is an index into this array.
    pub const ALL: [Self; 12] = [
        Self::Replication,
        Self::MoveBytesPerSecond,
        Self::SplitBytes,
        Self::ShardsPerNode,
        Self::RepairMinutes,
        Self::RepairPaused,
        Self::LogLevel,
        Self::SlowMs,
        Self::LeaderZone,
        Self::Leaders,
        Self::CatchUpHours,
        Self::CatchUpBytes,
    ];

    /// Returns the setting's name, which is also the name of the corresponding node flag if there is one.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Replication => "replication",
            Self::MoveBytesPerSecond => "move-bytes-per-second",
            Self::SplitBytes => "split-bytes",
            Self::ShardsPerNode => "shards-per-node",
            Self::RepairMinutes => "repair-minutes",
            Self::RepairPaused => "repair-paused",
            Self::LogLevel => "log-level",
            Self::SlowMs => "slow-ms",
            Self::LeaderZone => "leader-zone",
            Self::Leaders => "leaders",
            Self::CatchUpHours => "catch-up-hours",
            Self::CatchUpBytes => "catch-up-bytes",
        }
    }

    /// Returns the feature level that a cluster needs in order to store this setting.
    #[must_use]
    pub const fn level(self) -> Level {
        match self {
            Self::SlowMs => Level::SLOW_NODES,
            Self::LeaderZone | Self::Leaders => Level::LEADER_PLACEMENT,
            Self::CatchUpHours | Self::CatchUpBytes => Level::CATCH_UPS,
            _ => Level::CLUSTER_SETTINGS,
        }
    }

    /// Returns the valid value for this setting that is closest to `value`. An even replica count is rounded up to the
    /// safer odd count, with a maximum of 5.
    #[must_use]
    pub fn nearest(self, value: u64) -> u64 {
        match self {
            Self::Replication => (value | 1).min(5),
            Self::MoveBytesPerSecond | Self::SplitBytes | Self::CatchUpBytes if value == 0 => 0,
            Self::MoveBytesPerSecond | Self::SplitBytes | Self::CatchUpBytes => value.max(MOVED_BYTES_MIN),
            Self::ShardsPerNode => value.min(1_024),
            Self::RepairMinutes => value.clamp(1, 60),
            Self::RepairPaused => value.min(1),
            Self::LogLevel => value.min(LOG_LEVELS.len() as u64 - 1),
            Self::SlowMs => value.min(60_000),
            Self::LeaderZone => value,
            Self::CatchUpHours => value.min(365 * 24),
            Self::Leaders => value.min(LEADER_MODES.len() as u64 - 1),
        }
    }

    pub(super) fn decode_value(self, reader: &mut Reader) -> Result<Option<u64>, CodecError> {
        match reader.option(Reader::varint)? {
            Some(value) if self.nearest(value) != value => Err(CodecError("a valid value of a setting")),
            value => Ok(value),
        }
    }
}

pub(super) fn encode_value(value: Option<u64>, out: &mut Vec<u8>) {
    put_option(out, value, put_varint);
}

/// The cluster-wide settings, with an optional value for each [`Setting`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    version: u64,
    values: [Option<u64>; Setting::ALL.len()],
}

impl ClusterSettings {
    /// Returns the version of the settings, which is the number of changes made so far.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns a setting's cluster-wide value, or `None` if it is not set.
    #[must_use]
    pub fn get(&self, setting: Setting) -> Option<u64> {
        self.values[setting as usize]
    }

    /// Returns whether leaders should be concentrated on a few nodes instead of spread across all nodes.
    #[must_use]
    pub fn gathers_leaders(&self) -> bool {
        self.get(Setting::Leaders) == Some(1)
    }

    /// Returns the feature level that a build needs in order to decode these settings.
    #[must_use]
    pub fn level(&self) -> Level {
        let set = Setting::ALL.into_iter().filter(|setting| self.get(*setting).is_some());
        set.map(Setting::level).fold(Level::CLUSTER_SETTINGS, Level::max)
    }

    /// Sets a setting's value, or clears it if `value` is `None`. Increments the version if the value changed.
    pub fn set(&mut self, setting: Setting, value: Option<u64>) {
        let has_changed = std::mem::replace(&mut self.values[setting as usize], value) != value;
        self.version = self.version.saturating_add(has_changed.into());
    }

    /// Encodes the settings to bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.version);

        // Trailing unset settings are omitted, so that a level 3 build can decode the bytes as long as no later setting
        // is in use.
        let up_to_last = self.values.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        for value in &self.values[..up_to_last.max(SETTINGS_OF_LEVEL_3)] {
            encode_value(*value, &mut out);
        }
        out
    }

    /// Decodes settings written by [`Self::encode`], which must be the last item in the input.
    ///
    /// # Errors
    /// Fails if the bytes are corrupt, if a value is invalid, or if the settings' version is 0 (never changed).
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let mut settings = Self { version: reader.varint()?, ..Self::default() };
        for setting in Setting::ALL {
            let is_optional = setting as usize >= SETTINGS_OF_LEVEL_3;
            if is_optional && reader.remaining() == 0 {
                break;
            }

            let value = setting.decode_value(reader)?;
            // `encode` never ends with an unset optional setting. Reject that form, so that the encoding is canonical.
            if is_optional && value.is_none() && reader.remaining() == 0 {
                return Err(CodecError("settings that end with a value"));
            }
            settings.values[setting as usize] = value;
        }
        if settings.version == 0 { Err(CodecError("settings that were changed")) } else { Ok(settings) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_of_level_4_change_the_encoding_only_while_they_are_set() {
        let mut settings = ClusterSettings::default();
        settings.set(Setting::Replication, Some(5));
        assert_eq!(settings.encode(), [1, 1, 5, 0, 0, 0, 0, 0, 0]);

        settings.set(Setting::LeaderZone, Some(9));
        assert_eq!(settings.encode(), [2, 1, 5, 0, 0, 0, 0, 0, 0, 0, 1, 9]);
        assert_eq!(ClusterSettings::decode(&mut Reader::new(settings.encode().into())), Ok(settings));
        assert_eq!(settings.level(), Level::LEADER_PLACEMENT);

        settings.set(Setting::LeaderZone, None);
        assert_eq!(settings.encode(), [3, 1, 5, 0, 0, 0, 0, 0, 0]);
        assert_eq!(settings.level(), Level::CLUSTER_SETTINGS);
    }
}
