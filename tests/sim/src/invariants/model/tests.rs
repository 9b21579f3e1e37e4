//! Tests that the reference model accepts a correct history, and rejects histories that only a faulty replica could
//! produce.

use kv_core::{
    bootstrap::configuration,
    command::{Action, Command, CommandOutcome, Condition, Previous, SessionStamp, Write},
    shard_map::{Arc, ReplicaPlace, ShardRow},
    state::{ShardState, Tree, record::StateHeader},
    types::{Entry, Epoch, Key, NodeId, Position, ReplicaId, Revision, Sequence, SessionId, Term, UserId, Value},
};

use super::*;
use crate::{
    disk::MemoryStore,
    invariants::facts::testing::{SESSIONS as BOUNDS, applied, check_facts, place},
};

const SHARD: ShardId = ShardId(1);

fn row() -> ShardRow {
    let replicas = vec![ReplicaPlace { replica: ReplicaId(1), node: NodeId(1) }];
    let arc = Some(Arc { first: Position(0), last: Position(u64::MAX) });
    ShardRow { shard: SHARD, arc, epoch: Epoch(1), replicas }
}

/// Returns a shard map with a single shard that owns the entire hash ring.
pub(in crate::invariants) fn layout() -> ShardMap {
    ShardMap { shards: vec![row()], ..ShardMap::default() }
}

pub(in crate::invariants) fn first_applied(index: u64, commands: &[Command]) -> Fact {
    Fact::FirstApplied {
        shard: SHARD,
        index: LogIndex(index),
        term: Term(2),
        commands: commands.to_vec(),
        change: None,
    }
}

fn outcome(index: u64, outcomes: &[CommandOutcome]) -> Fact {
    let command = |outcome: &CommandOutcome| AppliedCommand { stamp: None, write: None, outcome: outcome.clone() };
    applied(1, index, 2, outcomes.iter().map(command).collect())
}

fn held(index: u64, digest: Digest) -> Fact {
    Fact::ReportedDigest { place: place(1), index: LogIndex(index), digest }
}

fn verdict(facts: &[Fact]) -> Result<(), Violation> {
    verdict_within(BOUNDS, facts)
}

fn verdict_within(bounds: SessionBounds, facts: &[Fact]) -> Result<(), Violation> {
    let mut model = Model::new(&layout(), bounds);
    check_facts(facts, |at, fact| model.check(at, fact))
}

fn put(key: &str, value: &str) -> Write {
    Write {
        key: Key::new(key.to_owned()).unwrap(),
        action: Action::Put(Value::new(value.to_owned()).unwrap()),
        condition: Condition::Always,
        return_previous: false,
        session: None,
    }
}

fn in_session(session: u64, sequence: u64, floor: u64, write: Write) -> Command {
    let session = SessionId(session);
    let sequence = Sequence(sequence);
    let floor = Sequence(floor);
    Command::Write(Write { session: Some(SessionStamp { session, sequence, floor, user: UserId::NOBODY }), ..write })
}

fn written(revision: u64) -> CommandOutcome {
    CommandOutcome::Written { revision: Revision(revision), previous: Previous::NotAsked }
}

/// Returns a sample Raft log with puts, deletes, conditional writes, retries, new sessions and a `Mark` command, which
/// triggers a checkpoint.
fn history() -> Vec<Vec<Command>> {
    let delete = |key: &str| Command::Write(Write { action: Action::Delete, ..put(key, "") });
    let only_if = |condition, write: Write| Write { condition, ..write };
    let asking = |write: Write| Write { return_previous: true, ..write };
    vec![
        vec![],
        vec![Command::OpenSession(UserId::NOBODY), Command::Write(put("a", "1")), Command::OpenSession(UserId::NOBODY)],
        vec![in_session(1, 1, 1, put("a", "2")), in_session(1, 2, 1, only_if(Condition::Absent, put("a", "3")))],
        vec![in_session(2, 1, 1, asking(put("a", "4"))), in_session(2, 2, 1, asking(put("b", "5")))],
        vec![in_session(1, 1, 1, put("a", "2")), delete("b"), delete("b"), Command::Mark],
        vec![in_session(1, 3, 3, only_if(Condition::RevisionIs(Revision(3)), put("a", "6")))],
        vec![in_session(1, 2, 3, put("a", "7")), in_session(9, 1, 1, put("a", "8"))],
        (0..40).map(|number| in_session(2, 3 + number, 2, asking(put("c", &"x".repeat(200))))).collect(),
        (0..5).map(|_| Command::OpenSession(UserId::NOBODY)).collect(),
    ]
}

/// Applies the sample log to the core's own state machine, and returns the outcomes and digest after each entry.
fn core_results(bounds: SessionBounds) -> Vec<(Vec<CommandOutcome>, Digest)> {
    let row = row();
    let header = StateHeader {
        index: LogIndex(1),
        term: Term(1),
        arc: row.arc,
        epoch: row.epoch,
        terms: vec![(Term(1), LogIndex(1))],
        configurations: vec![(LogIndex(1), configuration(&row))],
        ..StateHeader::default()
    };
    let state = ShardState::from_header(header, Vec::new(), Vec::new()).unwrap();
    let mut state = state.with_session_bounds(bounds);
    let store = MemoryStore::default();
    kv_core::disk::StateStore::reset(&store, ReplicaId(1)).unwrap();
    let tree = Tree::new(&store, ReplicaId(1));

    let mut results = Vec::new();
    for (commands, index) in history().iter().zip(2..) {
        let mut outcomes = Vec::new();
        state.apply(&tree, LogIndex(index), Term(2), commands, &mut outcomes).unwrap();
        results.push((outcomes, state.digest_of_all(&tree).unwrap()));
    }
    results
}

fn facts(results: &[(Vec<CommandOutcome>, Digest)]) -> Vec<Fact> {
    let each = history().into_iter().zip(results).zip(2..);
    each.flat_map(|((commands, (outcomes, digest)), index)| {
        [first_applied(index, &commands), outcome(index, outcomes), held(index, *digest)]
    })
    .collect()
}

#[test]
fn the_core_and_the_model_agree() {
    for bounds in [
        BOUNDS,
        SessionBounds { sessions_max: 2, ..BOUNDS },
        SessionBounds { bytes_max: 1_000, ..BOUNDS },
        SessionBounds { bytes_max: 400, ..BOUNDS },
        SessionBounds { open_max: 3, ..BOUNDS },
        SessionBounds { outcome_bytes_max: 100, ..BOUNDS },
    ] {
        let results = core_results(bounds);
        assert_eq!(verdict_within(bounds, &facts(&results)), Ok(()), "{bounds:?}");
    }
}

#[test]
fn a_different_outcome_is_rejected() {
    let commands = [Command::Write(put("a", "1")), Command::OpenSession(UserId::NOBODY)];
    let good = [written(1), CommandOutcome::SessionOpened(SessionId(1))];
    assert_eq!(verdict(&[first_applied(2, &commands), outcome(2, &good)]), Ok(()));
    for bad in [
        vec![written(2), good[1].clone()],
        vec![good[0].clone(), CommandOutcome::SessionOpened(SessionId(2))],
        vec![good[0].clone()],
        vec![],
    ] {
        verdict(&[first_applied(2, &commands), outcome(2, &bad)]).unwrap_err();
    }
}

#[test]
fn the_model_covers_conditions_previous_entries_and_retries() {
    let asking = Write { return_previous: true, ..put("a", "2") };
    let absent = Write { condition: Condition::Absent, ..put("a", "3") };
    let commands = [
        Command::OpenSession(UserId::NOBODY),
        in_session(1, 1, 1, put("a", "1")),
        in_session(1, 1, 1, put("a", "1")),
        Command::Write(asking),
        Command::Write(absent),
    ];
    let entry = |revision, value: &str| {
        let entry = Entry { revision: Revision(revision), value: Value::new(value.to_owned()).unwrap() };
        CommandOutcome::Written { revision: Revision(2), previous: Previous::Entry(entry) }
    };
    let conflict = |current| CommandOutcome::Conflict { current: Revision(current) };
    let opened = CommandOutcome::SessionOpened(SessionId(1));

    let good = [opened.clone(), written(1), written(1), entry(1, "1"), conflict(2)];
    assert_eq!(verdict(&[first_applied(2, &commands), outcome(2, &good)]), Ok(()));

    for (position, bad) in
        [(2, written(2)), (2, CommandOutcome::BelowSessionFloor), (3, entry(1, "0")), (3, written(2)), (4, conflict(1))]
    {
        let mut results = good.clone();
        results[position] = bad;
        verdict(&[first_applied(2, &commands), outcome(2, &results)]).unwrap_err();
    }
}

#[test]
fn the_model_predicts_which_session_is_evicted() {
    let bounds = SessionBounds { sessions_max: 2, ..BOUNDS };
    let opened = |id| CommandOutcome::SessionOpened(SessionId(id));
    let commands = [
        Command::OpenSession(UserId::NOBODY),
        Command::OpenSession(UserId::NOBODY),
        in_session(1, 1, 1, put("a", "1")),
        Command::OpenSession(UserId::NOBODY),
        in_session(1, 2, 1, put("a", "2")),
        in_session(2, 1, 1, put("a", "3")),
    ];
    let good = [opened(1), opened(2), written(1), opened(3), written(2), CommandOutcome::SessionExpired];
    assert_eq!(verdict_within(bounds, &[first_applied(2, &commands), outcome(2, &good)]), Ok(()));
    // Here the most recently used session was evicted instead.
    let bad = [opened(1), opened(2), written(1), opened(3), CommandOutcome::SessionExpired, written(2)];
    verdict_within(bounds, &[first_applied(2, &commands), outcome(2, &bad)]).unwrap_err();
}

#[test]
fn a_state_that_all_replicas_lose_in_the_same_way_is_rejected() {
    let results = core_results(BOUNDS);
    let mut forgotten = facts(&results);
    // All replicas have the state from one entry earlier.
    forgotten.push(held(9, results[6].1));
    verdict(&forgotten).unwrap_err();
}

#[test]
fn a_digest_reported_before_its_entry_is_checked_when_it_commits() {
    let digest = core_results(BOUNDS)[0].1;
    assert_eq!(verdict(&[held(2, digest), first_applied(2, &[])]), Ok(()));
    verdict(&[held(2, Digest(7)), first_applied(2, &[])]).unwrap_err();
}

#[test]
fn a_gap_or_a_decreasing_term_is_rejected() {
    verdict(&[first_applied(3, &[])]).unwrap_err();
    verdict(&[outcome(2, &[])]).unwrap_err();
    let falls = Fact::FirstApplied { shard: SHARD, index: LogIndex(2), term: Term(0), commands: vec![], change: None };
    verdict(&[falls]).unwrap_err();
}
