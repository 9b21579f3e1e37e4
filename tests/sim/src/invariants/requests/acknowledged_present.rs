//! Acknowledged writes are present (specific to kv): at the end of the run, every key has its last acknowledged write
//! or a later one.
//!
//! Linearizability already implies this. It has its own checker because it is the guarantee that users care about most,
//! and because the check is too simple to get wrong: it compares the final read of each key with the highest revision
//! that any client received.

use std::collections::BTreeMap;

use kv_core::types::Revision;
use kv_judge::{
    consistency::Violation,
    history::{Answer, Call, Consistency, History, Moment, Name, ObservedEntry, Operation, Previous},
};

/// The latest state of a key that any client observed in a response.
#[derive(Default)]
struct KnownKeyState {
    revision: Revision,
    /// The value at `revision`, or `None` if that revision deleted the key.
    value: Option<Name>,
    may_be_deleted: bool,
}

/// Checks that no acknowledged write is lost at the end of a history. The operations from event `final_reads_from`
/// onwards must include a final read of each key.
///
/// # Errors
/// Fails if a written key has no final read, or if its final read is missing an acknowledged write.
pub fn check(history: &History, final_reads_from: u64) -> Result<(), Violation> {
    let mut keys: BTreeMap<&Name, KnownKeyState> = BTreeMap::new();
    for operation in history.operations() {
        let Call::Write { key, value, .. } = &operation.call else {
            if let (Some(key), Some(Answer::Read { entry: Some(seen), .. })) =
                (operation.call.key(), operation.answer())
            {
                keys.entry(key).or_default().observe(seen.revision, Some(&seen.value));
            }
            continue;
        };

        let known = keys.entry(key).or_default();
        known.may_be_deleted |= value.is_none() && operation.is_open_write();
        if let Some(Answer::Written { revision, previous, .. }) = operation.answer() {
            known.observe(*revision, value.as_ref());
            if let Previous::Entry(seen) = previous {
                known.observe(seen.revision, Some(&seen.value));
            }
        }
    }

    let finals = final_reads(history, final_reads_from);
    for (key, known) in keys.iter().filter(|(_, known)| known.revision != Revision(0)) {
        let Some((at, entry)) = finals.get(key) else {
            let what = format!("key {key} was not read in the end");
            return Err(violation(what, Moment { event: final_reads_from, micros: 0 }));
        };
        if let Some(what) = known.find_lost_write(entry.as_ref()) {
            return Err(violation(format!("key {key}: {what}"), *at));
        }
    }
    Ok(())
}

fn final_reads(history: &History, from: u64) -> BTreeMap<&Name, (Moment, Option<ObservedEntry>)> {
    let final_read = |operation: &'_ Operation| match (&operation.call, &operation.completed) {
        (Call::Get { consistency: Consistency::Linearizable, .. }, Some((at, Answer::Read { entry, .. })))
            if operation.invoked.event >= from =>
        {
            Some((*at, entry.clone()))
        }
        _ => None,
    };
    history.operations().iter().filter_map(|operation| Some((operation.call.key()?, final_read(operation)?))).collect()
}

impl KnownKeyState {
    fn observe(&mut self, revision: Revision, value: Option<&Name>) {
        if revision > self.revision {
            self.revision = revision;
            self.value = value.cloned();
        }
    }

    fn find_lost_write(&self, found: Option<&ObservedEntry>) -> Option<String> {
        let revision = self.revision;
        match (&self.value, found) {
            (_, Some(seen)) if seen.revision > revision => None,
            (Some(value), Some(seen)) if seen.revision == revision && seen.value == *value => None,
            (None, None) => None,
            (Some(_), None) if self.may_be_deleted => None,
            (Some(value), found) => {
                Some(format!("{value} at revision {revision} was known, in the end there is {found:?}"))
            }
            (None, found) => Some(format!("it was deleted at revision {revision}, in the end there is {found:?}")),
        }
    }
}

fn violation(what: String, at: Moment) -> Violation {
    Violation { property: "acknowledged writes present", what, at }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(before: &str, last: &str) -> Result<(), Violation> {
        let history = format!("{before}9 c9 90@90 get k linearizable => 91@91 read {last} age:0\n");
        check(&history.parse().unwrap(), 90)
    }

    const PUTS: &str = "0 c1 1@1 put k a sync => 2@2 written 1\n1 c1 3@3 put k b sync => 4@4 written 5\n";

    #[test]
    fn the_last_write_or_a_later_one_is_accepted() {
        assert_eq!(verdict(PUTS, "5:b"), Ok(()));
        assert_eq!(verdict(PUTS, "7:unknown"), Ok(()));
        assert_eq!(verdict(&format!("{PUTS}2 c1 5@5 delete k sync => 6@6 written 6\n"), "absent"), Ok(()));
        assert_eq!(verdict(&format!("{PUTS}2 c1 5@5 delete k sync => never\n"), "absent"), Ok(()));
    }

    #[test]
    fn a_lost_write_is_rejected() {
        assert!(verdict(PUTS, "absent").is_err());
        assert!(verdict(PUTS, "1:a").is_err());
        assert!(verdict(PUTS, "5:c").is_err());
        assert!(verdict(&format!("{PUTS}2 c1 5@5 delete k sync => 6@6 written 6\n"), "5:b").is_err());
    }

    #[test]
    fn a_key_without_a_final_read_is_rejected() {
        let unread = "0 c1 1@1 put other a sync => 2@2 written 1\n";
        assert!(verdict(unread, "absent").unwrap_err().what.contains("not read"));
    }
}
