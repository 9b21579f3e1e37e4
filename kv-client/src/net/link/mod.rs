//! A link: one batch stream to one node. Several links may share a connection.
//!
//! Callers put operations into a queue ([`Link::call`]). When the transport can take another message, the sending side
//! of the stream (`outgoing`) takes all operations that have queued, so that those of concurrent callers share a
//! message. Sync writes of many callers are also held back until the node has sent something (`pacing`). The link's
//! only task reads the results and completes the callers (`task`). No task is spawned for an operation.
//!
//! A link never sends an operation twice and never sends it to another node. It reports whether the operation may have
//! left, and the caller decides. A link connects when there is something to send, not before.

mod outgoing;
mod pacing;
mod shared;
mod streams;
mod task;

use std::{sync::Arc, time::Duration};

use kv_core::{
    router::{ANSWER_MICROS_MIN, SILENCE_MICROS},
    types::{ClusterId, Epoch, NodeId, ShardId, UserId},
};
use kv_proto::v1;
use tokio::{runtime::Handle, sync::oneshot, task::AbortHandle, time::Instant};

use super::{convert::bytes_about, transport::Dial};
use shared::{Pending, Shared};
pub(crate) use streams::{Ordinal, Streams};
pub(crate) use task::Connection;

/// Most operations in the queue of one link, not counting those already sent. The next one is refused as overloaded.
pub(crate) const QUEUE_OPERATIONS_MAX: usize = 65_536;

/// Milliseconds after which an operation that a full queue held back is worth sending again.
pub(crate) const CONGESTED_RETRY_MS: u64 = 20;

/// A node that has sent nothing for so long may be frozen.
const SILENCE: Duration = Duration::from_micros(SILENCE_MICROS);
/// The time that a node gets for its answer after a slow transfer.
const ANSWER_WAIT: Duration = Duration::from_micros(ANSWER_MICROS_MIN);

/// How long a caller waits for its result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    began: Instant,
    until: Instant,
    /// The limit up to which slow transfers put `until` off.
    until_max: Instant,
    ends_at_silence: bool,
}

impl Patience {
    /// Waits from `now` to `until`. With `ends_at_silence` the wait also ends when the node has sent nothing at all
    /// for half a second of it.
    pub(crate) fn new(now: Instant, until: Instant, ends_at_silence: bool) -> Self {
        Self { began: now, until, until_max: until, ends_at_silence }
    }

    /// Waits longer while a slow transfer is under way, up to `until_max`. A second attempt would only queue behind it.
    pub(crate) fn during_transfers(self, until_max: Instant) -> Self {
        Self { until_max, ..self }
    }

    /// The end of the wait unless more comes from the node, and whether that end is due to silence.
    fn end(self, heard_at: Option<Instant>, progress_at: Option<Instant>) -> (Instant, bool) {
        let mut until = self.until;
        if let Some(progress_at) = progress_at {
            until = until.max(progress_at + ANSWER_WAIT).min(self.until_max);
        }

        let silent_at = heard_at.unwrap_or(self.began).max(self.began) + SILENCE;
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
    fn heard(&self, _node: NodeId) {}
    /// Called before the first operation is sent on a stream.
    fn stream_opened(&self, _stream: Ordinal) {}
    /// Called at the end of a stream, whose last message came when `alive_at` was the newest.
    fn stream_ended(&self, _stream: Ordinal, _alive_at: Ordinal) {}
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
    TurnedAway(Arc<str>),
    /// The queue is full. The operation was not sent.
    Full,
    /// The time was up. The operation may have reached the node.
    TimedOut,
    /// The time was up while the operation was still in the queue. It was not sent.
    Congested,
    /// The node has sent nothing for a while, so the caller should ask another.
    Silent {
        /// Whether the operation may have reached the node.
        was_sent: bool,
    },
    /// The stream is newer than the caller allows. The operation was not sent.
    NewStream,
}

/// One stream to one node.
#[derive(Debug)]
pub(crate) struct Link {
    address: String,
    connection: Connection,
    shared: Arc<Shared>,
    task: AbortHandle,
}

impl Link {
    /// Makes a link to the node at this address. It connects when there is something to send.
    ///
    /// Its task lives on `runtime` until the link is dropped.
    pub(crate) fn open(
        runtime: &Handle,
        node: NodeId,
        address: String,
        connection: Connection,
        connect_timeout: Duration,
        dialer: Arc<dyn Dial>,
        host: Arc<dyn Host>,
    ) -> Self {
        let shared = Arc::new(Shared::new(runtime.runtime_flavor()));
        let task = task::Task {
            node,
            address: address.clone(),
            connect_timeout,
            dialer,
            connection: connection.clone(),
            shared: shared.clone(),
            host,
        };
        let task = runtime.spawn(task.run()).abort_handle();
        Self { address, connection, shared, task }
    }

    /// The address of the node.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// The connection, for a further link to the same address.
    pub(crate) fn connection(&self) -> Connection {
        self.connection.clone()
    }

    /// The number of operations that the node takes on one stream. Further ones stay in the queue.
    pub(crate) fn capacity(&self) -> usize {
        self.shared.capacity()
    }

    /// The number of queued and unanswered operations, including those whose callers are gone.
    pub(crate) fn load(&self) -> usize {
        self.shared.load()
    }

    /// Sends one operation and waits for its result. The node is told `deadline`. Only a member names a `user`.
    /// It is sent on no stream that is newer than `streams_max`.
    ///
    /// Dropping the future takes the operation out of the queue, if it is still there.
    ///
    /// # Errors
    /// If there is no result; the error says whether the operation may have reached the node.
    pub(crate) async fn call(
        &self,
        user: UserId,
        (shard, epoch): (ShardId, Epoch),
        operation: v1::op::Operation,
        streams_max: Ordinal,
        deadline: Instant,
        patience: Patience,
    ) -> Result<Option<v1::result::Result>, LinkError> {
        let (reply, mut result) = oneshot::channel();
        let bytes = bytes_about(&operation);
        let is_urgent = !is_sync_write(&operation);
        let pending = Pending { user, shard, epoch, operation, deadline, streams_max, bytes, is_urgent, reply };
        let number = self.shared.push(pending)?;

        // Any message of the node shows that it is alive, also one for another caller. So the check for silence is put
        // off for as long as messages come.
        let (mut check_at, _) = patience.end(None, None);
        let is_silent = loop {
            if let Ok(received) = tokio::time::timeout_at(check_at, &mut result).await {
                return received.unwrap_or_else(|_| Err(LinkError::Broken("the client was closed".into())));
            }
            let (end, is_silent) = patience.end(self.shared.heard_at(), self.shared.progress_at());
            if end <= check_at {
                break is_silent;
            }
            check_at = end;
        };

        // The receiver is closed first, because from then on the link drops the operation instead of sending it. Only
        // then is the answer of `was_sent` final.
        result.close();
        match result.try_recv() {
            Ok(received) => received,
            Err(_) => Err(match self.shared.was_sent(number) {
                (was_sent, _) if is_silent => LinkError::Silent { was_sent },
                (true, _) => LinkError::TimedOut,
                (false, true) => LinkError::Congested,
                (false, false) => LinkError::NotSent(format!("{}: no connection in time", self.address).into()),
            }),
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
        self.shared.close("the client was closed");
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
        let patience = Patience::new(now, at(1_000), true).during_transfers(at(5_000));

        assert_eq!(patience.end(None, None), (at(500), true));
        assert_eq!(patience.end(Some(at(900)), None), (at(1_000), false), "the node answers others");
        assert_eq!(patience.end(Some(at(900)), Some(at(900))), (at(1_400), true), "it freezes in a transfer");
        assert_eq!(patience.end(Some(at(1_800)), Some(at(900))), (at(1_900), false));
        assert_eq!(patience.end(Some(at(4_900)), Some(at(4_900))), (at(5_000), false));
    }
}
