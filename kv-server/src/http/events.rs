//! Serves a watch as server-sent events.
//!
//! Invariant: the `id` of an event is the token for all events up to and including it. So a client that comes back with
//! `Last-Event-ID` gets each change once, wherever its connection broke.
//!
//! The next piece is made when the connection has room for it, so a client that does not read holds little memory.

use std::{collections::VecDeque, convert::Infallible, time::Duration};

use axum::{
    body::Body,
    http::header,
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

use super::{Call, json, problem::Problem, query::from_base64};
use crate::stop::stopping;

/// A piece of the stream ends with the event that reaches so many bytes.
const PIECE_BYTES: usize = 64 * 1024;

/// The responses of a watch that has started.
pub(super) struct Feed(BoxStream<'static, Result<v1::WatchResponse, Error>>);

impl Feed {
    /// Starts a watch, and returns it with its first response. Every change from then on will come.
    pub(super) async fn start(
        call: &Call<'_>,
        request: v1::WatchRequest,
        wait: Duration,
    ) -> Result<(Self, v1::WatchResponse), Error> {
        let mut feed = Self(call.api.data.watch(call.pass.clone(), request)?);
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
    query.allow("a watch", &["prefix", "from", "to", "key", "after", "initial", "keys_only"])?;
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
    let after = after.map(|text| WatchToken::decode(&from_base64(&text).unwrap_or_default())).transpose()?;
    let request = v1::WatchRequest {
        range: Some(range),
        after: after.map(|token| token.encode()).unwrap_or_default(),
        initial: query.switch("initial")?,
        keys_only: query.switch("keys_only")?,
        ..Default::default()
    };
    let keys_only = request.keys_only;
    let (feed, started) = Feed::start(&call, request, DEADLINE_MAX).await.map_err(Problem::of_read)?;
    let mut writer = Writer { keys_only, token: started.token.clone(), events: VecDeque::new(), passed: None };
    let first = writer.take(started)?;
    let pieces = stream::unfold(Some((feed, writer)), |state| async {
        let (mut feed, mut writer) = state?;
        let piece = if writer.events.is_empty() {
            feed.next().await.and_then(|news| writer.take(news))
        } else {
            writer.piece()
        };
        Some(match piece {
            Ok(piece) => (piece, Some((feed, writer))),
            Err(error) => (format!("event: failed\ndata: {}\n", json::line(&Problem::of_read(error).document())), None),
        })
    });
    let body = Body::from_stream(stream::iter([first]).chain(pieces).map(Ok::<_, Infallible>));
    // The second header keeps nginx from holding events back.
    Ok(([(header::CONTENT_TYPE.as_str(), "text/event-stream"), ("x-accel-buffering", "no")], body).into_response())
}

/// Turns responses into text.
struct Writer {
    keys_only: bool,
    /// The token of the last response.
    token: Bytes,
    /// Its events that are not written yet.
    events: VecDeque<v1::Event>,
    /// The token of the response before, moved behind the events that are written; `None` if no event needs it.
    passed: Option<WatchToken>,
}

impl Writer {
    /// Takes the next response, and returns its first piece.
    fn take(&mut self, response: v1::WatchResponse) -> Result<String, Error> {
        let news = response.news();
        let before = std::mem::replace(&mut self.token, response.token);
        self.passed = (response.events.len() > 1).then(|| WatchToken::decode(&before)).transpose()?;
        self.events = response.events.into();
        let name = match news {
            _ if !self.events.is_empty() => return self.piece(),
            v1::WatchNews::Started => "started",
            v1::WatchNews::Events => "progress",
            v1::WatchNews::HistoryLost => "history_lost",
            v1::WatchNews::Synced => "synced",
            v1::WatchNews::Failed | v1::WatchNews::Unspecified => return Err(unexpected()),
        };
        Ok(block(name, &self.token, "{}\n"))
    }

    /// Writes the next events.
    fn piece(&mut self) -> Result<String, Error> {
        let mut piece = String::new();
        while piece.len() < PIECE_BYTES
            && let Some(event) = self.events.pop_front()
        {
            let (name, kind, exists) = match event.kind() {
                v1::EventKind::Put => ("put", EventKind::Put, true),
                v1::EventKind::Exists => ("exists", EventKind::Exists, true),
                v1::EventKind::Delete => ("delete", EventKind::Delete, false),
                v1::EventKind::Expired => ("expired", EventKind::Expired, false),
                v1::EventKind::Unspecified => return Err(unexpected()),
            };
            let value = (exists && !self.keys_only).then_some(&event.value[..]);
            let data = json::line(&json::Entry { key: &event.key, value, revision: event.revision, ttl_ms: None });
            let token = match &mut self.passed {
                Some(passed) if !self.events.is_empty() => {
                    let (key, value) = (Key::new(event.key)?, Value::new(event.value)?);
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
            piece += &block(name, &token, &data);
        }
        Ok(piece)
    }
}

/// One event. `data` is a line with its end.
fn block(name: &str, token: &[u8], data: &str) -> String {
    format!("event: {name}\ndata: {data}id: {}\n\n", URL_SAFE_NO_PAD.encode(token))
}

fn unexpected() -> Error {
    Error::not_applied(ErrorKind::Internal, "the watch has news of an unknown kind")
}
