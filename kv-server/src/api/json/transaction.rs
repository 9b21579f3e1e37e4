//! Parses a JSON transaction and serializes its result. A standalone call on a key has the same fields as the
//! transaction step of the same name.

use kv_client::{Committed, Entry, Keys, Revision, Step, Transaction, topics::Topic};
use kv_common::text;
use serde_json::Value;

use super::{
    failure::{Failure, Result},
    object::Object,
    params::{Params, missing},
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
    let lists: [(&str, AddStep<'_>); 7] = [
        ("require", &|transaction, step| add(transaction, step, require)),
        ("require_range", &|transaction, step| Ok(transaction.step(Ok(require_range(step)?)))),
        ("get", &|transaction, step| add(transaction, step, |key, _| Ok(Step::get(key)?))),
        ("put", &|transaction, step| add(transaction, step, put)),
        ("delete", &|transaction, step| add(transaction, step, |key, _| Ok(Step::delete(key)?))),
        ("increment", &|transaction, step| add(transaction, step, increment)),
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

/// Adds the step that `parse` makes of an operation's key and its other fields.
fn add(
    transaction: Transaction,
    fields: &mut Params,
    parse: fn(&[u8], &mut Params) -> Result<Step>,
) -> Result<Transaction> {
    let step = parse(&fields.required_bytes("key")?, fields)?;
    Ok(transaction.step(Ok(step)))
}

fn require(key: &[u8], fields: &mut Params) -> Result<Step> {
    let revision = fields.decimal("revision")?.ok_or_else(|| missing("revision"))?;
    Ok(Step::require(key, Revision(revision))?)
}

fn require_range(fields: &mut Params) -> Result<Step> {
    let keys = Keys::prefix(fields.bytes("prefix")?.unwrap_or_default());
    let keys = fields.bytes("from")?.into_iter().fold(keys, Keys::from);
    let keys = fields.bytes("to")?.into_iter().fold(keys, Keys::to);
    Ok(Step::require_range(keys, fields.text("digest")?.as_deref())?)
}

fn put(key: &[u8], fields: &mut Params) -> Result<Step> {
    Ok(Step::put(key, fields.required_bytes("value")?, fields.parsed("ttl", text::ttl)?, fields.switch("keep_ttl")?)?)
}

fn increment(key: &[u8], fields: &mut Params) -> Result<Step> {
    let by = addend(fields)?;
    let (at_least, at_most) = (fields.parsed("at_least", signed)?, fields.parsed("at_most", signed)?);
    Ok(Step::increment(key, by, at_least, at_most, fields.parsed("ttl", text::ttl)?)?)
}

pub(crate) fn addend(params: &mut Params) -> Result<i64> {
    params.parsed("by", signed)?.ok_or_else(|| missing("by"))
}

/// Parses the amount to add to a counter, or one of the counter's bounds.
pub(crate) fn signed(text: &str) -> std::result::Result<i64, String> {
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
