//! An exhaustive model of counter groups, in which transactions share the write lock on one counter.
//!
//! The parent module shows that a lock commits if and only if it is on the commit list, even after splits and lost
//! sessions, and `cut/` shows that a snapshot sees locks and lists as of one moment. This model builds on both.
//!
//! A `Prepare` may arrive twice, at any time. An undecided transaction may abort at any time, or commit with a lock that it
//! was granted. A transaction whose primary shard has the counter takes no lock. One get and one snapshot may begin at any
//! time. All are compared with the *truth*, which changes when a transaction commits.

use std::collections::HashSet;

const TRANSACTIONS: usize = 3;

#[derive(Clone, Copy, Debug)]
struct Increment {
    by: i8,
    /// The inclusive lower and upper bound. Only the one in the direction of `by` applies.
    bounds: Option<(i8, i8)>,
    is_in_primary: bool,
}

impl Increment {
    fn fits(self, value: i8) -> bool {
        self.bounds.is_none_or(|(low, high)| if self.by < 0 { value + self.by >= low } else { value + self.by <= high })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    EachFinishWrites,
    GetWaitsForPresentMembers,
    MembersAreIgnored,
    SignsMix,
    BoundsMix,
    PendingAmountsReject,
    RepeatedPrepareJoinsAgain,
    SnapshotOmitsFinishedMembers,
    SnapshotOmitsListedMembers,
    SumHasAMembersRevision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    OutOfBounds,
    FalseRejection,
    /// The stored value was never true, or isn't true although the counter is unlocked.
    WrongValue,
    /// A get returned a value that wasn't true at any time during the call.
    StaleGet,
    WrongSnapshot,
    RevisionHasTwoValues,
    /// A transaction holds two locks, of which one would block the counter until recovery finds it.
    LockedTwice,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Fate {
    Undecided,
    /// The transaction committed, and listed the member with this revision.
    Committed(u8),
    Aborted,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Group {
    id: u8,
    /// The transaction whose terms the group has.
    first: usize,
    is_closed: bool,
    value: i8,
    commits: u8,
    revision: u8,
    /// The transaction and the revision of each member.
    members: Vec<(usize, u8)>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Get {
    NotSent,
    /// The get began at this revision, and these values were true since then.
    Waiting(u8, Vec<i8>),
    Done,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    fates: [Fate; TRANSACTIONS],
    /// Number of `Prepare` steps that have arrived for each transaction.
    prepares: [u8; TRANSACTIONS],
    last_revision: u8,
    /// The counter's stored revision and value.
    stored: (u8, i8),
    group: Option<Group>,
    /// All values that were true, oldest first.
    truths: Vec<i8>,
    get: Get,
    snapshot: Option<(u8, i8)>,
}

impl State {
    fn truth(&self) -> i8 {
        *self.truths.last().unwrap()
    }

    fn next_revision(&mut self) -> u8 {
        self.last_revision += 1;
        self.last_revision
    }
}

struct Model {
    increments: [Increment; TRANSACTIONS],
    fault: Option<Fault>,
}

impl Model {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    fn has_terms(&self, group: &Group, txn: usize) -> bool {
        let (terms, own) = (self.increments[group.first], self.increments[txn]);
        ((terms.by < 0) == (own.by < 0) || self.has(Fault::SignsMix))
            && (terms.bounds == own.bounds || self.has(Fault::BoundsMix))
    }

    fn admits(&self, group: &Group, txn: usize) -> bool {
        let pending = group.members.iter().filter(|_| !self.has(Fault::MembersAreIgnored));
        let reserved = pending.fold(group.value, |sum, (member, _)| sum + self.increments[*member].by);
        self.has_terms(group, txn) && self.increments[txn].fits(reserved)
    }

    fn add(&self, group: &mut Group, txn: usize, revision: u8) {
        group.value += self.increments[txn].by;
        group.commits += 1;
        group.revision = group.revision.max(revision);
    }

    fn reject(&self, state: &State, txn: usize) -> Result<Option<State>, Violation> {
        if self.increments[txn].fits(state.truth()) { Err(Violation::FalseRejection) } else { Ok(None) }
    }

    fn prepare(&self, state: &State, txn: usize) -> Result<Option<State>, Violation> {
        let is_member = |group: &Group| group.members.iter().any(|(member, _)| *member == txn);
        match &state.group {
            Some(group) if is_member(group) && self.has(Fault::RepeatedPrepareJoinsAgain) => {}
            Some(group) if is_member(group) || group.is_closed => return Ok(None),
            Some(group) if self.admits(group, txn) => {}
            Some(group) if self.has_terms(group, txn) && self.has(Fault::PendingAmountsReject) => {
                return self.reject(state, txn);
            }
            Some(_) => return Ok(None),
            None if self.increments[txn].fits(state.stored.1) => {}
            None => return self.reject(state, txn),
        }

        let mut next = state.clone();
        next.prepares[txn] += 1;
        let revision = next.next_revision();
        let value = state.stored.1;
        let new =
            Group { id: revision, first: txn, is_closed: false, value, commits: 0, revision: 0, members: Vec::new() };
        next.group.get_or_insert(new).members.push((txn, revision));
        Ok(Some(next))
    }

    fn commit(&self, mut next: State, txn: usize, revision: u8) -> Result<Option<State>, Violation> {
        if !self.increments[txn].fits(next.truth()) {
            return Err(Violation::OutOfBounds);
        }
        let truth = next.truth() + self.increments[txn].by;
        next.fates[txn] = Fate::Committed(revision);
        next.truths.push(truth);
        if let Get::Waiting(_, seen) = &mut next.get {
            seen.push(truth);
        }
        Ok(Some(next))
    }

    /// Decides a transaction whose primary shard has the counter.
    fn decide_here(&self, state: &State, txn: usize) -> Result<Option<State>, Violation> {
        let mut next = state.clone();
        let revision = next.next_revision();
        match &mut next.group {
            Some(group) if self.admits(group, txn) => self.add(group, txn, revision),
            Some(_) => return Ok(None),
            None if self.increments[txn].fits(state.stored.1) => {
                next.stored = (revision, state.stored.1 + self.increments[txn].by);
            }
            None => return self.reject(state, txn),
        }
        self.commit(next, txn, revision)
    }

    fn finish(&self, state: &State, at: usize) -> State {
        let mut next = state.clone();
        let mut group = next.group.take().unwrap();
        let (txn, revision) = group.members.remove(at);
        group.is_closed = true;
        if state.fates[txn] == Fate::Committed(revision) {
            self.add(&mut group, txn, revision);
        }
        if group.commits > 0 && (group.members.is_empty() || self.has(Fault::EachFinishWrites)) {
            let is_new = group.commits > 1 && !self.has(Fault::SumHasAMembersRevision);
            next.stored = (if is_new { next.next_revision() } else { group.revision }, group.value);
        }
        next.group = Some(group).filter(|group| !group.members.is_empty());
        next
    }

    /// Returns the counter's revision and value in a snapshot of `state`.
    fn snapshot(&self, state: &State) -> (u8, i8) {
        let Some(mut group) = state.group.clone() else { return state.stored };
        if self.has(Fault::SnapshotOmitsFinishedMembers) {
            group.value = state.stored.1;
        }
        for (txn, revision) in std::mem::take(&mut group.members) {
            if state.fates[txn] == Fate::Committed(revision) && !self.has(Fault::SnapshotOmitsListedMembers) {
                self.add(&mut group, txn, revision);
            }
        }
        if group.commits > 0 { (group.revision, group.value) } else { state.stored }
    }

    fn get(&self, state: &State) -> Result<Option<State>, Violation> {
        let hides = |group: &Group, began: u8| match self.has(Fault::GetWaitsForPresentMembers) {
            true => group.members.iter().any(|(_, revision)| *revision <= began),
            false => group.id <= began,
        };
        let get = match &state.get {
            Get::NotSent => Get::Waiting(state.last_revision, vec![state.truth()]),
            Get::Waiting(began, _) if state.group.as_ref().is_some_and(|group| hides(group, *began)) => {
                return Ok(None);
            }
            Get::Waiting(_, seen) if seen.contains(&state.stored.1) => Get::Done,
            Get::Waiting(..) => return Err(Violation::StaleGet),
            Get::Done => return Ok(None),
        };
        Ok(Some(State { get, ..state.clone() }))
    }

    fn judge(&self, state: &State) -> Result<(), Violation> {
        let members = state.group.as_ref().map_or_default(|group| &group.members[..]);
        let (revision, value) = state.stored;
        if !state.truths.contains(&value) || (state.group.is_none() && value != state.truth()) {
            Err(Violation::WrongValue)
        } else if self.snapshot(state).1 != state.truth() {
            Err(Violation::WrongSnapshot)
        } else if state.snapshot.is_some_and(|seen| seen.0 == revision && seen.1 != value) {
            Err(Violation::RevisionHasTwoValues)
        } else if (0..TRANSACTIONS).any(|txn| members.iter().filter(|(member, _)| *member == txn).count() > 1) {
            Err(Violation::LockedTwice)
        } else {
            Ok(())
        }
    }

    fn steps(&self, state: &State) -> Result<Vec<State>, Violation> {
        let mut next = Vec::from_iter(self.get(state)?);
        // The get and the snapshot don't affect each other, so a run needs only one of them.
        if state.snapshot.is_none() && state.get == Get::NotSent {
            next.push(State { snapshot: Some(self.snapshot(state)), get: Get::Done, ..state.clone() });
        }
        for (txn, increment) in self.increments.iter().enumerate() {
            if increment.is_in_primary && state.fates[txn] == Fate::Undecided {
                next.extend(self.decide_here(state, txn)?);
            } else if !increment.is_in_primary && state.prepares[txn] < 1 + u8::from(txn == 0) {
                next.extend(self.prepare(state, txn)?);
            }
        }
        for (at, (txn, revision)) in state.group.iter().flat_map(|group| &group.members).enumerate() {
            if state.fates[*txn] == Fate::Undecided {
                next.extend(self.commit(state.clone(), *txn, *revision)?);
                let mut aborted = state.clone();
                aborted.fates[*txn] = Fate::Aborted;
                next.push(aborted);
            } else {
                next.push(self.finish(state, at));
            }
        }
        Ok(next)
    }

    /// Explores all states that follow from the counter's value `start`. Returns the most commits that a group had.
    fn search(&self, start: i8) -> Result<u8, Violation> {
        let first = State {
            fates: [Fate::Undecided; TRANSACTIONS],
            prepares: [0; TRANSACTIONS],
            last_revision: 0,
            stored: (0, start),
            group: None,
            truths: vec![start],
            get: Get::NotSent,
            snapshot: None,
        };
        let mut seen = HashSet::from([first.clone()]);
        let (mut stack, mut commits) = (vec![first], 0);
        while let Some(state) = stack.pop() {
            self.judge(&state)?;
            commits = commits.max(state.group.as_ref().map_or(0, |group| group.commits));
            stack.extend(self.steps(&state)?.into_iter().filter(|next| seen.insert(next.clone())));
        }
        Ok(commits)
    }
}

/// Searches sets of increments, each from a value at which all of them fit and from one at which only some do.
fn search_all(fault: Option<Fault>) -> impl Iterator<Item = Result<u8, Violation>> {
    let locking = |by, bounds| Increment { by, bounds, is_in_primary: false };
    let sale = |by| locking(by, Some((0, 8)));
    let sets = [
        [sale(-1), sale(-2), sale(-4)],
        [sale(-1), sale(-2), Increment { is_in_primary: true, ..sale(-4) }],
        [sale(-1), locking(-4, None), locking(2, None)],
        [sale(-1), sale(2), sale(-4)],
    ];
    sets.into_iter().flat_map(move |increments| [8, 4].map(|start| Model { increments, fault }.search(start)))
}

#[test]
fn increments_in_a_group_are_serializable() {
    let commits = search_all(None).map(Result::unwrap).max();
    assert_eq!(commits, Some(2), "two members have finished while the third remains");
}

#[test]
fn every_fault_is_found() {
    for (fault, violation) in [
        (Fault::EachFinishWrites, Violation::WrongValue),
        (Fault::GetWaitsForPresentMembers, Violation::StaleGet),
        (Fault::MembersAreIgnored, Violation::OutOfBounds),
        (Fault::SignsMix, Violation::OutOfBounds),
        (Fault::BoundsMix, Violation::OutOfBounds),
        (Fault::PendingAmountsReject, Violation::FalseRejection),
        (Fault::RepeatedPrepareJoinsAgain, Violation::LockedTwice),
        (Fault::SnapshotOmitsFinishedMembers, Violation::WrongSnapshot),
        (Fault::SnapshotOmitsListedMembers, Violation::WrongSnapshot),
        (Fault::SumHasAMembersRevision, Violation::RevisionHasTwoValues),
    ] {
        assert!(search_all(Some(fault)).any(|result| result == Err(violation)), "{fault:?}");
    }
}
