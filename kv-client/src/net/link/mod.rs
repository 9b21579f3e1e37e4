//! A link is one batch stream to one node. Several links may share a connection.
//!
//! Callers enqueue operations with [`Link::call`]. Whenever the transport can accept another message, the sending side
//! of the stream (`outgoing`) drains the queue, so operations from concurrent callers are batched into one message.
//! Under high concurrency, sync writes are also held back until the node sends something (`pacing`). The link's task
//! reads the results and completes the calls (`task`), and a second task handles timeouts. Every operation therefore
//! finishes without its caller having to drive it.
//!
//! A link never resends an operation or sends it to another node. It reports whether the operation may have been sent,
//! and the caller decides what to do. Links connect lazily, when there is something to send.

mod codec;
mod outgoing;
mod pacing;
mod shared;
mod streams;
mod task;

use std::{fmt, future::poll_fn, pin::Pin, sync::Arc, task::Context, time::Duration};

use kv_core::{
    router::{RESPONSE_TIMEOUT_MICROS_MIN, SILENCE_TIMEOUT_MICROS},
    types::{ClusterId, Epoch, NodeId, ShardId, UserId},
};
use kv_proto::v1;
use slotmap::DefaultKey;
use tokio::{
    runtime::{self, Handle},
    sync::oneshot,
    task::AbortHandle,
    time::{Instant, Sleep, sleep_until},
};

use super::transport::Dial;
use shared::Shared;
pub(crate) use streams::{StreamOrdinal, Streams};
pub(crate) use task::Connection;

/// Maximum number of operations queued on one link, excluding those already sent. Further operations are rejected as
/// overloaded.
pub(crate) const QUEUE_OPERATIONS_MAX: usize = 65_536;

/// Suggested retry delay, in milliseconds, for an operation that was not sent because the link's queue was full or
/// congested.
pub(crate) const CONGESTED_RETRY_MS: u64 = 20;

/// How long a node may send nothing at all before it is suspected of being frozen.
const SILENCE_TIMEOUT: Duration = Duration::from_micros(SILENCE_TIMEOUT_MICROS);
/// Minimum time left on a response timeout after a slow transfer of a large message makes progress. The timeout is
/// extended if it would expire sooner.
const RESPONSE_GRACE: Duration = Duration::from_micros(RESPONSE_TIMEOUT_MICROS_MIN);

/// The error message for operations on a closed link to a node. A caller's own reference keeps its link open, so
/// callers only see this error if the link's Tokio runtime stops.
const CLOSED: &str = "the Tokio runtime of the client's connections has stopped";

/// Determines how long a caller waits for an operation's result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseTimeout {
    began: Instant,
    until: Instant,
    /// The latest time to which the deadline `until` may be extended while a large message is being transferred slowly.
    until_max: Instant,
    ends_at_silence: bool,
}

impl ResponseTimeout {
    /// Creates a timeout that starts at `now` and expires at `until`. If `ends_at_silence` is set, the timeout expires
    /// early once the node has sent no data for half a second.
    pub(crate) fn new(now: Instant, until: Instant, ends_at_silence: bool) -> Self {
        Self { began: now, until, until_max: until, ends_at_silence }
    }

    /// Allows the timeout to be extended, up to `until_max`, while a large message is being transferred slowly on the
    /// same stream. Timing out would not help, since a retry would queue behind that transfer.
    pub(crate) fn extend_during_transfers(self, until_max: Instant) -> Self {
        Self { until_max, ..self }
    }

    /// Returns the time at which the timeout expires, assuming that nothing more arrives from the node. The second
    /// value is `true` if the timeout expires early because the node is unresponsive.
    fn end(self, last_contact: Option<Instant>, progress_at: Option<Instant>) -> (Instant, bool) {
        let mut until = self.until;
        if let Some(progress_at) = progress_at {
            until = until.max(progress_at + RESPONSE_GRACE).min(self.until_max);
        }

        let silent_at = last_contact.unwrap_or(self.began).max(self.began) + SILENCE_TIMEOUT;
        if self.ends_at_silence && silent_at < until { (silent_at, true) } else { (until, false) }
    }
}

/// The owner of a link. It supplies the link with the cluster's identity, and receives callbacks for shard maps and
/// stream events.
pub(crate) trait Host: Send + Sync + 'static {
    /// Returns the id of the cluster that the remote node must belong to, and the version of the shard map that the
    /// link's owner currently has.
    fn cluster_and_map_version(&self) -> (ClusterId, u64);
    /// Called when a node sends its shard map.
    fn on_map(&self, map: v1::ShardMap);
    /// Called for every message received from the node, even if no caller is waiting for it any more.
    fn on_message(&self, _node: NodeId) {}
    /// Called before the first operation is sent on a stream.
    fn stream_opened(&self, _stream: StreamOrdinal) {}
    /// Called when a stream to a node closes. `alive_at` is the newest stream that this process had opened when the
    /// closed stream received its last message. It shows up to when the closed stream was known to be alive.
    fn stream_ended(&self, _stream: StreamOrdinal, _alive_at: StreamOrdinal) {}
}

/// The reason why a call on a link produced no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LinkError {
    /// The operation was not sent, because the link could not connect, lost its stream or was closed.
    NotSent(Arc<str>),
    /// The stream broke before the result arrived. The operation may have reached the node.
    Broken(Arc<str>),
    /// The caller doesn't have the required permission. The operation was not executed.
    Denied(Arc<str>),
    /// The node denied this client access when it opened the stream. The operation was not sent.
    StreamDenied(Arc<str>),
    /// The link's queue is full. The operation was not sent.
    Full,
    /// The operation timed out after it was sent, and may have reached the node.
    TimedOut,
    /// The operation timed out while it was still queued, and was not sent.
    Congested,
    /// The node has sent nothing for a while, so the caller should try another node.
    Unresponsive {
        /// Whether the operation may have reached the node.
        was_sent: bool,
    },
    /// The operation was not sent, because the stream was opened after the operation's fencing tokens were last
    /// validated. The cluster may have been restored in between.
    NewStream,
}

/// A node's result for an operation, or the reason why none was received.
pub(crate) type LinkResult = Result<Option<v1::result::Result>, LinkError>;

/// An operation that has not been sent yet.
pub(crate) struct PendingOp {
    /// The user on whose behalf the operation is forwarded. Only cluster members set this.
    pub(crate) user: UserId,
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
    pub(crate) operation: v1::op::Operation,
    /// The deadline that is passed to the node.
    pub(crate) deadline: Instant,
    /// The newest stream on which the operation may be sent. A stream that was opened later might be connected to a
    /// restored cluster, in which the operation's fencing tokens could be invalid. The tokens must be revalidated
    /// before such a stream is used.
    pub(crate) streams_max: StreamOrdinal,
}

impl PendingOp {
    /// Creates an operation that may be sent on any stream.
    pub(crate) fn new(
        user: UserId,
        shard: ShardId,
        epoch: Epoch,
        operation: v1::op::Operation,
        deadline: Instant,
    ) -> Self {
        Self { user, shard, epoch, operation, deadline, streams_max: StreamOrdinal::ANY }
    }
}

/// A callback that handles an operation's result directly on the link's task. The link calls exactly one of the
/// methods, once, without holding any lock.
pub(crate) trait Caller: Send + Sync {
    /// Called with the node's result for the operation.
    fn on_response(&self, result: Option<v1::result::Result>);
    /// Called when the operation failed without a result from the node at `address`.
    fn on_failure(&self, failure: LinkError, address: &str);
}

/// Where a link delivers an operation's result: a channel or a callback.
pub(crate) enum Reply {
    Channel(oneshot::Sender<LinkResult>),
    Caller(Arc<dyn Caller>),
}

/// A batch stream to one node, with its queue of pending operations.
pub(crate) struct Link {
    /// The connection shared with other links, or `None` if this link has a dedicated connection.
    connection: Option<Connection>,
    shared: Arc<Shared>,
    runtime: runtime::Id,
    task: AbortHandle,
    timer: AbortHandle,
}

impl Link {
    /// Creates a link to the node at `address`. The link connects lazily, when there is something to send.
    ///
    /// The link's tasks run on `runtime` until it is dropped.
    pub(crate) fn open(
        runtime: &Handle,
        node: NodeId,
        address: String,
        connection: Option<Connection>,
        connect_timeout: Duration,
        dialer: Arc<dyn Dial>,
        host: Arc<dyn Host>,
    ) -> Self {
        let shared = Arc::new(Shared::new(address, runtime.runtime_flavor()));
        let task =
            task::Task { node, connect_timeout, dialer, connection: connection.clone(), shared: shared.clone(), host };
        let task = runtime.spawn(task.run()).abort_handle();
        let timer = runtime.spawn(shared.clone().run_timeouts()).abort_handle();
        Self { connection, shared, runtime: runtime.id(), task, timer }
    }

    /// Returns the address of the link's node.
    pub(crate) fn address(&self) -> &str {
        &self.shared.address
    }

    /// Returns the link's shared connection, if any, so that another link to the same address can reuse it.
    pub(crate) fn connection(&self) -> Option<Connection> {
        self.connection.clone()
    }

    /// Returns the maximum number of in-flight operations that the node allows on one stream. Further operations stay
    /// in the queue.
    pub(crate) fn capacity(&self) -> usize {
        self.shared.capacity()
    }

    /// Returns the number of queued and in-flight operations, including sent operations whose callers are no longer
    /// waiting.
    pub(crate) fn load(&self) -> usize {
        self.shared.load()
    }

    /// Returns whether the link's task has exited, as it does when its runtime shuts down.
    pub(crate) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Sends one operation and waits for its result.
    ///
    /// Dropping the future removes the operation from the queue if it has not been sent yet.
    ///
    /// # Errors
    /// Fails if no result is received. The error indicates whether the operation may have reached the node.
    pub(crate) async fn call(self: &Arc<Self>, pending: PendingOp, timeout: ResponseTimeout) -> LinkResult {
        let (reply, mut result) = oneshot::channel();
        let mut ticket = Arc::clone(self).send(pending, timeout, Reply::Channel(reply), Handle::current().id());
        let result = poll_fn(|context| {
            let polled = Pin::new(&mut result).poll(context);
            if polled.is_ready() {
                ticket.completed();
            } else {
                ticket.poll_timeout(context);
            }
            polled
        });
        result.await.unwrap_or_else(|_| Err(LinkError::Broken(CLOSED.into())))
    }

    /// Enqueues an operation for a caller that runs on `runtime`. `reply` receives exactly one result, unless the
    /// returned ticket is dropped first.
    #[inline]
    pub(crate) fn send(
        self: Arc<Self>,
        pending: PendingOp,
        timeout: ResponseTimeout,
        reply: Reply,
        runtime: runtime::Id,
    ) -> Ticket {
        let key = self.shared.push(pending, timeout, reply);
        let timer = (runtime != self.runtime).then(|| Box::pin(sleep_until(timeout.end(None, None).0)));
        Ticket { link: self, key, timer }
    }

    /// Closes the link, failing all pending and future operations.
    pub(crate) fn close(&self) {
        self.task.abort();
        self.timer.abort();
        self.shared.close();
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.close();
    }
}

/// Omits the queued operations, since they contain every caller's values.
impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("address", &self.address()).finish_non_exhaustive()
    }
}

/// A handle to an operation that was enqueued on a link. Dropping the ticket withdraws the operation.
pub(crate) struct Ticket {
    link: Arc<Link>,
    /// The operation's key in the link's table of pending operations, or `None` once the operation is known to have
    /// completed.
    key: Option<DefaultKey>,
    /// The caller's own timer, if the caller is on a different runtime than the link. The link's timer is not enough in
    /// that case, because its runtime may not be running.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Ticket {
    /// Fails the operation if its timeout has expired. Call this from every poll that finds no result yet.
    pub(crate) fn poll_timeout(&mut self, context: &mut Context<'_>) {
        while let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            let check_at = self.key.and_then(|key| self.link.shared.time_out_if_due(key, timer.deadline()));
            self.timer = check_at.map(|check_at| Box::pin(sleep_until(check_at)));
        }
    }

    /// Records that the operation's [`Reply`] received its result, so there is nothing to withdraw on drop.
    pub(crate) fn completed(&mut self) {
        self.key = None;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.link.shared.withdraw(key);
        }
    }
}

/// Returns whether the operation is a synchronous write, which waits for an fsync on a quorum of replicas. A short
/// batching delay adds comparatively little to the latency of such a write.
fn is_sync_write(operation: &v1::op::Operation) -> bool {
    let durability = match operation {
        v1::op::Operation::Put(put) => put.durability,
        v1::op::Operation::Delete(delete) => delete.durability,
        v1::op::Operation::PutWithTtl(timed) => timed.put.as_ref().map_or(0, |put| put.durability),
        v1::op::Operation::Renew(_)
        | v1::op::Operation::Increment(_)
        | v1::op::Operation::Transact(_)
        | v1::op::Operation::Execute(_) => return true,
        _ => return false,
    };
    durability != i32::from(v1::Durability::Async)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_active_transfer_extends_an_attempt_and_never_beyond_the_deadline() {
        let now = Instant::now();
        let at = |ms| now + Duration::from_millis(ms);
        let timeout = ResponseTimeout::new(now, at(1_000), true).extend_during_transfers(at(5_000));

        assert_eq!(timeout.end(None, None), (at(500), true));
        assert_eq!(timeout.end(Some(at(900)), None), (at(1_000), false), "the node answers others");
        assert_eq!(timeout.end(Some(at(900)), Some(at(900))), (at(1_400), true), "it freezes in a transfer");
        assert_eq!(timeout.end(Some(at(1_800)), Some(at(900))), (at(1_900), false));
        assert_eq!(timeout.end(Some(at(4_900)), Some(at(4_900))), (at(5_000), false));
    }
}
