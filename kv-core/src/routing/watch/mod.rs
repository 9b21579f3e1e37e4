//! Watches: the changes of a range of keys, each once and in order.
//!
//! Each change of a key raises the revision of its shard, and a shard that is split off counts on from the revision of
//! the split. So the place of a watch is a revision for each arc of the ring: its [`WatchToken`]. A [`Watcher`] asks a
//! replica of each shard for the changes behind its place, and the replica answers when it has some. A replica holds
//! nothing for a watcher but its request. So a watcher that does not read costs nothing, and may lose its place.
//!
//! A watch that begins with the entries that exist lists them arc by arc. Its place then also has the first key that is
//! not listed yet. Changes of the keys from there on are left out, because the listing will show their result. Only a
//! few arcs are listed at a time, so that a token has only a few keys.
//!
//! After a restore a shard gives its revisions again. So a place also names the generation that drew its revision, and
//! a replica whose generations don't fit it lacks the history.
//!
//! Invariant: a place always means "everything up to here is told".

mod token;
mod watcher;

use bytes::Bytes;

pub use self::{
    token::WatchToken,
    watcher::{FAILING_MICROS_MAX, News, Start, WatchCall, Watcher},
};
use crate::model::{
    range::KeyRange,
    shard_map::Arc,
    types::{Generation, Key, Revision, ShardId, Value},
};

/// A replica answers after this many microseconds even if nothing has changed, or after half the time of the request.
pub const PROGRESS_MICROS: u64 = 5_000_000;

/// A request for the changes of a range in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesRequest {
    /// The keys.
    pub range: KeyRange,
    /// Only keys at these positions.
    pub arc: Arc,
    /// The revision up to which the caller knows all changes. Without one, the leader answers with the present
    /// revision.
    pub after: Option<Revision>,
    /// The generation that drew that revision, or a later one.
    pub generation: Option<Generation>,
    /// The caller does not know the keys from this one on. They are listed.
    pub unlisted: Option<Bytes>,
    /// Whether values are left out.
    pub keys_only: bool,
}

/// The changes of a range in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    /// The positions that they cover: the beginning of the arc that was asked for.
    pub arc: Arc,
    /// The shard that has the next changes of these positions.
    pub shard: ShardId,
    /// The revision up to which all changes are told.
    pub revision: Revision,
    /// The generation that drew it.
    pub generation: Option<Generation>,
    /// The changes, ascending by place.
    pub changes: Vec<Event>,
    /// Entries at that revision, ascending by key.
    pub listed: Vec<Event>,
    /// The first key that is still not listed.
    pub unlisted: Option<Bytes>,
}

/// An event of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The kind.
    pub kind: EventKind,
    /// The key.
    pub key: Key,
    /// The revision of the change.
    pub revision: Revision,
    /// The shard's revision after the change. It is above `revision` if a transaction over shards had locked the key.
    pub place: Revision,
    /// The value of a key that exists; empty if only keys were asked for.
    pub value: Value,
}

impl Event {
    /// Bytes of its key and its value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.as_bytes().len() + self.value.as_bytes().len()
    }
}

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
    /// The key's time to live has ended.
    Expired,
    /// The key exists. The watch lists it at its start, or after a loss of history.
    Exists,
}
