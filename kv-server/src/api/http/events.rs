//! Serves a watch as server-sent events.
//!
//! `Last-Event-ID` overrides `after`, and both override `initial`. A watch token takes about 25 characters per shard,
//! plus up to four keys during a listing or a catch-up. When a node shuts down, its watches fail with `NO_QUORUM`.
//!
//! `EventSource` gives up on any status other than 200. A request with exactly `Accept: text/event-stream` therefore
//! gets 200 and a `failed` event instead of 429, 500, 503 or 504.
//!
//! Invariant: an event's `id` is the watch token covering all events up to and including that one. A client that
//! reconnects with `Last-Event-ID` therefore receives each change exactly once, wherever its connection broke. A token
//! too long for proxies to accept as a header is replaced by [`RELIST`], and a watch that resumes from that id reports
//! that its history is lost.
//!
//! The next chunk is produced only when the connection can accept it, so a client that doesn't read holds little
//! memory. A large text value is split across several chunks, because JSON escaping can expand each byte to six.

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use kv_core::{
    error::{Error, ErrorKind},
    range::successor,
    types::{Key, Revision, Value},
    watch::{Event, EventKind, WatchToken},
};
use kv_proto::{limits::DEADLINE_MAX, v1};
use tokio::time::timeout;

use super::{
    call::Call,
    json,
    problem::Problem,
    query::{from_base64, quoted},
};
use crate::{
    access::Caller, api::gateway::charge, net::replies::mailbox::Backlog, shared::Shared, support::stop::stopping,
};

/// Target size of a chunk of server-sent events, in bytes. Events are added to a chunk until it reaches this size.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum length of a server-sent event's id, unless the client requests `ids=full`. A client that reconnects sends
/// the id back in a header, and nginx rejects header lines of 8 KiB.
const ID_CHARS_MAX: usize = 8_000;
/// A placeholder id for server-sent events, used when the watch's resume token is too long for an HTTP header. It can't
/// be mistaken for a real token, since no token is this short.
const RELIST: &str = "relist";
/// Response headers of an event stream. `x-accel-buffering` stops nginx from buffering the events.
pub(super) const HEADERS: [(&str, &str); 2] = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];

/// The response stream of a watch that has started.
pub(super) struct WatchFeed(BoxStream<'static, Result<v1::WatchResponse, Error>>);

impl WatchFeed {
    /// Starts a watch, and waits up to `wait` for its first response. Returns the watch and that response. The watch
    /// then delivers every later change.
    pub(super) async fn start(
        call: &Call<'_>,
        request: v1::WatchRequest,
        wait: Duration,
    ) -> Result<(Self, v1::WatchResponse), Error> {
        let backlog = Backlog::new(&call.gateway.connection_of(&call.caller));
        let mut feed = Self(call.gateway.watch(backlog, call.caller.clone(), request)?);
        let late = |_| Error::not_applied(ErrorKind::Timeout, "a shard did not respond in time; try again");
        let started = timeout(wait, feed.next()).await.map_err(late)??;
        Ok((feed, started))
    }

    /// Returns the watch's next response. A watch has no normal end: it continues until this returns an error.
    pub(super) async fn next(&mut self) -> Result<v1::WatchResponse, Error> {
        self.0.next().await.unwrap_or_else(|| Err(stopping()))
    }
}

/// Handles `GET /v1/watch`. An error before the watch starts is returned as an HTTP status instead of an event.
pub(super) async fn watch(call: Call<'_>) -> Result<Response, Problem> {
    let query = &call.query;
    query.allow("a watch", &["prefix", "from", "to", "key", "after", "initial", "keys_only", "catch_up", "ids"])?;
    let range = match query.key()? {
        None => query.range()?,
        Some(key) if query.range()? == v1::KeyRange::default() => {
            v1::KeyRange { from: key.as_bytes().clone(), to: successor(key.as_bytes()), ..Default::default() }
        }
        Some(_) => return Err(Problem::invalid("a watch takes `key` or a range; leave one out")),
    };

    // A browser reconnects to the same URL, so the header is more recent than the query parameter.
    let last_id = call.head.headers.get("last-event-id").filter(|id| !id.is_empty());
    let after = last_id.map(|id| Bytes::copy_from_slice(id.as_bytes())).or_else(|| query.bytes("after"));
    let is_lost = after.as_ref().is_some_and(|id| id == RELIST);
    let after = after
        .filter(|_| !is_lost)
        .map(|text| WatchToken::decode(&from_base64(&text).unwrap_or_default()))
        .transpose()
        .map_err(|error| invalid_start(last_id.is_some(), "after", error.message()))?;

    let request = v1::WatchRequest {
        range: Some(range),
        after: after.map_or_default(|token| token.encode()),
        initial: query.switch("initial")? || is_lost,
        keys_only: query.switch("keys_only")?,
        catch_up: query.switch("catch_up")?,
        ..Default::default()
    };
    let id_chars_max = query.read("ids", |text| match text {
        "full" => Ok(usize::MAX),
        _ => Err(format!("it is {}, but must be full", quoted(text.as_bytes()))),
    })?;
    let keys_only = request.keys_only;
    let id_chars_max = id_chars_max.unwrap_or(ID_CHARS_MAX);

    let refused = |error| Problem::of_read(query.explain_oversized_bound(&["prefix", "from", "to"], error));
    let (feed, started) = WatchFeed::start(&call, request, DEADLINE_MAX).await.map_err(refused)?;
    let shared = Arc::clone(call.gateway.shared());
    let token = started.token;
    let events = VecDeque::new();
    let writer = EventWriter {
        shared,
        caller: call.caller,
        keys_only,
        id_chars_max,
        id_bytes: 0,
        token,
        events,
        written_token: None,
        rest: None,
    };

    let first = writer.first_chunk(is_lost);
    let pieces = stream::unfold(Some((feed, writer)), |state| async {
        let (mut feed, mut writer) = state?;
        Some(match writer.next(&mut feed).await {
            Ok(piece) => (piece, Some((feed, writer))),
            Err(error) => (format!("event: failed\ndata: {}\n", json::line(&Problem::of_read(error).document())), None),
        })
    });
    let body = Body::from_stream(stream::iter([first]).chain(pieces).map(Ok::<_, Infallible>));
    Ok((HEADERS, body).into_response())
}

/// Builds the error for a request whose position for resuming an event stream is invalid. The message names the source
/// of that position: the `Last-Event-ID` header if `is_in_header` is set, or else the query parameter `parameter`.
pub(super) fn invalid_start(is_in_header: bool, parameter: &str, cause: &str) -> Problem {
    if is_in_header {
        return Problem::invalid(format!("the Last-Event-ID header is invalid: {cause}"));
    }
    Problem::invalid(format!("the parameter `{parameter}` is invalid: {cause}"))
}

/// Encodes watch responses as chunks of server-sent events.
struct EventWriter {
    shared: Arc<Shared>,
    caller: Caller,
    keys_only: bool,
    id_chars_max: usize,
    /// Number of bytes that were sent as event ids but not yet counted against the user's rate limit. This excludes the
    /// resume token of each watch response, which the watch counts itself.
    id_bytes: usize,
    /// The resume position (watch token) of the most recent watch response.
    token: Bytes,
    /// The events of the current watch response that haven't been written to the HTTP stream yet.
    events: VecDeque<v1::Event>,
    /// The watch's resume token as of the last event that was written. It serves as the event id when a watch response
    /// is split into several server-sent events. `None` if the current response has at most one event.
    written_token: Option<WatchToken>,
    /// State for streaming a large value in several chunks: the bytes that are still to be sent, and the text that ends
    /// the server-sent event after them.
    rest: Option<(Bytes, String)>,
}

impl EventWriter {
    /// Returns the first chunk of the event stream, which announces that the watch started.
    ///
    /// Set `is_lost` if the client reconnected with the placeholder id [`RELIST`], from which a watch can't resume. The
    /// chunk then also contains a `history_lost` event.
    fn first_chunk(&self, is_lost: bool) -> String {
        let id = self.id(&self.token);
        if !is_lost {
            return format_event("started", &id, "{}\n");
        }
        self.shared.clients.watches.histories_lost.inc();
        // A client that receives only the first event must still learn of the lost history when it next resumes.
        format_event("started", RELIST, "{}\n") + &format_event("history_lost", &id, "{}\n")
    }

    /// Returns the next chunk of the event stream, waiting for a response from `feed` if nothing is buffered.
    async fn next(&mut self, feed: &mut WatchFeed) -> Result<String, Error> {
        if self.id_bytes > 0 {
            charge(&self.shared, &self.caller, std::mem::take(&mut self.id_bytes)).await;
        }
        if let Some((mut text, end)) = self.rest.take() {
            let piece = json::take_escaped(&mut text, CHUNK_BYTES);
            if text.is_empty() {
                return Ok(piece + &end);
            }
            self.rest = Some((text, end));
            return Ok(piece);
        }
        if self.events.is_empty() { self.begin_response(feed.next().await?) } else { self.write_chunk() }
    }

    fn id(&self, token: &[u8]) -> String {
        let fits = base64::encoded_len(token.len(), false).is_some_and(|chars| chars <= self.id_chars_max);
        if fits { URL_SAFE_NO_PAD.encode(token) } else { RELIST.to_owned() }
    }

    /// Starts encoding a watch response, and returns its first chunk.
    fn begin_response(&mut self, response: v1::WatchResponse) -> Result<String, Error> {
        let news = response.news();
        let before = std::mem::replace(&mut self.token, response.token);
        self.written_token = (response.events.len() > 1).then(|| WatchToken::decode(&before)).transpose()?;
        self.events = response.events.into();
        let name = match news {
            _ if !self.events.is_empty() => return self.write_chunk(),
            v1::WatchNews::Started => "started",
            v1::WatchNews::Events => "progress",
            v1::WatchNews::HistoryLost => "history_lost",
            v1::WatchNews::Synced => "synced",
            v1::WatchNews::CatchingUp => "catching_up",
            v1::WatchNews::CaughtUp => "caught_up",
            v1::WatchNews::Failed | v1::WatchNews::Unspecified => return Err(unexpected()),
        };
        Ok(format_event(name, &self.id(&self.token), "{}\n"))
    }

    /// Encodes the next buffered events into one chunk.
    fn write_chunk(&mut self) -> Result<String, Error> {
        let mut piece = String::new();
        while piece.len() < CHUNK_BYTES
            && let Some(event) = self.events.pop_front()
        {
            let (name, kind, exists) = match event.kind() {
                v1::EventKind::Put => ("put", EventKind::Put, true),
                v1::EventKind::Exists => ("exists", EventKind::Exists, true),
                v1::EventKind::Delete => ("delete", EventKind::Delete, false),
                v1::EventKind::Expired => ("expired", EventKind::Expired, false),
                v1::EventKind::Unspecified => return Err(unexpected()),
            };

            let token = match &mut self.written_token {
                Some(passed) if !self.events.is_empty() => {
                    let key = Key::new(event.key.clone())?;
                    let value = Value::default();
                    passed.pass(&Event {
                        kind,
                        key,
                        revision: Revision(event.revision),
                        place: Revision(event.place.max(event.revision)),
                        value,
                    });
                    passed.encode()
                }
                _ => self.token.clone(),
            };
            let id = self.id(&token);
            self.id_bytes += if self.events.is_empty() { id.len().saturating_sub(token.len()) } else { id.len() };

            let value = (exists && !self.keys_only).then_some(&event.value[..]);
            let entry = json::Entry { key: &event.key, value, revision: event.revision, ttl_ms: None };
            if value.is_some_and(|value| value.len() > CHUNK_BYTES && str::from_utf8(value).is_ok()) {
                let (before, behind) = json::split_at_value(entry);
                self.rest = Some((event.value, format!("{behind}id: {id}\n\n")));
                return Ok(format!("{piece}event: {name}\ndata: {before}"));
            }
            piece += &format_event(name, &id, &json::line(&entry));
        }
        Ok(piece)
    }
}

/// Formats one server-sent event. `data` must be a single line that ends with a newline.
pub(super) fn format_event(name: &str, id: &str, data: &str) -> String {
    format!("event: {name}\ndata: {data}id: {id}\n\n")
}

fn unexpected() -> Error {
    Error::not_applied(ErrorKind::Internal, "the watch received an event of an unknown kind")
}
