//! Topic requests for clients that don't have the shard map. The node runs the client library's topic code, and
//! executes each resulting operation as a unary call on behalf of the client. Permissions, rate limits, metrics and the
//! audit log therefore apply as they do for a native client.
//!
//! Subscriptions and claims are called *readers*. Each has a [`TopicMemory`], which admits the messages that it reads.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use kv_client::{
    Client, Relay,
    topics::{
        BATCH_MAX, Delivery, DeliveryId, Nack, Publish, Published, Received, Start, Subscriber, VISIBILITY_DEFAULT,
    },
};
use kv_core::{
    error::{Error, ErrorKind, Outcome},
    topic::{Name, TOPICS},
};
use kv_proto::{
    limits::DEADLINE_MAX,
    methods::{Effect, Method},
    v1::{self, op::Operation, result::Result as Answered},
};
use tokio::time::{Instant, sleep, timeout};

use super::{Gateway, reader::wait_for_revocation, route::Route};
use crate::{
    access::{Admission, Caller},
    convert::read_bytes,
    net::admission::TopicMemory,
    support::stop::stopping,
};

/// Maximum total size in bytes of the messages returned by one claim.
const CLAIM_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum time that a subscription goes without sending an item. Proxies close idle streams, and only a write reveals
/// that a client has disappeared.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Retry delay in milliseconds suggested to clients when a topic is full.
const RETRY_MILLIS: u64 = 1_000;

/// An item of a topic subscription stream, paired with the position from which to resume after that item. The item is
/// `None` at the start of the stream, and in the keepalives sent whenever the stream has been idle for
/// [`KEEPALIVE_INTERVAL`].
pub(crate) type SubscriptionItem = (Option<Received>, String);

impl Gateway {
    /// Creates an in-process client that executes one request on behalf of `caller`. `time` is the timeout for each of
    /// its operations.
    pub(crate) fn client(&self, caller: Caller, time: Duration) -> Client {
        let gateway = Self { checks_records: false, ..self.clone() };
        Client::relayed(GatewayRelay { gateway, caller, has_begun: false.into(), reader: None }, time)
    }

    /// Executes a publish that was built with the caller's [client](Self::client). Skips reading the topic's layout if
    /// it is cached.
    pub(crate) async fn publish(&self, caller: &Caller, publish: Publish) -> kv_client::Result<Published> {
        self.state.layouts.publish(publish, |key| Admission::new(&self.shared.security, caller).may_read(key)).await
    }

    async fn reading_client(
        &self,
        caller: Caller,
        time: Duration,
        claim_bytes_max: Option<usize>,
    ) -> Result<(Client, Arc<TopicMemory>), Error> {
        let reader = Arc::new(TopicMemory::open(&self.connection_of(&caller), claim_bytes_max, time / 2).await?);
        let gateway = Self { admits_values: false, ..self.clone() };
        let agent = GatewayRelay { gateway, caller, has_begun: false.into(), reader: Some(Arc::clone(&reader)) };
        Ok((Client::relayed(agent, time), reader))
    }

    /// Opens a topic subscription. The returned stream ends only after yielding an error.
    pub(crate) async fn subscribe(
        &self,
        caller: Caller,
        time: Duration,
        topic: &str,
        start: Start,
    ) -> kv_client::Result<BoxStream<'static, kv_client::Result<SubscriptionItem>>> {
        let revoked = wait_for_revocation(&self.shared, &caller);
        let closing = self.shared.lifecycle.closing.clone();
        let ended = async move { closing.run_until_cancelled(revoked).await.unwrap_or_else(stopping) }.boxed();
        let (client, reader) = self.reading_client(caller, time, None).await?;
        let subscriber = client.topic(topic).subscribe().from(start).await?;
        let first = Ok((None, subscriber.position().to_string()));
        let rest = stream::try_unfold(Subscription { subscriber, reader, ended }, |mut open| async move {
            let received = open.next().await?;
            open.reader.release_reservation();
            Ok(Some(((received, open.subscriber.position().to_string()), open)))
        });
        Ok(stream::iter([first]).chain(rest).boxed())
    }

    /// Claims messages from a topic, waiting if none are available, and passes them to `answer` to build the response.
    /// Until `answer` returns, the messages count as unread responses of the connection, towards the node's memory
    /// limit for clients.
    pub(crate) async fn claim<T>(
        &self,
        caller: Caller,
        time: Duration,
        request: v1::ClaimRequest,
        answer: impl FnOnce(&[Delivery]) -> T,
    ) -> kv_client::Result<T> {
        // Check the write permission up front. A claim that finds nothing only reads, so the client wouldn't notice
        // that the permission is missing.
        let prefix = format!("{TOPICS}{}/", Name::new(request.topic.clone())?);
        Admission::new(&self.shared.security, &caller).check_write("topic_claim", prefix.as_bytes())?;

        let began = Instant::now();
        let (client, _reader) = self.reading_client(caller, time, Some(CLAIM_BYTES_MAX)).await?;
        let wait = Duration::from_millis(request.wait_ms).min(DEADLINE_MAX).saturating_sub(began.elapsed());
        let visibility = Some(request.visibility_ms).filter(|millis| *millis > 0).map(Duration::from_millis);
        let consume = client.topic(request.topic).consume(request.group).max_bytes(CLAIM_BYTES_MAX);
        let consume = consume.batch(request.count.max(1) as usize).visibility(visibility.unwrap_or(VISIBILITY_DEFAULT));
        let deliveries = consume.claim(wait).await?;
        Ok(answer(&deliveries))
    }
}

/// Parses the delivery ids in an acknowledgement. Fails unless there are between 1 and `BATCH_MAX` ids.
pub(crate) fn delivery_ids(ids: &[impl AsRef<str>]) -> kv_client::Result<Vec<DeliveryId>> {
    if !(1..=BATCH_MAX).contains(&ids.len()) {
        return Err(Error::invalid(format!("an acknowledgement must have 1 to {BATCH_MAX} delivery ids")).into());
    }
    ids.iter().map(|id| id.as_ref().parse()).collect()
}

/// Formats delivery ids as strings.
pub(crate) fn id_texts(ids: &[DeliveryId]) -> Vec<String> {
    ids.iter().map(ToString::to_string).collect()
}

/// Builds a negative acknowledgement from a request's failure reason, optional retry delay and dead-letter flag.
pub(crate) fn nack(reason: &str, pause: Option<Duration>, is_dead: bool) -> Nack {
    let nack = pause.into_iter().fold(Nack::new(reason), Nack::retry_after);
    if is_dead { nack.dead() } else { nack }
}

/// The error of a topic request. `NotFound`, `Conflict` and `HistoryLost` each carry a message, and mean that the
/// request had no effect. The wire protocol has no error kinds for these three, so they are reported as gRPC or HTTP
/// status codes.
pub(crate) enum TopicError {
    /// The topic or consumer group doesn't exist.
    NotFound(String),
    /// The topic already exists.
    Conflict(String),
    /// The requested position predates a deletion or a restore of the topic.
    HistoryLost(String),
    /// A general error that key-value requests can also return.
    Other(Error),
}

impl From<kv_client::Error> for TopicError {
    fn from(error: kv_client::Error) -> Self {
        use kv_client::{ErrorKind as Kind, Outcome::NotApplied};
        match (error.kind(), error.outcome()) {
            (Kind::NotFound, NotApplied) => Self::NotFound(error.message().to_owned()),
            (Kind::Conflict, NotApplied) => Self::Conflict(error.message().to_owned()),
            (Kind::HistoryLost, NotApplied) => Self::HistoryLost(error.message().to_owned()),
            _ => Self::Other(wire_error(&error)),
        }
    }
}

/// Converts a client library error to the closest error kind of the wire protocol.
pub(super) fn wire_error(error: &kv_client::Error) -> Error {
    use kv_client::ErrorKind as Kind;
    let message = error.message().to_owned();
    let plain = match error.kind() {
        Kind::Denied => Error::denied(message),
        Kind::Full => return Error::overloaded(message, RETRY_MILLIS),
        Kind::Invalid | Kind::Unsupported | Kind::NotFound | Kind::HistoryLost | Kind::Conflict => {
            Error::invalid(message)
        }
        Kind::Unavailable => Error::not_applied(ErrorKind::NoQuorum, message),
        Kind::Overloaded => Error::not_applied(ErrorKind::Overloaded, message),
        Kind::DiskFull => Error::not_applied(ErrorKind::DiskFull, message),
        Kind::Timeout => Error::not_applied(ErrorKind::Timeout, message),
        Kind::Corrupt => Error::not_applied(ErrorKind::Corrupt, message),
        _ => Error::not_applied(ErrorKind::Internal, message),
    };
    match error.outcome() {
        kv_client::Outcome::Unknown => plain.with_outcome(Outcome::Unknown),
        kv_client::Outcome::NotApplied => {
            plain.with(|detail| detail.retry_after_ms = error.retry_after().map(|pause| pause.as_millis() as u64))
        }
    }
}

struct Subscription {
    subscriber: Subscriber,
    reader: Arc<TopicMemory>,
    /// Resolves when the node shuts down or the client loses a permission.
    ended: BoxFuture<'static, Error>,
}

impl Subscription {
    async fn next(&mut self) -> kv_client::Result<Option<Received>> {
        let next = async {
            if let Some(at_hand) = self.subscriber.next().now_or_never() {
                return at_hand;
            }
            // The previous batch was fully delivered, so release its memory charge.
            self.reader.release();
            self.subscriber.next().await
        };
        tokio::select! {
            biased;
            error = &mut self.ended => Err(error.into()),
            next = timeout(KEEPALIVE_INTERVAL, next) => next.ok().map(|next| next.unwrap_or_else(|| Err(stopping().into()))).transpose(),
        }
    }
}

/// Executes the operations of one topic request through the gateway, on behalf of the client.
struct GatewayRelay {
    gateway: Gateway,
    caller: Caller,
    /// Whether any of the operations that make up this topic request has succeeded yet.
    has_begun: AtomicBool,
    reader: Option<Arc<TopicMemory>>,
}

impl GatewayRelay {
    async fn call_once(&self, call: Operation, time: Duration) -> Result<Answered, Error> {
        let gateway = &self.gateway;
        let closing = &self.gateway.shared.lifecycle.closing;
        let is_read = Method::of_wire(Some(&call)).effect() == Effect::Read;
        let answer = match call {
            // Bypass the metrics. Most long polls end by being dropped, which would count as a failure.
            Operation::AwaitMessages(_) => {
                let wait = Route::new(gateway, time).call(&self.caller, call);
                closing.run_until_cancelled(wait).await.unwrap_or_else(|| Err(stopping()))
            }
            // Stop a waiting claim at shutdown. A claim that already has its offsets still reads their messages.
            Operation::Execute(request) if is_claim(&request) && closing.is_cancelled() => Err(stopping()),
            // A subscriber drops reads that exceed its byte budget. In a separate task they run to completion, so they
            // don't count as failures either.
            Operation::Get(_) if self.reader.is_some() => {
                let gateway = gateway.clone();
                let caller = self.caller.clone();
                let read = tokio::spawn(async move { gateway.call(&caller, time, call).await });
                read.await.unwrap_or_else(|_| Err(stopping()))
            }
            _ => gateway.call(&self.caller, time, call).await,
        };
        answer.map_err(|error| if is_read { error.with_outcome(Outcome::NotApplied) } else { error })
    }

    /// Executes an operation, retrying for up to `time`. Returns its answer, and the size of the messages in it.
    async fn call_with_retries(&self, call: &Operation, time: Duration) -> Result<(Answered, usize), Error> {
        let end = Instant::now() + time;
        loop {
            match self.call_once(call.clone(), end.duration_since(Instant::now())).await {
                Ok(answer) => {
                    self.has_begun.store(true, Ordering::Relaxed);
                    let has_messages = matches!(answer, Answered::Get(_) | Answered::Messages(_));
                    let bytes = if has_messages { read_bytes(&answer) } else { 0 };
                    return Ok((answer, bytes));
                }
                Err(error) => {
                    sleep(self.backoff_after(&error).filter(|pause| Instant::now() + *pause < end).ok_or(error)?).await;
                }
            }
        }
    }

    /// Returns the backoff before retrying an operation that failed with `error`, or `None` if the whole topic request
    /// should fail.
    ///
    /// A topic request consists of several operations. If the first one hits a rate limit, the request fails. Later
    /// ones are retried instead. Otherwise, a request that needs more operations than the per-second limit could never
    /// succeed.
    fn backoff_after(&self, error: &Error) -> Option<Duration> {
        let is_deferred = (error.kind(), error.outcome()) == (ErrorKind::Overloaded, Outcome::NotApplied);
        let millis = error.retry_after_ms().filter(|_| is_deferred && self.has_begun.load(Ordering::Relaxed))?;
        Some(Duration::from_millis(millis.clamp(20, RETRY_MILLIS)))
    }
}

fn is_claim(request: &v1::ExecuteRequest) -> bool {
    matches!(
        request.topic.as_ref().and_then(|command| command.action.as_ref()),
        Some(v1::topic_command::Action::Claim(_))
    )
}

impl Relay for GatewayRelay {
    fn call(&self, call: Operation, time: Duration) -> BoxFuture<'_, Result<Answered, Error>> {
        let end = Instant::now() + time;
        Box::pin(async move {
            // The last quarter of the time is for reading again after a wait for memory.
            let read = || self.call_with_retries(&call, end.duration_since(Instant::now()).max(time / 4));
            let Some(reader) = &self.reader else { return Ok(read().await?.0) };
            // By the time a reader waits for messages or claims some, it has dropped all that it read before.
            if matches!(&call, Operation::AwaitMessages(_))
                || matches!(&call, Operation::Execute(request) if is_claim(request))
            {
                reader.release();
            }
            reader.read(end - time / 4, read).await
        })
    }

    fn read_ahead_bytes(&self) -> u64 {
        self.reader.as_ref().map_or(u64::MAX, |reader| reader.read_ahead_bytes() as u64)
    }
}

impl fmt::Debug for GatewayRelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewayRelay").finish_non_exhaustive()
    }
}
