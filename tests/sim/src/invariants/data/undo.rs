//! Differences between two backups (specific to kv): an undo finds exactly the keys whose values differ between the
//! model's states at the two backup cuts, or that have a TTL in only one of them. It reports each such key once, with
//! both of its entries.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    backup::{BackupEntry, Difference},
    types::{Entry, Key},
};

use super::snapshot::ExpectedContents;

/// The property name that failure reports use when the differences computed between two backups are wrong.
pub const NAME: &str = "an undo finds the model's changes";

/// A key's state in a backup: its entry and whether it has a TTL, or `None` if it is absent.
type State<'a> = Option<(&'a Entry, bool)>;

/// Checks the differences between two backups, as `kv undo` computes them, for the keys that start with `prefix`.
///
/// # Errors
/// Describes the first key that is reported twice, or whose reported difference doesn't match the reference model.
pub fn check_differences(
    earlier: &ExpectedContents,
    later: &ExpectedContents,
    prefix: &[u8],
    differences: &[Difference],
) -> Result<(), String> {
    let keys = earlier.keys().chain(later.keys()).filter(|key| key.as_bytes().starts_with(prefix));
    let expected = keys.map(|key| (key, [earlier.get(key), later.get(key)]));
    check(&expected.collect(), differences)
}

fn check(states: &BTreeMap<&Key, [State<'_>; 2]>, differences: &[Difference]) -> Result<(), String> {
    let mut found = BTreeMap::new();
    for Difference { key, earlier, later } in differences {
        if found.insert(key, [state_of(earlier.as_ref()), state_of(later.as_ref())]).is_some() {
            return Err(format!("it finds {key:?} twice"));
        }
    }

    let differs = |both: &&[State<'_>; 2]| {
        let [earlier, later] = both.map(|state| state.map(|(entry, has_ttl)| (&entry.value, has_ttl)));
        earlier != later
    };
    for key in states.keys().chain(found.keys()).collect::<BTreeSet<_>>() {
        let expected = states.get(key).filter(differs);
        if found.get(key) != expected {
            return Err(format!("it finds {key:?} as {:?}, and the model as {expected:?}", found.get(key)));
        }
    }
    Ok(())
}

fn state_of(found: Option<&BackupEntry>) -> State<'_> {
    found.map(|found| (&found.entry, found.ttl.is_some()))
}

#[cfg(test)]
mod tests {
    use kv_core::types::{Revision, Value};

    use super::*;

    fn entry(value: &'static str, revision: u64) -> Entry {
        Entry { revision: Revision(revision), value: Value::new(value).unwrap() }
    }

    #[test]
    fn a_missing_duplicate_invented_or_misdated_difference_is_rejected() {
        let [changed, repeated] = ["changed", "repeated"].map(|name| Key::new(name).unwrap());
        let [old, new, again] = [entry("old", 1), entry("new", 2), entry("old", 3)];
        let states = BTreeMap::from([
            (&changed, [Some((&old, false)), Some((&new, false))]),
            (&repeated, [Some((&old, false)), Some((&again, false))]),
        ]);
        let difference = |key: &Key, later: &Entry| {
            let found = |entry: &Entry| Some(BackupEntry { key: key.clone(), entry: entry.clone(), ttl: None });
            Difference { key: key.clone(), earlier: found(&old), later: found(later) }
        };

        let expected = difference(&changed, &new);
        assert_eq!(check(&states, std::slice::from_ref(&expected)), Ok(()));
        for wrong in [
            vec![],
            vec![expected.clone(), expected.clone()],
            vec![expected, difference(&repeated, &again)],
            vec![difference(&changed, &entry("new", 9))],
        ] {
            assert!(check(&states, &wrong).is_err(), "{wrong:?}");
        }
    }
}
