//! Serves a watch as server-sent events.
//!
//! `Last-Event-ID` overrides `after`, and both override `initial`. A token has about 25 characters for each shard, and
//! up to four keys during a listing. A node that stops ends its watches with `NO_QUORUM`.
//!
//! `EventSource` gives up at any status but 200. So a request with exactly `Accept: text/event-stream` gets 200 and a
//! `failed` event in place of 429, 500, 503 and 504.
//!
//! Invariant: the `id` of an event is the token for all events up to and including it. So a client that comes back with
//! `Last-Event-ID` gets each change once, wherever its connection broke. A token that proxies would refuse as a header is
//! replaced by [`RELIST`], behind which a watch says that its history is lost.
//!
//! The next piece is made when the connection has room for it, so a client that does not read holds little memory. A long
//! text takes several pieces, because JSON can make six bytes of each of its own.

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
use crate::{access::Caller, api::gateway::charge, shared::Shared, support::stop::stopping};

/// A piece of the stream ends with the event that reaches so many bytes.
const CHUNK_BYTES: usize = 64 * 1024;
/// Longest id, unless the caller wants all in full. nginx refuses a header line of 8 KiB.
const ID_CHARS_MAX: usize = 8_000;
/// The id in place of a longer one. No token is so short.
const RELIST: &str = "relist";
/// Headers of a stream. The second keeps nginx from holding events back.
pub(super) const HEADERS: [(&str, &str); 2] = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];

/// The responses of a watch that has started.
pub(super) struct WatchFeed(BoxStream<'static, Result<v1::WatchResponse, Error>>);

impl WatchFeed {
    /// Starts a watch, and returns it with its first response. Every change from then on will come.
    pub(super) async fn start(
        call: &Call<'_>,
        request: v1::WatchRequest,
        wait: Duration,
    ) -> Result<(Self, v1::WatchResponse), Error> {
        let mut feed = Self(call.gateway.watch(call.caller.clone(), request)?);
        let late = |_| Error::not_applied(ErrorKind::Timeout, "a shard has not answered in time; ask again");
        let started = timeout(wait, feed.next()).await.map_err(late)??;
        Ok((feed, started))
    }

    /// The next response. A watch ends only with an error.
    pub(super) async fn next(&mut self) -> Result<v1::WatchResponse, Error> {
        self.0.next().await.unwrap_or_else(|| Err(stopping()))
    }
}

/// Answers a GET of `/v1/watch`. An error before the start of the watch has a status of its own.
pub(super) async fn watch(call: Call<'_>) -> Result<Response, Problem> {
    let query = &call.query;
    query.allow("a watch", &["prefix", "from", "to", "key", "after", "initial", "keys_only", "ids"])?;
    let range = match query.key()? {
        None => query.range(),
        Some(key) if query.range() == v1::KeyRange::default() => {
            v1::KeyRange { from: key.as_bytes().clone(), to: successor(key.as_bytes()), ..Default::default() }
        }
        Some(_) => return Err(Problem::invalid("a watch takes `key` or a range; leave one out")),
    };

    // A browser comes back to the same address, so the header is newer than the parameter.
    let last_id = call.head.headers.get("last-event-id").filter(|id| !id.is_empty());
    let after = last_id.map(|id| Bytes::copy_from_slice(id.as_bytes())).or_else(|| query.bytes("after"));
    let is_lost = after.as_ref().is_some_and(|id| id == RELIST);
    let after = after
        .filter(|_| !is_lost)
        .map(|text| WatchToken::decode(&from_base64(&text).unwrap_or_default()))
        .transpose()
        .map_err(|error| invalid_start(last_id.is_some(), "after", error.message()))?;

    let request = v1::WatchRequest {
        generations: true,
        range: Some(range),
        after: after.map(|token| token.encode()).unwrap_or_default(),
        initial: query.switch("initial")? || is_lost,
        keys_only: query.switch("keys_only")?,
        ..Default::default()
    };
    let id_chars_max = query.read("ids", |text| match text {
        "full" => Ok(usize::MAX),
        _ => Err(format!("it is {}, and can only be full", quoted(text.as_bytes()))),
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

/// The refusal of a stream's start, which is either in `Last-Event-ID` or in a parameter.
pub(super) fn invalid_start(is_in_header: bool, parameter: &str, cause: &str) -> Problem {
    if is_in_header {
        return Problem::invalid(format!("the header Last-Event-ID is wrong: {cause}"));
    }
    Problem::invalid(format!("the parameter `{parameter}` is wrong: {cause}"))
}

/// Turns responses into text.
struct EventWriter {
    shared: Arc<Shared>,
    caller: Caller,
    keys_only: bool,
    id_chars_max: usize,
    /// Bytes of ids that are written and not yet counted for the user. The watch itself counts the token of each response.
    id_bytes: usize,
    /// The token of the last response.
    token: Bytes,
    /// Its events that are not written yet.
    events: VecDeque<v1::Event>,
    /// The token of the response before, moved behind the events that are written; `None` if no event needs it.
    written_token: Option<WatchToken>,
    /// The rest of a long value that is being written, and the end of its event.
    rest: Option<(Bytes, String)>,
}

impl EventWriter {
    /// The first piece. `is_lost` says that the caller has come back with [`RELIST`].
    fn first_chunk(&self, is_lost: bool) -> String {
        let id = self.id(&self.token);
        if !is_lost {
            return format_event("started", &id, "{}\n");
        }
        self.shared.clients.watches.histories_lost.inc();
        // A caller that gets only the first event must hear of the loss at its next resume.
        format_event("started", RELIST, "{}\n") + &format_event("history_lost", &id, "{}\n")
    }

    /// The next piece.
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

    /// Takes the next response, and returns its first piece.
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
            v1::WatchNews::Failed | v1::WatchNews::Unspecified => return Err(unexpected()),
        };
        Ok(format_event(name, &self.id(&self.token), "{}\n"))
    }

    /// Writes the next events.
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

/// One event. `data` is a line with its end.
pub(super) fn format_event(name: &str, id: &str, data: &str) -> String {
    format!("event: {name}\ndata: {data}id: {id}\n\n")
}

fn unexpected() -> Error {
    Error::not_applied(ErrorKind::Internal, "the watch has news of an unknown kind")
}
