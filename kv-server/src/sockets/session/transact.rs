//! Transactions, which only backends may run.

use std::{rc::Rc, time::Duration};

use kv_client::{Committed, Revision, Transaction};
use serde_json::Value;

use super::{
    caller::Caller,
    calls::Call,
    keys::{Lifetime, addend, found, lifetime},
};
use crate::sockets::protocol::{
    failure::Result,
    object::Object,
    params::{Params, missing},
};

/// Adds one step to a transaction.
type Add = fn(Transaction, &mut Params) -> Result<Transaction>;

/// The lists of steps on keys. Their order is that of the revisions in the answer.
const LISTS: [(&str, Add); 5] = [
    ("require", require),
    ("get", |transaction, step| Ok(transaction.get(step.required_bytes("key")?))),
    ("put", put),
    ("delete", |transaction, step| Ok(transaction.delete(step.required_bytes("key")?))),
    ("increment", |transaction, step| Ok(transaction.increment(step.required_bytes("key")?, addend(step)?))),
];

pub(super) fn transact(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    caller.require_all("run transactions")?;

    let mut transaction = Transaction::new();
    for (list, add) in LISTS {
        for mut step in params.objects(list)? {
            transaction = add(transaction, &mut step)?;
            step.finish()?;
        }
    }
    for mut step in params.objects("publish")? {
        let topic = caller.writable_topic(&mut step)?;
        let key = step.bytes("key")?.unwrap_or_else(|| caller.rights.user.clone().into());
        transaction = transaction.publish_with_key(&topic, key, step.required_bytes("value")?);
        step.finish()?;
    }

    let transact = caller.hub.client.transact(transaction).deadline(timeout);
    Ok(Box::pin(async { Ok(answer(&transact.await?)) }))
}

fn require(transaction: Transaction, step: &mut Params) -> Result<Transaction> {
    let revision = step.decimal("revision")?.ok_or_else(|| missing("revision"))?;
    Ok(transaction.require(step.required_bytes("key")?, Revision(revision)))
}

fn put(transaction: Transaction, step: &mut Params) -> Result<Transaction> {
    let key = step.required_bytes("key")?;
    let value = step.required_bytes("value")?;
    Ok(match lifetime(step)? {
        Lifetime::Forever => transaction.put(key, value),
        Lifetime::For(ttl) => transaction.put_with_ttl(key, value, ttl),
        Lifetime::Kept => transaction.put_keeping_ttl(key, value),
    })
}

fn answer(committed: &Committed) -> Value {
    let revisions: Value = committed.revisions.iter().map(|revision| revision.0.to_string()).collect();
    let reads = match &committed.reads {
        Some(reads) => reads.iter().map(|read| read.as_ref().map(found)).collect(),
        None => Value::Null,
    };
    let published = committed.published.as_ref().map(Object::of_published);
    Object::default().with("revisions", revisions).with("reads", reads).with("published", published).into()
}
