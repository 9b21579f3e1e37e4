//! The settings that change while the cluster runs. The meta shard stores them from level 3 on.
//!
//! Each is a number. Where the cluster has none, every node goes by its own.

use super::codec::{CodecError, Reader, put_u8, put_varint};

/// Least rate of moves, and least size for splits. At a lower rate a stream would be given up between two pieces.
pub const MOVED_BYTES_MIN: u64 = 65_536;
/// The default of [`Setting::RepairMinutes`].
pub const REPAIR_MINUTES_DEFAULT: u32 = 10;
/// The values of [`Setting::LogLevel`].
pub const LOG_LEVELS: [&str; 4] = ["error", "warn", "info", "debug"];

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
}

impl Setting {
    /// All settings. `setting as usize` is the position of each.
    pub const ALL: [Self; 7] = [
        Self::Replication,
        Self::MoveBytesPerSecond,
        Self::SplitBytes,
        Self::ShardsPerNode,
        Self::RepairMinutes,
        Self::RepairPaused,
        Self::LogLevel,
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
        self.values.iter().for_each(|value| encode_value(*value, &mut out));
        out
    }

    /// Reads what [`Self::encode`] wrote after at least one change.
    ///
    /// # Errors
    /// If the bytes are damaged, or a value is not valid.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let mut settings = Self { version: reader.varint()?, ..Self::default() };
        for setting in Setting::ALL {
            settings.values[setting as usize] = setting.decode_value(reader)?;
        }
        if settings.version == 0 { Err(CodecError("settings that were changed")) } else { Ok(settings) }
    }
}
