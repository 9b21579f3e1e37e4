//! The version history of every key, as produced by the model. Scans and watches are checked against it.

use std::collections::BTreeMap;

use kv_core::{
    range::KeyRange,
    types::Key,
    watch::{Event, EventKind},
};
use kv_judge::history::Moment;

/// A change to a key, with the time at which a replica first applied it. No client can observe the change before then.
#[derive(Clone, Debug)]
pub struct Version {
    /// When a replica first applied the change.
    pub at: Moment,
    /// The put, delete or expiry that created this version.
    pub change: Event,
}

impl Version {
    /// Checks whether the key exists after this change.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.change.kind == EventKind::Put
    }
}

/// The version history of all keys.
#[derive(Debug, Default)]
pub struct Versions(BTreeMap<Key, Vec<Version>>);

impl Versions {
    /// Appends a change to its key's history.
    pub fn add(&mut self, at: Moment, change: Event) {
        self.0.entry(change.key.clone()).or_default().push(Version { at, change });
    }

    /// Returns a key's versions, oldest first.
    #[must_use]
    pub fn of(&self, key: &Key) -> &[Version] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns every key in `range` that ever existed, along with its versions.
    pub fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = (&'a Key, &'a [Version])> {
        self.0.iter().filter(|(key, _)| range.contains(key.as_bytes())).map(|(key, versions)| (key, &versions[..]))
    }
}

/// Returns how many of a key's versions were committed before `moment`.
#[must_use]
pub fn count_before(versions: &[Version], moment: Moment) -> usize {
    versions.partition_point(|version| version.at < moment)
}

#[cfg(test)]
pub(crate) mod testing {
    use kv_core::types::{Revision, Value};

    use super::*;

    pub(crate) fn at(event: u64) -> Moment {
        Moment { event, micros: event * 1_000_000 }
    }

    pub(crate) fn event(kind: EventKind, key: &'static str, revision: u64) -> Event {
        let has_value = matches!(kind, EventKind::Put | EventKind::Exists);
        let value = Value::new(if has_value { format!("v{revision}") } else { String::new() }).unwrap();
        Event { kind, key: Key::new(key).unwrap(), revision: Revision(revision), place: Revision(revision), value }
    }

    /// Returns a history in which `a` is put at times 10 and 30 and deleted at 50, and `b` is put at 20 and 40. Each
    /// revision is the time divided by ten.
    pub(crate) fn two_keys() -> Versions {
        let mut versions = Versions::default();
        for (key, revision) in [("a", 1), ("b", 2), ("a", 3), ("b", 4), ("a", 5)] {
            let kind = if revision == 5 { EventKind::Delete } else { EventKind::Put };
            versions.add(at(10 * revision), event(kind, key, revision));
        }
        versions
    }
}
