//! Watches on a [`MemoryKv`]. As in a cluster, a watch is just a position in the store's change history.
//!
//! A catch-up is a listing of the changed keys. If the watch falls out of the history again, that listing starts over.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kv_core::{
    range::{KeyRange, successor},
    scan::{PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, PageRequest, Scan},
    types::{Revision, Value},
    watch::{Event, EventKind, News, PROGRESS_MICROS, Start, WatchOptions, WatchToken},
};
use tokio::time::{Instant, timeout};

use super::{MemoryKv, store::Store};
use crate::model::{
    error::Result,
    operation::{Feed, Subscription},
};

struct Watcher {
    range: KeyRange,
    options: WatchOptions,
    /// The revision up to which all changes have been delivered.
    after: Revision,
    /// The key at which the watch's initial listing or catch-up resumes, or `None` if neither is in progress.
    unlisted: Option<Bytes>,
    /// Set during a catch-up, which lists the keys that changed after this revision.
    since: Option<Revision>,
    /// Whether the watch resumed during a catch-up, and has yet to report that.
    is_resuming_catch_up: bool,
}

/// Starts a watch. Returns its initial token and the stream of updates that follow it.
pub(super) fn follow(kv: MemoryKv, store: &mut Store, subscription: Subscription) -> Result<(WatchToken, Feed)> {
    let Subscription { range, start, options } = subscription;
    store.expire();
    let (after, unlisted, since) = match start {
        Start::Now => (store.revision, None, None),
        Start::Initial => (store.revision, Some(range.from.clone()), None),
        Start::After(token) => {
            token.check(store.cluster, &range)?;
            let (after, unlisted) = token.first_place();
            (after.unwrap_or_default(), unlisted.cloned(), token.first_since())
        }
    };
    let watcher = Watcher { range, options, after, unlisted, since, is_resuming_catch_up: since.is_some() };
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
        let at = |unlisted| WatchToken::at(store.cluster, &self.range, self.after, unlisted);
        match (self.since, self.unlisted.clone()) {
            (Some(since), Some(unlisted)) => at(None).catching_up(since, unlisted),
            (_, unlisted) => at(unlisted),
        }
    }

    /// Returns the watch's next update, if any, and advances its position past that update.
    fn next_update(&mut self, store: &Store) -> Option<News> {
        if std::mem::take(&mut self.is_resuming_catch_up) {
            return Some(if self.options.catch_up { News::CatchingUp } else { self.restart_listing(store) });
        }

        let behind = store.revision.0.checked_sub(self.after.0).and_then(|behind| usize::try_from(behind).ok());
        let Some(first) = behind.and_then(|behind| store.history.len().checked_sub(behind)) else {
            return self.skip_missing_history(store);
        };
        let known = self.range.clone().and(KeyRange { from: Bytes::new(), to: self.unlisted.clone() });
        let changes = store.history.range(first..).filter(|change| known.contains(change.key.as_bytes()));
        let changes: Vec<_> = changes.take(PAGE_ENTRIES_MAX).map(|change| self.shown(change)).collect();
        if let Some(last) = changes.last() {
            self.after = last.revision;
            return Some(News::Events(changes));
        }
        let has_moved = std::mem::replace(&mut self.after, store.revision) != store.revision;
        let unlisted = self.unlisted.clone()?;
        // Tokens between listed entries are derived from the preceding token, so first emit a token that has the
        // current revision.
        Some(match self.since {
            _ if has_moved => News::Events(Vec::new()),
            Some(since) => self.list_changed(store, unlisted, since),
            None => self.list(store, unlisted),
        })
    }

    fn shown(&self, change: &Event) -> Event {
        Event { value: if self.options.keys_only { Value::default() } else { change.value.clone() }, ..change.clone() }
    }

    /// Moves a watch whose position has left the history to the current revision. Returns `None` if it missed nothing.
    fn skip_missing_history(&mut self, store: &Store) -> Option<News> {
        let since = self.since.unwrap_or(self.after);
        let is_initial_listing = self.unlisted.is_some() && self.since.is_none();
        self.after = store.revision;
        match store.changed_after(&self.range, since).filter(|_| !is_initial_listing) {
            Some(changed) if changed.is_empty() && self.since.is_none() => None,
            Some(_) if self.options.catch_up => {
                self.unlisted = Some(self.range.from.clone());
                Some(if self.since.replace(since).is_none() { News::CatchingUp } else { News::Events(Vec::new()) })
            }
            _ => Some(self.restart_listing(store)),
        }
    }

    fn restart_listing(&mut self, store: &Store) -> News {
        self.after = store.revision;
        self.unlisted = Some(self.range.from.clone());
        self.since = None;
        News::HistoryLost
    }

    fn list_changed(&mut self, store: &Store, from: Bytes, since: Revision) -> News {
        let Some(changed) = store.changed_after(&KeyRange { from, ..self.range.clone() }, since) else {
            return self.restart_listing(store);
        };
        self.unlisted = changed.last().map(|last| successor(last.key.as_bytes()));
        if changed.is_empty() {
            self.since = None;
            return News::CaughtUp;
        }
        News::Events(changed.iter().map(|change| self.shown(change)).collect())
    }

    fn list(&mut self, store: &Store, from: Bytes) -> News {
        let scan =
            Scan { range: KeyRange { from, ..self.range.clone() }, reverse: false, keys_only: self.options.keys_only };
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
