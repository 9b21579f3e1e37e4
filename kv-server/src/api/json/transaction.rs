//! Parses a JSON transaction and serializes its result. A standalone call on a key has the same fields as the
//! transaction step of the same name.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use kv_client::{Committed, Entry, Revision, Transaction, topics::Topic};
use kv_common::text;
use kv_core::{counter::Bounds, types::Key};
use serde_json::Value;

use super::{
    failure::{Failure, Result},
    object::Object,
    params::{Params, missing, mutually_exclusive},
};

/// A function that parses one operation of a JSON transaction, such as a put, and adds it to the transaction.
type AddStep<'a> = &'a dyn Fn(Transaction, &mut Params) -> Result<Transaction>;

/// Parses a JSON transaction, which has one list per kind of operation (`require`, `get`, `put` and so on). For each
/// publish, `topic` looks up the topic, and `default_key` is used if the message has no key.
pub(crate) fn read(
    params: &mut Params,
    topic: &dyn Fn(&mut Params) -> Result<Topic>,
    default_key: &str,
) -> Result<Transaction> {
    let publish = |transaction: Transaction, step: &mut Params| -> Result<Transaction> {
        let topic = topic(step)?;
        let key = step.bytes("key")?.unwrap_or_else(|| default_key.to_owned().into());
        Ok(transaction.publish_with_key(&topic, key, step.required_bytes("value")?))
    };

    // The revisions in the response follow this order.
    let lists: [(&str, AddStep<'_>); 6] = [
        ("require", &require),
        ("get", &|transaction, step| Ok(transaction.get(key(step)?))),
        ("put", &put),
        ("delete", &|transaction, step| Ok(transaction.delete(key(step)?))),
        ("increment", &|transaction, step| Ok(transaction.increment_within(key(step)?, addend(step)?, bounds(step)?))),
        ("publish", &publish),
    ];

    let mut transaction = Transaction::new();
    for (list, add) in lists {
        for (index, mut step) in params.objects(list)?.into_iter().enumerate() {
            let locate = |mut failure: Failure| {
                failure.message = format!("in `{list}[{index}]`, {}", failure.message);
                failure
            };
            transaction = add(transaction, &mut step).map_err(locate)?;
            step.finish().map_err(locate)?;
        }
    }
    Ok(transaction)
}

/// Takes and validates the `key` parameter of one operation in a transaction. The client library also validates keys,
/// but its error can't say which operation is wrong.
fn key(step: &mut Params) -> Result<Bytes> {
    let key = step.required_bytes("key")?;
    Key::new(key.clone()).map_err(|error| Failure::invalid(format!("`key` is not valid: {}", error.message())))?;
    Ok(key)
}

fn require(transaction: Transaction, step: &mut Params) -> Result<Transaction> {
    let revision = step.decimal("revision")?.ok_or_else(|| missing("revision"))?;
    Ok(transaction.require(key(step)?, Revision(revision)))
}

fn put(transaction: Transaction, step: &mut Params) -> Result<Transaction> {
    let key = key(step)?;
    let value = step.required_bytes("value")?;
    Ok(match lifetime(step)? {
        Lifetime::Forever => transaction.put(key, value),
        Lifetime::For(ttl) => transaction.put_with_ttl(key, value, ttl),
        Lifetime::Unchanged => transaction.put_keeping_ttl(key, value),
    })
}

/// How a put affects its key's TTL: it removes the TTL, sets a new one, or keeps the existing one.
pub(crate) enum Lifetime {
    Forever,
    For(Duration),
    Unchanged,
}

pub(crate) fn lifetime(params: &mut Params) -> Result<Lifetime> {
    match (params.parsed("ttl", text::ttl)?, params.switch("keep_ttl")?) {
        (None, false) => Ok(Lifetime::Forever),
        (Some(ttl), false) => Ok(Lifetime::For(ttl)),
        (None, true) => Ok(Lifetime::Unchanged),
        (Some(_), true) => Err(mutually_exclusive("ttl", "keep_ttl")),
    }
}

pub(crate) fn addend(params: &mut Params) -> Result<i64> {
    params.parsed("by", signed)?.ok_or_else(|| missing("by"))
}

/// Takes an increment's optional `at_least` and `at_most` parameters. A missing bound excludes no value.
pub(crate) fn bounds(params: &mut Params) -> Result<RangeInclusive<i64>> {
    let (at_least, at_most) = (params.parsed("at_least", signed)?, params.parsed("at_most", signed)?);
    Bounds::new(at_least, at_most)
        .map_err(|error| Failure::invalid(format!("`at_least` is not valid: {}", error.message())))?;
    Ok(at_least.unwrap_or(i64::MIN)..=at_most.unwrap_or(i64::MAX))
}

fn signed(text: &str) -> std::result::Result<i64, String> {
    text.parse().map_err(|_| r#"write a whole number of 64 bits, as in "-5""#.to_owned())
}

pub(crate) fn answer(committed: &Committed) -> Value {
    let revisions: Value = committed.revisions.iter().map(|revision| revision.0.to_string()).collect();
    let reads = match &committed.reads {
        Some(reads) => reads.iter().map(|read| read.as_ref().map(entry_to_json)).collect(),
        None => Value::Null,
    };
    let published = committed.published.as_ref().map(Object::of_published);
    Object::default().with("revisions", revisions).with("reads", reads).with("published", published).into()
}

pub(crate) fn entry_to_json(entry: &Entry) -> Object {
    Object::default().bytes("value", Some(&entry.value)).decimal("revision", entry.revision.0)
}
