//! Protocol limits that both ends of a connection observe. This module is the only place that defines them.
//!
//! For limits on the number of elements in a message, see [`frame`](crate::frame).

use std::time::Duration;

/// Maximum size of a message between a client and a node, in bytes, in either direction. A larger message causes the
/// call or stream to fail.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of bytes of operations or results that a batch stream packs into one message. A single operation or
/// result may be larger, in which case it is sent in a message of its own.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Maximum number of in-flight operations per batch stream. The node rejects additional operations as overloaded, so
/// the client queues them.
pub const OUTSTANDING_MAX: usize = 1_024;

/// The default timeout for a call that does not set a deadline.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(5);

/// Maximum time that a node spends on an operation, even if the client set a later deadline.
pub const DEADLINE_MAX: Duration = Duration::from_mins(1);

/// Maximum size of a message between two nodes, in bytes. A larger message closes the connection.
pub const PEER_MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The interval between keepalive pings on the peer connections that carry small messages.
///
/// The pings detect a network outage, so that the node can reconnect. An existing connection could stay stalled after
/// the outage for as long as the outage itself lasted, because TCP backs off its retransmissions.
pub const PEER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The keepalive timeout for the peer connections that carry small messages. The connection is closed if a ping gets no
/// response within this time.
pub const PEER_KEEPALIVE_WAIT: Duration = Duration::from_secs(2);

/// Maximum time that a node waits for all members to confirm a change to the user table.
pub const CONFIRM_WAIT: Duration = Duration::from_secs(10);

/// Maximum number of backup steps in one call. Each step can list the checkpoint files of one shard, and the limit is
/// low enough that all these lists fit in one response.
pub const BACKUP_STEPS_MAX: usize = 256;

/// Maximum number of file read steps in one backup call. A call that exceeds this limit or [`BACKUP_STEPS_MAX`] is
/// rejected.
pub const BACKUP_READS_MAX: usize = 4;
