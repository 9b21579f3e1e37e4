//! Watches, which deliver each change to a range of keys exactly once and in order.
//!
//! Every change to a key increments its shard's revision, and a child shard continues counting from the revision of the
//! split. A watch's position is therefore one revision per arc of the hash ring, and is encoded in its [`WatchToken`].
//! A [`Watcher`] long-polls a replica of each shard for the changes after its position, and the replica responds when
//! it has some. A replica keeps no state for a watcher other than its pending request. A watcher that stops reading
//! therefore costs nothing, but its position may fall out of the change history.
//!
//! A watch that starts with the existing entries lists them one arc at a time. Its position then also includes the
//! first key that has not been listed yet. Changes to keys from there onwards are omitted, because the listing will
//! show their result. Only a few arcs are listed at a time, so that a token only contains a few keys.
//!
//! If a position has left the history, a watch that allows it *catches up*: it lists only the keys that changed after
//! that position, including deleted ones. If it falls out of the history again meanwhile, it finishes that pass without
//! live changes, and starts another. So a slow watch still receives every key, however fast the others change.
//!
//! After a restore, a shard reuses revision numbers. A position therefore also names the generation that assigned its
//! revision, and a replica whose generations don't match doesn't have the history for it.
//!
//! Invariant: a position always means that every change up to it has been delivered, or is covered by its catch-up.

mod token;
mod watcher;

use bytes::Bytes;

pub use self::{
    token::WatchToken,
    watcher::{FAILING_MICROS_MAX, News, Start, WatchCall, WatchOptions, Watcher},
};
use crate::model::{
    range::KeyRange,
    shard_map::Arc,
    types::{Generation, Key, Revision, ShardId, Value},
};

/// How long a replica holds a watch request before sending a response with no changes, in microseconds. The wait is
/// capped at half of the request's timeout.
pub const PROGRESS_MICROS: u64 = 5_000_000;

/// A watch's request to one shard for the changes to a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesRequest {
    /// The range of keys to watch.
    pub range: KeyRange,
    /// The hash ring positions to watch. Keys at other positions are ignored.
    pub arc: Arc,
    /// The revision up to which the client has received all changes. `None` for a new watch, in which case the leader
    /// responds with the current revision to start from.
    pub after: Option<Revision>,
    /// The generation (a random id) that the shard had when it assigned the revision `after`, or a later generation. A
    /// shard that was restored from a disk copy reuses revision numbers, and uses this id to detect that `after`
    /// belongs to the history that it lost.
    pub generation: Option<Generation>,
    /// The key at which the watch's initial listing of existing entries continues, or `None` if no listing is in
    /// progress. The client has not received this key or any later one yet.
    pub unlisted: Option<Bytes>,
    /// Whether to return only keys, without their values.
    pub keys_only: bool,
    /// Whether the replica may start or continue a catch-up if its history doesn't reach back to `after`.
    pub catch_up: bool,
    /// Set during a catch-up, whose listing only includes the keys that changed after this revision.
    pub since: Option<Revision>,
}

/// One shard's response to a watch request, containing the changes to a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    /// The range of hash ring positions that the response covers. This is the requested range, or only its first part
    /// if the shard has split.
    pub arc: Arc,
    /// The shard to which the watch should send its next request for the hash range `arc`.
    pub shard: ShardId,
    /// The revision up to which all changes have been delivered.
    pub revision: Revision,
    /// The generation (a random id) that the shard had when it assigned `revision`. A shard that was restored from a
    /// disk copy reuses revision numbers, and uses this id to detect revisions from the history that it lost.
    pub generation: Option<Generation>,
    /// The change events, in ascending order of `Event::place`.
    pub changes: Vec<Event>,
    /// Set if `changes` is empty because the replica's history doesn't reach back to this revision. The watch must catch
    /// up from it. Unless a catch-up is already in progress, `listed` is the first page of that catch-up.
    pub missed_after: Option<Revision>,
    /// The next page of the listing as of `revision`, in ascending key order. An initial listing has the existing
    /// entries, and a catch-up has the latest change of each changed key.
    pub listed: Vec<Event>,
    /// The first key that has not been listed yet, or `None` if no listing is in progress.
    pub unlisted: Option<Bytes>,
}

/// A watch event for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// What happened to the key.
    pub kind: EventKind,
    /// The key that the event refers to.
    pub key: Key,
    /// The revision at which the key was changed.
    pub revision: Revision,
    /// The shard's revision after the change was applied, which orders the events in the watch stream. It equals
    /// `revision`, except for writes by cross-shard transactions. Those get their `revision` earlier, when the key is
    /// locked.
    pub place: Revision,
    /// The key's value if the key exists. Empty in a keys-only watch.
    pub value: Value,
}

impl Event {
    /// Returns the combined size of the event's key and value in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.as_bytes().len() + self.value.as_bytes().len()
    }
}

/// The kind of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
    /// The key was deleted because its time to live ran out.
    Expired,
    /// The key already exists. A watch lists existing keys when it starts, or after it has lost its position in the
    /// change history.
    Exists,
}
