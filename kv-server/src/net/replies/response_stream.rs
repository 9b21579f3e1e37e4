//! Delivers results to clients, either batched into one message per stream and event loop turn, or directly to a
//! waiting single call.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
};

use futures_util::Stream;
use kv_core::{error::Error, io::Answer};
use kv_proto::{
    limits::{BATCH_BYTES_MAX, OUTSTANDING_MAX},
    v1::{self, batch_response_message::Message},
};
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Status;

use super::{mailbox, pending_charge::PendingCharge};
use crate::{
    convert::answer_to_result,
    net::admission::{ConnectionState, Permit, Resource, SMALL_VALUE_BYTES, no_memory_for_value},
    support::locks::lock,
};

/// Maximum unsent bytes per batch stream. Above this, the client is assumed not to be reading, so the stream is closed
/// and its queue is dropped. Admission limits the total across all streams of a port.
const STREAM_UNREAD_BYTES_MAX: usize = 64 * 1024 * 1024;
const NOT_READING: &str = "the client is not reading its responses";

/// The channel on which a single call receives its result.
pub(crate) type CallSender = oneshot::Sender<Result<Answer, Error>>;

/// The destination for a request's result.
pub(crate) enum ReplyTo {
    /// The result goes to a batch stream. Contains the stream's sender, the operation's id, and any rate limit
    /// accounting or audit logging to do on completion.
    Stream(Arc<ResponseSender>, u64, Option<Box<PendingCharge>>),
    /// The result goes to a unary call that is waiting for it.
    Call(CallSender),
    /// The result goes to a watch on this node, which polled the shard for changes.
    Watch(Box<mailbox::Poll>),
}

/// The sending half of the response channel of a batch stream (a gRPC stream that carries many operations). The stream
/// ends when the last reference is dropped.
pub(crate) struct ResponseSender {
    queue: Arc<ResponseQueue>,
    /// Whether the stream was opened by another node to forward its clients' operations.
    is_from_node: AtomicBool,
    takes_map_changes: AtomicBool,
}

impl ResponseSender {
    /// Creates the sending and receiving halves of a response stream on `connection`.
    pub(crate) fn new(connection: &Arc<ConnectionState>) -> (Arc<Self>, ResponseStream) {
        let queue = Arc::new(ResponseQueue {
            connection: Arc::clone(connection),
            outstanding: AtomicUsize::new(0),
            waiting: Mutex::new(QueueState {
                results: Vec::new(),
                read_bytes: 0,
                messages: VecDeque::new(),
                queued: connection.charge(Resource::Queued, 0),
                has_ended: false,
                takes_progress: false,
                waker: None,
            }),
        });
        connection.queues.add(&queue);
        let (is_from_node, takes_map_changes) = Default::default();
        (Arc::new(Self { queue: Arc::clone(&queue), is_from_node, takes_map_changes }), ResponseStream { queue })
    }

    /// Returns whether the client accepts incremental shard map updates instead of full maps.
    pub(crate) fn takes_map_changes(&self) -> bool {
        self.takes_map_changes.load(Ordering::Relaxed)
    }

    /// Returns whether the stream was opened by another node rather than by a client.
    pub(crate) fn is_from_node(&self) -> bool {
        self.is_from_node.load(Ordering::Relaxed)
    }

    /// Counts a new in-flight operation on the stream. Returns `false` if the stream now has too many. The operation is
    /// counted either way, so the caller must always send a result for it.
    pub(crate) fn begin_operation(&self) -> bool {
        self.queue.outstanding.fetch_add(1, Ordering::Relaxed) < OUTSTANDING_MAX
    }

    /// Buffers an operation's result until the next [`ResponseSender::flush`]. Returns `true` if it is the first result
    /// since the last flush.
    ///
    /// While memory is low, some results are replaced with an overload error. That happens to a large scan page or
    /// watch response if the stream already has one pending, and to a get's result if there is no memory for its value.
    pub(crate) fn answer(&self, operation: u64, result: Result<Answer, Error>) -> bool {
        let is_range_result = matches!(result, Ok(Answer::Page(_) | Answer::Changes(_)));
        let value_bytes = match &result {
            Ok(Answer::Got { entry: Some(entry), .. } | Answer::GotTtl { entry: Some(entry), .. }) => {
                entry.value.as_bytes().len()
            }
            _ => 0,
        };
        let mut result = answer_to_result(operation, result);
        let mut waiting = lock(&self.queue.waiting);

        if value_bytes >= SMALL_VALUE_BYTES || is_range_result {
            let connection = &self.queue.connection;
            let memory = &connection.port;
            let bytes = if is_range_result { result.encoded_len() } else { value_bytes };
            // The port only accounts for results once they are flushed, so add the unflushed bytes here.
            let unflushed = waiting.read_bytes;
            let is_admitted = if is_range_result {
                memory.admit_page(unflushed + bytes, unflushed + connection.unsent_bytes())
            } else {
                let unsent = unflushed + waiting.queued.amount();
                unsent < STREAM_UNREAD_BYTES_MAX / 4 * 3 && memory.admit_value(unflushed + bytes, unsent)
            };
            if is_admitted {
                waiting.read_bytes += bytes;
            } else {
                result = answer_to_result(operation, Err(no_memory_for_value()));
            }
        }

        waiting.results.push(result);
        waiting.results.len() == 1
    }

    /// Buffers the result of an operation that was forwarded to another node, until the next [`Self::flush`].
    pub(crate) fn push_forwarded(&self, operation: u64, result: Result<v1::result::Result, Error>) {
        match result {
            Ok(result) => lock(&self.queue.waiting).results.push(v1::Result {
                id: operation,
                result: Some(result),
                denied: false,
            }),
            Err(error) => drop(self.answer(operation, Err(error))),
        }
    }

    /// Sends all buffered results, in as few messages as possible.
    pub(crate) fn flush(&self) {
        let mut waiting = lock(&self.queue.waiting);
        let mut message = std::mem::take(&mut waiting.results);
        waiting.read_bytes = 0;
        // Wake the connection's task only after releasing the lock, which that task needs immediately.
        let waker = waiting.waker.take_if(|_| !message.is_empty());
        // The results almost always fit into one message, in which case nothing is moved.
        while !message.is_empty() {
            let mut bytes = 0;
            let exceeds_limit = |result: &v1::Result| {
                let more = result.encoded_len() + 8;
                let exceeds_limit = bytes > 0 && bytes + more > BATCH_BYTES_MAX;
                bytes += if exceeds_limit { 0 } else { more };
                exceeds_limit
            };
            let count = message.iter().position(exceeds_limit).unwrap_or(message.len());
            let rest = message.split_off(count);
            waiting.send(message, None, bytes);
            message = rest;
        }
        drop(waiting);
        waker.into_iter().for_each(Waker::wake);
        self.queue.connection.port.enforce_limit();
    }

    /// Sends a shard map update to the client.
    pub(crate) fn push_map(&self, map: v1::ShardMap) {
        let bytes = map.encoded_len();
        lock(&self.queue.waiting).send(Vec::new(), Some(map), bytes);
        self.queue.connection.port.enforce_limit();
    }

    /// Applies the options in the client's `hello`, and sends `welcome`, which must be the first message on the stream.
    pub(crate) fn welcome(&self, hello: &v1::Hello, welcome: v1::Welcome) {
        // Other nodes get the shard map elsewhere, and signal that with an impossible map version.
        self.is_from_node.store(hello.map_version == u64::MAX, Ordering::Relaxed);
        self.takes_map_changes.store(hello.takes_map_changes, Ordering::Relaxed);
        let mut waiting = lock(&self.queue.waiting);
        waiting.takes_progress = hello.takes_progress;
        waiting.push(Ok(Message::Welcome(welcome)), 0);
    }

    /// Closes the stream, with the error `reason` if given. Messages that were already flushed are still sent.
    pub(crate) fn close(&self, reason: Option<Status>) {
        lock(&self.queue.waiting).end(reason);
    }

    /// Returns whether the stream was closed or its client disconnected.
    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.queue.waiting).has_ended
    }
}

impl Drop for ResponseSender {
    fn drop(&mut self) {
        lock(&self.queue.waiting).end(None);
    }
}

/// The response messages of one streaming gRPC call that are waiting for the connection to send them.
pub(crate) struct ResponseQueue {
    connection: Arc<ConnectionState>,
    outstanding: AtomicUsize,
    waiting: Mutex<QueueState>,
}

struct QueueState {
    /// Results that were buffered but not flushed yet.
    results: Vec<v1::Result>,
    /// Total size in bytes of the unflushed results that carry bulk data: scan pages, watch changes and large values.
    read_bytes: usize,
    /// The messages that were flushed, each with the bytes that it counts towards memory limits.
    messages: VecDeque<(Result<Message, Status>, usize)>,
    /// The memory of the queued `messages`.
    queued: Permit,
    /// Whether the stream has ended and accepts no more messages.
    has_ended: bool,
    /// Whether the client opted in to progress notifications, which are empty response batches.
    takes_progress: bool,
    waker: Option<Waker>,
}

impl QueueState {
    fn send(&mut self, results: Vec<v1::Result>, map: Option<v1::ShardMap>, bytes: usize) {
        if !self.has_ended && self.queued.amount() + bytes > STREAM_UNREAD_BYTES_MAX {
            return self.clear(Some(Status::resource_exhausted(NOT_READING)));
        }
        self.push(Ok(Message::Batch(v1::BatchResponse { results, map })), bytes);
    }

    fn push(&mut self, message: Result<Message, Status>, bytes: usize) {
        if self.has_ended {
            return;
        }
        self.queued.set(self.queued.amount() + bytes);
        self.messages.push_back((message, bytes));
        self.wake();
    }

    fn clear(&mut self, reason: Option<Status>) {
        self.queued.set(0);
        self.messages = VecDeque::new();
        self.results = Vec::new();
        self.end(reason);
    }

    fn end(&mut self, reason: Option<Status>) {
        if let Some(status) = reason {
            self.push(Err(status), 0);
        }
        self.has_ended = true;
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl ResponseQueue {
    /// Returns the total size in bytes of the responses that are queued and not yet passed to the connection.
    pub(crate) fn bytes(&self) -> usize {
        lock(&self.waiting).queued.amount()
    }

    /// Notifies the client that its large message is still being received, if the client opted in to progress
    /// notifications.
    pub(crate) fn report_progress(&self) {
        let mut waiting = lock(&self.waiting);
        // Only send when the queue is empty, so that notifications don't pile up for a client that isn't reading.
        if waiting.takes_progress && waiting.messages.is_empty() {
            waiting.send(Vec::new(), None, 0);
        }
    }

    /// Closes the stream because its client is not reading. The queued responses are dropped, and only an error is
    /// sent.
    pub(crate) fn close_unread(&self) {
        lock(&self.waiting).clear(Some(Status::resource_exhausted(NOT_READING)));
    }
}

/// The receiving half of the response channel of a batch stream (a gRPC stream that carries many operations). The
/// connection polls it for messages to send. Dropping it closes the stream.
pub(crate) struct ResponseStream {
    queue: Arc<ResponseQueue>,
}

impl Stream for ResponseStream {
    type Item = Result<v1::BatchResponseMessage, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut waiting = lock(&self.queue.waiting);
        let Some((message, bytes)) = waiting.messages.pop_front() else {
            if waiting.has_ended {
                return Poll::Ready(None);
            }
            waiting.waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        let left = waiting.queued.amount() - bytes;
        waiting.queued.set(left);
        drop(waiting);
        if let Ok(Message::Batch(batch)) = &message {
            self.queue.outstanding.fetch_sub(batch.results.len(), Ordering::Relaxed);
        }
        Poll::Ready(Some(message.map(|message| v1::BatchResponseMessage { message: Some(message) })))
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        lock(&self.queue.waiting).clear(None);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::assert_matches;

    use super::*;
    use crate::net::admission::{PortMemory, UNREAD_BYTES_MAX};
    use crate::telemetry::metrics::UnreadCounters;
    use kv_core::{
        scan::{Found, Page},
        types::{Key, Revision, Value},
    };

    /// Returns a successful get result with a value of `bytes` bytes.
    pub(crate) fn get_result(bytes: usize) -> Result<Answer, Error> {
        let value = Value::new(vec![0; bytes]).unwrap();
        let entry = kv_core::types::Entry { revision: Revision(1), value };
        Ok(Answer::Got { entry: Some(entry), revision: Revision(1), age_micros: Some(0) })
    }

    /// Queues and flushes `mib` results of 1 MiB each. They are queued as if forwarded from another node, so that the
    /// stream doesn't replace them with overload errors.
    pub(crate) fn fill(sender: &ResponseSender, mib: u64) {
        for operation in 0..mib {
            sender.push_forwarded(operation, get_result(1 << 20).and_then(crate::convert::answer_to_wire));
        }
        sender.flush();
    }

    impl ResponseStream {
        /// Returns the next queued message without waiting, or `None` if there is none.
        pub(crate) fn try_next(&mut self) -> Option<Result<v1::BatchResponseMessage, Status>> {
            match Pin::new(self).poll_next(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(next) => next,
                Poll::Pending => None,
            }
        }
    }

    fn open() -> (Arc<ResponseSender>, ResponseStream) {
        ResponseSender::new(&ConnectionState::open(
            &PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered()),
            None,
        ))
    }

    fn results(message: Option<Result<v1::BatchResponseMessage, Status>>) -> usize {
        match message.unwrap().unwrap().message {
            Some(Message::Batch(batch)) => batch.results.len(),
            _ => 0,
        }
    }

    #[test]
    fn the_results_of_a_turn_share_messages_of_bounded_size() {
        let (sender, mut messages) = open();
        for operation in 0..10 {
            assert!(sender.begin_operation());
            assert_eq!(sender.answer(operation, get_result(1)), operation == 0);
        }
        sender.flush();
        assert_eq!(results(messages.try_next()), 10);
        for operation in 0..3 {
            sender.answer(operation, get_result(700 * 1024));
        }
        sender.flush();
        assert_eq!(results(messages.try_next()), 1);
        assert_eq!(results(messages.try_next()), 1);
        assert_eq!(results(messages.try_next()), 1);
    }

    #[test]
    fn operations_are_outstanding_until_their_results_are_sent() {
        let (sender, mut messages) = open();
        assert!((0..OUTSTANDING_MAX).all(|_| sender.begin_operation()));
        assert!(!sender.begin_operation());
        sender.answer(1, get_result(1));
        sender.answer(2, get_result(1));
        sender.flush();
        assert!(!sender.begin_operation());
        assert_eq!(results(messages.try_next()), 2);
        assert!(!sender.begin_operation(), "two more were refused meanwhile, and are to be answered too");
        sender.answer(3, get_result(1));
        sender.flush();
        assert_eq!(results(messages.try_next()), 1);
        assert!(!sender.begin_operation());
    }

    #[test]
    fn the_stream_of_a_client_that_does_not_read_is_closed_and_its_memory_freed() {
        let (sender, mut messages) = open();
        fill(&sender, 70);
        assert!(sender.is_closed());
        assert_eq!(sender.queue.bytes(), 0);
        assert_eq!(sender.queue.connection.port.bytes(), 0);
        let only = messages.try_next().unwrap();
        assert_eq!(only.unwrap_err().code(), tonic::Code::ResourceExhausted);
        assert!(messages.try_next().is_none());
    }

    /// Returns a scan page that contains one value of `bytes` bytes.
    pub(crate) fn page(bytes: usize) -> Result<Answer, Error> {
        let entry = kv_core::types::Entry { revision: Revision(1), value: Value::new(vec![0; bytes]).unwrap() };
        let arc = kv_core::shard_map::Arc::RING;
        let entries = vec![Found { key: Key::new("k").unwrap(), entry, ttl_millis: None }];
        Ok(Answer::Page(Box::new(Page { arc, entries, next: None, left_out: None, groups: Vec::new() })))
    }

    #[test]
    fn large_pages_from_many_shards_are_rejected_before_their_stream_is_closed() {
        let memory = PortMemory::new(8 << 20, UnreadCounters::unregistered());
        let (sender, mut messages) = ResponseSender::new(&ConnectionState::open(&memory, None));
        for _round in 0..2 {
            (0..64).for_each(|operation| _ = sender.answer(operation, page(1_000_000)));
            sender.flush();
            assert_eq!((sender.is_closed(), memory.bytes() / 1_000_000), (false, 4));
            assert_eq!(
                std::iter::from_fn(|| messages.try_next()).map(|message| results(Some(message))).sum::<usize>(),
                64
            );
        }
    }

    #[test]
    fn a_stream_ends_when_either_half_is_dropped() {
        let (sender, mut messages) = open();
        sender.answer(1, get_result(1));
        sender.flush();
        drop(sender);
        assert_eq!(results(messages.try_next()), 1, "what was flushed still goes");
        let end = Pin::new(&mut messages).poll_next(&mut Context::from_waker(Waker::noop()));
        assert_matches!(end, Poll::Ready(None));

        let (other, messages) = open();
        drop(messages);
        assert!(other.is_closed());
        other.answer(1, get_result(1));
        other.flush();
        assert_eq!(other.queue.connection.port.bytes(), 0);
    }
}
