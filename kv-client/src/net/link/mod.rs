//! A link: one batch stream to one node. Several links may share a connection.
//!
//! Callers put operations into a queue ([`Link::call`]). When the transport can take another message, the sending side
//! of the stream (`outgoing`) takes all operations that have queued, so that those of concurrent callers share a
//! message. Sync writes of many callers are also held back until the node has sent something (`pacing`). The link's
//! task reads the results and completes the callers (`task`), and a second one ends the waits that take too long. So
//! each operation ends without the help of its caller.
//!
//! A link never sends an operation twice and never sends it to another node. It reports whether the operation may have
//! left, and the caller decides. A link connects when there is something to send, not before.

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

/// Most operations in the queue of one link, not counting those already sent. The next one is refused as overloaded.
pub(crate) const QUEUE_OPERATIONS_MAX: usize = 65_536;

/// Milliseconds after which an operation that a full queue held back is worth sending again.
pub(crate) const CONGESTED_RETRY_MS: u64 = 20;

/// A node that has sent nothing for so long may be frozen.
const SILENCE_TIMEOUT: Duration = Duration::from_micros(SILENCE_TIMEOUT_MICROS);
/// The time that a node gets for its answer after a slow transfer.
const RESPONSE_GRACE: Duration = Duration::from_micros(RESPONSE_TIMEOUT_MICROS_MIN);

/// Callers keep their link, so only this can close it under them.
const CLOSED: &str = "the Tokio runtime of the client's connections has stopped";

/// How long a caller waits for its result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseTimeout {
    began: Instant,
    until: Instant,
    /// The limit up to which slow transfers put `until` off.
    until_max: Instant,
    ends_at_silence: bool,
}

impl ResponseTimeout {
    /// Waits from `now` to `until`. With `ends_at_silence` the wait also ends when the node has sent nothing at all
    /// for half a second of it.
    pub(crate) fn new(now: Instant, until: Instant, ends_at_silence: bool) -> Self {
        Self { began: now, until, until_max: until, ends_at_silence }
    }

    /// Waits longer while a slow transfer is under way, up to `until_max`. A second attempt would only queue behind it.
    pub(crate) fn extend_during_transfers(self, until_max: Instant) -> Self {
        Self { until_max, ..self }
    }

    /// The end of the wait unless more comes from the node, and whether that end is due to silence.
    fn end(self, last_contact: Option<Instant>, progress_at: Option<Instant>) -> (Instant, bool) {
        let mut until = self.until;
        if let Some(progress_at) = progress_at {
            until = until.max(progress_at + RESPONSE_GRACE).min(self.until_max);
        }

        let silent_at = last_contact.unwrap_or(self.began).max(self.began) + SILENCE_TIMEOUT;
        if self.ends_at_silence && silent_at < until { (silent_at, true) } else { (until, false) }
    }
}

/// The user of a link, which tells it about the cluster and is told what the link learns.
pub(crate) trait Host: Send + Sync + 'static {
    /// The cluster that the node must belong to, and the version of the known map.
    fn known(&self) -> (ClusterId, u64);
    /// Called when a node has sent its map.
    fn take_map(&self, map: v1::ShardMap);
    /// Called when any message has come from the node, even if no caller waits for it any more.
    fn on_message(&self, _node: NodeId) {}
    /// Called before the first operation is sent on a stream.
    fn stream_opened(&self, _stream: StreamOrdinal) {}
    /// Called at the end of a stream, whose last message came when `alive_at` was the newest.
    fn stream_ended(&self, _stream: StreamOrdinal, _alive_at: StreamOrdinal) {}
}

/// Why a call on a link has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LinkError {
    /// The operation was not sent.
    NotSent(Arc<str>),
    /// The stream broke before the result came. The operation may have reached the node.
    Broken(Arc<str>),
    /// The caller lacks the right. The operation was not run.
    Denied(Arc<str>),
    /// The node denies the stream to this caller. The operation was not sent.
    StreamDenied(Arc<str>),
    /// The queue is full. The operation was not sent.
    Full,
    /// The time was up. The operation may have reached the node.
    TimedOut,
    /// The time was up while the operation was still in the queue. It was not sent.
    Congested,
    /// The node has sent nothing for a while, so the caller should ask another.
    Unresponsive {
        /// Whether the operation may have reached the node.
        was_sent: bool,
    },
    /// The stream is newer than the caller allows. The operation was not sent.
    NewStream,
}

/// A node's result for an operation, or the reason why there is none.
pub(crate) type LinkResult = Result<Option<v1::result::Result>, LinkError>;

/// An operation that has not been sent yet.
pub(crate) struct PendingOp {
    /// Only a member names a user.
    pub(crate) user: UserId,
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
    pub(crate) operation: v1::op::Operation,
    /// The deadline that the node is told.
    pub(crate) deadline: Instant,
    /// The newest stream on which it may be sent.
    pub(crate) streams_max: StreamOrdinal,
}

impl PendingOp {
    /// An operation for any stream.
    pub(crate) fn new(
        user: UserId,
        (shard, epoch): (ShardId, Epoch),
        operation: v1::op::Operation,
        deadline: Instant,
    ) -> Self {
        Self { user, shard, epoch, operation, deadline, streams_max: StreamOrdinal::ANY }
    }
}

/// A caller that acts on its result within the link's task. The link calls one method once, and holds no lock meanwhile.
pub(crate) trait Caller: Send + Sync {
    /// Takes the node's result.
    fn on_response(&self, result: Option<v1::result::Result>);
    /// Learns why the node at this address gave no result.
    fn on_failure(&self, failure: LinkError, address: &str);
}

/// The receiver of an operation's result.
pub(crate) enum Reply {
    Channel(oneshot::Sender<LinkResult>),
    Caller(Arc<dyn Caller>),
}

/// One stream to one node.
pub(crate) struct Link {
    /// `None` if the link shares its connection with no other.
    connection: Option<Connection>,
    shared: Arc<Shared>,
    runtime: runtime::Id,
    task: AbortHandle,
    timer: AbortHandle,
}

impl Link {
    /// Makes a link to the node at this address. It connects when there is something to send.
    ///
    /// Its tasks live on `runtime` until the link is dropped.
    pub(crate) fn open(
        runtime: &Handle,
        node: NodeId,
        address: String,
        connection: Option<Connection>,
        connect_timeout: Duration,
        dialer: Arc<dyn Dial>,
        host: Arc<dyn Host>,
    ) -> Self {
        let shared = Arc::new(Shared::new(address.clone(), runtime.runtime_flavor()));
        let task = task::Task {
            node,
            address,
            connect_timeout,
            dialer,
            connection: connection.clone(),
            shared: shared.clone(),
            host,
        };
        let task = runtime.spawn(task.run()).abort_handle();
        let timer = runtime.spawn(shared.clone().run_timeouts()).abort_handle();
        Self { connection, shared, runtime: runtime.id(), task, timer }
    }

    /// The address of the node.
    pub(crate) fn address(&self) -> &str {
        &self.shared.address
    }

    /// The connection, for a further link to the same address.
    pub(crate) fn connection(&self) -> Option<Connection> {
        self.connection.clone()
    }

    /// The number of operations that the node takes on one stream. Further ones stay in the queue.
    pub(crate) fn capacity(&self) -> usize {
        self.shared.capacity()
    }

    /// The number of queued and unanswered operations, including sent ones whose callers are gone.
    pub(crate) fn load(&self) -> usize {
        self.shared.load()
    }

    /// Whether its runtime has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Sends one operation and waits for its result.
    ///
    /// Dropping the future takes the operation out of the queue, if it is still there.
    ///
    /// # Errors
    /// If there is no result; the error says whether the operation may have reached the node.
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

    /// Sends one operation for a caller in this runtime. `reply` gets one result, unless the ticket is dropped before.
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

    /// Fails all operations, also later ones.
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

/// Shows no operations, since they hold the values of all callers.
impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("address", &self.address()).finish_non_exhaustive()
    }
}

/// An operation on a link. Dropping the ticket withdraws the operation.
pub(crate) struct Ticket {
    link: Arc<Link>,
    /// `None` once the link is known to have completed the operation.
    key: Option<DefaultKey>,
    /// A caller in another runtime keeps the time too, since the link's runtime may not be running.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Ticket {
    /// Fails the operation if it is late. Call this in each poll that finds no result.
    pub(crate) fn poll_timeout(&mut self, context: &mut Context<'_>) {
        while let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            let check_at = self.key.and_then(|key| self.link.shared.time_out_if_due(key, timer.deadline()));
            self.timer = check_at.map(|check_at| Box::pin(sleep_until(check_at)));
        }
    }

    /// Notes that the operation's [`Reply`] has its result, so that nothing is left to withdraw.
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

/// Whether the operation waits for the disks of a majority. Then a short delay to fill the message costs it little.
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
    fn only_a_running_transfer_prolongs_an_attempt_and_never_beyond_the_deadline() {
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
