//! Runs the table's requests with the Rust client, against a cluster or a `MemoryKv`.
//!
//! A connection's first line is a cluster's URL, or `memory`. Each further line is a [`Request`] in JSON, and the
//! response is a line with its result or error. The runner also uses this driver to prepare and inspect the store.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use futures_util::future::try_join_all;
use kv_client::{
    Client, Durability, Event, Fate, KeyEntry, Keys, Result, Revision, Transaction,
    testing::MemoryKv,
    topics::{Received, Start, TopicOptions},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

/// Long enough that no call times out on a busy machine.
const DEADLINE: Duration = Duration::from_mins(1);

/// An operation and its parameters, as the header of `cases.toml` defines them. Durations are in milliseconds.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Request {
    Get { key: String },
    Ttl { key: String },
    Put(Put),
    PutAsync { key: String, value: String },
    Delete { key: String, if_revision: Option<u64> },
    Renew { key: String, ttl: u64, if_revision: Option<u64> },
    RemoveTtl { key: String },
    Increment(Increment),
    Transact(Parts),
    Lock { key: String },

    Scan(Scan),
    Count(Range),
    Snapshot(Range),
    Watch(Range),
    DeletePrefix { prefix: String },

    CreateTopic(NewTopic),
    DescribeTopic { topic: String },
    ListTopics {},
    DeleteTopic { topic: String },
    Publish { topic: String, value: String, delay: Option<u64>, id: Option<String> },
    Subscribe { topic: String },
    Ack { topic: String, group: String },
    Fail { topic: String, group: String },

    // Only for preparing and inspecting the store.
    PutBlob { bucket: String, name: String, value: String },
    Clear {},
    Dump {},
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Put {
    key: String,
    value: String,
    ttl: Option<u64>,
    keep_ttl: bool,
    if_absent: bool,
    if_revision: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Increment {
    key: String,
    by: i64,
    at_least: Option<i64>,
    at_most: Option<i64>,
    ttl: Option<u64>,
}

/// The parts of a transaction.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Parts {
    require: Vec<Part>,
    require_empty: Vec<Range>,
    get: Vec<Part>,
    put: Vec<Put>,
    delete: Vec<Part>,
    increment: Vec<Increment>,
    publish: Vec<Part>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Part {
    key: String,
    revision: u64,
    topic: String,
    value: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Range {
    prefix: String,
    start: Option<String>,
    end: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Scan {
    prefix: String,
    start: Option<String>,
    end: Option<String>,
    after: Option<String>,
    limit: Option<u64>,
    reverse: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NewTopic {
    topic: String,
    queue: bool,
    groups: Vec<String>,
    partitions: Option<u32>,
    max_messages: Option<u64>,
    max_attempts: Option<u32>,
}

/// Serves the requests on a connection until the runner closes it.
pub(super) async fn serve(connection: TcpStream) {
    let (reader, mut writer) = connection.into_split();
    let mut lines = BufReader::new(reader).lines();
    let client = match lines.next_line().await.unwrap().unwrap().as_str() {
        "memory" => MemoryKv::new().client(),
        url => Client::builder().url(url).unwrap().deadline(DEADLINE).connect_lazy().unwrap(),
    };

    while let Some(line) = lines.next_line().await.unwrap() {
        let response = match run(&client, serde_json::from_str(&line).unwrap()).await {
            Ok(result) => json!({ "result": result }),
            Err(error) => json!({
                "kind": format!("{:?}", error.kind()),
                "outcome": format!("{:?}", error.outcome()),
                "message": error.to_string(),
            }),
        };
        writer.write_all(format!("{response}\n").as_bytes()).await.unwrap();
    }
}

async fn run(client: &Client, request: Request) -> Result<Value> {
    Ok(match request {
        Request::Get { key } => json!(client.get(key).await?.map(|entry| text(&entry.value))),
        Request::Ttl { key } => json!(client.ttl(key).await?.map(|entry| ttl_ms(&entry))),
        Request::Put(put) => {
            let call = client.put(put.key, put.value);
            let call = with(call, put.ttl, |call, ttl| call.ttl(Duration::from_millis(ttl)));
            let call = with(call, put.if_revision, |call, revision| call.if_revision(Revision(revision)));
            let call = if put.keep_ttl { call.keep_ttl() } else { call };
            let call = if put.if_absent { call.if_absent() } else { call };
            no_result(call.await?)
        }
        Request::PutAsync { key, value } => {
            if let Some(token) = client.put(key, value).durability(Durability::Async).await?.token {
                assert_eq!(client.wait_durable(token).await?, Fate::Durable);
            }
            Value::Null
        }
        Request::Delete { key, if_revision } => {
            no_result(with(client.delete(key), if_revision.map(Revision), kv_client::Delete::if_revision).await?)
        }
        Request::Renew { key, ttl, if_revision } => {
            let call = client.renew(key, Duration::from_millis(ttl));
            no_result(with(call, if_revision.map(Revision), kv_client::Renew::if_revision).await?)
        }
        Request::RemoveTtl { key } => no_result(client.remove_ttl(key).await?),
        Request::Increment(Increment { key, by, at_least, at_most, ttl }) => {
            let call = with(client.increment(key, by), ttl.map(Duration::from_millis), kv_client::Increment::ttl);
            let call = with(call, at_least, kv_client::Increment::at_least);
            json!(with(call, at_most, kv_client::Increment::at_most).await?)
        }
        Request::Transact(parts) => {
            let reads = client.transact(transaction(client, parts)).await?.reads.unwrap();
            reads.into_iter().map(|read| read.map(|entry| text(&entry.value))).collect()
        }
        Request::Lock { key } => {
            client.lock(key).wait(Duration::ZERO).await?.release().await?;
            Value::Null
        }

        Request::Scan(Scan { prefix, start, end, after, limit, reverse }) => {
            let scan = client.scan(Range { prefix, start, end }.keys());
            let scan = with(with(scan, after, kv_client::Scan::after), limit, kv_client::Scan::limit);
            let scan = if reverse { scan.reverse() } else { scan };
            keys_of(&scan.await?)
        }
        Request::Count(range) => json!(client.count(range.keys()).await?.keys),
        Request::Snapshot(range) => {
            let snapshot = client.snapshot(range.keys()).await?;
            let entries = snapshot.scan(range.keys()).await?;
            snapshot.close().await?;
            keys_of(&entries)
        }
        Request::Watch(range) => {
            let mut watch = client.watch(range.keys()).initial().await?;
            let mut entries = Vec::new();
            loop {
                match watch.next().await.unwrap()? {
                    Event::Exists(entry) => entries.push(entry),
                    Event::Synced => break keys_of(&entries),
                    _ => {}
                }
            }
        }
        Request::DeletePrefix { prefix } => no_result(client.delete_prefix(prefix).await?),

        Request::CreateTopic(new) => {
            let options = if new.queue { TopicOptions::queue() } else { TopicOptions::default() };
            let options = with(options.groups(new.groups), new.partitions, TopicOptions::partitions);
            let options = with(options, new.max_messages, TopicOptions::max_messages);
            client.topic(new.topic).create(with(options, new.max_attempts, TopicOptions::max_attempts)).await?;
            Value::Null
        }
        Request::DescribeTopic { topic } => json!(client.topic(topic).describe().await?.messages()),
        Request::ListTopics {} => json!(client.topics().await?),
        Request::DeleteTopic { topic } => {
            client.topic(topic).delete().await?;
            Value::Null
        }
        Request::Publish { topic, value, delay, id } => {
            let call = with(client.topic(topic).publish(value), id, |call, id| call.id(id));
            no_result(with(call, delay, |call, delay| call.delay(Duration::from_millis(delay))).await?)
        }
        Request::Subscribe { topic } => {
            match client.topic(topic).subscribe().from(Start::Oldest).await?.next().await.unwrap()? {
                Received::Message(message) => json!(text(&message.value)),
                Received::Dropped { .. } => Value::Null,
            }
        }
        Request::Ack { topic, group } => {
            let deliveries = client.topic(topic).consume(group).batch(1).claim(Duration::ZERO).await?;
            let Some(delivery) = deliveries.first() else { return Ok(Value::Null) };
            delivery.ack().await?;
            json!(text(&delivery.value))
        }
        Request::Fail { topic, group } => {
            let deliveries = client.topic(topic).consume(group).batch(1).claim(Duration::ZERO).await?;
            deliveries[0].fail("the job failed").await?;
            Value::Null
        }

        Request::PutBlob { bucket, name, value } => no_result(client.blobs(bucket).put(name, value).await?),
        Request::Clear {} => clear(client).await?,
        Request::Dump {} => dump(client).await?,
    })
}

fn transaction(client: &Client, parts: Parts) -> Transaction {
    let mut transaction = Transaction::new();
    for part in parts.require {
        transaction = transaction.require(part.key, Revision(part.revision));
    }
    for range in parts.require_empty {
        transaction = transaction.require_empty(range.keys());
    }
    for part in parts.get {
        transaction = transaction.get(part.key);
    }
    for put in parts.put {
        transaction = match put.ttl {
            Some(ttl) => transaction.put_with_ttl(put.key, put.value, Duration::from_millis(ttl)),
            None if put.keep_ttl => transaction.put_keeping_ttl(put.key, put.value),
            None => transaction.put(put.key, put.value),
        };
    }
    for part in parts.delete {
        transaction = transaction.delete(part.key);
    }
    for Increment { key, by, at_least, at_most, ttl } in parts.increment {
        let bound = |bound: Option<i64>| bound.map_or(Bound::Unbounded, Bound::Included);
        let bounds = (bound(at_least), bound(at_most));
        transaction = match ttl {
            Some(ttl) => transaction.increment_with_ttl(key, by, bounds, Duration::from_millis(ttl)),
            None => transaction.increment_within(key, by, bounds),
        };
    }
    for part in parts.publish {
        transaction = transaction.publish(&client.topic(part.topic), part.value);
    }
    transaction
}

impl Range {
    fn keys(&self) -> Keys {
        let keys = with(Keys::prefix(&self.prefix), self.start.as_ref(), |keys, start| keys.from(start));
        with(keys, self.end.as_ref(), |keys, end| keys.to(end))
    }
}

/// Returns every entry of the store, except for the tickets with which the TypeScript client connects.
async fn stored_entries(client: &Client) -> Result<Vec<KeyEntry>> {
    let mut entries = client.scan(Keys::all()).await?;
    entries.retain(|entry| !entry.key.starts_with(b"tickets/"));
    Ok(entries)
}

/// Deletes all stored entries. Topics and buckets can only be deleted as a whole.
async fn clear(client: &Client) -> Result<Value> {
    let mut prefixes = BTreeSet::new();
    let mut deletes = Vec::new();
    for entry in stored_entries(client).await? {
        match text(&entry.key).splitn(3, '/').collect::<Vec<_>>()[..] {
            [kind @ ("topics" | "blobs"), name, _] => prefixes.extend([format!("{kind}/{name}/")]),
            _ => deletes.push(client.delete(&entry.key).into_future()),
        }
    }

    try_join_all(deletes).await?;
    for prefix in prefixes {
        client.delete_prefix(prefix).await?;
    }
    Ok(Value::Null)
}

/// Returns all stored entries, and a summary of each topic.
async fn dump(client: &Client) -> Result<Value> {
    let entries = stored_entries(client).await?;
    let mut topics = json!({});
    if entries.iter().any(|entry| entry.key.starts_with(b"topics/")) {
        for name in client.topics().await? {
            let status = client.topic(&name).describe().await?;
            let groups = status.groups();
            topics[name] = json!({
                "queue": status.options.is_queue,
                "partitions": status.options.partitions,
                "groups": groups.iter().map(|group| &group.name).collect::<Vec<_>>(),
                "max_messages": status.options.max_messages,
                "messages": status.messages(),
                "delayed": status.delayed(),
                "pending": groups.iter().map(|group| group.pending).sum::<u64>(),
                "dead": groups.iter().map(|group| group.dead).sum::<u64>(),
            });
        }
    }

    let fields = |entry: &KeyEntry| json!([text(&entry.key), text(&entry.value), entry.revision.0, ttl_ms(entry)]);
    Ok(json!({ "entries": entries.iter().map(fields).collect::<Value>(), "topics": topics }))
}

/// Sets a builder's option if the request has a value for it.
fn with<Builder, T>(builder: Builder, value: Option<T>, set: impl FnOnce(Builder, T) -> Builder) -> Builder {
    match value {
        Some(value) => set(builder, value),
        None => builder,
    }
}

/// Discards a response that the table doesn't compare, such as a revision.
fn no_result<T>(_response: T) -> Value {
    Value::Null
}

fn keys_of(entries: &[KeyEntry]) -> Value {
    entries.iter().map(|entry| text(&entry.key)).collect()
}

/// Returns the entry's remaining TTL in milliseconds, or 0 if it never expires.
fn ttl_ms(entry: &KeyEntry) -> u128 {
    entry.ttl.map_or(0, |ttl| ttl.as_millis())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
