//! The socket server's methods for managing and reading topics.

use std::{rc::Rc, time::Duration};

use kv_client::{
    Outcome,
    topic_text::{TopicJson, age_limit, backoff, number_limit, size_limit, when_full},
    topics::{BATCH_MAX, Start, TopicOptions},
};
use kv_common::text;
use kv_core::topic::PARTITIONS_MAX;
use serde_json::{Value, json};

use super::{
    caller::Caller,
    calls::{Call, with_timeout},
    room::Reader,
    streams::{OpenStreamFuture, OpenedStream, Source, Stream},
};
use crate::sockets::protocol::{failure::Result, object::Object, params::Params};

const HISTORY_DEFAULT: u32 = 50;

pub(super) fn create(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let topic = caller.managed_topic(params)?;
    let mut options = TopicOptions::default();
    options.partitions = params.number("partitions", 1..=PARTITIONS_MAX)?.unwrap_or(options.partitions);
    options.is_queue = params.switch("queue")?;
    options.is_ordered = params.switch("ordered")?;
    options.groups = params.texts("groups")?;

    options.max_messages = params.parsed("max_messages", number_limit)?.unwrap_or(options.max_messages);
    options.max_bytes = params.parsed("max_bytes", size_limit)?.unwrap_or(options.max_bytes);
    options.max_age = params.parsed("max_age", age_limit)?.unwrap_or(options.max_age);
    options.max_attempts = params.parsed("max_attempts", number_limit)?.unwrap_or(options.max_attempts);
    options.when_full = params.parsed("when_full", when_full)?.unwrap_or(options.when_full);
    options.dedup_window = params.parsed("dedup_window", text::duration)?.unwrap_or(options.dedup_window);
    if let Some((min, max)) = params.parsed("backoff", backoff)? {
        options = options.backoff(min, max);
    }

    let create = async move {
        topic.create(options).await?;
        Ok(json!({}))
    };
    Ok(with_timeout(timeout, Outcome::Unknown, Box::pin(create)))
}

pub(super) fn describe(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let topic = caller.managed_topic(params)?;
    let describe = async move {
        let mut status = json!(TopicJson::of(&topic.describe().await?));
        quote_counts(&mut status);
        Ok(status)
    };
    Ok(with_timeout(timeout, Outcome::NotApplied, Box::pin(describe)))
}

/// Recursively converts the numbers in a JSON topic description to strings, because they may need 64 bits. Durations
/// (fields that end in `_ms`) and `max_attempts` remain numbers.
fn quote_counts(value: &mut Value) {
    match value {
        Value::Number(number) => *value = number.to_string().into(),
        Value::Array(items) => items.iter_mut().for_each(quote_counts),
        Value::Object(fields) => {
            let counts = fields.iter_mut().filter(|(name, _)| !name.ends_with("_ms") && *name != "max_attempts");
            counts.for_each(|(_, field)| quote_counts(field));
        }
        _ => {}
    }
}

pub(super) fn delete(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let topic = caller.managed_topic(params)?;
    let delete = async move {
        topic.delete().await?;
        Ok(json!({}))
    };
    Ok(with_timeout(timeout, Outcome::Unknown, Box::pin(delete)))
}

pub(super) fn history(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let topic = caller.readable_topic(params)?;
    let partition = params.number("partition", 0..=PARTITIONS_MAX - 1)?.unwrap_or(0);
    let before = params.decimal("before")?;
    let limit = params.number("limit", 1..=BATCH_MAX as u32)?.unwrap_or(HISTORY_DEFAULT);

    let history = async move {
        let messages = topic.history(partition, before, limit as usize).await?;
        Ok(Object::default().with("messages", messages.iter().map(Object::of_message).collect::<Value>()).into())
    };
    Ok(with_timeout(timeout, Outcome::NotApplied, Box::pin(history)))
}

/// Opens a topic subscription. The start position is always looked up in the cluster, even if this server is already
/// reading the topic for other sockets. That shared reader may be lagging, and may not have noticed yet that the topic
/// was deleted.
pub(super) fn subscribe(stream: Stream, params: &mut Params, _timeout: Duration) -> Result<OpenStreamFuture> {
    let topic = stream.caller.readable_topic(params)?;
    let start = params.text("from")?.map_or(Ok(Start::Now), |from| from.parse())?;

    Ok(Box::pin(async move {
        let subscriber = topic.subscribe().from(start).await?;
        let answer = Object::default().with("position", subscriber.position().to_string());
        if subscriber.position().cursors().len() == 1 {
            let reader = Reader::join(stream, topic, subscriber).await?;
            return Ok(OpenedStream { answer, events: Box::pin(reader.run()) });
        }

        let place = stream.caller.hub.admit_unshared_stream(stream.caller.user())?;
        Ok(OpenedStream { answer, events: Box::pin(stream.forward(Source::Topic(subscriber), place)) })
    }))
}
