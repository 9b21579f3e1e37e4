//! Limits that both ends of a connection keep to. Each is defined here only.
//!
//! Limits of the items in a message are in [`frame`](crate::frame).

use std::time::Duration;

/// Longest message between a client and a node, in bytes, in either direction. A longer one fails its call or stream.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Bytes of operations or results that a batch stream puts into one message. A single operation or result may be
/// longer; it then has a message of its own.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Operations of one batch stream that are sent and not yet answered. The node refuses more as overloaded; the client
/// queues them.
pub const OUTSTANDING_MAX: usize = 1_024;

/// Deadline of a call that sets none.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(5);

/// Longest time that a node works on an operation, even if its deadline is later.
pub const DEADLINE_MAX: Duration = Duration::from_secs(60);

/// Longest message between two nodes, in bytes. A longer one ends the connection.
pub const PEER_MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Interval of keepalive pings on connections between nodes that carry short messages. After an interruption TCP
/// retransmits ever more rarely, so the connection may stay silent for as long again as the interruption lasted. A new
/// connection does not.
pub const PEER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Such a connection is closed if a ping is not answered for this long.
pub const PEER_KEEPALIVE_WAIT: Duration = Duration::from_secs(2);

/// How long a node waits for all members to confirm a change of users.
pub const CONFIRM_WAIT: Duration = Duration::from_secs(10);

/// Most steps of a backup in one call. The offers of so many shards fit into one message.
pub const BACKUP_STEPS_MAX: usize = 256;

/// Most of them that read a piece of a file. A call with more of either is refused.
pub const BACKUP_READS_MAX: usize = 4;
