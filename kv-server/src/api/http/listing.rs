//! Lists a range of keys, one page for each request. The node keeps nothing between pages: the address of the next one
//! has the last key, and the id of the snapshot if the listing reads one. An older node refuses that parameter, so such a
//! listing never goes on as a plain one.
//!
//! A proxy may serve the node below a path that the node can't know, so a request that has passed one gets `next` as a reference
//! relative to its own address: `?after=...`. Other callers get the whole path, which they may use as a request's target.
//!
//! A request counts as proxied if it is HTTP/1.0, or has `Forwarded`, `Via`, `X-Real-IP`, or one of `X-Forwarded-For`,
//! `-Host`, `-Prefix` and `-Proto`.
//!
//! JSON escapes can grow a page to 6 MiB. A request whose page is not fetched within 60 s gets 504.

use axum::{
    extract::Request,
    http::{Method, Version, request::Parts},
    response::Response,
};
use futures_util::StreamExt;
use kv_core::{
    error::{Error, ErrorKind},
    snapshot::SnapshotId,
};
use kv_proto::{
    limits::{DEADLINE_DEFAULT, DEADLINE_MAX},
    v1,
};
use serde::Serialize;
use tokio::time::timeout;

use super::{call::Call, json, problem::Problem, query::quoted};
use crate::api::gateway::ScanPages;

/// Default and highest `limit`.
const ENTRIES_MAX: usize = 1_000;
/// Bytes of keys and values in a page, unless it has a single entry. Further entries go into the next page.
const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Headers that proxies add. A plain nginx adds none, and speaks HTTP/1.0.
const PROXY_HEADERS: [&str; 7] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-prefix", "x-forwarded-proto", "x-real-ip"];

#[derive(Serialize)]
struct Page<'a> {
    entries: Vec<json::Entry<'a>>,
    /// The address of the next page; `None` on the last one.
    next: Option<String>,
}

/// Answers a GET or a HEAD without a key.
pub(super) async fn page(mut call: Call<'_>) -> Result<Response, Problem> {
    let query = &call.query;
    query.allow(
        "a listing",
        &["prefix", "from", "to", "after", "limit", "reverse", "keys_only", "consistency", "snapshot"],
    )?;
    let limit = query.read("limit", |text| {
        let limit = text.trim().parse().ok().filter(|limit| (1..=ENTRIES_MAX).contains(limit));
        limit.ok_or_else(|| {
            format!("it is {}, and can be 1 to {ENTRIES_MAX}; `next` leads to more", quoted(text.as_bytes()))
        })
    })?;
    let limit = limit.unwrap_or(ENTRIES_MAX);
    let keys_only = query.switch("keys_only")?;
    let (consistency, age_ms_max) = query.consistency()?;

    // An empty id must not pass, since the scan would open a new snapshot.
    let id = query.read("snapshot", |text| {
        text.parse::<SnapshotId>().map_err(|error| format!("{error}, or begin with only consistency=snapshot"))
    })?;

    let request = v1::ScanRequest {
        range: Some(query.range()),
        reverse: query.switch("reverse")?,
        // One more entry tells whether there is a next page.
        limit: Some(limit as u64 + 1),
        keys_only,
        consistency: consistency.into(),
        age_ms_max,
        after: query.bytes("after").unwrap_or_default(),
        snapshot: id.map(|id| id.to_string()).unwrap_or_default(),
    };

    let refused = |error| Problem::of_read(query.explain_oversized_bound(&["prefix", "from", "to", "after"], error));
    let mut scan = call.gateway.scan(call.caller.clone(), DEADLINE_DEFAULT, request).await.map_err(refused)?;
    let late = |_| Err(Error::not_applied(ErrorKind::Timeout, "the page was not complete in time; lower `limit`"));
    let collected = timeout(DEADLINE_MAX, collect(&mut scan, limit)).await.unwrap_or_else(late);
    let (entries, has_more) = collected.map_err(Problem::of_read)?;

    // The caller of a HEAD gets neither `next` nor the entries, so a HEAD leaves no snapshot open and ends none.
    drop(scan.pages);
    if let Some(snapshot) = scan.snapshot {
        call.query.set("snapshot", snapshot.id().to_string());
        if call.head.method == Method::GET {
            // Many callers want only a first page, and none has a way to close its snapshot.
            if has_more && id.is_none() {
                Box::pin(snapshot.allow_eviction()).await;
            }
            snapshot.set_closes_on_drop(!has_more);
        }
    }

    let path = if is_proxied(call.head) { "" } else { "/v1/keys" };
    let next = entries.last().filter(|_| has_more).map(|last| format!("{path}?{}", call.query.with_after(&last.key)));
    let entries = entries.iter().map(|v1::KeyEntry { key, revision, value, ttl_ms }| json::Entry {
        key,
        value: (!keys_only).then_some(value),
        revision: *revision,
        ttl_ms: *ttl_ms,
    });
    Ok(json::response(&Page { entries: entries.collect(), next }))
}

fn is_proxied(head: &Parts) -> bool {
    head.version == Version::HTTP_10 || PROXY_HEADERS.iter().any(|name| head.headers.contains_key(*name))
}

/// Takes `/?after=...` for the next page of a listing. Callers that append `next` to the node's address ask for that.
pub(super) async fn rewrite_root_listing(mut request: Request) -> Request {
    let is_next =
        |query: &&str| query.split('&').any(|pair| pair.starts_with("after=") || pair.starts_with("after64="));
    let query = request.uri().query().filter(|_| request.uri().path() == "/").filter(is_next);
    let whole = query.map(|_| request.uri().to_string().replacen("/?", "/v1/keys?", 1));
    if let Some(uri) = whole.and_then(|whole| whole.parse().ok()) {
        *request.uri_mut() = uri;
    }
    request
}

/// The entries of a page, and whether another one follows them.
async fn collect(scan: &mut ScanPages, limit: usize) -> Result<(Vec<v1::KeyEntry>, bool), Error> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    while let Some(response) = scan.pages.next().await {
        for entry in response?.entries {
            bytes += entry.key.len() + entry.value.len();
            if entries.len() == limit || (bytes > PAGE_BYTES_MAX && !entries.is_empty()) {
                return Ok((entries, true));
            }
            entries.push(entry);
        }
    }
    Ok((entries, false))
}
