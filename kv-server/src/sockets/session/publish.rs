//! The publish methods. A socket's messages are published in order, and exactly once even if the client resends them to
//! another server.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap, VecDeque},
    rc::Rc,
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::{
    ErrorKind, Outcome,
    topics::{Publish, Published, Topic},
};
use kv_common::text;
use kv_core::topic::ID_BYTES_MAX;
use ring::digest::{Digest, SHA256, digest};
use serde_json::Value;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::{
    IDLE_TIMEOUT,
    caller::Caller,
    calls::{Call, TIMEOUT_MAX},
};
use crate::sockets::protocol::{
    failure::{Failure, Result},
    object::Object,
    params::{Params, missing},
};

/// Minimum deduplication window that a topic needs for a client to resend a publish safely. It is the longest time by
/// which the original publish can lag behind: a server may read the request as late as the socket's idle timeout, and
/// may then keep retrying it until the call times out.
const DEDUP_WINDOW_MIN: Duration = IDLE_TIMEOUT.saturating_add(TIMEOUT_MAX);

/// A socket's pending publishes, with one FIFO queue per topic. Only the publish at the head of a queue runs. Each
/// entry is the signal that lets its publish start.
pub(super) type Queues = RefCell<HashMap<String, VecDeque<Rc<Notify>>>>;

pub(super) fn publish(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let topic = caller.writable_topic(params)?;
    let attempt = Attempt::read(params, timeout)?;
    let publish = with_delay_and_id(read_message(caller, &topic, params)?, caller, params, attempt)?;

    let place = QueueSlot::enqueue(caller, topic);
    let call = async move {
        attempt.begin(&place, &publish).await?;
        Ok(Object::of_published(&attempt.store(publish).await?).into())
    };
    Ok(Box::pin(async move { call.await.map_err(|failure| attempt.adjust_for_resend(failure)) }))
}

/// Publishes several messages and responds with a result for each. The result is `null` for a message that was not
/// attempted.
pub(super) fn publish_batch(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let topic = caller.writable_topic(params)?;
    let attempt = Attempt::read(params, timeout)?;
    let shared_id = params.text("id")?.map(|id| deduplication_id(&caller.rights.user, &id)).transpose()?;

    let messages = params.objects("messages")?;
    let limit = caller.limits.batch_messages;
    if !(1..=limit).contains(&messages.len()) {
        return Err(Failure::invalid(format!("`messages` must have 1 to {limit} items")));
    }
    let mut publishes = Vec::new();
    for mut message in messages {
        let publish = read_message(caller, &topic, &mut message)?;
        publishes.push(match shared_id {
            Some(id) => publish.id(id),
            None => with_delay_and_id(publish, caller, &mut message, attempt)?,
        });
        message.finish()?;
    }

    // Charge each message as a call, so that batching can't bypass the user's rate limit.
    if let Some(user) = caller.user() {
        user.calls.spend(publishes.len() - 1);
    }
    let batch = Batch { place: QueueSlot::enqueue(caller, topic), attempt, shared_id, publishes };
    Ok(Box::pin(async move { batch.run().await.map_err(|failure| attempt.adjust_for_resend(failure)) }))
}

fn read_message(caller: &Caller, topic: &Topic, params: &mut Params) -> Result<Publish> {
    let mut publish = topic.publish(params.required_bytes("value")?).key(&caller.rights.user);
    if let Some(key) = params.bytes("key")? {
        caller.require_all("choose the key of a message")?;
        publish = publish.key(key);
    }
    if let Some(number) = params.number("spread", 0..=u32::MAX)? {
        caller.require_all("spread messages over partitions")?;
        publish = publish.spread(number);
    }
    Ok(publish)
}

fn with_delay_and_id(mut publish: Publish, caller: &Caller, params: &mut Params, attempt: Attempt) -> Result<Publish> {
    if let Some(delay) = params.parsed("delay", text::duration)? {
        caller.require_all("delay a message")?;
        publish = publish.delay(delay);
    }
    match params.text("id")? {
        Some(id) => Ok(publish.id(deduplication_id(&caller.rights.user, &id)?)),
        None if attempt.is_resend => Err(missing("id")),
        None => Ok(publish),
    }
}

/// The deadline of one publish call, and whether the client marked the call as a resend of an earlier one.
#[derive(Clone, Copy)]
struct Attempt {
    deadline: Instant,
    is_resend: bool,
}

impl Attempt {
    fn read(params: &mut Params, timeout: Duration) -> Result<Self> {
        Ok(Self { deadline: Instant::now() + timeout, is_resend: params.switch("resend")? })
    }

    /// Waits until the socket's earlier publishes to the same topic have finished. If this publish is a resend, first
    /// checks that the topic's deduplication window is long enough to detect a duplicate.
    async fn begin(self, place: &QueueSlot, publish: &Publish) -> Result<()> {
        if self.is_resend {
            timeout_at(self.deadline, Box::pin(check_window(publish))).await.map_err(|_| Failure::timeout())??;
        }
        timeout_at(self.deadline, place.is_first.notified()).await.map_err(|_| Failure::timeout())
    }

    async fn store(self, publish: Publish) -> Result<Published> {
        Ok(publish.deadline(self.time_left()?).await?)
    }

    fn time_left(self) -> Result<Duration> {
        self.deadline.checked_duration_since(Instant::now()).ok_or_else(Failure::timeout)
    }

    /// If this publish is a resend, marks the outcome of `failure` as unknown, because the original attempt may have
    /// stored the message.
    fn adjust_for_resend(self, failure: Failure) -> Failure {
        if self.is_resend { failure.with_outcome(Outcome::Unknown) } else { failure }
    }
}

struct Batch {
    place: QueueSlot,
    attempt: Attempt,
    /// The deduplication id that all messages of the batch share, if any. Only with a shared id can the messages be
    /// combined into a single write, because a topic partition records one id per write.
    shared_id: Option<Digest>,
    publishes: Vec<Publish>,
}

impl Batch {
    async fn run(self) -> Result<Value> {
        self.attempt.begin(&self.place, &self.publishes[0]).await?;
        let partitions = self.place.topic.partitions_for(&self.publishes, self.attempt.time_left()?).await?;
        let mut parts = BTreeMap::<u32, Vec<usize>>::new();
        for (index, partition) in partitions.into_iter().enumerate() {
            parts.entry(partition).or_default().push(index);
        }

        let stored = join_all(parts.iter().map(|(partition, indexes)| self.store_part(*partition, indexes))).await;
        let mut results = vec![Value::Null; self.publishes.len()];
        for (index, result) in parts.values().zip(stored).flat_map(|(indexes, results)| indexes.iter().zip(results)) {
            results[*index] = match result {
                Ok(published) => Object::default().with("result", Object::of_published(&published)).into(),
                Err(failure) => {
                    let failure = self.place.caller.redact(self.attempt.adjust_for_resend(failure));
                    Object::default().with("error", failure.json()).into()
                }
            };
        }
        Ok(Object::default().with("answers", results).into())
    }

    /// Publishes the batch's messages at `indexes` to `partition`. Returns one result per attempted message, which may
    /// be fewer than `indexes`.
    async fn store_part(&self, partition: u32, indexes: &[usize]) -> Vec<Result<Published>> {
        let publishes = indexes.iter().map(|index| self.publishes[*index].clone().in_partition(partition));
        let Some(id) = self.shared_id else { return self.store_each(publishes).await };

        // If the topic is being recreated, two parts can end up in the same partition. Include the partition in the id
        // so that neither is treated as a duplicate.
        let id = [id.as_ref(), &partition.to_be_bytes()].concat();
        let together = publishes.reduce(Publish::and).expect("a part has a message").id(id);
        match self.attempt.store(together).await {
            Ok(first) => (0..indexes.len() as u64).map(|number| Ok(advance_offset(first, number))).collect(),
            Err(failure) if self.may_succeed_individually(&failure) => Vec::new(),
            Err(failure) => vec![Err(failure); indexes.len()],
        }
    }

    /// Stores messages one at a time. Stops at the first retryable failure, so that no later message overtakes the
    /// failed one.
    async fn store_each(&self, publishes: impl Iterator<Item = Publish>) -> Vec<Result<Published>> {
        let mut results = Vec::new();
        for publish in publishes {
            let result = self.attempt.store(publish).await;
            let should_continue =
                matches!(result, Ok(_) | Err(Failure { kind: ErrorKind::Invalid | ErrorKind::Full, .. }));
            results.push(result);
            if !should_continue {
                break;
            }
        }
        results
    }

    /// Decides what to do after publishing a batch of messages in a single write failed. Returns whether the client
    /// should resend the messages one by one, under new deduplication ids.
    ///
    /// New ids are only safe if no earlier attempt at the batch can still succeed. An earlier attempt may still be in
    /// flight when the topic gains space or its limits are raised, so the batch must not be a resend.
    fn may_succeed_individually(&self, failure: &Failure) -> bool {
        let is_too_much = matches!(failure.kind, ErrorKind::Invalid | ErrorKind::Full);
        is_too_much && failure.outcome == Outcome::NotApplied && !self.attempt.is_resend
    }
}

fn advance_offset(mut published: Published, messages: u64) -> Published {
    published.offset += messages;
    published
}

async fn check_window(publish: &Publish) -> Result<()> {
    if publish.dedup_window().await? >= DEDUP_WINDOW_MIN {
        return Ok(());
    }
    Err(Failure::invalid("the topic may no longer deduplicate the first attempt; give it a dedup_window of 2m or more"))
}

/// Derives a deduplication id that is scoped to `user`, so that no user can suppress another's messages. The separator
/// is unambiguous because user names can't contain line breaks.
fn deduplication_id(user: &str, id: &str) -> Result<Digest> {
    if !(1..=ID_BYTES_MAX).contains(&id.len()) {
        return Err(Failure::invalid(format!("`id` must have 1 to {ID_BYTES_MAX} bytes")));
    }
    Ok(digest(&SHA256, format!("{user}\n{id}").as_bytes()))
}

/// A publish call's place in its socket's queue for a topic. Dropping it lets the next publish start.
struct QueueSlot {
    caller: Rc<Caller>,
    topic: Topic,
    is_first: Rc<Notify>,
}

impl QueueSlot {
    fn enqueue(caller: &Rc<Caller>, topic: Topic) -> Self {
        let is_first = Rc::new(Notify::new());
        let mut queues = caller.publishes.borrow_mut();
        let queue = queues.entry(topic.name().to_owned()).or_default();
        queue.push_back(is_first.clone());
        queue[0].notify_one();
        Self { caller: caller.clone(), topic, is_first }
    }
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        let mut queues = self.caller.publishes.borrow_mut();
        let queue = queues.get_mut(self.topic.name()).expect("a queue lasts as long as its places");
        queue.retain(|other| !Rc::ptr_eq(other, &self.is_first));
        match queue.front() {
            Some(first) => first.notify_one(),
            None => _ = queues.remove(self.topic.name()),
        }
    }
}
