//! HTTP handlers for a single key: get, put, delete, increment, change the TTL, and wait for the next change.
//!
//! Writes are always synchronous, regardless of the cluster's default durability, because only then does the response
//! have a revision. They have no session, so the node never retries a write whose outcome is unknown.

use std::time::Duration;

use axum::{
    http::{Method, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use kv_core::{
    command::{Increment, RejectedWrite},
    counter::Bounds,
    error::{Error, ErrorKind, Outcome},
    range::successor,
    types::{Key, Revision},
};
use kv_proto::{
    convert::increment_to_wire,
    v1::{self, delete_request, op::Operation, put_request, result::Result as Answered},
};
use tokio::time::{Instant, timeout_at};

use super::{
    call::Call,
    conditions::{Condition, etag},
    events::WatchFeed,
    json,
    problem::{self, Problem},
    query::ttl_millis,
};
use crate::api::gateway::mismatched_result;

/// Maximum value of the `wait` query parameter. Longer waits are rejected.
const WAIT_MAX: Duration = Duration::from_mins(10);

/// Handles a GET or HEAD request for a key.
pub(super) async fn get(call: Call<'_>, key: Key) -> Result<Response, Problem> {
    call.query.allow("a key read", &["key", "consistency", "wait", "with_ttl", "timeout"])?;
    let condition = Condition::of(&call.head.headers)?;
    let (consistency, age_ms_max) = call.query.consistency()?;
    let request = v1::GetRequest { key: key.as_bytes().clone(), consistency: consistency.into(), age_ms_max };
    let is_linearizable = consistency == v1::Consistency::Linearizable;
    let with_ttl = call.query.switch("with_ttl")?;
    let mut ttl = None;

    let read = match call.query.duration("wait", WAIT_MAX)? {
        None if with_ttl => read_with_ttl(&call, request).await.map(|v1::GetTtlResponse { entry, ttl_ms }| {
            ttl = Some([("kv-ttl-ms", ttl_ms.map_or_else(|| "none".to_owned(), |ttl_ms| ttl_ms.to_string()))]);
            v1::GetResponse { entry, ..Default::default() }
        }),
        None => read(&call, &request).await,
        Some(_) if with_ttl => Err(Error::invalid("the request has both `wait` and `with_ttl`; leave one out")),
        Some(_) if !condition.can_await_change() => Err(Error::invalid(
            "`wait` needs If-None-Match with the ETag that you have, or with \"0\" if the key is absent",
        )),
        Some(_) if !is_linearizable => Err(Error::invalid("`wait` reads linearizably; leave `consistency` out")),
        Some(wait) => read_when_condition_holds(&call, &request, &condition, Instant::now() + wait).await,
    };

    let v1::GetResponse { entry, age_ms, .. } = read.map_err(Problem::of_read)?;
    let age = age_ms.filter(|_| !is_linearizable).map(|age_ms| [("kv-age-ms", age_ms.to_string())]);
    let Some(v1::Entry { revision, value }) = entry else { return Ok((age, problem::key_not_found()).into_response()) };

    match condition {
        _ if condition.holds(revision) => {
            Ok((age, ttl, etag(revision), [(header::CONTENT_TYPE, "application/octet-stream")], value).into_response())
        }
        Condition::At(_) => Err(Error::conflict(Revision(revision)).into()),
        _ => {
            // The response to HEAD always gets a length. RFC 9110 allows only that of the value.
            let length = (call.head.method == Method::HEAD).then(|| [(header::CONTENT_LENGTH, value.len())]);
            Ok((StatusCode::NOT_MODIFIED, age, ttl, length, etag(revision), ()).into_response())
        }
    }
}

async fn read(call: &Call<'_>, request: &v1::GetRequest) -> Result<v1::GetResponse, Error> {
    match call.gateway.call(&call.caller, call.timeout()?, Operation::Get(request.clone())).await? {
        Answered::Get(response) => Ok(response),
        _ => Err(mismatched_result()),
    }
}

/// Reads a key together with its remaining TTL. Reads that don't need the TTL use a plain get instead, because the
/// `GetTtl` response doesn't say how stale the data is.
async fn read_with_ttl(call: &Call<'_>, request: v1::GetRequest) -> Result<v1::GetTtlResponse, Error> {
    match call.gateway.call(&call.caller, call.timeout()?, Operation::GetTtl(request)).await? {
        Answered::GetTtl(response) => Ok(response),
        _ => Err(mismatched_result()),
    }
}

/// Waits until the key satisfies `condition`, and returns the first version of the key that does. If the deadline `end`
/// passes first, returns the key's current version.
///
/// This starts a watch before it reads the key, so that no change can be missed in between.
async fn read_when_condition_holds(
    call: &Call<'_>,
    request: &v1::GetRequest,
    condition: &Condition,
    end: Instant,
) -> Result<v1::GetResponse, Error> {
    let range = v1::KeyRange { from: request.key.clone(), to: successor(&request.key), ..Default::default() };
    let watch = v1::WatchRequest { range: Some(range), ..Default::default() };
    let (mut feed, _started) = WatchFeed::start(call, watch, call.timeout()?).await?;

    let holds = |entry: &Option<v1::Entry>| condition.holds(entry.as_ref().map_or(0, |entry| entry.revision));
    let mut last = read(call, request).await?;
    while !holds(&last.entry) {
        // Read again, since a watch without events doesn't prove that the key is unchanged: this node may be
        // partitioned.
        let Ok(news) = timeout_at(end, feed.next()).await else { return read(call, request).await };
        let news = news?;

        // The watch lost its history, in which case a deleted key produces no event.
        if news.news() == v1::WatchNews::Synced {
            last = read(call, request).await?;
        }

        let later = news.events.into_iter().filter(|event| event.revision > last.revision);
        let mut entries = later.map(|event| match event.kind() {
            v1::EventKind::Delete | v1::EventKind::Expired => None,
            _ => Some(v1::Entry { revision: event.revision, value: event.value }),
        });
        if let Some(entry) = entries.find(holds) {
            last.entry = entry;
        }
    }
    Ok(last)
}

/// Handles a PUT request, which writes a key.
pub(super) async fn put(call: Call<'_>, key: Key, value: Bytes) -> Result<Response, Problem> {
    call.query.allow("a key write", &["key", "ttl", "keep_ttl", "timeout"])?;
    let headers = &call.head.headers;
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(Problem::invalid("a value is written whole; leave Content-Range out"));
    }
    if headers.get_all(header::CONTENT_ENCODING).iter().any(|coding| coding != "identity") {
        let message = "the node stores the body as it is and keeps no headers; leave Content-Encoding out";
        return Err(Problem::refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }

    let ttl_ms = call.query.read("ttl", ttl_millis)?;
    let keep_ttl = call.query.switch("keep_ttl")?;

    let put_at = |revision: Option<u64>| {
        let put = v1::PutRequest {
            key: key.as_bytes().clone(),
            value: value.clone(),
            condition: revision.map(put_request::Condition::IfRevision),
            durability: v1::Durability::Sync.into(),
            ..Default::default()
        };
        match (ttl_ms, keep_ttl) {
            (None, false) => Operation::Put(put),
            _ => Operation::PutWithTtl(v1::PutWithTtlRequest { put: Some(put), ttl_ms: ttl_ms.unwrap_or(0), keep_ttl }),
        }
    };

    let written = match Condition::of(headers)? {
        Condition::Present => Box::pin(replace(&call, &key, put_at)).await,
        condition => write(&call, put_at(condition.for_write()?)).await,
    };
    let written = written.map_err(|error| match error.current() {
        Some(Revision(0)) if keep_ttl => Error::from(RejectedWrite::AbsentKey(0)).with_outcome(error.outcome()),
        _ => error,
    })?;
    Ok((etag(written.revision), json::response(&written)).into_response())
}

/// Writes a key only if it exists. The store has no "if present" condition, so this retries a compare-and-swap on the
/// key's revision until the write succeeds, the key is deleted or the request times out.
async fn replace(call: &Call<'_>, key: &Key, put_at: impl Fn(Option<u64>) -> Operation) -> Result<WriteResult, Error> {
    let end = Instant::now() + call.timeout()?;
    let request = v1::GetRequest {
        key: key.as_bytes().clone(),
        consistency: v1::Consistency::Linearizable.into(),
        age_ms_max: 0,
    };
    let found = read(call, &request).await.map_err(|error| error.with_outcome(Outcome::NotApplied))?;
    let mut revision = found.entry.map_or(0, |entry| entry.revision);

    while revision != 0 {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(Error::not_applied(ErrorKind::Timeout, "the key kept changing until the timeout; try again"));
        }
        match write_with_timeout(call, left, put_at(Some(revision))).await {
            Err(error) if (error.kind(), error.outcome()) == (ErrorKind::Conflict, Outcome::NotApplied) => {
                revision = error.current().ok_or(error)?.0;
            }
            written => return written,
        }
    }
    Err(Error::conflict(Revision(0)))
}

/// Handles a PATCH request, which sets or removes a key's TTL. The key's value and revision are unchanged.
pub(super) async fn patch(call: Call<'_>, key: Key) -> Result<Response, Problem> {
    call.query.allow("a TTL change", &["key", "ttl", "timeout"])?;
    let ttl_ms = call.query.read("ttl", |text| if text == "none" { Ok(0) } else { ttl_millis(text) })?;
    let ttl_ms = ttl_ms.ok_or_else(|| Error::invalid("PATCH changes only the deadline; give ?ttl=30s or ?ttl=none"))?;
    let required = match Condition::of(&call.head.headers)? {
        // A renewal requires the key to exist anyway. Per RFC 9110, its 404 takes precedence over any precondition.
        Condition::Present => None,
        condition => condition.for_write()?,
    };
    let if_revision = match required {
        Some(0) => return Err(Problem::invalid("an absent key has no deadline; give If-Match with the key's ETag")),
        revision => revision.unwrap_or(0),
    };
    let renew =
        v1::RenewRequest { key: key.as_bytes().clone(), ttl_ms, if_revision, session: None, remove_ttl: ttl_ms == 0 };
    match write(&call, Operation::Renew(renew)).await {
        Err(error) if error.kind() == ErrorKind::Conflict && if_revision == 0 => {
            Ok(problem::key_not_found().into_response())
        }
        written => Ok(written.map(|written| (etag(written.revision), json::response(&written)))?.into_response()),
    }
}

/// Increments a counter, for a POST request with the `increment` parameter. Increments don't use PUT, because proxies
/// and libraries retry PUT requests automatically, which could apply an increment twice.
pub(super) async fn increment(call: Call<'_>, key: Key, body: &[u8]) -> Result<Response, Problem> {
    call.query.allow("an increment", &["key", "increment", "at_least", "at_most", "ttl", "timeout"])?;
    if !body.is_empty() {
        return Err(Problem::invalid("an increment takes no body; give the number as in ?increment=5"));
    }
    if Condition::of(&call.head.headers)? != Condition::Always {
        return Err(Problem::invalid("an increment takes no condition; leave If-Match and If-None-Match out"));
    }

    if call.idempotency_key().is_some() {
        return Err(Problem::invalid(
            "Idempotency-Key does not keep an increment from counting twice; leave the header out, or increment in a \
             transaction that `require`s a key with your id to be absent and `put`s that key",
        ));
    }

    // The `+` in `increment=+5` is decoded as a space.
    let number = |text: &str| {
        text.trim().parse().map_err(|_| "it must be a whole number of 64 bits, such as 1 or -5".to_owned())
    };
    let by = call.query.read("increment", number)?.unwrap_or(0);
    let bounds = Bounds::new(call.query.read("at_least", number)?, call.query.read("at_most", number)?)
        .map_err(|error| Problem::invalid(format!("the parameter `at_least` is invalid: {}", error.message())))?;
    let ttl_ms = call.query.read("ttl", ttl_millis)?.unwrap_or(0);

    let increment = Increment { key, by, bounds, ttl: None };
    let v1::Addition { key, by, bounded_key, at_least, at_most, .. } = increment_to_wire(&increment);
    let request = v1::IncrementRequest { key, by, ttl_ms, session: None, bounded_key, at_least, at_most };

    match call.gateway.call(&call.caller, call.timeout()?, Operation::Increment(request)).await {
        Ok(Answered::Increment(v1::IncrementResponse { value, revision })) => {
            Ok((etag(revision), json::response(&serde_json::json!({ "revision": revision, "value": value })))
                .into_response())
        }
        Ok(_) => Err(mismatched_result().into()),
        Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Invalid) => {
            Err(Problem::from(error).with_key(increment.key.as_bytes()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Handles a DELETE request for a key.
pub(super) async fn delete(call: Call<'_>, key: Key) -> Result<Response, Problem> {
    call.query.allow("a key delete", &["key", "timeout"])?;
    let delete = v1::DeleteRequest {
        key: key.as_bytes().clone(),
        condition: Condition::of(&call.head.headers)?.for_write()?.map(delete_request::Condition::IfRevision),
        durability: v1::Durability::Sync.into(),
        ..Default::default()
    };
    Ok(json::response(&write(&call, Operation::Delete(delete)).await?))
}

/// The JSON body of the response to a successful write.
#[derive(serde::Serialize)]
struct WriteResult {
    /// The revision of the write, or 0 if a delete found the key absent.
    revision: u64,
}

async fn write(call: &Call<'_>, operation: Operation) -> Result<WriteResult, Error> {
    write_with_timeout(call, call.timeout()?, operation).await
}

async fn write_with_timeout(call: &Call<'_>, time: Duration, operation: Operation) -> Result<WriteResult, Error> {
    match call.gateway.call(&call.caller, time, operation).await? {
        Answered::Write(v1::WriteResponse { revision: Some(revision), .. }) => Ok(WriteResult { revision }),
        _ => Err(mismatched_result()),
    }
}
