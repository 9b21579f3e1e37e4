//! Bounds the memory in the read buffers of the HTTP port's connections.
//!
//! hyper keeps a buffer of up to 408 KiB for each connection. It grows when a read fills it, and until it holds all
//! headers of a request. So reads are kept short, and long headers count towards the memory of clients.

use std::sync::Arc;

use crate::net::limits::connection_state::ConnectionState;

/// Most bytes of one read. One more would double the buffer.
pub(super) const READ_BYTES_MAX: usize = 16 * 1024 - 1;
/// So much of a buffer is the ordinary cost of a connection.
const UNCOUNTED_BYTES: usize = 2 * READ_BYTES_MAX;

/// The estimated size of one connection's buffer.
pub(super) struct ReadBuffer {
    connection: Arc<ConnectionState>,
    /// The connection's total of bytes that requests have taken, and the bytes that were read since that last rose.
    whole_bytes: u64,
    read_bytes: usize,
    /// It never falls, because the buffer does not shrink.
    counted_bytes: usize,
}

impl ReadBuffer {
    pub(super) fn new(connection: Arc<ConnectionState>) -> Self {
        Self { connection, whole_bytes: 0, read_bytes: 0, counted_bytes: 0 }
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        let whole_bytes = self.connection.whole_bytes();
        if std::mem::replace(&mut self.whole_bytes, whole_bytes) != whole_bytes {
            self.read_bytes = 0;
        }
        self.read_bytes += bytes;

        let excess = self.read_bytes.saturating_sub(UNCOUNTED_BYTES);
        if excess > self.counted_bytes {
            self.connection.count_partial(std::mem::replace(&mut self.counted_bytes, excess), excess);
        }
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        self.connection.count_partial(self.counted_bytes, 0);
    }
}
