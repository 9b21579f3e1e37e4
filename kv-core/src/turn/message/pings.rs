//! The messages by which nodes find a slow one among them. They need level 4.

use std::fmt;

use crate::model::types::Time;

/// The way in which a node is slower than its partners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowReason {
    /// Its syncs take long.
    Disk,
    /// Its answers come late, because it lacks CPU time or its network link is slow.
    Delay,
}

impl SlowReason {
    /// All reasons.
    pub const ALL: [Self; 2] = [Self::Disk, Self::Delay];

    /// Its name in metrics and in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Delay => "delay",
        }
    }
}

impl fmt::Display for SlowReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Measures the round trip to a node with which the sender shares a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping {
    /// The time on the sender's steady clock.
    pub sent: Time,
    /// The reason for which the sender finds the receiver slow, if it does.
    pub slow_reason: Option<SlowReason>,
    /// Whether the sender should not lead.
    pub is_ineligible: bool,
    /// The bytes of delayed messages that the sender has room for, from the receiver's leaders until the next ping.
    pub timer_bytes: Option<u64>,
    /// Whether the sender hears all its other partners, and their logs take entries.
    pub has_healthy_partners: bool,
    /// Whether the sender's log takes entries, even if it is unfit. An older build never says so.
    pub takes_entries: bool,
}

impl Ping {
    /// Whether the sender can be part of a majority that commits.
    pub(crate) fn is_healthy(self) -> bool {
        self.takes_entries || !self.is_ineligible
    }
}

/// Answers a [`Ping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pong {
    /// The time of the ping.
    pub sent: Time,
    /// The length of the sender's last sync, or of the running one if that is longer; 0 without one in the last second.
    pub sync_micros: u64,
}
