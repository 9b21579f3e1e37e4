//! The ping messages with which nodes detect a slow peer.

use std::fmt;

use crate::model::types::Time;

/// The reason why a node is considered slower than the peers that it shares shards with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowReason {
    /// The node's disk syncs are slow.
    Disk,
    /// The node's responses are delayed, because it is short of CPU time or its network link is slow.
    Delay,
}

impl SlowReason {
    /// All variants of `SlowReason`.
    pub const ALL: [Self; 2] = [Self::Disk, Self::Delay];

    /// Returns the name of the reason, as shown in metrics and in the cluster status.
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

/// A periodic message to a node that shares a shard with the sender. It measures the round-trip time and carries health
/// information.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping {
    /// The time at which the ping was sent, on the sender's steady (monotonic) clock.
    pub sent: Time,
    /// The reason why the sender considers the receiver slow, or `None` if it doesn't.
    pub slow_reason: Option<SlowReason>,
    /// Whether the sender is currently ineligible to lead shards.
    pub is_ineligible: bool,
    /// Disk space in bytes that the sender grants for delayed topic messages until its next ping. The receiver's shard
    /// leaders use it to limit how many of those messages they append.  
    pub timer_bytes: u64,
    /// Whether all nodes that share a shard with the sender, other than the receiver, are responsive and able to append
    /// log entries.
    pub has_healthy_partners: bool,
    /// Whether the sender can append log entries, even if it is ineligible to lead.
    pub takes_entries: bool,
}

impl Ping {
    /// Returns whether the ping's sender can be part of a quorum that commits entries.
    pub(crate) fn is_healthy(self) -> bool {
        self.takes_entries || !self.is_ineligible
    }
}

/// The response to a [`Ping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pong {
    /// The `sent` timestamp of the ping being answered, echoed back.
    pub sent: Time,
    /// The duration in microseconds of the responder's last WAL sync, or of its in-flight sync if that is longer. It is
    /// 0 if there was no sync in the last second.
    pub sync_micros: u64,
}
