//! Python bindings for topics: configuration, publishing and subscribing.

use std::time::{Duration, UNIX_EPOCH};

use futures_util::{TryStreamExt, stream};
use kv_client::topics::{GroupStatus, PartitionStatus, Received, Start, Subscriber, TopicOptions, WhenFull};
use pyo3::{
    exceptions::PyTypeError,
    prelude::*,
    types::{PyDict, PyList, PyString},
};

use crate::{
    arguments::{BuilderExt, Key, Text, Time, Unsigned, Value, items_of},
    client::Client,
    errors::{Error, Result},
    results::{Data, message, published, timestamp},
    stream::{Item, Stream},
    waiter::Call,
};

#[pyfunction]
pub(crate) fn topics(client: &Client, prefix: Text) -> Result<Call> {
    let client = client.get()?;
    Ok(Call::new(async move { Ok(client.topics_with_prefix(&prefix.0).await?) }))
}

/// Creates a topic. The call returns whether the topic was newly created. It fails if the topic already exists, unless
/// `if_absent` is set.
#[pyfunction]
pub(crate) fn create_topic(
    client: &Client,
    name: Text,
    options: &Bound<'_, PyDict>,
    if_absent: bool,
) -> PyResult<Call> {
    let options = options_of(options)?;
    let topic = client.topic(name)?;
    Ok(Call::new(async move {
        if if_absent {
            return Ok(topic.create_if_absent(options).await?);
        }
        topic.create(options).await?;
        Ok(true)
    }))
}

#[pyfunction]
pub(crate) fn configure_topic(
    client: &Client,
    name: Text,
    options: &Bound<'_, PyDict>,
    only_new_messages: bool,
) -> PyResult<Call> {
    let options = options_of(options)?;
    let topic = client.topic(name)?;
    if only_new_messages {
        return Ok(Call::done(async move { Ok(topic.configure_for_new_messages(&options).await?) }));
    }
    Ok(Call::done(async move { Ok(topic.configure(&options).await?) }))
}

#[pyfunction]
pub(crate) fn delete_topic(client: &Client, name: Text) -> Result<Call> {
    let topic = client.topic(name)?;
    Ok(Call::done(async move { Ok(topic.delete().await?) }))
}

#[pyfunction]
pub(crate) fn purge_topic(client: &Client, name: Text) -> Result<Call> {
    let topic = client.topic(name)?;
    Ok(Call::new(async move { Ok(topic.purge().await?) }))
}

/// Describes a topic. The call returns the topic's options, the status of each partition, and the status of each
/// consumer group summed over all partitions.
#[pyfunction]
pub(crate) fn describe_topic(client: &Client, name: Text) -> Result<Call> {
    let topic = client.topic(name)?;
    Ok(Call::new(async move {
        let status = topic.describe().await?;
        let groups: Vec<_> = status.groups().into_iter().map(group).collect();
        let partitions: Vec<_> = status.partitions.into_iter().map(partition).collect();
        Ok((Options::of(status.options), partitions, groups))
    }))
}

#[pyfunction]
pub(crate) fn publish(
    client: &Client,
    name: Text,
    values: &Bound<'_, PyList>,
    key: Option<Key>,
    delay: Option<Time>,
    id: Option<Key>,
    timeout: Option<Time>,
) -> PyResult<Call> {
    let (values, bytes) = items_of(values, |value: &Value| value.0.len())?;
    let publish = client
        .topic(name)?
        .publish_batch(values.into_iter().map(|value| value.0))
        .with(key, |publish, key| publish.key(key.0))
        .with(delay.filter(|delay| !delay.0.is_zero()), |publish, delay| publish.delay(delay.0))
        .with(id, |publish, id| publish.id(id.0))
        .with(timeout, |publish, timeout| publish.deadline(timeout.0));
    Ok(Call::with_bytes(bytes, async { Ok(published(publish.await?)) }))
}

#[pyfunction]
pub(crate) fn subscribe(client: &Client, name: Text, start: &Bound<'_, PyAny>) -> PyResult<Call> {
    let connection = client.connection()?;
    let subscribe = connection.topic(name.0).subscribe().from(start_of(start)?);
    Ok(Call::new(async move {
        let subscriber = subscribe.await?;
        let position = Box::new(subscriber.position().clone());
        Ok(Stream::start(&connection, Some(position), stream::unfold(subscriber, next_received)))
    }))
}

#[pyfunction]
pub(crate) fn history(
    client: &Client,
    name: Text,
    partition: Unsigned,
    before: Option<Unsigned>,
    limit: Unsigned,
) -> PyResult<Call> {
    let topic = client.topic(name)?;
    let partition = partition.to_u32()?;
    let limit = usize::try_from(limit.0).unwrap_or(usize::MAX);
    Ok(Call::new(async move {
        let page = topic.history(partition, before.map(|offset| offset.0), limit).await?;
        Ok(page.into_iter().map(message).collect::<Vec<_>>())
    }))
}

/// Returns a call that opens a stream of a topic's delayed messages. Each item is a tuple of value, key, partition and
/// seconds until the message is due.
#[pyfunction]
pub(crate) fn delayed(client: &Client, name: Text) -> Result<Call> {
    let connection = client.connection()?;
    Ok(Call::new(async move {
        let messages = connection.topic(name.0).delayed().await?.map_ok(|found| {
            let bytes = found.value.len();
            Item::new(bytes, (Data(found.value), found.key.map(Data), found.partition, found.due_in.as_secs_f64()))
        });
        Ok(Stream::until_error(&connection, messages))
    }))
}

/// Returns a subscriber's next stream item: either a message, or a tuple of a partition and the number of messages
/// dropped from it.
async fn next_received(mut subscriber: Subscriber) -> Option<(kv_client::Result<Item>, Subscriber)> {
    let item = subscriber.next().await?.map(|received| {
        let item = match received {
            Received::Message(found) => Item::new(found.value.len(), message(found)),
            Received::Dropped { partition, count } => Item::new(0, (partition, count)),
        };
        item.with_resume_position(subscriber.position().clone())
    });
    Some((item, subscriber))
}

/// Parses a start position in a topic: a string in the command-line format, an offset, or a one-element tuple with a
/// Unix timestamp in seconds.
pub(crate) fn start_of(start: &Bound<'_, PyAny>) -> PyResult<Start> {
    if start.is_instance_of::<PyString>() {
        return Ok(start.extract::<Text>()?.0.parse().map_err(Error::from)?);
    }
    if let Ok((seconds,)) = start.extract::<(f64,)>() {
        let time = Duration::try_from_secs_f64(seconds).ok().and_then(|time| UNIX_EPOCH.checked_add(time));
        return Ok(Start::Time(time.unwrap_or(UNIX_EPOCH)));
    }
    Ok(Start::Offset(start.extract::<Unsigned>()?.0))
}

/// Builds topic options from the caller's keyword arguments, using the defaults for any that are not given.
fn options_of(named: &Bound<'_, PyDict>) -> PyResult<TopicOptions> {
    let mut options = TopicOptions::default();
    for (name, value) in named {
        let limit = || value.extract::<Option<Unsigned>>();
        match name.extract::<Text>()?.0.as_str() {
            "partitions" => options.partitions = value.extract::<Unsigned>()?.to_u32()?,
            "queue" => options.is_queue = value.extract()?,
            "ordered" => options.is_ordered = value.extract()?,
            "groups" => options.groups = value.extract::<Vec<Text>>()?.into_iter().map(|group| group.0).collect(),
            "max_messages" => options.max_messages = limit()?.map(|limit| limit.0),
            "max_bytes" => options.max_bytes = limit()?.map(|limit| limit.0),
            "max_attempts" => options.max_attempts = limit()?.map(Unsigned::to_u32).transpose()?,
            "max_age" => options.max_age = value.extract::<Option<Time>>()?.map(|age| age.0),
            "min_backoff" => options.min_backoff = value.extract::<Time>()?.0,
            "max_backoff" => options.max_backoff = value.extract::<Time>()?.0,
            "dedup_window" => options.dedup_window = value.extract::<Time>()?.0,
            "when_full" => options.when_full = when_full_of(&value.extract::<Text>()?.0)?,
            other => return Err(PyTypeError::new_err(format!("a topic has no option {other:?}"))),
        }
    }
    Ok(options)
}

fn when_full_of(word: &str) -> Result<WhenFull> {
    match word {
        "refuse" => Ok(WhenFull::Refuse),
        "drop_oldest" => Ok(WhenFull::DropOldest),
        _ => Err(Error::invalid("when_full must be 'refuse' or 'drop_oldest'")),
    }
}

/// Topic options that convert to a Python dictionary, in the format accepted by [`options_of`].
#[derive(IntoPyObject)]
struct Options {
    partitions: u32,
    queue: bool,
    ordered: bool,
    groups: Vec<String>,
    max_messages: Option<u64>,
    max_bytes: Option<u64>,
    max_attempts: Option<u32>,
    max_age: Option<f64>,
    min_backoff: f64,
    max_backoff: f64,
    dedup_window: f64,
    when_full: &'static str,
}

impl Options {
    fn of(options: TopicOptions) -> Self {
        Self {
            partitions: options.partitions,
            queue: options.is_queue,
            ordered: options.is_ordered,
            groups: options.groups,
            max_messages: options.max_messages,
            max_bytes: options.max_bytes,
            max_attempts: options.max_attempts,
            max_age: options.max_age.map(|age| age.as_secs_f64()),
            min_backoff: options.min_backoff.as_secs_f64(),
            max_backoff: options.max_backoff.as_secs_f64(),
            dedup_window: options.dedup_window.as_secs_f64(),
            when_full: if options.when_full == WhenFull::Refuse { "refuse" } else { "drop_oldest" },
        }
    }
}

type Group = (String, u64, u64, u64);

fn group(status: GroupStatus) -> Group {
    (status.name, status.waiting, status.pending, status.dead)
}

/// Converts a topic partition's status to a tuple for Python: its counters, the timestamp of its oldest message, and
/// its consumer groups. The counters are `first`, `next`, `messages`, `bytes`, `dropped`, `delayed` and
/// `delayed_bytes`, in that order.
fn partition(status: PartitionStatus) -> ([u64; 7], Option<f64>, Vec<Group>) {
    let PartitionStatus { first, next, messages, bytes, dropped, delayed, delayed_bytes, oldest, groups, .. } = status;
    let numbers = [first, next, messages, bytes, dropped, delayed, delayed_bytes];
    (numbers, oldest.map(timestamp), groups.into_iter().map(group).collect())
}
