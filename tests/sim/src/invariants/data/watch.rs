//! Watch guarantees (specific to kv): every change to a key is delivered exactly once and in order, or else
//! `HistoryLost` is delivered before any later change. An initial listing returns every existing key, at a version from
//! which its changes continue without a gap. Eventually, all changes are delivered.
//!
//! A watch that allows catch-ups may skip or repeat versions between `CatchingUp` and `CaughtUp`, but a key never goes
//! backwards. Such a watch only receives `HistoryLost` for a [cause](check_cause_of_loss) that the contract names.
//!
//! Live changes to a topic's consumer group records are delivered without their values.

use std::collections::BTreeMap;

use kv_core::{
    level::Level,
    range::KeyRange,
    state::record::{StateHeader, generations::GENERATIONS_MAX},
    types::{Key, Value},
    watch::{ChangesRequest, Event, EventKind},
};
use kv_judge::history::Moment;

use super::topics::group_of;
use crate::invariants::facts::versions::{Version, Versions, count_before};

/// The name under which violations of the watch guarantees are reported.
pub const NAME: &str = "watch";

/// Checks the events delivered to one watch, across all the times that it resumes.
#[derive(Debug)]
pub struct WatchChecker {
    range: KeyRange,
    /// When the watch was requested, or when it last received `HistoryLost`.
    began: Moment,
    /// When the watch received confirmation that it had started. This is only needed for a watch without an initial
    /// listing.
    started: Option<Moment>,
    /// Whether the watch received, or is receiving, a listing of all existing entries.
    has_listing: bool,
    is_listing: bool,
    /// Whether the watch has the option `catch_up`.
    pub allows_catch_up: bool,
    is_catching_up: bool,
    /// For each key, how many of its versions the watch has covered so far. The count runs from the key's first version
    /// to the latest one that the watch delivered.
    known: BTreeMap<Key, usize>,
}

impl WatchChecker {
    /// Creates a checker for a watch requested at `now`. `is_initial` is whether the watch starts with a listing of the
    /// existing entries.
    #[must_use]
    pub fn new(range: KeyRange, is_initial: bool, now: Moment) -> Self {
        Self {
            range,
            began: now,
            started: None,
            has_listing: is_initial,
            is_listing: is_initial,
            allows_catch_up: false,
            is_catching_up: false,
            known: BTreeMap::new(),
        }
    }

    /// Records that the watch was confirmed as started. A resumed watch receives this confirmation again, but only the
    /// first one counts.
    pub fn started(&mut self, now: Moment) {
        self.started.get_or_insert(now);
        // A watch that resumes during a catch-up must announce it again.
        self.is_catching_up = false;
    }

    /// Returns whether a replica must offer the watch a catch-up, if the shard's records allow one.
    #[must_use]
    pub fn may_catch_up(&self) -> bool {
        self.allows_catch_up && !self.is_listing
    }

    /// Returns whether the watch is between `CatchingUp` and `CaughtUp`.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up
    }

    /// Records that the watch received `CatchingUp`.
    ///
    /// # Errors
    /// Fails if the watch doesn't allow catch-ups, is listing, or is already catching up.
    pub fn catching_up(&mut self) -> Result<(), String> {
        if !self.may_catch_up() || std::mem::replace(&mut self.is_catching_up, true) {
            return Err(format!("a catch-up starts for {self:?}"));
        }
        Ok(())
    }

    /// Records that the watch received `CaughtUp`.
    ///
    /// # Errors
    /// Fails if no catch-up was in progress.
    pub fn caught_up(&mut self) -> Result<(), String> {
        std::mem::take(&mut self.is_catching_up).ok_or_else(|| "a catch-up ends that never started".to_owned())
    }

    /// Records that the watch received `HistoryLost`, after which a new listing of all entries is expected.
    pub fn history_lost(&mut self, now: Moment) {
        *self = Self { allows_catch_up: self.allows_catch_up, ..Self::new(self.range.clone(), true, now) };
    }

    /// Records that the watch's listing of existing entries is complete.
    ///
    /// # Errors
    /// Fails if no listing was in progress, or if the listing missed a key.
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

    /// Checks an event that the watch delivered.
    ///
    /// # Errors
    /// Fails if the change never happened, or is not the next change to its key.
    pub fn check_event(&mut self, event: &Event, versions: &Versions) -> Result<(), String> {
        let all = versions.of(&event.key);
        let is_listed = event.kind == EventKind::Exists;
        let place = all.iter().rposition(|Version { change, .. }| match is_listed {
            true => *change == Event { kind: EventKind::Put, place: change.place, ..event.clone() },
            // A plain put to a group's key is delivered with its value. Only the simulated forger, which writes
            // arbitrary records to topic keys, makes such puts.
            false if event.key.as_bytes().starts_with(b"topics/forged/") && change == event => true,
            // A catch-up reads the records, which have their values.
            false if self.is_catching_up && change == event => true,
            false if group_of(&event.key).is_some() => *event == Event { value: Value::default(), ..change.clone() },
            false => change == event,
        });
        let place = place
            .filter(|_| self.range.contains(event.key.as_bytes()))
            .ok_or_else(|| format!("{event:?} never happened"))?;

        let is_next = match (self.known.insert(event.key.clone(), place + 1), place.checked_sub(1)) {
            (Some(known), _) if self.is_catching_up => known <= place + 1 && !is_listed,
            (Some(known), _) => known == place && !is_listed,
            (None, _) if is_listed => self.is_listing && place + 1 >= count_before(all, self.began),
            (None, _) if place < count_before(all, self.began) => false,
            (None, _) if self.is_catching_up => true,
            (None, Some(before)) if self.has_listing => !all[before].exists(),
            (None, Some(before)) => self.started.is_some_and(|started| all[before].at < started),
            (None, None) => true,
        };
        if is_next {
            Ok(())
        } else {
            Err(format!("{event:?} is change {place} of its key, and not the next for {self:?}"))
        }
    }

    /// Describes a change that was committed before `before` but was not delivered to the watch, or returns `None` if
    /// the watch is caught up.
    #[must_use]
    pub fn missing_change(&self, versions: &Versions, before: Moment) -> Option<String> {
        let Some(started) =
            self.started.filter(|_| !self.has_listing).or((self.has_listing && !self.is_listing).then_some(self.began))
        else {
            return Some("the watch has not started, or is listing".to_owned());
        };
        if self.is_catching_up {
            return Some("the watch is catching up".to_owned());
        }
        versions.within(&self.range).find_map(|(key, all)| {
            let count = count_before(all, before);
            let last = all[..count].last()?;
            let is_up_to_date = match self.known.get(key) {
                Some(known) => *known >= count,
                None if self.has_listing => all[count - 1..].iter().any(|version| !version.exists()),
                None => last.at < started,
            };
            (!is_up_to_date).then(|| format!("{:?} has not come", last.change))
        })
    }
}

/// Checks that a watch that may catch up had a reason to report `HistoryLost` after `request`. `header` is the newest
/// state header of the shard that was asked.
///
/// # Errors
/// Fails if the shard could have served a catch-up.
pub fn check_cause_of_loss(request: &ChangesRequest, header: &StateHeader) -> Result<(), String> {
    let since = request.since.or(request.after).unwrap_or_default();
    let overlaps = |prefix: &[u8]| !KeyRange::prefix(prefix).and(request.range.clone()).is_empty();
    let has_cause = header.level < Level(7)
        || since < header.deletions.horizon
        || (since < header.deletions.unrecorded && (overlaps(b"topics/") || overlaps(b"blobs/")))
        || header.generations.len() == GENERATIONS_MAX;
    has_cause
        .ok_or_else(|| format!("the history is lost for {request:?}, although the shard has {:?}", header.deletions))
}

#[cfg(test)]
mod tests {
    use EventKind::{Delete, Exists, Put};

    use super::*;
    use crate::invariants::facts::versions::testing::{at, event, two_keys};

    /// Runs the checker on a watch that is requested at time 25 and delivers exactly `events`. If `is_initial` is set,
    /// the watch's initial listing of existing keys ends after the last event.
    fn check_watch(is_initial: bool, events: &[(EventKind, &'static str, u64)]) -> Result<(), String> {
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
    fn correct_watches_are_accepted() {
        assert_eq!(check_watch(false, &[(Put, "b", 4), (Put, "a", 3), (Delete, "a", 5)]), Ok(()));
        assert_eq!(check_watch(true, &[(Exists, "a", 3), (Delete, "a", 5), (Exists, "b", 2), (Put, "b", 4)]), Ok(()));
        assert_eq!(check_watch(true, &[(Exists, "b", 4)]), Ok(()));
    }

    /// Runs the checker on a watch that is requested at time 15, catches up with `merged`, and then delivers `live`.
    fn check_catch_up(
        merged: &[(EventKind, &'static str, u64)],
        live: &[(EventKind, &'static str, u64)],
    ) -> Result<(), String> {
        let versions = two_keys();
        let mut watched = WatchChecker::new(KeyRange::default(), false, at(15));
        watched.allows_catch_up = true;
        watched.started(at(16));
        watched.catching_up()?;
        for (kind, key, revision) in merged {
            watched.check_event(&event(*kind, key, *revision), &versions)?;
        }
        watched.caught_up()?;
        for (kind, key, revision) in live {
            watched.check_event(&event(*kind, key, *revision), &versions)?;
        }
        watched.missing_change(&versions, at(99)).map_or(Ok(()), Err)
    }

    #[test]
    fn versions_may_only_be_skipped_or_repeated_during_a_catch_up() {
        assert_eq!(check_catch_up(&[(Delete, "a", 5), (Put, "b", 2), (Put, "b", 2)], &[(Put, "b", 4)]), Ok(()));
        check_catch_up(&[(Delete, "a", 5), (Put, "b", 4), (Put, "b", 2), (Put, "b", 4)], &[]).expect_err("backwards");
        check_catch_up(&[(Put, "b", 4)], &[(Delete, "a", 5)]).expect_err("a gap after the catch-up");
        check_catch_up(&[(Put, "b", 4)], &[]).expect_err("the delete never comes");
        WatchChecker::new(KeyRange::default(), false, at(15)).catching_up().expect_err("without the option");
    }

    #[test]
    fn incorrect_watches_are_rejected() {
        check_watch(false, &[(Put, "b", 4), (Delete, "a", 5)]).expect_err("a gap");
        check_watch(false, &[(Put, "a", 3), (Put, "a", 3), (Put, "b", 4), (Delete, "a", 5)]).expect_err("twice");
        check_watch(false, &[(Put, "a", 3), (Put, "b", 4)]).expect_err("the delete never comes");
        check_watch(false, &[(Put, "b", 2), (Put, "b", 4), (Put, "a", 3), (Delete, "a", 5)])
            .expect_err("from before its call");
        check_watch(false, &[(Put, "a", 3), (Put, "b", 4), (Delete, "a", 5), (Put, "a", 6)]).expect_err("invented");
        check_watch(true, &[]).expect_err("b is not listed");
        check_watch(true, &[(Put, "b", 4)]).expect_err("a change of a key that was not listed");
    }
}
