//! The messages of scans, transactions and watches.

use bytes::Bytes;
use kv_core::{
    command::{Lifetime, Mutation, Transacted, Transaction},
    error::{Error as CoreError, Outcome},
    range::KeyRange,
    scan::{Found, Page, PageRequest},
    shard_map::Arc,
    types::{Entry, Generation, Key, Position, Revision, ShardId, Ttl, Value},
    watch::{Changes, ChangesRequest, Event, EventKind, News, Start, WatchToken},
};
use kv_proto::v1;

use super::{consistency_to_wire, error, mismatch};
use crate::model::{operation::Subscription, types::Consistency};

/// A range that is not empty. On the wire, an empty upper bound means none.
fn range_to_wire(range: &KeyRange) -> v1::KeyRange {
    v1::KeyRange { prefix: Bytes::new(), from: range.from.clone(), to: range.to.clone().unwrap_or_default() }
}

pub(super) fn page_request(request: &PageRequest, consistency: Consistency) -> v1::PageRequest {
    let (consistency, age_ms_max) = consistency_to_wire(consistency);
    v1::PageRequest {
        range: Some(range_to_wire(&request.scan.range)),
        arc: Some(v1::Arc { first: request.arc.first.0, last: request.arc.last.0 }),
        reverse: request.scan.reverse,
        keys_only: request.scan.keys_only,
        count_max: u32::try_from(request.count_max).unwrap_or(u32::MAX),
        bytes_max: u32::try_from(request.bytes_max).unwrap_or(u32::MAX),
        entry_bytes_max: u32::try_from(request.entry_bytes_max.unwrap_or(0)).unwrap_or(u32::MAX),
        consistency,
        age_ms_max,
    }
}

/// `None` if the response can't be the answer to the request.
pub(super) fn page(asked: &PageRequest, response: v1::PageResponse) -> Option<Page> {
    let arc = response.arc.map(|arc| Arc { first: Position(arc.first), last: Position(arc.last) });
    let arc = arc.filter(|arc| asked.arc.begins_with(*arc))?;
    let found = |told: v1::KeyEntry| {
        let entry = entry(v1::Entry { revision: told.revision, value: told.value })?;
        Some(Found { key: Key::new(told.key).ok()?, entry, ttl_millis: told.ttl_ms })
    };
    let entries = response.entries.into_iter().map(found).collect::<Option<_>>()?;
    let left_out = Some(response.left_out_bytes as usize).filter(|bytes| *bytes > 0);
    Some(Page { arc, entries, next: response.next, left_out })
}

/// The outer `None` says that the response can't be right.
pub(super) fn found(key: &Key, response: v1::GetTtlResponse) -> Option<Option<Found>> {
    let entry = optional_entry(response.entry)?;
    Some(entry.map(|entry| Found { key: key.clone(), entry, ttl_millis: response.ttl_ms }))
}

fn entry(entry: v1::Entry) -> Option<Entry> {
    Some(Entry { revision: Revision(entry.revision), value: Value::new(entry.value).ok()? })
}

fn optional_entry(told: Option<v1::Entry>) -> Option<Option<Entry>> {
    told.map_or(Some(None), |told| entry(told).map(Some))
}

pub(super) fn transact_request(transaction: &Transaction, session: Option<v1::SessionStamp>) -> v1::TransactRequest {
    let requirement =
        |(key, revision): &(Key, Revision)| v1::Requirement { key: key.as_bytes().clone(), revision: revision.0 };
    let mutation = |Mutation { key, put }: &Mutation| {
        let (key, rest) = (key.as_bytes().clone(), v1::Mutation::default());
        match put.as_ref().map(|(value, lifetime)| (value.as_bytes().clone(), *lifetime)) {
            None => v1::Mutation { key, delete: true, ..rest },
            Some((value, Lifetime::Kept)) => v1::Mutation { key_keeping_ttl: key, value, ..rest },
            Some((value, lifetime)) => {
                v1::Mutation { key, value, ttl_ms: lifetime.ttl().map_or(0, Ttl::millis), ..rest }
            }
        }
    };
    v1::TransactRequest {
        requirements: transaction.requirements.iter().map(requirement).collect(),
        reads: transaction.reads.iter().map(|key| key.as_bytes().clone()).collect(),
        mutations: transaction.mutations.iter().map(mutation).collect(),
        session,
    }
}

/// `None` if the response can't be the answer to the transaction.
pub(super) fn transacted(asked: &Transaction, response: v1::TransactResponse) -> Option<Transacted> {
    match response.outcome? {
        v1::transact_response::Outcome::Aborted(_) => Some(Transacted::Aborted),
        v1::transact_response::Outcome::Unmet(unmet) => {
            let requirement = usize::try_from(unmet.requirement).ok().filter(|at| *at < asked.requirements.len())?;
            Some(Transacted::Unmet { requirement, current: Revision(unmet.current) })
        }
        v1::transact_response::Outcome::Committed(v1::Committed { revisions, reads, reads_forgotten }) => {
            if revisions.len() != asked.mutations.len() || !(reads_forgotten || reads.len() == asked.reads.len()) {
                return None;
            }
            let reads: Vec<_> = reads.into_iter().map(|read| optional_entry(read.entry)).collect::<Option<_>>()?;
            let reads = Some(reads).filter(|reads| reads.len() == asked.reads.len());
            Some(Transacted::Committed { revisions: revisions.into_iter().map(Revision).collect(), reads })
        }
    }
}

/// The only request of a `Watch` call.
pub(crate) fn watch_request(subscription: &Subscription) -> v1::WatchRequest {
    v1::WatchRequest {
        generations: true,
        id: 1,
        cancel: false,
        range: Some(range_to_wire(&subscription.range)),
        after: match &subscription.start {
            Start::After(token) => token.encode(),
            Start::Now | Start::Initial => Bytes::new(),
        },
        initial: subscription.start == Start::Initial,
        keys_only: subscription.keys_only,
    }
}

/// The news of a response, with the token behind it.
///
/// # Errors
/// The reason for which the node has ended the watch; `Internal` if any part of the response can't be read.
pub(crate) fn news(response: v1::WatchResponse) -> Result<(News, WatchToken), CoreError> {
    let unexpected_answer = || mismatch().with_outcome(Outcome::NotApplied);
    let news = match response.news() {
        v1::WatchNews::Started => News::Started,
        v1::WatchNews::Events => {
            News::Events(response.events.into_iter().map(event).collect::<Option<_>>().ok_or_else(unexpected_answer)?)
        }
        v1::WatchNews::HistoryLost => News::HistoryLost,
        v1::WatchNews::Synced => News::Synced,
        v1::WatchNews::Failed | v1::WatchNews::Unspecified => {
            return Err(match response.error {
                Some(detail) if response.denied => CoreError::denied(detail.message),
                Some(detail) => error(detail).with_outcome(Outcome::NotApplied),
                None => unexpected_answer(),
            });
        }
    };
    Ok((news, WatchToken::decode(&response.token).map_err(|_| unexpected_answer())?))
}

/// The operation that asks one shard for changes.
pub(crate) fn changes_request(request: &ChangesRequest) -> v1::op::Operation {
    v1::op::Operation::Changes(v1::ChangesRequest {
        generation: Generation::number(request.generation),
        range: Some(range_to_wire(&request.range)),
        arc: Some(v1::Arc { first: request.arc.first.0, last: request.arc.last.0 }),
        after: request.after.map(|after| after.0),
        unlisted: request.unlisted.clone(),
        keys_only: request.keys_only,
    })
}

/// The changes in a shard's answer; `None` if the replica lacks them.
///
/// # Errors
/// The node's own error; `Internal` if the answer does not fit the request.
pub(crate) fn changes(
    asked: &ChangesRequest,
    result: Option<v1::result::Result>,
) -> Result<Option<Changes>, CoreError> {
    let response = match result {
        Some(v1::result::Result::Changes(response)) if response.lost && asked.after.is_some() => return Ok(None),
        Some(v1::result::Result::Changes(response)) => response,
        Some(v1::result::Result::Error(detail)) => return Err(error(detail)),
        _ => return Err(mismatch()),
    };
    let (shard, revision) = (ShardId(response.shard), Revision(response.revision));
    let arc = response.arc.map(|arc| Arc { first: Position(arc.first), last: Position(arc.last) });
    let arc = arc.filter(|arc| asked.arc.begins_with(*arc) && Some(revision) >= asked.after).ok_or_else(mismatch)?;
    let events = |events: Vec<v1::Event>| events.into_iter().map(event).collect::<Option<_>>().ok_or_else(mismatch);
    let (changes, listed) = (events(response.changes)?, events(response.listed)?);
    Ok(Some(Changes {
        arc,
        shard,
        revision,
        generation: Generation::of(response.generation),
        changes,
        listed,
        unlisted: response.unlisted,
    }))
}

fn event(event: v1::Event) -> Option<Event> {
    let kind = match event.kind() {
        v1::EventKind::Put => EventKind::Put,
        v1::EventKind::Delete => EventKind::Delete,
        v1::EventKind::Expired => EventKind::Expired,
        v1::EventKind::Exists => EventKind::Exists,
        v1::EventKind::Unspecified => return None,
    };
    let (key, value) = (Key::new(event.key).ok()?, Value::new(event.value).ok()?);
    Some(Event {
        kind,
        key,
        revision: Revision(event.revision),
        place: Revision(event.place.max(event.revision)),
        value,
    })
}
