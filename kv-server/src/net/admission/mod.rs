//! Admission control: decides whether a client's request may proceed, must wait, or is rejected, and who pays when the
//! memory for clients runs out. gRPC and HTTP requests follow the same rules:
//!
//! 1. A request is delayed or rejected only because of what its own connection or user holds, or because the node is
//!    overloaded as a whole.
//! 2. No request waits for something that only its own caller can free. A connection's paused scans therefore don't
//!    count towards its share for gets or feeds, and a call stops waiting for a slot that no call releases.
//! 3. When memory for responses runs out, the connection that holds the most and makes no progress pays, and nobody
//!    else.
//! 4. A client that keeps reading is never disconnected, however large its burst is. But the node only sees it accept
//!    bytes in steps. It must do so once per `STALL_TIMEOUT`, to which streams add the time to read its own buffers.
//! 5. Memory stays within the limit, and every permit is returned on cancellation.
//!
//! Rule 5 takes precedence in two cases. A connection whose paused streams have used up its share of the memory must
//! read some of them before it gets further large pages or events. And the result of a write or a transaction can't be
//! read again later, so if such results exceed the limit with no stalled connection left, their connection is closed.
//!
//! A request states a [`Demand`] to [`ConnectionState::admit`], and holds the resulting [`Permit`] for as long as it
//! uses the resource. The size of a response is only known once it has been read. So a response that does not fit is
//! dropped, and read again once memory has been reserved for it.
//!
//! * [`rules`] holds the limits, and decides on a demand. [`waiters`] queues the demands that must wait.
//! * [`ledger`] counts what each [`connection`] and each port holds. [`call`] charges a call and its responses.
//! * [`memory`] finds the stalled connections of a port, and closes one if the limit is exceeded.
//! * [`reads`] applies the rules to requests that read repeatedly: scans, subscriptions and claims.
//!
//! The client and HTTP ports share one limit. The peer port has its own, so that no client can cause a peer connection
//! to be closed. Responses of the current event loop turn are not counted: the core's `Settings::answer_bytes_max`
//! limits them. A user's rates are enforced by `limits::user_limits`, and the number of watches by `replies::mailbox`.

mod call;
mod connection;
mod ledger;
mod memory;
mod reads;
mod rules;
#[cfg(test)]
pub(crate) mod tests;
mod waiters;
mod weak_list;

use std::{
    future::{Ready, ready},
    sync::Arc,
};

use futures_util::future::{BoxFuture, Either};
use kv_core::error::Error;

pub(crate) use self::{
    call::OpenCall,
    connection::ConnectionState,
    ledger::{Permit, Resource},
    memory::{PortMemory, UNREAD_BYTES_MAX, UNREAD_BYTES_MIN},
    reads::{ScanMemory, TopicMemory},
    rules::{SMALL_VALUE_BYTES, no_memory_for_request, no_memory_for_value},
    weak_list::WeakList,
};

/// What a request needs in order to proceed: a slot, or the given number of bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Demand {
    /// A slot for a gRPC call that may keep its HTTP/2 stream for a long time.
    Stream { is_watch: bool, is_proxied: bool },
    /// A slot for a unary read, other than a get. It also bounds the connection's unsent responses.
    Read,
    /// A slot for a unary write. Excess writes wait here, so that the shards don't have to reject them.
    Write,
    /// A slot for a scan that opens its own snapshot.
    Snapshot,
    /// A slot for a subscription or a claim.
    TopicReader,
    /// One of the given number of slots for HTTP requests that wait for an event.
    LongPoll { slots: usize },
    /// A slot for draining the body of a rejected call.
    Discard,
    /// Memory for the rest of an HTTP request body.
    Body(usize),
    /// Memory for the value of a get.
    Value(usize),
    /// Memory for the events or messages of a *feed*: a watch, a subscription or a claim.
    Feed(usize),
    /// Memory for all that a new scan is expected to hold.
    Scan(usize),
    /// Memory for the pages that a scan fetches in one round.
    Fetch { expected_bytes: usize },
}

/// The outcome of [`ConnectionState::admit`]. It is `Left` if the demand was decided without waiting.
pub(crate) type PendingPermit = Either<Ready<Result<Permit, Error>>, BoxFuture<'static, Result<Permit, Error>>>;

impl ConnectionState {
    /// Returns a permit for `demand`, waiting behind the connection's earlier demands of the same kind if necessary.
    /// Dropping the future cancels the demand.
    ///
    /// Only demands for slots fail. A demand for memory waits indefinitely, so the caller applies its own deadline.
    pub(crate) fn admit(self: &Arc<Self>, demand: Demand) -> PendingPermit {
        if !self.port.waiters.has_queue(self, demand)
            && let Some(permit) = self.try_admit(demand)
        {
            permit.record_progress();
            return Either::Left(ready(Ok(permit)));
        }
        waiters::enqueue(self, demand).map_or_else(|error| Either::Left(ready(Err(error))), Either::Right)
    }

    /// Returns a permit for `demand` if one is available immediately.
    pub(crate) fn try_admit(self: &Arc<Self>, demand: Demand) -> Option<Permit> {
        self.grant(demand).map(|(resource, amount)| self.charge(resource, amount))
    }

    /// Admits `demand` like [`Self::try_admit`], but without a permit, for a response that is sent immediately.
    pub(crate) fn admit_unreserved(&self, demand: Demand) -> bool {
        self.grant(demand).is_some()
    }
}
