//! Watches on a [`MemoryKv`]. As in a cluster, a watch is just a position in the store's change history.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kv_core::{
    range::{KeyRange, successor},
    scan::{PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, PageRequest, Scan},
    types::{Revision, Value},
    watch::{Event, EventKind, News, PROGRESS_MICROS, Start, WatchToken},
};
use tokio::time::{Instant, timeout};

use super::{MemoryKv, store::Store};
use crate::model::{
    error::Result,
    operation::{Feed, Subscription},
};

struct Watcher {
    range: KeyRange,
    keys_only: bool,
    /// The revision up to which all changes have been delivered.
    after: Revision,
    /// The key at which the watch's initial listing of existing keys resumes, or `None` if no listing is in progress.
    unlisted: Option<Bytes>,
}

/// Starts a watch. Returns its initial token and the stream of updates that follow it.
pub(super) fn follow(kv: MemoryKv, store: &mut Store, subscription: Subscription) -> Result<(WatchToken, Feed)> {
    let Subscription { range, start, keys_only } = subscription;
    store.expire();
    let (after, unlisted) = match start {
        Start::Now => (store.revision, None),
        Start::Initial => (store.revision, Some(range.from.clone())),
        Start::After(token) => {
            token.check(store.cluster, &range)?;
            let (after, unlisted) = token.first_place();
            (after.unwrap_or_default(), unlisted.cloned())
        }
    };
    let watcher = Watcher { range, keys_only, after, unlisted };
    let token = watcher.token(store);
    let feed =
        stream::unfold((kv, watcher), |(kv, mut watcher)| async { Some((Ok(watcher.next(&kv).await), (kv, watcher))) });
    Ok((token, feed.boxed()))
}

impl Watcher {
    async fn next(&mut self, kv: &MemoryKv) -> (News, WatchToken) {
        let began = Instant::now();
        let changed = kv.lock().store.changed.clone();
        loop {
            // Subscribe first, so that a change made while this watch reads the store still wakes it.
            let changed = changed.notified();
            let quiet = Duration::from_micros(PROGRESS_MICROS).saturating_sub(began.elapsed());
            let due = {
                let store = &mut kv.lock().store;
                let due = store.expire();
                if let Some(news) =
                    self.next_update(store).or_else(|| quiet.is_zero().then(|| News::Events(Vec::new())))
                {
                    return (news, self.token(store));
                }
                due
            };
            let _either_may_bring_news = timeout(due.map_or(quiet, |due| due.min(quiet)), changed).await;
        }
    }

    fn token(&self, store: &Store) -> WatchToken {
        WatchToken::at(store.cluster, &self.range, self.after, self.unlisted.clone())
    }

    /// Returns the watch's next update, if any, and advances its position past that update.
    fn next_update(&mut self, store: &Store) -> Option<News> {
        let behind = store.revision.0.checked_sub(self.after.0).and_then(|behind| usize::try_from(behind).ok());
        let Some(first) = behind.and_then(|behind| store.history.len().checked_sub(behind)) else {
            self.after = store.revision;
            self.unlisted = Some(self.range.from.clone());
            return Some(News::HistoryLost);
        };
        let known = self.range.clone().and(KeyRange { from: Bytes::new(), to: self.unlisted.clone() });
        let changes = store.history.range(first..).filter(|change| known.contains(change.key.as_bytes()));
        let shown = |change: &Event| Event {
            value: if self.keys_only { Value::default() } else { change.value.clone() },
            ..change.clone()
        };
        let changes: Vec<_> = changes.take(PAGE_ENTRIES_MAX).map(shown).collect();
        if let Some(last) = changes.last() {
            self.after = last.revision;
            return Some(News::Events(changes));
        }
        let has_moved = std::mem::replace(&mut self.after, store.revision) != store.revision;
        let unlisted = self.unlisted.clone()?;
        // Tokens between listed entries are derived from the preceding token, so first emit a token that has the
        // current revision.
        Some(if has_moved { News::Events(Vec::new()) } else { self.list(store, unlisted) })
    }

    fn list(&mut self, store: &Store, from: Bytes) -> News {
        let scan = Scan { range: KeyRange { from, ..self.range.clone() }, reverse: false, keys_only: self.keys_only };
        let request = PageRequest {
            scan,
            arc: self.range.arc(),
            count_max: PAGE_ENTRIES_MAX,
            bytes_max: PAGE_BYTES_MAX,
            entry_bytes_max: None,
            totals: None,
        };
        let entries = store.page(&request).entries;
        self.unlisted = entries.last().map(|last| successor(last.key.as_bytes()));
        if entries.is_empty() {
            return News::Synced;
        }
        let listed = entries.into_iter().map(|found| Event {
            kind: EventKind::Exists,
            key: found.key,
            revision: found.entry.revision,
            place: found.entry.revision,
            value: found.entry.value,
        });
        News::Events(listed.collect())
    }
}
