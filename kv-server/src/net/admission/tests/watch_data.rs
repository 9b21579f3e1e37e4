//! Builds a watch's requests and the shards' responses to them.

use std::sync::Arc;

use kv_core::{
    range::KeyRange,
    shard_map,
    types::{Key, NodeId, Revision, ShardId, Value},
    watch::{Changes, ChangesRequest, Event, EventKind, WatchCall},
};

use crate::net::replies::mailbox::{Mailbox, Poll};

pub(crate) fn poll(mailbox: &Arc<Mailbox>) -> Box<Poll> {
    let range = KeyRange::default();
    let arc = shard_map::Arc::RING;
    let request = ChangesRequest {
        range,
        arc,
        after: None,
        generation: None,
        unlisted: None,
        keys_only: false,
        catch_up: false,
        since: None,
    };
    Poll::new(
        mailbox,
        WatchCall { id: 1, backoff_micros: 0, node: NodeId(1), shard: ShardId(1), deadline_micros: 1, request },
    )
}

pub(crate) fn change(bytes: usize) -> Box<Changes> {
    let key = Key::new("k").unwrap();
    let value = Value::new(vec![7; bytes]).unwrap();
    let revision = Revision(1);
    let changes = vec![Event { kind: EventKind::Put, key, revision, place: revision, value }];
    let arc = shard_map::Arc::RING;
    Box::new(Changes {
        arc,
        shard: ShardId(1),
        revision,
        generation: None,
        changes,
        missed_after: None,
        listed: Vec::new(),
        unlisted: None,
    })
}
