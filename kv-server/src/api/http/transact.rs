//! The HTTP handler for transactions, which use the [same JSON format as the socket
//! server](crate::api::json::transaction).
//!
//! The node runs the client library's code as the request's user, so permissions, rate limits and the audit log apply
//! as they do over gRPC. It retries a transaction that the cluster aborted, but never one whose outcome is unknown.
//!
//! Any `Content-Type` is accepted, because `curl -d` sends the one for forms. A cross-origin page therefore needs no
//! preflight, and [`browsers`](super::browsers) rejects it by its `Origin`.

use std::collections::HashSet;

use axum::{
    http::{HeaderMap, Method, StatusCode, header},
    response::Response,
};
use bytes::Bytes;
use kv_client::{Client, Transaction, topics::Topic};
use kv_core::{
    error::{Error, ErrorKind},
    topic::Name,
    types::Revision,
};
use serde_json::{Map, Value};

use super::{call::Call, json, json_body, problem::Problem};
use crate::api::json::{
    failure::{self, Failure},
    params::Params,
    transaction,
};

pub(super) const PATH: &str = "/v1/transact";

pub(super) async fn answer(call: Call<'_>, body: Bytes) -> Result<Response, Problem> {
    if call.head.method != Method::POST {
        return Err(Problem::method_not_allowed("POST", "send the transaction as JSON in the body"));
    }
    call.query.allow("a transaction", &["timeout"])?;
    check_headers(&call.head.headers)?;

    // The port accounts for the body's size only once, so keep only the parsed copy.
    let mut fields = json_body::object(&body)?;
    drop(body);
    if call.idempotency_key().is_some() {
        check_idempotency(&fields)?;
    }
    quote_numbers(&mut fields);

    let client = call.gateway.client(call.caller.clone(), call.timeout()?);
    let steps = read(&client, Params::new(fields)).map_err(|failure| Problem::invalid(failure.message))?;
    let committed = client.transact(steps).await.map_err(problem)?;
    Ok(json::response(&transaction::answer(&committed)))
}

fn check_headers(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH) {
        return Err(Problem::invalid("a transaction takes no If-Match or If-None-Match; use its list `require`"));
    }
    if headers.get_all(header::CONTENT_ENCODING).iter().any(|coding| coding != "identity") {
        let message = "the node reads only plain JSON; send it without Content-Encoding";
        return Err(Problem::refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    Ok(())
}

/// Rejects a write transaction that has an `Idempotency-Key` header but no preconditions in its `require` list. HTTP
/// libraries retry requests that have this header, and only a precondition can keep a transaction from being applied
/// twice. Increments and publishes add up if repeated, so their precondition must be on a key that is written.
fn check_idempotency(fields: &Map<String, Value>) -> Result<(), Problem> {
    let steps = |list: &str| fields.get(list).and_then(Value::as_array).into_iter().flatten();
    let has = |list: &str| steps(list).next().is_some();
    let keys = |list: &str| steps(list).filter_map(|step| step.get("key").or(step.get("key64"))?.as_str());
    let written: HashSet<_> = ["put", "delete", "increment"].into_iter().flat_map(keys).collect();
    let may_run_twice = if has("increment") || has("publish") {
        !keys("require").any(|key| written.contains(key))
    } else {
        !written.is_empty() && !has("require")
    };
    if may_run_twice {
        return Err(Problem::invalid(
            "Idempotency-Key does not keep a transaction from running twice; `require` that a key with your id is \
             absent and `put` that key, or leave the header out",
        ));
    }
    Ok(())
}

/// Converts the JSON numbers in a transaction's `revision`, `by`, `at_least` and `at_most` fields to strings.
///
/// The transaction parser is shared with the WebSocket API and expects decimal strings. HTTP clients may also send
/// numbers, because the other HTTP routes return numbers. A float is converted as written, so that the parser rejects
/// it instead of rounding it.
fn quote_numbers(fields: &mut Map<String, Value>) {
    for (list, name) in
        [("require", "revision"), ("increment", "by"), ("increment", "at_least"), ("increment", "at_most")]
    {
        let steps = fields.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for number in steps.filter_map(|step| step.get_mut(name)).filter(|value| value.is_number()) {
            *number = number.to_string().into();
        }
    }
}

fn read(client: &Client, mut params: Params) -> failure::Result<Transaction> {
    let steps = transaction::read(&mut params, &|step| topic(client, step), "")?;
    params.finish()?;
    Ok(steps)
}

fn topic(client: &Client, step: &mut Params) -> failure::Result<Topic> {
    match Name::new(step.required_text("topic")?) {
        Ok(name) => Ok(client.topic(name.as_str())),
        Err(error) => Err(Failure::invalid(format!("`topic` is not valid: {}", error.message()))),
    }
}

/// Converts a transaction's error to an HTTP error that names the key at fault, if there is one. A failed requirement,
/// a violated bound and `keep_ttl` on an absent key get the same status as a failed `If-Match`.
fn problem(error: kv_client::Error) -> Problem {
    match (error.kind(), error.key()) {
        (kv_client::ErrorKind::Conflict, Some(key)) => {
            let unmet = Error::not_applied(ErrorKind::Conflict, error.message().to_owned()).with(|detail| {
                detail.counter = error.counter();
                detail.current = error.counter().is_none().then(|| error.current().unwrap_or(Revision(0)));
            });
            Problem::from(unmet).with_key(key)
        }
        (_, Some(key)) => Problem::from(error.clone()).with_key(key),
        (_, None) => error.into(),
    }
}
