//! HTTP handlers for topics under `/v1/topics`. This module only converts requests and responses. The
//! [gateway](crate::api::gateway::topics) executes them.
//!
//! A key or value is sent as base64 if it isn't UTF-8, or if it contains control characters other than whitespace.
//!
//! Invariant: a GET never changes anything. A cross-origin page can send a POST without a preflight, but never without
//! its `Origin`, which [`browsers`](super::browsers) checks.

use std::{convert::Infallible, time::Duration};

use axum::{
    body::Body,
    http::{Method, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures_util::StreamExt;
use kv_client::{
    Client,
    topic_text::{TopicJson, age_limit, backoff, number_limit, size_limit, time_ms, when_full},
    topics::{BATCH_MAX, Delivery, DeliveryId, Message, Received, Start, TopicOptions, Verdict},
};
use kv_common::text::{self, millis};
use kv_core::{
    topic::{ID_BYTES_MAX, Name, TOPICS, Tuning},
    types::{KEY_BYTES_MAX, Ttl},
};
use kv_proto::v1;
use serde_json::{Value, json};

use super::{
    call::Call,
    events::{HEADERS, format_event, invalid_start},
    json::{line, response},
    problem::Problem,
    query::ttl_millis,
};
use crate::api::{
    gateway::topics::{TopicError, delivery_ids, id_texts, nack},
    json::object::Object,
};

type Answer = Result<Response, Problem>;

/// Splits a path under `/v1/topics` into the topic name and the action, either of which may be empty. Returns `None`
/// for any other path.
pub(super) fn route(path: &str) -> Option<(&str, &str)> {
    let rest = if path == "/v1/topics" { "" } else { path.strip_prefix("/v1/topics/")? };
    Some(rest.split_once('/').unwrap_or((rest, "")))
}

/// Dispatches a request under `/v1/topics` by its action and method.
pub(super) async fn answer(call: Call<'_>, topic: &str, action: &str, body: Bytes) -> Answer {
    if call.head.uri.path() == "/v1/topics" && ![Method::GET, Method::HEAD].contains(&call.head.method) {
        return Err(Problem::method_not_allowed("GET, HEAD", "to change a topic, name it: /v1/topics/TOPIC"));
    }

    match (action, &call.head.method) {
        ("", &Method::POST) => publish(&call, topic, body).await,
        ("ack", &Method::POST) => ack(&call, topic, &body).await,
        ("fail", &Method::POST) => fail(&call, topic, &body).await,
        ("" | "claim" | "events", _) if !body.is_empty() => Err(Problem::invalid(
            "this request takes no body; parameters go after a `?` in the URL, and POST /v1/topics/TOPIC publishes",
        )),

        ("", &Method::GET | &Method::HEAD) if topic.is_empty() => {
            call.query.allow("a topic listing", &["prefix", "timeout"])?;
            let prefix = call.query.read("prefix", name_prefix)?.unwrap_or_default();
            let names = client(&call)?.topics_with_prefix(&prefix).await?;
            Ok(response(&json!({ "topics": names })))
        }
        ("", &Method::GET | &Method::HEAD) => describe(&call, topic).await,
        ("", &Method::PUT) => create(&call, topic).await,
        ("", &Method::DELETE) => {
            call.query.allow("a topic delete", &["timeout"])?;
            client(&call)?.topic(topic).delete().await?;
            Ok(StatusCode::NO_CONTENT.into_response())
        }
        ("", _) => {
            Err(Problem::method_not_allowed("GET, HEAD, PUT, POST, DELETE", "PUT creates a topic, and POST publishes"))
        }

        ("events", &Method::GET) => subscribe(&call, topic).await,
        ("events", _) => Err(Problem::method_not_allowed("GET", "a subscription is read-only")),
        ("claim", &Method::POST) => claim(&call, topic).await,
        ("claim" | "ack" | "fail", _) => {
            Err(Problem::method_not_allowed("POST", "the request modifies the consumer group"))
        }
        _ => Err(Problem::refused(
            StatusCode::NOT_FOUND,
            "there is no such path; a topic has /events, /claim, /ack and /fail",
        )),
    }
}

async fn create(call: &Call<'_>, topic: &str) -> Answer {
    let query = &call.query;
    let known = [
        "partitions",
        "queue",
        "groups",
        "max_messages",
        "max_bytes",
        "max_age",
        "max_attempts",
        "when_full",
        "backoff",
        "dedup_window",
        "ordered",
        "timeout",
    ];
    query.allow("a new topic", &known)?;

    let mut options = TopicOptions::default().partitions(query.read("partitions", number)?.unwrap_or(1));
    options.is_queue = query.switch("queue")?;
    options.groups =
        query.read("groups", |list| list.split(',').map(name).collect::<Result<Vec<_>, _>>())?.unwrap_or_default();
    options.is_ordered = query.switch("ordered")?;

    // An omitted limit keeps its default, and `none` removes the limit.
    options.max_messages = query.read("max_messages", number_limit::<u64>)?.unwrap_or(options.max_messages);
    options.max_bytes = query.read("max_bytes", size_limit)?.unwrap_or(options.max_bytes);
    options.max_age = query.read("max_age", age_limit)?.unwrap_or(options.max_age);
    options.max_attempts = query.read("max_attempts", number_limit::<u32>)?.unwrap_or(options.max_attempts);
    options.when_full = query.read("when_full", when_full)?.unwrap_or(options.when_full);
    if let Some((min, max)) = query.read("backoff", backoff)? {
        options = options.backoff(min, max);
    }
    options.dedup_window = query.read("dedup_window", dedup_window)?.unwrap_or(options.dedup_window);

    client(call)?.topic(topic).create(options).await?;
    Ok(StatusCode::CREATED.into_response())
}

async fn describe(call: &Call<'_>, topic: &str) -> Answer {
    call.query.allow("the state of a topic", &["timeout"])?;
    let status = client(call)?.topic(topic).describe().await?;
    Ok(response(&json!(TopicJson::of(&status))))
}

async fn publish(call: &Call<'_>, topic: &str, value: Bytes) -> Answer {
    call.query.allow("a publish", &["key", "delay", "id", "timeout"])?;
    if call.head.headers.get_all(header::CONTENT_ENCODING).iter().any(|coding| coding != "identity") {
        let message = "the node stores the body as it is and keeps no headers; leave Content-Encoding out";
        return Err(Problem::refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }

    let mut publish = client(call)?.topic(topic).publish(value).key(call.query.bytes("key").unwrap_or_default());
    if let Some(delay) = call.query.read("delay", text::duration)? {
        publish = publish.delay(delay);
    }
    if let Some(id) = deduplication_id(call) {
        publish = publish.id(id);
    }
    let published = call.gateway.publish(&call.caller, publish).await?;

    let answer = Object::default()
        .with("partition", published.partition)
        .with("offset", published.offset)
        .optional("delayed", published.is_delayed.then_some(true))
        .optional("duplicate", published.is_duplicate.then_some(true));
    Ok(response(&answer))
}

/// Returns the deduplication id of a publish request, from the `id` parameter or else the `Idempotency-Key` header.
///
/// HTTP libraries may generate the header themselves, so it is hashed instead of rejected if it is too long for an id.
fn deduplication_id(call: &Call<'_>) -> Option<Bytes> {
    call.query.bytes("id").or_else(|| {
        let header = call.idempotency_key().filter(|header| !header.is_empty())?;
        let hash = || ring::digest::digest(&ring::digest::SHA256, header).as_ref().to_vec();
        Some(if header.len() > ID_BYTES_MAX { hash() } else { header.to_vec() }.into())
    })
}

/// Serves a topic subscription as server-sent events. A client can use an event's id to resume the subscription after
/// that event.
async fn subscribe(call: &Call<'_>, topic: &str) -> Answer {
    call.query.allow("a subscription", &["from", "timeout"])?;
    // A browser reconnects to the same URL, so the header is more recent than the query parameter.
    let last_id = call.head.headers.get("last-event-id").filter(|id| !id.is_empty());
    let from = last_id.map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned()).or_else(|| text_of(call, "from"));
    let start = from.map_or(Ok(Start::Now), |from| from.parse::<Start>());
    let start = start.map_err(|error| invalid_start(last_id.is_some(), "from", error.message()))?;
    let news = call.gateway.subscribe(call.caller.clone(), call.timeout()?, topic, start).await?;
    let events = news.enumerate().map(|(number, news)| match news {
        Ok((None, id)) => format_event(if number == 0 { "started" } else { "progress" }, &id, "{}\n"),
        Ok((Some(Received::Message(message)), id)) => format_event("message", &id, &line(&as_json(&message))),
        Ok((Some(Received::Dropped { partition, count }), id)) => {
            format_event("dropped", &id, &line(&json!({ "partition": partition, "count": count })))
        }
        Err(error) => format!("event: failed\ndata: {}\n", line(&Problem::from(error).document())),
    });
    Ok((HEADERS, Body::from_stream(events.map(Ok::<_, Infallible>))).into_response())
}

async fn claim(call: &Call<'_>, topic: &str) -> Answer {
    call.query.allow("a claim", &["group", "count", "visibility", "wait", "timeout"])?;
    let request = v1::ClaimRequest {
        topic: topic.to_owned(),
        group: group(call)?,
        count: call.query.read("count", count)?.unwrap_or(1),
        visibility_ms: call.query.read("visibility", text::ttl)?.map_or(0, millis),
        wait_ms: call.query.read("wait", text::duration)?.map_or(0, millis),
    };

    let delivery = |delivery: &Delivery| {
        as_json(delivery).with("id", delivery.id().to_string()).with("attempts", delivery.attempts())
    };
    let answer = |all: &[Delivery]| response(&json!({ "deliveries": all.iter().map(delivery).collect::<Value>() }));
    Ok(call.gateway.claim(call.caller.clone(), call.timeout()?, request, answer).await?)
}

async fn ack(call: &Call<'_>, topic: &str, body: &[u8]) -> Answer {
    call.query.allow("an acknowledgement", &["group", "retry_after", "extend", "timeout"])?;
    let verdict = match (call.query.read("retry_after", pause)?, call.query.read("extend", extension)?) {
        (None, None) => Verdict::Done,
        (Some(pause), None) => Verdict::RetryAfter(pause),
        (None, Some(time)) => Verdict::Extend(time),
        _ => return Err(Problem::invalid("the request has both `retry_after` and `extend`; leave one out")),
    };
    let late = client(call)?.topic(topic).group(group(call)?).settle(ids_in(body)?, verdict).await?;
    Ok(response(&json!({ "late": id_texts(&late) })))
}

async fn fail(call: &Call<'_>, topic: &str, body: &[u8]) -> Answer {
    call.query.allow("a failure", &["group", "reason", "retry_after", "dead", "timeout"])?;
    let reason = text_of(call, "reason").unwrap_or_default();
    let nack = nack(&reason, call.query.read("retry_after", pause)?, call.query.switch("dead")?);
    let late = client(call)?.topic(topic).group(group(call)?).fail(ids_in(body)?, nack).await?;
    Ok(response(&json!({ "late": id_texts(&late) })))
}

/// Parses the delivery ids in a request body, which are either separated by whitespace or given as a JSON array.
fn ids_in(body: &[u8]) -> Result<Vec<DeliveryId>, Problem> {
    let body = String::from_utf8_lossy(body);
    let is_between = |one: char| one.is_whitespace() || "[\",]".contains(one);
    let ids: Vec<_> = body.split(is_between).filter(|id| !id.is_empty()).take(BATCH_MAX + 1).collect();
    delivery_ids(&ids).map_err(|error| Problem::invalid(format!("the body is invalid: {}", error.message())))
}

/// Converts a topic message to JSON. A key or value is base64-encoded if it isn't UTF-8, or if it contains control
/// characters other than whitespace, since JSON needs up to six bytes to escape each of those.
fn as_json(message: &Message) -> Object {
    Object::default()
        .with("partition", message.partition)
        .with("offset", message.offset)
        .with("time_ms", time_ms(message.time))
        .bytes("key", message.key.as_deref())
        .bytes("value", Some(&message.value))
}

fn client(call: &Call<'_>) -> Result<Client, Problem> {
    Ok(call.gateway.client(call.caller.clone(), call.timeout()?))
}

fn group(call: &Call<'_>) -> Result<String, Problem> {
    call.query.read("group", name)?.ok_or_else(|| Problem::invalid("the request names no group; add ?group=NAME"))
}

fn text_of(call: &Call<'_>, name: &str) -> Option<String> {
    call.query.bytes(name).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

fn number(text: &str) -> Result<u32, String> {
    text.trim().parse().ok().filter(|number| *number > 0).ok_or_else(|| "write a whole number from 1".to_owned())
}

// The client library also checks the bounds below, but its errors can't name the query parameter.

fn count(text: &str) -> Result<u32, String> {
    let count = number(text).ok().filter(|count| *count as usize <= BATCH_MAX);
    count.ok_or_else(|| format!("write a whole number from 1 to {BATCH_MAX}"))
}

fn name(text: &str) -> Result<String, String> {
    Name::new(text.to_owned()).map_err(|error| error.message().to_owned())?;
    Ok(text.to_owned())
}

fn name_prefix(text: &str) -> Result<String, String> {
    // A range bound may be one byte longer than a key.
    if TOPICS.len() + text.len() > KEY_BYTES_MAX + 1 {
        return Err("it is longer than any name".to_owned());
    }
    Ok(text.to_owned())
}

fn extension(typed: &str) -> Result<Duration, String> {
    let time = text::duration(typed)?;
    ttl_millis(typed).map(|_| time).map_err(|_| "it must be between 1 millisecond and 100 years".to_owned())
}

fn pause(typed: &str) -> Result<Duration, String> {
    if text::duration(typed)?.is_zero() { Ok(Duration::ZERO) } else { extension(typed) }
}

fn dedup_window(typed: &str) -> Result<Duration, String> {
    let window = text::duration(typed)?;
    let fits = |millis| Tuning { dedup_window: Ttl::clamped(millis), ..Tuning::default() }.check().is_ok();
    if !ttl_millis(typed).is_ok_and(fits) {
        return Err("it must be between 1 millisecond and one day".to_owned());
    }
    Ok(window)
}

impl From<kv_client::Error> for Problem {
    fn from(error: kv_client::Error) -> Self {
        match TopicError::from(error) {
            TopicError::NotFound(message) => Self::refused(StatusCode::NOT_FOUND, message),
            TopicError::Conflict(message) => Self::refused(StatusCode::CONFLICT, message),
            TopicError::HistoryLost(message) => Self::refused(StatusCode::GONE, message),
            TopicError::Other(error) => error.into(),
        }
    }
}
