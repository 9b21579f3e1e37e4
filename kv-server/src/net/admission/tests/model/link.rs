//! The model's stand-in for HTTP/2 and the network.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::Mutex, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::net::admission::ConnectionState;

/// The client's end of one or more calls, which reads their responses unless it is paused.
pub(super) struct Reader(CancellationToken);

impl Reader {
    pub(super) fn paused() -> Self {
        Self(CancellationToken::new())
    }

    pub(super) fn reading() -> Self {
        let reader = Self::paused();
        reader.resume();
        reader
    }

    pub(super) fn resume(&self) {
        self.0.cancel();
    }
}

/// A connection whose calls take turns to write at a fixed rate.
pub(super) struct Link {
    pub(super) connection: Arc<ConnectionState>,
    bytes_per_milli: usize,
    /// Time that one write to the socket takes.
    write_millis: usize,
    socket: Mutex<()>,
}

impl Link {
    pub(super) fn new(connection: Arc<ConnectionState>, bytes_per_milli: usize, write_millis: usize) -> Self {
        Self { connection, bytes_per_milli, write_millis, socket: Mutex::default() }
    }

    /// Sends a chunk of a response, and drops it once `reader` has read all of it.
    pub(super) async fn send(&self, chunk: Bytes, reader: &Reader) {
        for piece in chunk.chunks(self.bytes_per_milli * self.write_millis) {
            reader.0.cancelled().await;
            let _turn = self.socket.lock().await;
            sleep(Duration::from_millis(piece.len().div_ceil(self.bytes_per_milli) as u64)).await;
            self.connection.record_sent(piece.len());
        }
    }
}
