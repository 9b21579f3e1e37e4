//! The settings that change while the cluster runs. The meta shard stores them from level 3 on.
//!
//! Each is a number. Where the cluster has none, every node goes by its own.

use xxhash_rust::xxh3::xxh3_64;

use super::{
    codec::{CodecError, Reader, put_u8, put_varint},
    level::Level,
};

/// Least rate of moves, and least size for splits. At a lower rate a stream would be given up between two pieces.
pub const MOVED_BYTES_MIN: u64 = 65_536;
/// The default of [`Setting::RepairMinutes`].
pub const REPAIR_MINUTES_DEFAULT: u32 = 10;
/// The values of [`Setting::LogLevel`].
pub const LOG_LEVELS: [&str; 4] = ["error", "warn", "info", "debug"];
/// The default of [`Setting::SlowMs`].
pub const SLOW_MS_DEFAULT: u64 = 10;
/// The values of [`Setting::Leaders`].
pub const LEADER_MODES: [&str; 2] = ["spread", "gathered"];

/// Level 3 has so many settings. Each encoding has these, and later ones only as far as one is set.
const SETTINGS_OF_LEVEL_3: usize = 7;

/// The value of [`Setting::LeaderZone`] that stands for a zone.
#[must_use]
pub fn zone_hash(zone: &str) -> u64 {
    xxh3_64(zone.as_bytes())
}

/// A setting. Its position here is stored, so a new one goes to the end, and needs a level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The number of replicas of each shard but the meta shard.
    Replication,
    /// Bytes that a node sends to new replicas in a second; 0 for no limit.
    MoveBytesPerSecond,
    /// The size beyond which a shard is split; 0 for never.
    SplitBytes,
    /// A cluster that has grown splits until it has so many shards for each node.
    ShardsPerNode,
    /// Silent minutes within an hour after which a node is declared dead.
    RepairMinutes,
    /// 1 if no node is declared dead.
    RepairPaused,
    /// A position in [`LOG_LEVELS`].
    LogLevel,
    /// Milliseconds by which a slow node must at least be slower than its partners; 0 if no node counts as slow.
    SlowMs,
    /// The [`zone_hash`] of the zone whose nodes should lead.
    LeaderZone,
    /// A position in [`LEADER_MODES`].
    Leaders,
}

impl Setting {
    /// All settings. `setting as usize` is the position of each.
    pub const ALL: [Self; 10] = [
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
    ];

    /// Its name, which is that of the node's own flag if it has one.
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
        }
    }

    /// The level that a cluster needs to store it.
    #[must_use]
    pub const fn level(self) -> Level {
        match self {
            Self::SlowMs => Level::SLOW_NODES,
            Self::LeaderZone | Self::Leaders => Level::LEADER_PLACEMENT,
            _ => Level::CLUSTER_SETTINGS,
        }
    }

    /// The valid value that is nearest to this one. Of two numbers of replicas it is the safer.
    #[must_use]
    pub fn nearest(self, value: u64) -> u64 {
        match self {
            Self::Replication => (value | 1).min(5),
            Self::MoveBytesPerSecond | Self::SplitBytes if value == 0 => 0,
            Self::MoveBytesPerSecond | Self::SplitBytes => value.max(MOVED_BYTES_MIN),
            Self::ShardsPerNode => value.min(1_024),
            Self::RepairMinutes => value.clamp(1, 60),
            Self::RepairPaused => value.min(1),
            Self::LogLevel => value.min(LOG_LEVELS.len() as u64 - 1),
            Self::SlowMs => value.min(60_000),
            Self::LeaderZone => value,
            Self::Leaders => value.min(LEADER_MODES.len() as u64 - 1),
        }
    }

    pub(super) fn decode_value(self, reader: &mut Reader) -> Result<Option<u64>, CodecError> {
        match reader.bool()?.then(|| reader.varint()).transpose()? {
            Some(value) if self.nearest(value) != value => Err(CodecError("a valid value of a setting")),
            value => Ok(value),
        }
    }
}

pub(super) fn encode_value(value: Option<u64>, out: &mut Vec<u8>) {
    put_u8(out, value.is_some().into());
    value.into_iter().for_each(|value| put_varint(out, value));
}

/// A value, or none, for each setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    version: u64,
    values: [Option<u64>; Setting::ALL.len()],
}

impl ClusterSettings {
    /// The number of changes so far.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The value of a setting.
    #[must_use]
    pub fn get(&self, setting: Setting) -> Option<u64> {
        self.values[setting as usize]
    }

    /// Whether the leaders are gathered on few nodes.
    #[must_use]
    pub fn gathers_leaders(&self) -> bool {
        self.get(Setting::Leaders) == Some(1)
    }

    /// The level that a build needs to read them.
    #[must_use]
    pub fn level(&self) -> Level {
        let set = Setting::ALL.into_iter().filter(|setting| self.get(*setting).is_some());
        set.map(Setting::level).fold(Level::CLUSTER_SETTINGS, Level::max)
    }

    /// Sets or removes a value.
    pub fn set(&mut self, setting: Setting, value: Option<u64>) {
        let has_changed = std::mem::replace(&mut self.values[setting as usize], value) != value;
        self.version = self.version.saturating_add(has_changed.into());
    }

    /// Their encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.version);

        // Unset settings at the end are left out, so that a build of level 3 can read the bytes until a later setting
        // is used.
        let up_to_last = self.values.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        for value in &self.values[..up_to_last.max(SETTINGS_OF_LEVEL_3)] {
            encode_value(*value, &mut out);
        }
        out
    }

    /// Reads what [`Self::encode`] wrote after at least one change. Nothing may follow it.
    ///
    /// # Errors
    /// If the bytes are damaged, or a value is not valid.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let mut settings = Self { version: reader.varint()?, ..Self::default() };
        for setting in Setting::ALL {
            let is_optional = setting as usize >= SETTINGS_OF_LEVEL_3;
            if is_optional && reader.remaining() == 0 {
                break;
            }

            let value = setting.decode_value(reader)?;
            // `encode` never ends with an unset later setting, and each value has only one encoding.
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
