//! Wire conversions for watch requests, watch notifications, and per-shard change polls.

use bytes::Bytes;
use kv_core::{
    error::{Error, Outcome},
    range::KeyRange,
    types::{Generation, Key, Revision, ShardId, Value},
    watch::{Changes, ChangesRequest, Event, EventKind, News, Start, WatchOptions, WatchToken},
};

use super::{
    error::{error_from_wire, error_to_wire, unexpected_answer},
    map::arc_to_wire,
    scan::{bound_from_wire, positions_from_wire, range_from_wire, range_to_wire},
    values::compact,
};
use crate::v1;

/// Encodes a request to start a watch, for a stream that carries no other watches.
pub fn watch_to_wire(range: &KeyRange, start: &Start, options: WatchOptions) -> v1::WatchRequest {
    v1::WatchRequest {
        id: 1,
        range: Some(range_to_wire(range)),
        after: match start {
            Start::After(token) => token.encode(),
            Start::Now | Start::Initial => Bytes::new(),
        },
        initial: *start == Start::Initial,
        keys_only: options.keys_only,
        catch_up: options.catch_up,
        ..Default::default()
    }
}

/// Decodes a watch request into its key range and starting point.
pub fn watch_from_wire(watch: v1::WatchRequest) -> Result<(KeyRange, Start), Error> {
    let start = match (watch.after.is_empty(), watch.initial) {
        (false, _) => Start::After(WatchToken::decode(&compact(watch.after))?),
        (true, true) => Start::Initial,
        (true, false) => Start::Now,
    };
    Ok((range_from_wire(watch.range)?, start))
}

/// Encodes a notification for the watch `id`, along with the token from which the watch can resume.
pub fn news_to_wire(id: u64, news: News, token: &WatchToken) -> v1::WatchResponse {
    let (news, events) = match news {
        News::Started => (v1::WatchNews::Started, Vec::new()),
        News::Events(events) => (v1::WatchNews::Events, events_to_wire(events)),
        News::HistoryLost => (v1::WatchNews::HistoryLost, Vec::new()),
        News::Synced => (v1::WatchNews::Synced, Vec::new()),
        News::CatchingUp => (v1::WatchNews::CatchingUp, Vec::new()),
        News::CaughtUp => (v1::WatchNews::CaughtUp, Vec::new()),
    };
    v1::WatchResponse { id, news: news.into(), events, token: token.encode(), error: None, denied: false }
}

/// Encodes the response that terminates the watch `id` with an error.
pub fn failure_to_wire(id: u64, error: &Error) -> v1::WatchResponse {
    let news = v1::WatchNews::Failed.into();
    let denied = error.is_denial();
    v1::WatchResponse { id, news, error: Some(error_to_wire(error)), denied, ..Default::default() }
}

/// Decodes a watch response into a notification and its resume token, or into the error with which the node terminated
/// the watch. Returns `None` if any part of the response is malformed.
pub fn news_from_wire(response: v1::WatchResponse) -> Option<Result<(News, WatchToken), Error>> {
    let news = match response.news() {
        v1::WatchNews::Started => News::Started,
        v1::WatchNews::Events => News::Events(response.events.into_iter().map(event_from_wire).collect::<Option<_>>()?),
        v1::WatchNews::HistoryLost => News::HistoryLost,
        v1::WatchNews::Synced => News::Synced,
        v1::WatchNews::CatchingUp => News::CatchingUp,
        v1::WatchNews::CaughtUp => News::CaughtUp,
        v1::WatchNews::Failed | v1::WatchNews::Unspecified => {
            return Some(Err(match response.error? {
                detail if response.denied => Error::denied(detail.message),
                detail => error_from_wire(detail).with_outcome(Outcome::NotApplied),
            }));
        }
    };
    Some(Ok((news, WatchToken::decode(&response.token).ok()?)))
}

/// Encodes a long-poll request for one shard's changes.
pub fn changes_request_to_wire(request: ChangesRequest) -> v1::ChangesRequest {
    v1::ChangesRequest {
        range: Some(range_to_wire(&request.range)),
        arc: Some(arc_to_wire(request.arc)),
        after: request.after.map(|after| after.0),
        generation: Generation::number(request.generation),
        unlisted: request.unlisted,
        keys_only: request.keys_only,
        catch_up: request.catch_up,
        since: request.since.map(|since| since.0),
    }
}

/// Decodes a long-poll request for one shard's changes.
pub fn changes_request_from_wire(request: v1::ChangesRequest) -> Result<ChangesRequest, Error> {
    if request.since.is_some() && !(request.catch_up && request.unlisted.is_some()) {
        return Err(Error::invalid("`since` continues a catch-up, so it requires `catch_up` and `unlisted`"));
    }

    Ok(ChangesRequest {
        range: range_from_wire(request.range)?,
        arc: positions_from_wire(request.arc)?,
        after: request.after.map(Revision),
        generation: Generation::of(request.generation),
        unlisted: request.unlisted.map(bound_from_wire).transpose()?,
        keys_only: request.keys_only,
        catch_up: request.catch_up,
        since: request.since.map(Revision),
    })
}

/// Encodes the response to a poll for one shard's changes. `None` means that the replica does not have the requested
/// history, and is encoded by setting the `lost` flag.
pub fn changes_to_wire(changes: Option<Box<Changes>>) -> v1::ChangesResponse {
    let Some(changes) = changes else { return v1::ChangesResponse { lost: true, ..Default::default() } };
    v1::ChangesResponse {
        lost: false,
        arc: Some(arc_to_wire(changes.arc)),
        shard: changes.shard.0,
        revision: changes.revision.0,
        generation: Generation::number(changes.generation),
        changes: events_to_wire(changes.changes),
        missed_after: changes.missed_after.map(|missed| missed.0),
        listed: events_to_wire(changes.listed),
        unlisted: changes.unlisted,
    }
}

/// Decodes one shard's changes. Returns `None` if the replica does not have the requested history, and fails if the
/// response is not valid for `request`.
pub fn changes_from_wire(
    response: v1::ChangesResponse,
    request: &ChangesRequest,
) -> Result<Option<Box<Changes>>, Error> {
    if response.lost {
        return Ok(None);
    }

    // A caller that doesn't allow a catch-up would overlook the missed changes.
    if response.missed_after.is_some() && !(request.catch_up && response.changes.is_empty()) {
        return Err(unexpected_answer());
    }

    // An initial listing has only existing entries, and a catch-up only puts, deletes and expiries.
    let is_catch_up = request.since.is_some() || response.missed_after.is_some();
    let events = |events: Vec<v1::Event>, are_existing: bool| {
        let fits = |event: &Event| {
            request.range.contains(event.key.as_bytes())
                && event.revision.0 <= response.revision
                && (event.kind == EventKind::Exists) == are_existing
        };
        events
            .into_iter()
            .map(|event| event_from_wire(event).filter(fits))
            .collect::<Option<_>>()
            .ok_or_else(unexpected_answer)
    };

    Ok(Some(Box::new(Changes {
        arc: positions_from_wire(response.arc).map_err(|_| unexpected_answer())?,
        shard: ShardId(response.shard),
        revision: Revision(response.revision),
        generation: Generation::of(response.generation),
        changes: events(response.changes, false)?,
        missed_after: response.missed_after.map(Revision),
        listed: events(response.listed, !is_catch_up)?,
        unlisted: response.unlisted.map(bound_from_wire).transpose().map_err(|_| unexpected_answer())?,
    })))
}

fn events_to_wire(events: Vec<Event>) -> Vec<v1::Event> {
    let one = |Event { kind, key, revision, place, value }| {
        let kind = match kind {
            EventKind::Put => v1::EventKind::Put,
            EventKind::Delete => v1::EventKind::Delete,
            EventKind::Expired => v1::EventKind::Expired,
            EventKind::Exists => v1::EventKind::Exists,
        };
        v1::Event {
            kind: kind.into(),
            key: key.as_bytes().clone(),
            revision: revision.0,
            place: if place > revision { place.0 } else { 0 },
            value: value.as_bytes().clone(),
        }
    };
    events.into_iter().map(one).collect()
}

fn event_from_wire(event: v1::Event) -> Option<Event> {
    let kind = match event.kind() {
        v1::EventKind::Put => EventKind::Put,
        v1::EventKind::Delete => EventKind::Delete,
        v1::EventKind::Expired => EventKind::Expired,
        v1::EventKind::Exists => EventKind::Exists,
        v1::EventKind::Unspecified => return None,
    };
    let key = Key::new(event.key).ok()?;
    let value = Value::new(event.value).ok()?;
    Some(Event {
        kind,
        key,
        revision: Revision(event.revision),
        place: Revision(event.place.max(event.revision)),
        value,
    })
}
