//! A raw gRPC watch stream to a specific kv or etcd node. This bypasses kv-client, which would choose the node itself.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use kv_bench::kind::Kind;
use kv_proto::v1;
use tokio::sync::Semaphore;
use tonic::{Streaming, transport::Channel};

use super::{
    store::{bytes, end_of},
    text, with_timeout,
};
use crate::etcd::wire::{self, watch_client::WatchClient};

/// Maximum number of watch creation requests in flight on one stream. Further requests are held back, so that the
/// memory measurement reflects established watches rather than queued requests.
const STARTING_MAX: usize = 16;

/// The set of keys that a watch covers.
pub(super) enum Watched {
    /// Watches a single key.
    Key(String),
    /// Watches all keys that start with this prefix.
    Prefix(String),
}

/// A watch event from either kv or etcd.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Change {
    /// The id of the watch that received the event.
    pub(super) watch: u64,
    /// The key that changed.
    pub(super) key: Bytes,
    /// The revision at which the key changed.
    pub(super) revision: u64,
    /// The key's new value, or `None` if the key expired.
    pub(super) value: Option<Bytes>,
}

/// An open gRPC stream that carries one or more watches.
pub(super) struct Watches {
    responses: Responses,
    /// Number of watches that the server has confirmed as started.
    started: usize,
    /// Events that were received but not yet returned by `next`.
    changes: VecDeque<Change>,
}

enum Responses {
    Kv(Streaming<v1::WatchResponse>),
    Etcd(Streaming<wire::WatchResponse>),
}

impl Watches {
    /// Opens a watch stream, and waits until the server has confirmed all the given watches. Watch ids must be
    /// non-zero.
    pub(super) async fn open(kind: Kind, channel: Channel, watches: &[(u64, Watched)]) -> Result<Self, String> {
        let room = Arc::new(Semaphore::new(STARTING_MAX));
        let responses = if kind == Kind::Etcd {
            let requests: Vec<_> = watches.iter().map(|(id, watched)| watched.for_etcd(*id)).collect();
            let opened = WatchClient::new(channel).watch(paced(requests, room.clone())).await;
            Responses::Etcd(opened.map_err(text)?.into_inner())
        } else {
            let requests: Vec<_> = watches.iter().map(|(id, watched)| watched.for_kv(*id)).collect();
            let mut client = v1::kv_client::KvClient::new(channel);
            let opened = client.watch(paced(requests, room.clone())).await;
            Responses::Kv(opened.map_err(text)?.into_inner())
        };
        let mut this = Self { responses, started: 0, changes: VecDeque::new() };
        while this.started < watches.len() {
            let before = this.started;
            with_timeout("start of a watch", this.receive()).await?;
            room.add_permits(this.started - before);
        }
        Ok(this)
    }

    /// Waits for the next watch event, without a timeout. This method is cancel safe: dropping the future loses no
    /// events.
    pub(super) async fn next(&mut self) -> Result<Change, String> {
        loop {
            if let Some(change) = self.changes.pop_front() {
                return Ok(change);
            }
            self.receive().await?;
        }
    }

    async fn receive(&mut self) -> Result<(), String> {
        const ENDED: &str = "the stream of watches has ended";

        match &mut self.responses {
            Responses::Kv(responses) => {
                let response = responses.message().await.map_err(text)?.ok_or(ENDED)?;
                match response.news() {
                    v1::WatchNews::Started => self.started += 1,
                    v1::WatchNews::Events => {}
                    other => return Err(format!("a watch got {other:?}: {:?}", response.error)),
                }

                for event in response.events {
                    let value = match event.kind() {
                        v1::EventKind::Put => Some(event.value),
                        v1::EventKind::Expired => None,
                        other => return Err(format!("a watch got an event {other:?}")),
                    };
                    self.changes.push_back(Change {
                        watch: response.id,
                        key: event.key,
                        revision: event.revision,
                        value,
                    });
                }
            }
            Responses::Etcd(responses) => {
                let response = responses.message().await.map_err(text)?.ok_or(ENDED)?;
                if response.canceled {
                    return Err(format!("a watch was cancelled: {}", response.cancel_reason));
                }

                self.started += usize::from(response.created);
                for event in response.events {
                    let is_put = event.r#type() == wire::event::Type::Put;
                    let wire::KeyValue { key, mod_revision, value, .. } = event.kv.ok_or("an event has no key")?;
                    let watch = response.watch_id as u64;
                    let revision = mod_revision as u64;
                    self.changes.push_back(Change { watch, key, revision, value: is_put.then_some(value) });
                }
            }
        }
        Ok(())
    }
}

/// Returns a stream that yields `requests` in order, consuming one permit from the semaphore `room` for each. The
/// stream waits while no permit is available, and stays open after the last request.
fn paced<T: Send>(requests: Vec<T>, room: Arc<Semaphore>) -> impl Stream<Item = T> + Send {
    let sent = stream::iter(requests).then(move |request| {
        let permit = room.clone().acquire_owned();
        async move {
            permit.await.expect("the semaphore is never closed").forget();
            request
        }
    });
    sent.chain(stream::pending())
}

impl Watched {
    fn for_kv(&self, id: u64) -> v1::WatchRequest {
        let range = match self {
            Self::Key(key) => v1::KeyRange { from: bytes(key), to: format!("{key}\0").into(), ..Default::default() },
            Self::Prefix(prefix) => v1::KeyRange { prefix: bytes(prefix), ..Default::default() },
        };
        v1::WatchRequest { id, range: Some(range), ..Default::default() }
    }

    fn for_etcd(&self, id: u64) -> wire::WatchRequest {
        let (key, range_end) = match self {
            Self::Key(key) => (bytes(key), Bytes::new()),
            Self::Prefix(prefix) => (bytes(prefix), end_of(prefix)),
        };
        let create = wire::WatchCreateRequest { key, range_end, start_revision: 0, watch_id: id as i64 };
        wire::WatchRequest { create_request: Some(create) }
    }
}
