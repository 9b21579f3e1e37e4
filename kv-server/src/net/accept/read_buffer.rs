//! Limits the memory used by the read buffers of the HTTP port's connections.
//!
//! hyper keeps a buffer of up to 408 KiB per connection. The buffer grows whenever a read fills it, and as needed to
//! hold all headers of a request. Reads are therefore kept small, and large headers are charged to the client memory
//! limit.

use std::sync::Arc;

use crate::net::admission::{ConnectionState, Permit, Resource};

/// Maximum size of a single socket read on the HTTP port, in bytes. A read of one more byte would fill hyper's buffer,
/// and make hyper double it.
pub(super) const READ_BYTES_MAX: usize = 16 * 1024 - 1;
/// Number of bytes of a connection's read buffer that are exempt from the port's memory limit. Only growth beyond this
/// size is charged.
const UNCOUNTED_BYTES: usize = 2 * READ_BYTES_MAX;

/// Estimates the size of hyper's read buffer for one connection, and counts anything above a fixed baseline towards the
/// port's memory limit.
pub(super) struct ReadBuffer {
    /// Total size of the complete requests received on this connection, as of the last socket read. An increase shows
    /// that the server consumed the buffered bytes, so `read_bytes` is reset to zero.
    complete_bytes: u64,
    read_bytes: usize,
    /// The memory charged to the connection. This never decreases, because hyper's buffer does not shrink.
    charge: Permit,
}

impl ReadBuffer {
    pub(super) fn new(connection: &Arc<ConnectionState>) -> Self {
        Self { complete_bytes: 0, read_bytes: 0, charge: connection.charge(Resource::PartialBytes, 0) }
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        let complete_bytes = self.charge.connection().complete_bytes();
        if std::mem::replace(&mut self.complete_bytes, complete_bytes) != complete_bytes {
            self.read_bytes = 0;
        }
        self.read_bytes += bytes;

        let excess = self.read_bytes.saturating_sub(UNCOUNTED_BYTES);
        self.charge.set(excess.max(self.charge.amount()));
    }
}
