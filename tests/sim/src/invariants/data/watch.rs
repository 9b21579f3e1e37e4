//! Watches (ours): every change of a key comes once and in order, or `HistoryLost` comes before anything later. A listing
//! gives each key that exists, in a version from which its changes go on without a gap. In the end nothing is left to tell.
//!
//! The changes of a topic's groups come without their values.

use std::collections::BTreeMap;

use kv_core::{
    range::KeyRange,
    types::{Key, Value},
    watch::{Event, EventKind},
};
use kv_judge::history::Moment;

use super::topics::group_of;
use crate::invariants::facts::versions::{Version, Versions, count_before};

/// The name of the property.
pub const NAME: &str = "watch";

/// The knowledge of one watcher, over all the times that it resumes.
#[derive(Debug)]
pub struct WatchChecker {
    range: KeyRange,
    /// The moment of its call, or of the last loss of history.
    began: Moment,
    /// The moment at which it was told that it has started. Only a watch without a listing needs it.
    started: Option<Moment>,
    /// Whether it has been, or is being, told all entries.
    knows_all: bool,
    is_listing: bool,
    /// The number of each key's changes that it knows.
    known: BTreeMap<Key, usize>,
}

impl WatchChecker {
    /// A watch that is called now, with or without the entries that exist.
    #[must_use]
    pub fn new(range: KeyRange, is_initial: bool, now: Moment) -> Self {
        Self { range, began: now, started: None, knows_all: is_initial, is_listing: is_initial, known: BTreeMap::new() }
    }

    /// It is told that it has started. A watch that resumes hears that again.
    pub fn started(&mut self, now: Moment) {
        self.started.get_or_insert(now);
    }

    /// It is told that its history is lost.
    pub fn history_lost(&mut self, now: Moment) {
        *self = Self::new(self.range.clone(), true, now);
    }

    /// It is told that all entries have come.
    ///
    /// # Errors
    /// If it expects none, or one is missing.
    pub fn synced(&mut self, versions: &Versions) -> Result<(), String> {
        if !std::mem::take(&mut self.is_listing) {
            return Err("a watch that lists nothing is told that it is synced".to_owned());
        }
        let was_there = |all: &[Version]| {
            count_before(all, self.began).checked_sub(1).is_some_and(|first| all[first..].iter().all(Version::exists))
        };
        match versions.within(&self.range).find(|(key, all)| !self.known.contains_key(key) && was_there(all)) {
            Some((key, _)) => Err(format!("the listing lacks {key:?}")),
            None => Ok(()),
        }
    }

    /// Checks an event that the watch has delivered.
    ///
    /// # Errors
    /// If that never happened, or is not the next of its key.
    pub fn check_event(&mut self, event: &Event, versions: &Versions) -> Result<(), String> {
        let all = versions.of(&event.key);
        let is_listed = event.kind == EventKind::Exists;
        let place = all.iter().rposition(|Version { change, .. }| match is_listed {
            true => *change == Event { kind: EventKind::Put, place: change.place, ..event.clone() },
            // A plain put under a group's key is told with its value. Only the forger makes such puts.
            false if event.key.as_bytes().starts_with(b"topics/forged/") && change == event => true,
            false if group_of(&event.key).is_some() => *event == Event { value: Value::default(), ..change.clone() },
            false => change == event,
        });
        let place = place
            .filter(|_| self.range.contains(event.key.as_bytes()))
            .ok_or_else(|| format!("{event:?} never happened"))?;

        let is_next = match (self.known.insert(event.key.clone(), place + 1), place.checked_sub(1)) {
            (Some(known), _) => known == place && !is_listed,
            (None, _) if is_listed => self.is_listing && place + 1 >= count_before(all, self.began),
            (None, _) if place < count_before(all, self.began) => false,
            (None, Some(before)) if self.knows_all => !all[before].exists(),
            (None, Some(before)) => self.started.is_some_and(|started| all[before].at < started),
            (None, None) => true,
        };
        if is_next {
            Ok(())
        } else {
            Err(format!("{event:?} is change {place} of its key, and not the next for {self:?}"))
        }
    }

    /// Describes a change that it has not been told yet, among those that were committed before a moment.
    #[must_use]
    pub fn missing_change(&self, versions: &Versions, before: Moment) -> Option<String> {
        let Some(started) =
            self.started.filter(|_| !self.knows_all).or((self.knows_all && !self.is_listing).then_some(self.began))
        else {
            return Some("the watch has not started, or is listing".to_owned());
        };
        versions.within(&self.range).find_map(|(key, all)| {
            let count = count_before(all, before);
            let last = all[..count].last()?;
            let is_told = match self.known.get(key) {
                Some(known) => *known >= count,
                None if self.knows_all => all[count - 1..].iter().any(|version| !version.exists()),
                None => last.at < started,
            };
            (!is_told).then(|| format!("{:?} has not come", last.change))
        })
    }
}

#[cfg(test)]
mod tests {
    use EventKind::{Delete, Exists, Put};

    use super::*;
    use crate::invariants::facts::versions::testing::{at, event, two_keys};

    /// Judges a whole watch that is called at 25. A listing ends behind its last entry.
    fn judged(is_initial: bool, events: &[(EventKind, &'static str, u64)]) -> Result<(), String> {
        let versions = two_keys();
        let mut watched = WatchChecker::new(KeyRange::default(), is_initial, at(25));
        watched.started(at(26));
        events
            .iter()
            .try_for_each(|(kind, key, revision)| watched.check_event(&event(*kind, key, *revision), &versions))?;
        if is_initial {
            watched.synced(&versions)?;
        }
        watched.missing_change(&versions, at(99)).map_or(Ok(()), Err)
    }

    #[test]
    fn right_watches_hold() {
        assert_eq!(judged(false, &[(Put, "b", 4), (Put, "a", 3), (Delete, "a", 5)]), Ok(()));
        assert_eq!(judged(true, &[(Exists, "a", 3), (Delete, "a", 5), (Exists, "b", 2), (Put, "b", 4)]), Ok(()));
        assert_eq!(judged(true, &[(Exists, "b", 4)]), Ok(()));
    }

    #[test]
    fn wrong_watches_are_refused() {
        judged(false, &[(Put, "b", 4), (Delete, "a", 5)]).expect_err("a gap");
        judged(false, &[(Put, "a", 3), (Put, "a", 3), (Put, "b", 4), (Delete, "a", 5)]).expect_err("twice");
        judged(false, &[(Put, "a", 3), (Put, "b", 4)]).expect_err("the delete never comes");
        judged(false, &[(Put, "b", 2), (Put, "b", 4), (Put, "a", 3), (Delete, "a", 5)])
            .expect_err("from before its call");
        judged(false, &[(Put, "a", 3), (Put, "b", 4), (Delete, "a", 5), (Put, "a", 6)]).expect_err("invented");
        judged(true, &[]).expect_err("b is not listed");
        judged(true, &[(Put, "b", 4)]).expect_err("a change of a key that was not listed");
    }
}
