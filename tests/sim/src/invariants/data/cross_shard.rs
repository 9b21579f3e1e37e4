//! Cross-shard atomicity (specific to kv): a transaction commits at most once. At its commit point, all its
//! preconditions and reads hold and all its writes take effect. The client receives that outcome, and only receives
//! "not done" if the transaction never commits.
//!
//! The checker maintains the *true* version history of all keys, in which a transaction's writes take effect when its
//! primary shard commits, no matter how much later its locks are released. It takes those writes from the client's
//! request, never from the locks. Reads and scans are checked against this history.
//!
//! A range requirement is checked against the keys and revisions that its client saw, never through its digest.
//!
//! Each member of a counter group adds a version when it commits. The group must end with a single write of the last of
//! those values. That write has the member's revision if only one committed, and otherwise a higher one than all.

use std::collections::BTreeMap;

use kv_core::{
    command::{
        Command, Increment, Lifetime, RangeRequirement, RejectedWrite, Transacted, Transaction, encode_batch,
        two_phase::{Decide, LockId},
    },
    counter::{self, IncrementError},
    error::{Error, Outcome},
    io::Answer,
    range::KeyRange,
    refusal::Refusal,
    types::{Entry, Key, Revision, Value},
    watch::{Event, EventKind},
};
use kv_judge::history::Moment;

use crate::invariants::facts::{
    counters,
    versions::{Version, Versions, count_before},
};

/// Checks that cross-shard transactions are atomic, and maintains the true version history of all keys.
#[derive(Debug, Default)]
pub struct CrossShardChecker {
    calls: BTreeMap<Vec<u8>, Call>,
    /// The entries that the client saw, for each range requirement.
    scans: BTreeMap<String, Vec<(Key, Revision)>>,
    /// The writes of committed transactions whose locks were not released yet.
    unfinished: BTreeMap<LockId, Event>,
    /// For each counter, the committed members that have left its group, but whose sum was not written yet.
    unwritten: BTreeMap<Key, Vec<Event>>,
    versions: Versions,
}

#[derive(Debug)]
struct Call {
    at: Moment,
    transaction: Transaction,
    committed: Option<Transacted>,
    is_refused: bool,
}

/// Encodes a transaction into a key that identifies it. The encoding omits the session id and sequence number, and also
/// the put values, because the transaction's primary shard may not receive those values.
fn identity_of(transaction: &Transaction) -> Vec<u8> {
    let mut bare = Transaction { session: None, ..transaction.clone() };
    bare.mutations.iter_mut().flat_map(|mutation| &mut mutation.put).for_each(|put| *put = Default::default());
    encode_batch(&[Command::Transact(Box::new(bare))]).to_vec()
}

fn revision_of(version: Option<&Version>) -> Revision {
    version.filter(|version| version.exists()).map_or(Revision(0), |version| version.change.revision)
}

/// Returns the keys in `range` that existed before the moment `at`, or that exist now, with their revisions.
fn entries_within(versions: &Versions, range: &KeyRange, at: Option<Moment>) -> Vec<(Key, Revision)> {
    let revision = |all: &[Version]| revision_of(all[..at.map_or(all.len(), |at| count_before(all, at))].last());
    let entries = versions.within(range).map(|(key, all)| (key.clone(), revision(all)));
    entries.filter(|(_, revision)| *revision > Revision(0)).collect()
}

/// Returns a counter's value after applying `increment` to the given version.
fn sum_of(version: Option<&Version>, increment: &Increment) -> Result<Value, IncrementError> {
    let value = version.filter(|version| version.exists()).map(|version| &version.change.value);
    counters::sum(value, increment.by, increment.bounds).map(counter::value_of)
}

impl CrossShardChecker {
    /// Returns the logical version history of all keys. In this history, a cross-shard transaction's writes take effect
    /// when it commits, not when its locks are released.
    #[must_use]
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Returns the requirement that `range` is as it was before the moment `at`, and remembers the entries that this
    /// stands for.
    ///
    /// # Panics
    /// Panics if a transaction can't use the range.
    pub fn scan(&mut self, range: KeyRange, at: Moment) -> RangeRequirement {
        let entries = entries_within(&self.versions, &range, Some(at));
        let digest = entries.iter().map(|(_, revision)| *revision).collect();
        let required = RangeRequirement::new(range, digest).expect("the range is within a hash tag");
        self.scans.insert(format!("{required:?}"), entries);
        required
    }

    /// Records that a client is about to send a transaction. Returns `false` if an indistinguishable transaction was
    /// sent before, in which case the client must not send it.
    #[must_use]
    pub fn called(&mut self, transaction: &Transaction, at: Moment) -> bool {
        let call = Call { at, transaction: transaction.clone(), committed: None, is_refused: false };
        self.calls.entry(identity_of(transaction)).or_insert(call).at == at
    }

    /// Records a change to a key that was not made through a transaction lock.
    ///
    /// # Errors
    /// Fails if a committed transaction's write to the key is still pending.
    pub fn changed(&mut self, at: Moment, change: &Event) -> Result<(), String> {
        if let Some(pending) = self.pending().find(|pending| pending.key == change.key) {
            return Err(format!("{change:?} comes before {pending:?}, which is committed"));
        }
        self.versions.add(at, change.clone());
        Ok(())
    }

    /// Records that a cross-shard transaction was committed by its primary shard. Returns the client's invocation time
    /// and the transaction as the client sent it.
    ///
    /// # Errors
    /// Fails if the transaction is unknown, already committed or already reported as failed, or if its preconditions or
    /// reads don't hold at the commit point.
    pub fn committed(
        &mut self,
        at: Moment,
        decide: &Decide,
        outcome: &Transacted,
    ) -> Result<(Moment, &Transaction), String> {
        let call = self.calls.get_mut(&identity_of(&decide.transaction)).ok_or("a commit without a call")?;
        let Transacted::Committed { revisions, reads, .. } = outcome else {
            return Err(format!("{outcome:?} commits"));
        };
        if call.committed.is_some() || call.is_refused {
            return Err(format!("{decide:?} commits after {call:?}"));
        }

        let transaction = &call.transaction;
        let versions = &mut self.versions;
        let entry = |key: &Key| {
            let version = versions.of(key).last().filter(|version| version.exists());
            version.map(|Version { change, .. }| Entry { revision: change.revision, value: change.value.clone() })
        };
        let holds =
            transaction.requirements.iter().all(|(key, required)| revision_of(versions.of(key).last()) == *required);
        for required in &transaction.ranges {
            let (seen, now) =
                (&self.scans[&format!("{required:?}")], entries_within(versions, &required.range(), None));
            if *seen != now {
                return Err(format!("{transaction:?} commits after a scan of {seen:?}, while the range has {now:?}"));
            }
        }
        let deletes_are_correct = transaction.mutations.iter().zip(revisions).all(|(mutation, revision)| {
            (*revision > Revision(0)) == (mutation.put.is_some() || entry(&mutation.key).is_some())
        });
        if !holds || !deletes_are_correct || *reads != Some(transaction.reads.iter().map(entry).collect()) {
            let now: Vec<_> = transaction.keys().map(|key| (key, entry(key))).collect();
            return Err(format!("{transaction:?} commits with {outcome:?}, while the keys are {now:?}"));
        }

        // The locked keys logically change at this commit point, even though their shards only write them later.
        for lock in decide.granted.iter().filter(|lock| lock.is_written) {
            let mutation = transaction.mutations.iter().find(|mutation| mutation.key == lock.key);
            let put = match transaction.increments.iter().find(|increment| increment.key == lock.key) {
                Some(increment) => {
                    let sum = sum_of(versions.of(&lock.key).last(), increment);
                    Some(sum.map_err(|why| format!("{increment:?} commits despite {why:?}"))?)
                }
                None => mutation.ok_or("a lock writes what its transaction does not")?.put.clone().map(|put| put.0),
            };
            let kind = if put.is_some() { EventKind::Put } else { EventKind::Delete };
            let key = lock.key.clone();
            let revision = lock.revision;
            let value = put.unwrap_or_default();
            let change = Event { kind, key, revision, place: revision, value };
            // The members of a counter group may commit in any order. A sum has the highest of their revisions.
            let is_increment = mutation.is_none();
            let highest =
                if is_increment { revision.max(revision_of(versions.of(&lock.key).last())) } else { revision };
            versions.add(at, Event { revision: highest, place: highest, ..change.clone() });
            self.unfinished.insert(lock.id(), change);
        }

        call.committed = Some(outcome.clone());
        Ok((call.at, &call.transaction))
    }

    fn pending(&self) -> impl Iterator<Item = &Event> {
        self.unfinished.values().chain(self.unwritten.values().flatten())
    }

    /// Checks that a member of a counter group adds its amount if and only if its transaction committed.
    ///
    /// # Errors
    /// Fails if `adds` contradicts the transaction's outcome.
    pub fn member_finished(&mut self, lock: LockId, adds: bool) -> Result<(), String> {
        let pending = self.unfinished.remove(&lock);
        if pending.is_some() != adds {
            return Err(format!("{lock:?} leaves its group with {adds}, and {pending:?} is committed"));
        }
        pending.into_iter().for_each(|event| self.unwritten.entry(event.key.clone()).or_default().push(event));
        Ok(())
    }

    /// Checks the write with which a counter group ends, given the changes of its committed `members`.
    fn group_ended(&mut self, at: Moment, members: &[Event], change: &Event) -> Result<(), String> {
        let last = &self.versions.of(&change.key).last().expect("a member has committed").change;
        let has_revision =
            if let [only] = members { change.revision == only.revision } else { change.revision > last.revision };
        let is_complete = self.pending().all(|pending| pending.key != change.key);
        if !has_revision || !is_complete || (change.kind, &change.value) != (EventKind::Put, &last.value) {
            return Err(format!("the group of {members:?} ends with {change:?}, and the counter is {last:?}"));
        }
        if members.len() > 1 {
            self.versions.add(at, change.clone());
        }
        Ok(())
    }

    /// Checks the release of a transaction lock, along with the change that the release made, if any.
    ///
    /// # Errors
    /// Fails if the change differs from what the transaction committed.
    pub fn freed(&mut self, at: Moment, lock: LockId, change: Option<&Event>) -> Result<(), String> {
        if let Some(change) = change
            && let Some(members) = self.unwritten.remove(&change.key)
        {
            return self.group_ended(at, &members, change);
        }
        let pending = self.unfinished.remove(&lock);
        let applied = change.map(|change| Event { place: change.revision, ..change.clone() });
        if pending == applied {
            Ok(())
        } else {
            Err(format!("{lock:?} is freed with {applied:?}, and {pending:?} is committed"))
        }
    }

    /// Returns any committed transaction write whose lock was not released yet, or `None` if there are none.
    #[must_use]
    pub fn unfinished_change(&self) -> Option<&Event> {
        self.pending().next()
    }

    /// Checks the result that a client received for a transaction.
    ///
    /// # Errors
    /// Fails if the result doesn't match the transaction's outcome.
    pub fn answered(&mut self, transaction: &Transaction, result: &Result<Answer, Error>) -> Result<(), String> {
        let call = self.calls.get_mut(&identity_of(transaction)).ok_or("an answer without a call")?;
        let reported = match result {
            Err(error) if error.outcome() == Outcome::Unknown => return Ok(()),
            Err(_) => &Transacted::Aborted,
            Ok(Answer::Transacted(reported)) => reported,
            Ok(other) => return Err(format!("a transaction is answered with {other:?}")),
        };

        // A rejection must be justified by a version that the key had at some time during the call.
        let since_the_call = |key: &Key| {
            let all = self.versions.of(key);
            (count_before(all, call.at)..=all.len()).map(|count| all[..count].last())
        };
        let could_fail = |increment: &Increment, reason: IncrementError| {
            since_the_call(&increment.key).any(|version| sum_of(version, increment) == Err(reason))
        };
        let is_correct = match (reported, &call.committed) {
            (
                Transacted::Committed { revisions, reads: None, topic },
                Some(Transacted::Committed { revisions: ran, topic: result, .. }),
            ) => revisions == ran && topic == result,
            (Transacted::Refused(Refusal::NoNumber), None) => {
                transaction.increments.iter().any(|increment| could_fail(increment, IncrementError::NoNumber))
            }
            (Transacted::Refused(Refusal::Overflow), None) => {
                transaction.increments.iter().any(|increment| could_fail(increment, IncrementError::Overflow))
            }
            (Transacted::Rejected(RejectedWrite::Increment(index, reason)), None) => {
                transaction.increments.get(*index).is_some_and(|increment| could_fail(increment, *reason))
            }
            (Transacted::Rejected(RejectedWrite::AbsentKey(index)), None) => {
                transaction.mutations.get(*index).is_some_and(|mutation| {
                    matches!(mutation.put, Some((_, Lifetime::Kept)))
                        && since_the_call(&mutation.key).any(|version| revision_of(version) == Revision(0))
                })
            }
            // The topic checker already verified the reason for the rejection.
            (Transacted::Refused(_), None) => transaction.topic.is_some(),
            (Transacted::Aborted, None) => true,
            (Transacted::Unmet { requirement, .. }, None) if *requirement >= transaction.requirements.len() => {
                transaction.ranges.get(requirement - transaction.requirements.len()).is_some_and(|required| {
                    let range = required.range();
                    self.scans[&format!("{required:?}")] != entries_within(&self.versions, &range, Some(call.at))
                        || self.versions.within(&range).any(|(_, all)| count_before(all, call.at) < all.len())
                })
            }
            (Transacted::Unmet { requirement, current }, None) => {
                transaction.requirements.get(*requirement).is_some_and(|(key, required)| {
                    current != required && since_the_call(key).any(|version| revision_of(version) == *current)
                })
            }
            (reported, committed) => Some(reported) == committed.as_ref(),
        };

        call.is_refused = call.committed.is_none();
        if is_correct { Ok(()) } else { Err(format!("{call:?} is answered with {result:?}")) }
    }
}

#[cfg(test)]
mod tests {
    use kv_core::command::{Mutation, SessionStamp, two_phase::GrantedLock};

    use super::*;
    use crate::invariants::facts::versions::testing::{at, event};

    /// Returns a checker with one pending cross-shard transaction, the two-phase commit step that commits it, and the
    /// resulting outcome.
    ///
    /// The transaction requires key `b` to be at its current revision, 1, and writes that key. It has locked `b` at
    /// revision 2.
    fn called() -> (CrossShardChecker, Decide, Transacted) {
        let put = event(EventKind::Put, "b", 2);
        let transaction = Transaction {
            requirements: vec![(put.key.clone(), Revision(1))],
            mutations: vec![Mutation { key: put.key.clone(), put: Some((put.value, Default::default())) }],
            ..Transaction::default()
        };
        let mut checker = CrossShardChecker::default();
        checker.changed(at(1), &event(EventKind::Put, "b", 1)).unwrap();
        assert!(checker.called(&transaction, at(2)));
        let (session, sequence, floor, user) = Default::default();
        let granted = vec![GrantedLock { key: put.key, revision: Revision(2), is_written: true, entry: None }];
        let decide = Decide { stamp: SessionStamp { session, sequence, floor, user }, transaction, bytes: 0, granted };
        (checker, decide, Transacted::Committed { revisions: vec![Revision(2)], reads: Some(Vec::new()), topic: None })
    }

    fn response(transacted: Transacted) -> Result<Answer, Error> {
        Ok(Answer::Transacted(Box::new(transacted)))
    }

    #[test]
    fn a_commit_is_applied_completely_and_exactly_once() {
        let committed = || {
            let (mut checker, decide, outcome) = called();
            assert_eq!(checker.committed(at(3), &decide, &outcome).unwrap().0, at(2));
            checker
        };
        let (_, decide, outcome) = called();
        let put = event(EventKind::Put, "b", 2);
        let lock = decide.granted[0].id();
        assert_eq!(committed().answered(&decide.transaction, &response(outcome.clone())), Ok(()));
        assert_eq!(committed().freed(at(4), lock, Some(&put)), Ok(()));
        committed().freed(at(4), lock, None).expect_err("half a transaction");
        committed().changed(at(4), &event(EventKind::Put, "b", 3)).expect_err("a write passes the lock");
        committed().committed(at(4), &decide, &outcome).expect_err("twice");
        committed().answered(&decide.transaction, &response(Transacted::Aborted)).expect_err("it has committed");
        called().0.freed(at(4), lock, Some(&put)).expect_err("it has not committed");
    }

    #[test]
    fn a_lost_increment_and_an_invented_rejection_are_refused() {
        let counter = |text: &'static str, revision| Event {
            value: Value::new(text).unwrap(),
            ..event(EventKind::Put, "b", revision)
        };
        let (_, mut decide, outcome) = called();
        let bounds = counter::Bounds::new(None, Some(7)).unwrap();
        let increments = vec![Increment { key: Key::new("b").unwrap(), by: 3, bounds, ttl: None }];
        decide.transaction = Transaction { increments, ..Transaction::default() };
        let called = || {
            let mut checker = CrossShardChecker::default();
            checker.changed(at(1), &counter("4", 1)).unwrap();
            assert!(checker.called(&decide.transaction, at(2)));
            checker
        };
        for (sum, is_correct) in [("7", true), ("4", false), ("3", false)] {
            let mut checker = called();
            checker.committed(at(3), &decide, &outcome).unwrap();
            assert_eq!(
                checker.freed(at(4), decide.granted[0].id(), Some(&counter(sum, 2))).is_ok(),
                is_correct,
                "{sum}"
            );
        }
        called().answered(&decide.transaction, &response(Transacted::Refused(Refusal::Overflow))).expect_err("7 fits");

        let rejected =
            |value| response(Transacted::Rejected(RejectedWrite::Increment(0, IncrementError::OutOfBounds { value })));
        called().answered(&decide.transaction, &rejected(4)).expect_err("7 is within the bound");
        let raised = || {
            let mut checker = called();
            checker.changed(at(3), &counter("5", 2)).unwrap();
            checker
        };
        assert_eq!(raised().answered(&decide.transaction, &rejected(5)), Ok(()));
        raised().answered(&decide.transaction, &rejected(6)).expect_err("the counter never was 6");
        raised().committed(at(4), &decide, &outcome).expect_err("8 is out of bounds");
    }

    #[test]
    fn a_phantom_and_an_invented_change_of_a_range_are_refused() {
        let (_, mut decide, _) = called();
        let outcome = Transacted::Committed { revisions: Vec::new(), reads: Some(Vec::new()), topic: None };
        let unmet = response(Transacted::Unmet { requirement: 0, current: Revision(0) });
        let mut scanned = |has_phantom: bool| {
            let mut checker = CrossShardChecker::default();
            checker.changed(at(1), &event(EventKind::Put, "{t}a", 1)).unwrap();
            let ranges = vec![checker.scan(KeyRange::prefix(b"{t}"), at(2))];
            decide = Decide {
                transaction: Transaction { ranges, ..Default::default() },
                granted: Vec::new(),
                ..decide.clone()
            };
            assert!(checker.called(&decide.transaction, at(2)));
            checker.changed(at(3), &event(EventKind::Put, if has_phantom { "{t}b" } else { "{u}b" }, 2)).unwrap();
            (checker, decide.clone())
        };
        for has_phantom in [false, true] {
            let (mut checker, decide) = scanned(has_phantom);
            assert_eq!(checker.committed(at(4), &decide, &outcome).is_err(), has_phantom);
            let (mut checker, decide) = scanned(has_phantom);
            assert_eq!(checker.answered(&decide.transaction, &unmet).is_ok(), has_phantom);
        }
    }

    #[test]
    fn a_counter_group_ends_with_the_sum_of_all_its_commits_at_a_new_revision() {
        let counter = |text: &'static str, revision| Event {
            value: Value::new(text).unwrap(),
            ..event(EventKind::Put, "b", revision)
        };
        // Two members add their own revisions, 3 and 2. The first `finished` of them then leave the group.
        let group = |finished| {
            let (mut checker, mut decide, _) = called();
            checker.changed(at(2), &counter("4", 1)).unwrap();
            for (count, by) in [3, 2].into_iter().enumerate() {
                let increment = Increment { key: Key::new("b").unwrap(), by, bounds: counter::Bounds::NONE, ttl: None };
                decide.transaction = Transaction { increments: vec![increment], ..Transaction::default() };
                decide.granted[0].revision = Revision(by.cast_unsigned());
                assert!(checker.called(&decide.transaction, at(3)));
                let outcome = Transacted::Committed { revisions: Vec::new(), reads: Some(Vec::new()), topic: None };
                checker.committed(at(4), &decide, &outcome).unwrap();
                if count < finished {
                    checker.member_finished(decide.granted[0].id(), true).unwrap();
                }
            }
            (checker, decide.granted[0].id())
        };
        let ends = |finished, change| group(finished).0.freed(at(5), LockId::default(), Some(&change));
        assert_eq!(ends(2, counter("9", 4)), Ok(()));
        ends(2, counter("7", 4)).expect_err("an increment is lost");
        ends(2, counter("9", 3)).expect_err("a snapshot may have 7 at that revision");
        ends(1, counter("9", 3)).expect_err("a member remains");
        group(2).0.changed(at(5), &counter("0", 4)).expect_err("a write passes the group");
        let (mut checker, member) = group(1);
        checker.member_finished(member, false).expect_err("it has committed");
    }

    #[test]
    fn a_commit_after_a_refusal_or_a_change_and_an_invented_conflict_are_refused() {
        let (mut checker, decide, outcome) = called();
        checker.changed(at(3), &event(EventKind::Delete, "b", 3)).unwrap();
        checker.committed(at(4), &decide, &outcome).expect_err("its requirement does not hold any more");
        let unmet = |current| response(Transacted::Unmet { requirement: 0, current: Revision(current) });
        assert_eq!(checker.answered(&decide.transaction, &unmet(0)), Ok(()));
        checker.answered(&decide.transaction, &unmet(7)).expect_err("the key never had that revision");

        let (mut checker, decide, outcome) = called();
        checker.answered(&decide.transaction, &response(outcome.clone())).expect_err("it has not committed");
        assert_eq!(checker.answered(&decide.transaction, &response(Transacted::Aborted)), Ok(()));
        checker.committed(at(4), &decide, &outcome).expect_err("its caller was told that it never will");
    }
}
