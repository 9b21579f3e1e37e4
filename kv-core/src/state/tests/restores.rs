//! Tests of the write fence that a restore puts in a shard's log. A lagging leader can still propose writes after the
//! fence.

use std::assert_matches;

use super::*;
use crate::model::{
    backup::{BackupNotes, NotesUpdate, Restore},
    command::{
        ClusterCommand, Lifetime, Mutation, Transaction,
        two_phase::{OnConflict, Prepare, Step, TransactionId},
    },
    level::Level,
    types::Generation,
};

fn note(progress: u64) -> Command {
    let restore = Restore { number: 1, backup: 7, progress };
    Command::Note(Box::new(NotesUpdate { notes: BackupNotes { backup_seconds: 0, restore }, ..NotesUpdate::default() }))
}

fn value(text: &'static str) -> Value {
    Value::new(text).unwrap()
}

fn putting(text: &'static str) -> Transaction {
    let mutations = vec![Mutation { key: key(0), put: Some((value(text), Lifetime::Forever)) }];
    Transaction { mutations, ..Transaction::default() }
}

fn writes_of_clients() -> [Command; 3] {
    let action = Action::Put(value("client"));
    let condition = Condition::Always;
    let owner = TransactionId {
        primary: Position(1),
        session: SessionId(1),
        sequence: Sequence(1),
        user: UserId::NOBODY,
        digest: 2,
    };
    let prepare = Prepare { owner, part: putting("client"), read_bytes_max: 0, on_conflict: OnConflict::Refuse };
    [
        Command::Write(Write { key: key(0), action, condition, return_previous: false, session: None }),
        Command::Transact(Box::new(putting("client"))),
        Command::Step(Box::new(Step::Prepare(prepare))),
    ]
}

#[test]
fn only_the_restore_can_write_while_it_is_running() {
    let mut replica = Replica::new(Some(Arc::RING));
    let mut apply = |command| replica.apply(Term(1), &[command]).remove(0);
    let restored = |number| Command::Restore(number, Box::new(putting("restored")));
    apply(Command::BeginGeneration(Generation(7)));
    for progress in [Restore::CHECKING, Restore::WRITING] {
        assert_eq!(apply(restored(1)), CommandOutcome::RestoreOver, "the cluster is not proven empty");
        apply(note(progress));
        writes_of_clients().into_iter().for_each(|write| assert_eq!(apply(write), CommandOutcome::Closed));
    }
    assert_eq!(apply(restored(2)), CommandOutcome::RestoreOver);
    assert_matches!(apply(restored(1)), CommandOutcome::Transacted(_));
    apply(note(Restore::ENDED));
    let [write, ..] = writes_of_clients();
    assert_matches!(apply(write), CommandOutcome::Written { .. });
    assert_eq!(apply(restored(1)), CommandOutcome::RestoreOver, "a batch that comes late");
    assert_eq!(replica.get(&key(0)).unwrap().value, value("client"));
    replica.reload();
}

#[test]
fn a_restore_does_not_continue_after_a_recovery() {
    let mut meta = Replica::new(None);
    let mut map = crate::membership::bootstrap::tests::record(1, 1, 1).layout();
    map.members.level = Level::NEWEST;
    let recover = Command::Cluster(Box::new(ClusterCommand::Recover(map)));
    meta.apply(Term(1), &[recover.clone(), note(Restore::CHECKING), note(Restore::WRITING + 2), recover]);
    meta.apply(Term(1), &[note(Restore::WRITING + 3)]);
    assert_eq!(meta.state.header().notes.restore.progress, Restore::CANCELLED);
}
