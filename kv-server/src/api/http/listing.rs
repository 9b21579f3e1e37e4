//! Lists a key range, one page per request. The node keeps no state between pages: the URL of the next page contains
//! the last key, and the snapshot id if the listing reads a snapshot.
//!
//! A proxy may expose the node under a path that the node doesn't know, so a proxied request gets `next` as a reference
//! relative to its own URL: `?after=...`. Other clients get the full path, which they can use as a request target.
//!
//! A request counts as proxied if it is HTTP/1.0, or has `Forwarded`, `Via`, `X-Real-IP`, or one of `X-Forwarded-For`,
//! `-Host`, `-Prefix` and `-Proto`.
//!
//! JSON escaping can grow a page to 6 MiB. If a page isn't fetched within 60 s, the request fails with 504.

use axum::{
    extract::Request,
    http::{Method, Version, request::Parts},
    response::Response,
};
use futures_util::StreamExt;
use kv_core::{
    command::{RangeDigest, RangeRequirement},
    error::{Error, ErrorKind},
    scan::Scan,
    snapshot::SnapshotId,
    types::Revision,
};
use kv_proto::{
    limits::{DEADLINE_DEFAULT, DEADLINE_MAX},
    v1,
};
use serde::Serialize;
use tokio::time::timeout;

use super::{call::Call, json, problem::Problem, query::quoted};
use crate::{
    api::{gateway::ScanPages, json::object::Object},
    convert::scan_from_wire,
};

/// Default and maximum value of `limit`, the number of entries in a listing page.
const ENTRIES_MAX: usize = 1_000;
/// Maximum total bytes of keys and values in a listing page. A page with a single entry may be larger.
const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Request headers that indicate a proxy. nginx adds none of them by default, so HTTP/1.0 requests, which nginx sends,
/// also count as proxied.
const PROXY_HEADERS: [&str; 7] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-prefix", "x-forwarded-proto", "x-real-ip"];

#[derive(Serialize)]
struct Page<'a> {
    entries: Vec<json::Entry<'a>>,
    /// The URL of the next page, or `None` on the last page.
    next: Option<String>,
    /// An item for a transaction's `require_range` that holds as long as this page would be the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    requirement: Option<Object>,
}

/// Handles a GET or HEAD request without a key, by returning one page of a listing.
pub(super) async fn page(mut call: Call<'_>) -> Result<Response, Problem> {
    let query = &call.query;
    query.allow(
        "a listing",
        &["prefix", "from", "to", "after", "limit", "reverse", "keys_only", "consistency", "snapshot", "requirement"],
    )?;
    let limit = query.read("limit", |text| {
        let limit = text.trim().parse().ok().filter(|limit| (1..=ENTRIES_MAX).contains(limit));
        limit.ok_or_else(|| {
            format!("it is {}, but must be 1 to {ENTRIES_MAX}; follow `next` for more", quoted(text.as_bytes()))
        })
    })?;
    let limit = limit.unwrap_or(ENTRIES_MAX);
    let keys_only = query.switch("keys_only")?;
    let (consistency, age_ms_max) = query.consistency()?;

    // Reject an empty id, which would make the scan open a new snapshot.
    let id = query.read("snapshot", |text| {
        text.parse::<SnapshotId>().map_err(|error| format!("{error}, or begin with only consistency=snapshot"))
    })?;

    let request = v1::ScanRequest {
        range: Some(query.range()?),
        reverse: query.switch("reverse")?,
        // Fetch one extra entry to find out whether there is a next page.
        limit: Some(limit as u64 + 1),
        keys_only,
        consistency: consistency.into(),
        age_ms_max,
        after: query.bytes("after").unwrap_or_default(),
        snapshot: id.map_or_default(|id| id.to_string()),
        requirement: false,
    };

    let refused = |error| Problem::of_read(query.explain_oversized_bound(&["prefix", "from", "to", "after"], error));
    let required =
        query.switch("requirement")?.then(|| scan_from_wire(request.clone())).transpose().map_err(refused)?;
    if let Some((scan, _)) = &required {
        RangeRequirement::new(scan.range.clone(), RangeDigest::default())?;
    }
    let mut scan = call.gateway.scan(call.caller.clone(), DEADLINE_DEFAULT, request).await.map_err(refused)?;
    let late = |_| Err(Error::not_applied(ErrorKind::Timeout, "timed out before the page was complete; lower `limit`"));
    let collected = timeout(DEADLINE_MAX, collect(&mut scan, limit)).await.unwrap_or_else(late);
    let (entries, has_more) = collected.map_err(Problem::of_read)?;

    // A HEAD response has neither `next` nor entries, so it must not leave a new snapshot open or close an existing
    // one.
    drop(scan.pages);
    if let Some(snapshot) = scan.snapshot {
        call.query.set("snapshot", snapshot.id().to_string());
        if call.head.method == Method::GET {
            // Many clients only want the first page, and they have no way to close the snapshot.
            if has_more && id.is_none() {
                Box::pin(snapshot.allow_eviction()).await;
            }
            snapshot.set_closes_on_drop(!has_more);
        }
    }

    let path = if is_proxied(call.head) { "" } else { "/v1/keys" };
    let next = entries.last().filter(|_| has_more).map(|last| format!("{path}?{}", call.query.with_after(&last.key)));
    let requirement = required.map(|(scan, _)| requirement(scan, &entries, has_more)).transpose()?;
    let entries = entries.iter().map(|v1::KeyEntry { key, revision, value, ttl_ms }| json::Entry {
        key,
        value: (!keys_only).then_some(value),
        revision: *revision,
        ttl_ms: *ttl_ms,
    });
    Ok(json::response(&Page { entries: entries.collect(), next, requirement }))
}

/// Returns the range requirement for one page of `scan`, as JSON.
fn requirement(Scan { range, reverse, .. }: Scan, entries: &[v1::KeyEntry], has_more: bool) -> Result<Object, Error> {
    let range = match entries.last().filter(|_| has_more) {
        Some(last) => RangeRequirement::scanned(range, &last.key, reverse),
        None => range,
    };
    let digest = entries.iter().map(|entry| Revision(entry.revision)).collect();
    let RangeRequirement { from, to, digest } = RangeRequirement::new(range, digest)?;
    Ok(Object::default().bytes("from", Some(from.as_bytes())).bytes("to", Some(&to)).with("digest", digest.to_string()))
}

fn is_proxied(head: &Parts) -> bool {
    head.version == Version::HTTP_10 || PROXY_HEADERS.iter().any(|name| head.headers.contains_key(*name))
}

/// Rewrites the request path `/?after=...` to `/v1/keys?after=...`.
///
/// A key listing may link to its next page with the relative URL `?after=...`. Some clients append that link to the
/// node's base URL instead of resolving it, and so request the root path.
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

/// Collects one page of entries from a scan. Also returns whether more entries follow.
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
