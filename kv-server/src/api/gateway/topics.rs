//! Topics for callers that have no map. The node runs the client's own code, and each operation of that is a single call
//! of the caller. So rights, limits, metrics and the audit log apply as for a client.
//!
//! A subscription or a claim is a *reader*. It has one of the node's permits, and its messages count as unread responses
//! of its connection. A claim waits with a large message while that memory is tight: if the node closed the connection
//! for it, the message would lose an attempt unseen.

use std::{
    fmt,
    sync::{
        Arc, Mutex,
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
    error::{Error, ErrorKind, Outcome, RETRY_IMMEDIATELY_MS},
    level::Level,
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
    net::limits::{connection_state::UnreadCharge, memory::SMALL_VALUE_BYTES, permit_queue::QueuePermit},
    shared::clients::TOPIC_READERS_MAX,
    support::{locks::lock, stop::stopping},
};

/// Most bytes of the messages of one claim.
const CLAIM_BYTES_MAX: usize = 2 * 1024 * 1024;
/// All subscriptions together read ahead about one part in so many of the memory for clients.
const READ_AHEAD_DIVISOR: usize = 8;
/// Longest silence of a subscription. Proxies end idle streams, and only a write shows that a caller has vanished.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The pause that is advised at a full topic, and when all permits are taken.
const RETRY_MILLIS: u64 = 1_000;

/// An item of a subscription, and the position behind it. The first has only its position, as has one after each [`KEEPALIVE_INTERVAL`].
pub(crate) type SubscriptionItem = (Option<Received>, String);

impl Gateway {
    /// A client for one request of this caller. Each operation has this time.
    pub(crate) fn client(&self, caller: Caller, time: Duration) -> Client {
        Client::relayed(GatewayRelay { gateway: self.clone(), caller, has_begun: false.into(), reader: None }, time)
    }

    /// Runs a publish of this caller's [client](Self::client), without a read if the topic's layout is known.
    pub(crate) async fn publish(&self, caller: &Caller, publish: Publish) -> kv_client::Result<Published> {
        self.layouts.publish(publish, |key| Admission::new(&self.shared.security, caller).may_read(key)).await
    }

    /// The level of the cluster, as far as this node knows.
    pub(crate) fn level(&self) -> Level {
        self.shared.view.map().map_or(Level::FIRST, |map| map.map().members.level)
    }

    async fn reading_client(
        &self,
        caller: Caller,
        time: Duration,
        is_claim: bool,
    ) -> Result<(Client, Arc<TopicReader>), Error> {
        let permit = timeout(time / 2, self.shared.clients.topic_readers.acquire()).await.unwrap_or_default();
        let permit = permit.ok_or_else(|| {
            let message =
                format!("the node is at its limit of {TOPIC_READERS_MAX} subscriptions and claims; ask another");
            Error::overloaded(message, RETRY_MILLIS)
        })?;
        let unread = Mutex::new(UnreadCharge::new(caller.connection(), 0));
        let reader = Arc::new(TopicReader { unread, is_claim, _permit: permit });
        let agent =
            GatewayRelay { gateway: self.clone(), caller, has_begun: false.into(), reader: Some(Arc::clone(&reader)) };
        Ok((Client::relayed(agent, time), reader))
    }

    /// Opens a subscription. Its stream ends only behind an error.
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
        let (client, reader) = self.reading_client(caller, time, false).await?;
        let subscriber = client.topic(topic).subscribe().from(start).await?;
        let first = Ok((None, subscriber.position().to_string()));
        let rest = stream::try_unfold(Subscription { subscriber, reader, ended }, |mut open| async move {
            let received = open.next().await?;
            Ok(Some(((received, open.subscriber.position().to_string()), open)))
        });
        Ok(stream::iter([first]).chain(rest).boxed())
    }

    /// Claims messages, and waits if there are none. They count as unread until `answer` has made the response.
    pub(crate) async fn claim<T>(
        &self,
        caller: Caller,
        time: Duration,
        request: v1::ClaimRequest,
        answer: impl FnOnce(&[Delivery]) -> T,
    ) -> kv_client::Result<T> {
        // A claim that finds nothing only reads, and would hide from its caller that it lacks the right.
        let prefix = format!("{TOPICS}{}/", Name::new(request.topic.clone())?);
        Admission::new(&self.shared.security, &caller).check_write("topic_claim", prefix.as_bytes())?;

        let began = Instant::now();
        let (client, _reader) = self.reading_client(caller, time, true).await?;
        let wait = Duration::from_millis(request.wait_ms).min(DEADLINE_MAX).saturating_sub(began.elapsed());
        let visibility = Some(request.visibility_ms).filter(|millis| *millis > 0).map(Duration::from_millis);
        let consume = client.topic(request.topic).consume(request.group).max_bytes(CLAIM_BYTES_MAX);
        let consume = consume.batch(request.count.max(1) as usize).visibility(visibility.unwrap_or(VISIBILITY_DEFAULT));
        let deliveries = consume.claim(wait).await?;
        Ok(answer(&deliveries))
    }
}

/// Reads the ids of the deliveries in an acknowledgement.
pub(crate) fn delivery_ids(ids: &[impl AsRef<str>]) -> kv_client::Result<Vec<DeliveryId>> {
    if !(1..=BATCH_MAX).contains(&ids.len()) {
        return Err(Error::invalid(format!("an acknowledgement has the ids of 1 to {BATCH_MAX} deliveries")).into());
    }
    ids.iter().map(|id| id.as_ref().parse()).collect()
}

/// The texts of such ids.
pub(crate) fn id_texts(ids: &[DeliveryId]) -> Vec<String> {
    ids.iter().map(ToString::to_string).collect()
}

/// The failure that a request describes.
pub(crate) fn nack(reason: &str, pause: Option<Duration>, is_dead: bool) -> Nack {
    let nack = pause.into_iter().fold(Nack::new(reason), Nack::retry_after);
    if is_dead { nack.dead() } else { nack }
}

/// A failed request on a topic. The wire has no kinds for the first three, so gRPC and HTTP tell them by their statuses.
/// Those three have had no effect, and carry their message.
pub(crate) enum TopicError {
    /// There is no such topic or group.
    NotFound(String),
    /// The topic exists already.
    Conflict(String),
    /// The position is from before a deletion or a restore of the topic.
    HistoryLost(String),
    /// An error that a call on keys could have too.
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

/// An error of the client as the nearest kind of the wire.
fn wire_error(error: &kv_client::Error) -> Error {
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

struct TopicReader {
    unread: Mutex<UnreadCharge>,
    is_claim: bool,
    _permit: QueuePermit,
}

struct Subscription {
    subscriber: Subscriber,
    reader: Arc<TopicReader>,
    /// Ends when the node closes, or the caller loses a right.
    ended: BoxFuture<'static, Error>,
}

impl Subscription {
    async fn next(&mut self) -> kv_client::Result<Option<Received>> {
        let next = async {
            if let Some(at_hand) = self.subscriber.next().now_or_never() {
                return at_hand;
            }
            // Its last batch is given out.
            lock(&self.reader.unread).set(0);
            self.subscriber.next().await
        };
        tokio::select! {
            biased;
            error = &mut self.ended => Err(error.into()),
            next = timeout(KEEPALIVE_INTERVAL, next) => next.ok().map(|next| next.unwrap_or_else(|| Err(stopping().into()))).transpose(),
        }
    }
}

/// Runs the operations of one request.
struct GatewayRelay {
    gateway: Gateway,
    caller: Caller,
    /// Whether one has succeeded.
    has_begun: AtomicBool,
    reader: Option<Arc<TopicReader>>,
}

impl GatewayRelay {
    async fn call_once(&self, call: Operation, time: Duration) -> Result<Answered, Error> {
        let gateway = &self.gateway;
        let closing = &self.gateway.shared.lifecycle.closing;
        let is_read = Method::of_wire(Some(&call)).effect() == Effect::Read;
        let answer = match call {
            // Most waits end by being dropped, which the metrics would count as a failure.
            Operation::AwaitMessages(_) => {
                let wait =
                    Route::new(&gateway.shared, &gateway.waits, time, gateway.is_local_only).call(&self.caller, call);
                closing.run_until_cancelled(wait).await.unwrap_or_else(|| Err(stopping()))
            }
            // This ends a claim that waits. One that has its offsets still reads their messages.
            Operation::Execute(request) if is_claim(&request) && closing.is_cancelled() => Err(stopping()),
            // A subscriber drops the reads beyond its bound of bytes. In a task they end by themselves, and are no failures either.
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

    /// Whether this is a claim, and the memory for clients is too tight for a message of `bytes`.
    fn is_too_large_for_claim(&self, bytes: usize) -> bool {
        let memory = &self.gateway.shared.clients.memory;
        self.reader.as_ref().is_some_and(|reader| reader.is_claim)
            && (memory.is_tight_for(bytes) || (bytes >= SMALL_VALUE_BYTES && memory.is_near_limit_with(bytes)))
    }

    /// The user's limit refuses a request at its first operation, and slows the later ones down. Otherwise a request with
    /// more operations than the limit allows in a second could never succeed.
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
            let answer = loop {
                match self.call_once(call.clone(), end.duration_since(Instant::now())).await {
                    // A claim drops a message that doesn't fit, and reads it again once earlier responses are sent.
                    Ok(answer @ (Answered::Get(_) | Answered::Messages(_)))
                        if self.is_too_large_for_claim(read_bytes(&answer)) =>
                    {
                        let bytes = read_bytes(&answer);
                        drop(answer);
                        while self.is_too_large_for_claim(bytes) {
                            // Claims that hold part of their batch would wait for each other. Every claim holds
                            // a few bytes of metadata.
                            let holds_messages =
                                self.reader.iter().any(|reader| lock(&reader.unread).bytes() >= SMALL_VALUE_BYTES);
                            if holds_messages || Instant::now() + time / 4 >= end {
                                let message = "the node holds too many long answers; claim again";
                                return Err(Error::overloaded(message, RETRY_MILLIS));
                            }
                            sleep(Duration::from_millis(RETRY_IMMEDIATELY_MS)).await;
                        }
                    }
                    Ok(answer) => break answer,
                    Err(error) => {
                        sleep(self.backoff_after(&error).filter(|pause| Instant::now() + *pause < end).ok_or(error)?)
                            .await
                    }
                }
            };
            self.has_begun.store(true, Ordering::Relaxed);
            if let (Some(reader), Answered::Get(v1::GetResponse { entry: Some(_), .. }) | Answered::Messages(_)) =
                (&self.reader, &answer)
            {
                let mut unread = lock(&reader.unread);
                let bytes = unread.bytes() + read_bytes(&answer);
                unread.set(bytes);
            }
            Ok(answer)
        })
    }

    fn level(&self) -> Level {
        self.gateway.level()
    }

    fn read_ahead_bytes(&self) -> u64 {
        let clients = &self.gateway.shared.clients;
        let readers = TOPIC_READERS_MAX - clients.topic_readers.available_permits();
        (clients.memory.bytes_max() / READ_AHEAD_DIVISOR / readers.max(1)) as u64
    }
}

impl fmt::Debug for GatewayRelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Agent").finish_non_exhaustive()
    }
}
