//! The socket server's key-value methods.

use std::{rc::Rc, time::Duration};

use kv_client::{Client, Consistency, Durability, Keys, Outcome, Receipt, Revision, WatchToken, topic_text::age_limit};
use kv_common::text;
use kv_core::watch;
use serde_json::Value;

use super::{
    caller::Caller,
    calls::{Call, with_timeout},
    streams::{OpenStreamFuture, OpenedStream, Source, Stream},
};
use crate::api::json::{
    failure::{Failure, Result},
    object::Object,
    params::{Params, missing, mutually_exclusive},
    transaction::{addend, entry_to_json, signed},
};

const PAGE_ENTRIES_DEFAULT: u32 = 100;
const PAGE_ENTRIES_MAX: u32 = 1_000;
/// Size limit of a scan page in bytes. The page ends with the entry that reaches the limit.
const PAGE_BYTES: usize = 1024 * 1024;

pub(super) fn get(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let key = caller.readable_key(params.required_bytes("key")?)?;
    let consistency = consistency(params)?;
    let client = &caller.hub.client;

    if params.switch("with_ttl")? {
        let get = client.ttl(&key).consistency(consistency).deadline(timeout);
        return Ok(Box::pin(async { Ok(get.await?.map(|entry| Object::of_entry(&entry, false)).into()) }));
    }
    let get = client.get(&key).consistency(consistency).deadline(timeout);
    Ok(Box::pin(async move { Ok(get.await?.map(|entry| entry_to_json(&entry).bytes("key", Some(&key))).into()) }))
}

pub(super) fn put(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let mut put = caller.hub.client.put(caller.writable_key(params)?, params.required_bytes("value")?);
    put = put.lifetime(params.parsed("ttl", text::ttl)?, params.switch("keep_ttl")?);
    if let Some(revision) = params.decimal("if_revision")? {
        put = put.if_revision(Revision(revision));
    }
    Ok(with_revision(put.durability(Durability::Sync).deadline(timeout).into_future()))
}

pub(super) fn delete(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let mut delete = caller.hub.client.delete(caller.writable_key(params)?);
    if let Some(revision) = params.decimal("if_revision")? {
        delete = delete.if_revision(Revision(revision));
    }
    Ok(with_revision(delete.durability(Durability::Sync).deadline(timeout).into_future()))
}

pub(super) fn increment(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let mut increment = caller.hub.client.increment(caller.writable_key(params)?, addend(params)?).deadline(timeout);
    increment = increment.bounds(params.parsed("at_least", signed)?, params.parsed("at_most", signed)?);
    if let Some(ttl) = params.parsed("ttl", text::ttl)? {
        increment = increment.ttl(ttl);
    }
    Ok(Box::pin(async { Ok(Object::default().with("value", increment.await?.to_string()).into()) }))
}

pub(super) fn renew(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let key = caller.writable_key(params)?;
    let mut renew = match params.parsed("ttl", age_limit)?.ok_or_else(|| missing("ttl"))? {
        Some(ttl) => caller.hub.client.renew(key, ttl),
        None => caller.hub.client.remove_ttl(key),
    };
    if let Some(revision) = params.decimal("if_revision")? {
        renew = renew.if_revision(Revision(revision));
    }
    Ok(with_revision(renew.deadline(timeout).into_future()))
}

pub(super) fn scan(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let mut scan = caller.hub.client.scan(caller.readable_range(params)?).consistency(consistency(params)?);
    let limit = params.number("limit", 1..=PAGE_ENTRIES_MAX)?.unwrap_or(PAGE_ENTRIES_DEFAULT);
    let keys_only = params.switch("keys_only")?;
    scan = scan.after(params.bytes("after")?.unwrap_or_default()).limit(limit.into()).deadline(timeout);
    if keys_only {
        scan = scan.keys_only();
    }
    if params.switch("reverse")? {
        scan = scan.reverse();
    }

    let page = async move {
        let mut entries = scan.stream();
        let mut page = Vec::<Value>::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(entry) = entries.next().await.transpose()?
        {
            bytes += entry.key.len() + entry.value.len();
            page.push(Object::of_entry(&entry, keys_only).into());
        }
        let has_more = bytes >= PAGE_BYTES || page.len() == limit as usize;
        Ok(Object::default().with("entries", Value::Array(page)).with("more", has_more).into())
    };
    Ok(with_timeout(timeout, Outcome::NotApplied, Box::pin(page)))
}

pub(super) fn watch(stream: Stream, params: &mut Params, timeout: Duration) -> Result<OpenStreamFuture> {
    let caller = &stream.caller;
    let keys = match params.bytes("key")? {
        Some(key) => Keys::key(caller.readable_key(key)?),
        None => caller.readable_range(params)?,
    };
    let token = params.text("after")?.map(|text| text.parse::<WatchToken>()).transpose()?;
    let mut watch = caller.hub.client.watch(keys).deadline(timeout);
    watch = match (&token, params.switch("initial")?) {
        (None, false) => watch,
        (None, true) => watch.initial(),
        (Some(token), false) => watch.after(token.clone()),
        (Some(_), true) => return Err(mutually_exclusive("after", "initial")),
    };
    let keys_only = params.switch("keys_only")?;
    if keys_only {
        watch = watch.keys_only();
    }
    if params.switch("catch_up")? {
        watch = watch.catch_up();
    }

    let place = caller.hub.admit_unshared_stream(caller.user())?;
    Ok(Box::pin(async move {
        if let Some(token) = token {
            check_arcs(&stream.caller.hub.client, &token).await?;
        }
        let watching = Box::new(watch.await?);
        let answer = Object::default().with("token", watching.token().to_string());
        Ok(OpenedStream { answer, events: Box::pin(stream.forward(Source::Watch { watching, keys_only }, place)) })
    }))
}

/// Rejects a watch resume token that lists far more hash ranges than the cluster has shards.
///
/// The check is needed because each range counts against a node's limit on watches, and any client could craft a token
/// with thousands of ranges. The threshold leaves a margin for recent shard splits that this server doesn't know about
/// yet.
async fn check_arcs(client: &Client, token: &WatchToken) -> Result<()> {
    let places = watch::WatchToken::decode(&token.as_bytes().to_vec().into()).map_err(kv_client::Error::from)?;
    let shards = client.partitions(..).await?.len();
    if places.arcs() > 2 * shards + 16 {
        return Err(Failure::invalid("the token names more shards than the cluster has; watch without it"));
    }
    Ok(())
}

fn consistency(params: &mut Params) -> Result<Consistency> {
    let parse = |typed: &str| match (typed, typed.strip_prefix("bounded=")) {
        ("linearizable", _) => Ok(Consistency::Linearizable),
        ("stale", _) => Ok(Consistency::Stale),
        (_, Some(age)) => text::duration(age).map(Consistency::Bounded),
        _ => Err("write linearizable, bounded=500ms or stale".to_owned()),
    };
    Ok(params.parsed("consistency", parse)?.unwrap_or(Consistency::Linearizable))
}

fn with_revision(write: kv_client::Call<kv_client::Result<Receipt>>) -> Call {
    Box::pin(async {
        let revision = write.await?.revision.map(|revision| revision.0.to_string());
        Ok(Object::default().with("revision", revision).into())
    })
}
