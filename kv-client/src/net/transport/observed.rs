//! A socket wrapper that reports incoming data as it is read. HTTP/2 only exposes complete frames, and a large frame
//! can take seconds to arrive over a slow network.

use std::sync::Arc;

use tokio::io::AsyncRead;
use tokio_util::io::InspectReader;

/// Minimum size in bytes of a socket read that counts as progress on a response. Smaller reads may be just HTTP/2 pings
/// or window updates, which a node sends even when it isn't serving any requests.
const DATA_BYTES_MIN: usize = 256;

/// A callback that is invoked whenever a connection reads data from its socket.
pub type OnData = Arc<dyn Fn() + Send + Sync>;

/// Wraps `socket` so that each read of at least [`DATA_BYTES_MIN`] bytes calls `on_data`. Writes pass through.
pub(super) fn observed<S: AsyncRead>(socket: S, on_data: Option<OnData>) -> InspectReader<S, impl FnMut(&[u8]) + Send> {
    InspectReader::new(socket, move |data: &[u8]| {
        if let Some(on_data) = &on_data
            && data.len() >= DATA_BYTES_MIN
        {
            on_data();
        }
    })
}
