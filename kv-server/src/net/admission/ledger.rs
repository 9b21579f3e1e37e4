//! Counts the memory and the slots that are held, for each connection and in total for its port.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use self::Resource::*;
use super::{
    ConnectionState,
    rules::{QUEUE_STALL_TIMEOUT, SMALL_VALUE_BYTES},
};

/// Something that a connection can hold. The variants up to `ReservedBodies` count bytes, and the others count slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    /// The estimated cost of open calls.
    CallBytes,
    /// Requests that have partly arrived, or that wait for a slot.
    PartialBytes,
    /// Responses that were passed to the HTTP library but not sent yet. Client libraries always read unary
    /// responses, whereas an application may pause its scans or its feeds, so the three are counted separately.
    UnsentReplies,
    UnsentScans,
    UnsentFeeds,
    /// Responses in the queues of batch streams.
    Queued,
    /// Data that was read for a response that isn't built yet.
    BufferedScans,
    BufferedFeeds,
    /// Memory that was granted but is not in use yet, and so never causes a connection to be closed.
    ReservedValues,
    ReservedFetches,
    ReservedScans,
    ReservedFeeds,
    ReservedBodies,
    /// The streaming calls that every connection is guaranteed, and those beyond.
    Streams,
    ExtraStreams,
    ExtraWatches,
    Reads,
    Writes,
    Snapshots,
    TopicReaders,
    HttpRequests,
    LongPolls,
    Discards,
    /// Connections whose reads are throttled.
    Throttled,
    /// Demands that are waiting: streaming calls, and all others.
    WaitingStreams,
    Waiters,
}

pub(super) const REQUESTS: &[Resource] = &[CallBytes, PartialBytes];
/// Responses that are waiting for their client to read.
pub(super) const UNSENT: &[Resource] = &[UnsentReplies, UnsentScans, UnsentFeeds, Queued];
pub(super) const BUFFERED: &[Resource] = &[BufferedScans, BufferedFeeds];
const RESERVED: &[Resource] = &[ReservedValues, ReservedFetches, ReservedScans, ReservedFeeds];

/// The amount held of each [`Resource`].
#[derive(Debug, Default)]
pub(super) struct Ledger([AtomicUsize; Waiters as usize + 1]);

impl Ledger {
    pub(super) fn get(&self, resource: Resource) -> usize {
        self.0[resource as usize].load(Ordering::Relaxed)
    }

    pub(super) fn sum(&self, resources: &[Resource]) -> usize {
        resources.iter().map(|resource| self.get(*resource)).sum()
    }

    pub(super) fn responses(&self) -> usize {
        self.sum(UNSENT) + self.sum(BUFFERED)
    }

    /// Returns the memory in use, which counts towards the port's limit.
    pub(super) fn used(&self) -> usize {
        self.sum(REQUESTS) + self.responses()
    }

    /// Returns the memory that is in use or reserved.
    pub(super) fn committed(&self) -> usize {
        self.used() + self.sum(RESERVED)
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.sum(&[WaitingStreams, Waiters]) > 0
    }

    pub(super) fn add_all(&self, other: &Self) {
        for (own, other) in self.0.iter().zip(&other.0) {
            own.fetch_add(other.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    fn replace(&self, resource: Resource, before: usize, now: usize) {
        self.0[resource as usize].fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }
}

/// An amount of a resource that a connection holds until this value is dropped.
pub(crate) struct Permit {
    connection: Arc<ConnectionState>,
    resource: Resource,
    amount: usize,
    /// When a slot that may be held indefinitely was granted, on the port's clock. It is `u64::MAX` for a finite call.
    granted: AtomicU64,
}

impl ConnectionState {
    /// Counts `amount` of `resource` as held without asking for admission, because it is already in use.
    pub(crate) fn charge(self: &Arc<Self>, resource: Resource, amount: usize) -> Permit {
        let granted = self.last_progress(resource).map_or(0, |_| self.port.now());
        let mut permit = Permit { connection: Arc::clone(self), resource, amount: 0, granted: granted.into() };
        permit.set(amount);
        permit
    }
}

impl Permit {
    pub(crate) fn connection(&self) -> &Arc<ConnectionState> {
        &self.connection
    }

    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the amount held. An increase may close a connection to stay within the port's limit, and a decrease
    /// wakes the demands that are waiting.
    pub(crate) fn set(&mut self, amount: usize) {
        let (connection, port, resource) = (&self.connection, &self.connection.port, self.resource);
        let before = std::mem::replace(&mut self.amount, amount);
        if amount == before {
            return;
        }
        if UNSENT.contains(&resource) && connection.ledger.sum(UNSENT) == 0 {
            connection.restart_stall_timer();
        }
        connection.ledger.replace(resource, before, amount);
        port.ledger.replace(resource, before, amount);

        if amount > before {
            // A batch stream charges its queue under the queue's lock, and enforces the limit afterwards.
            if resource != Queued && [REQUESTS, UNSENT, BUFFERED].iter().any(|set| set.contains(&resource)) {
                port.enforce_limit();
            }
        } else if resource != CallBytes {
            let helps_others = before - amount >= SMALL_VALUE_BYTES || resource == TopicReaders;
            if connection.ledger.has_waiters() || (helps_others && port.ledger.has_waiters()) {
                port.waiters.released.notify_one();
            }
        }
    }

    /// Marks the call that holds this slot as certain to finish without waiting for an external event. Its end then
    /// counts as progress for the calls that wait for a slot, however long it took. Watches and long polls finish too
    /// rarely to be worth waiting for.
    pub(crate) fn set_finite(&self) {
        self.granted.store(u64::MAX, Ordering::Relaxed);
    }

    /// Restarts the timeout of the calls that wait for this kind of slot, unless this one was held for too long.
    pub(super) fn record_progress(&self) {
        if let Some(last) = self.connection.last_progress(self.resource)
            && let now = self.connection.port.now()
            && u128::from(now.saturating_sub(self.granted.load(Ordering::Relaxed))) < QUEUE_STALL_TIMEOUT.as_nanos()
        {
            last.store(now, Ordering::Relaxed);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.record_progress();
        self.set(0);
    }
}
