//! Charges an open call and its unsent responses to its connection, and keeps the call's slots until all are sent.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;

use super::{ConnectionState, Permit, Resource};

/// Estimated memory cost of an open call in bytes, excluding its headers: its task, stream and buffers.
const CALL_BYTES: usize = 4 * 1024;

/// Tracks an in-flight call on a connection. Dropping it marks the call as finished and releases its memory charge.
pub(crate) struct OpenCall {
    memory: Permit,
    /// The resource to which the call's responses are charged.
    unsent: Resource,
    /// No call needs more than two slots: a claim is both a stream and a read, and a long poll is an HTTP request.
    slots: [OnceLock<Arc<Permit>>; 2],
    has_begun: AtomicBool,
    /// Whether the call is a publish with a deduplication id, which the client may safely retry after an unknown
    /// outcome.
    pub(crate) is_idempotent: AtomicBool,
}

impl ConnectionState {
    /// Registers a new open call whose headers take `header_bytes`, and charges its memory to the connection.
    pub(crate) fn call(self: &Arc<Self>, header_bytes: usize) -> OpenCall {
        self.activity.has_called.store(true, Ordering::Relaxed);
        self.activity.open_calls.fetch_add(1, Ordering::Relaxed);
        OpenCall {
            memory: self.charge(Resource::CallBytes, CALL_BYTES + header_bytes),
            unsent: Resource::UnsentReplies,
            slots: Default::default(),
            has_begun: AtomicBool::new(false),
            is_idempotent: AtomicBool::new(false),
        }
    }
}

impl OpenCall {
    /// Marks the call as a stream of responses, which its client may pause: a scan if `is_scan`, and otherwise a feed.
    pub(crate) fn streaming(mut self, is_scan: bool) -> Self {
        self.unsent = if is_scan { Resource::UnsentScans } else { Resource::UnsentFeeds };
        self
    }

    /// Keeps `slot` until the call has finished and its last response is sent.
    pub(crate) fn keep(&self, slot: Permit) {
        self.slots[usize::from(self.slots[0].get().is_some())].get_or_init(|| Arc::new(slot));
    }

    /// Records that this call will finish without waiting for an external event. See [`Permit::set_finite`].
    pub(crate) fn set_finite(&self) {
        self.slots.iter().filter_map(OnceLock::get).for_each(|slot| slot.set_finite());
    }

    /// Wraps a chunk of this call's response. Until the returned bytes are dropped, they count towards the connection's
    /// memory usage, and the call's slots are not released.
    pub(crate) fn hold(&self, bytes: Bytes) -> Bytes {
        let charge = self.connection().charge(self.unsent, bytes.len());
        Bytes::from_owner(HeldBytes { bytes, _charge: charge, _slots: self.slots.clone() })
    }

    /// Returns the state of the connection that this call runs on.
    pub(crate) fn connection(&self) -> &Arc<ConnectionState> {
        self.memory.connection()
    }

    /// Records that the request was received completely, which means that the server may now execute it.
    pub(crate) fn set_begun(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    /// Returns whether the request may have been executed.
    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let connection = self.connection();
        connection.activity.last_call.store(connection.port.now(), Ordering::Relaxed);
        connection.activity.open_calls.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A chunk of response bytes that was passed to a connection. Dropped once it is sent or the connection is closed.
struct HeldBytes {
    bytes: Bytes,
    _charge: Permit,
    _slots: [OnceLock<Arc<Permit>>; 2],
}

impl AsRef<[u8]> for HeldBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
