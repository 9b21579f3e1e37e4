//! Tests of cross-shard transactions at limits that the simulator doesn't reach, and of their on-disk encoding.

use std::assert_matches;

use super::*;
use crate::{
    model::{
        codec::hex,
        command::{
            Mutation, Transaction, decode_batch, encode_batch,
            two_phase::{
                AbortReason, Decide, Decision, GrantedLock, LockId, OnConflict, Prepare, Resolution, Resolve, Step,
                StepAnswer, TransactionId,
            },
        },
        types::{Ttl, VALUE_BYTES_MAX},
    },
    state::{
        record::codec::commit_list_key,
        sessions::SESSION_OPEN_MAX,
        transactions::locks::{COMMIT_LIST_LOCKS_MAX, Intent, KeyLock, LOCK_BYTES, LOCK_BYTES_MAX},
    },
};

/// Creates a replica that has one open session, with id 1.
fn shard() -> Replica {
    let mut replica = Replica::new(Some(Arc::RING));
    replica.apply(Term(1), &[Command::RaiseLevel(Level::MEMBERS), Command::OpenSession(UserId::NOBODY)]);
    replica
}

fn owner(sequence: usize) -> TransactionId {
    let sequence = Sequence(sequence as u64);
    TransactionId { primary: Position(1), session: SessionId(1), sequence, user: UserId::NOBODY, digest: 2 }
}

fn name(number: usize) -> Key {
    Key::new(number.to_string()).unwrap()
}

fn putting(number: usize, bytes: usize) -> Transaction {
    let put = Some((Value::new(vec![b'v'; bytes]).unwrap(), crate::model::command::Lifetime::Forever));
    Transaction { mutations: vec![Mutation { key: name(number), put }], ..Transaction::default() }
}

fn run(replica: &mut Replica, step: Step) -> StepAnswer {
    match replica.apply_only(Term(1), &[Command::Step(Box::new(step))]).remove(0) {
        CommandOutcome::Stepped(stepped) => stepped.answer,
        other => panic!("{other:?}"),
    }
}

#[test]
fn lock_bytes_are_limited_and_freed_on_release() {
    let mut replica = shard();
    let prepare = |number| {
        Step::Prepare(Prepare {
            owner: owner(number),
            part: putting(number, VALUE_BYTES_MAX),
            read_bytes_max: 0,
            on_conflict: OnConflict::Refuse,
        })
    };
    let granted = (1..100).map_while(|number| match run(&mut replica, prepare(number)) {
        StepAnswer::Granted(granted) => Some(granted[0].id()),
        _ => None,
    });
    let granted: Vec<_> = granted.collect();
    assert_eq!(granted.len(), LOCK_BYTES_MAX / VALUE_BYTES_MAX - 1);
    run(&mut replica, Step::Finish(vec![(granted[0], Resolution::Commit)]));
    assert_matches!(run(&mut replica, prepare(100)), StepAnswer::Granted(_));

    let part = Transaction { reads: vec![name(1)], ..Transaction::default() };
    let reading = Step::Prepare(Prepare {
        owner: owner(101),
        part,
        read_bytes_max: VALUE_BYTES_MAX - 1,
        on_conflict: OnConflict::Refuse,
    });
    assert_eq!(run(&mut replica, reading), StepAnswer::NotGranted(AbortReason::TooLarge));
    assert_eq!(replica.state.lock_of(&name(1)), None);
}

fn reading(sequence: usize, number: usize) -> Step {
    let part = Transaction { reads: vec![name(number)], ..Transaction::default() };
    Step::Prepare(Prepare { owner: owner(sequence), part, read_bytes_max: 100, on_conflict: OnConflict::Yield })
}

fn granted(answer: StepAnswer) -> Option<LockId> {
    if let StepAnswer::Granted(granted) = answer { Some(granted[0].id()) } else { None }
}

#[test]
fn readers_join_a_lock_from_before_the_upgrade_and_a_write_waits_for_all() {
    let mut replica = shard();
    replica.apply(Term(1), &[Command::RaiseLevel(Level(5))]);
    let old = granted(run(&mut replica, reading(1, 7))).unwrap();
    assert_eq!(run(&mut replica, reading(2, 7)), StepAnswer::NotGranted(AbortReason::Aborted));

    replica.apply(Term(1), &[Command::RaiseLevel(Level::SHARED_LOCKS)]);
    let mut locks = vec![old];
    locks.extend((2..5).map(|sequence| granted(run(&mut replica, reading(sequence, 7))).unwrap()));
    for (sequence, lock) in (1..).zip(&locks) {
        assert_eq!(granted(run(&mut replica, reading(sequence, 7))), Some(*lock), "a retry finds its own lock");
    }

    let put = [Command::Transact(Box::new(putting(7, 1)))];
    for lock in locks {
        assert_eq!(replica.apply_only(Term(1), &put), [CommandOutcome::Locked]);
        run(&mut replica, Step::Finish(vec![(lock, Resolution::Abort)]));
    }
    assert_matches!(replica.apply_only(Term(1), &put)[..], [CommandOutcome::Transacted(_)]);
}

#[test]
fn the_limit_on_lock_bytes_bounds_the_readers_of_a_key() {
    let mut replica = shard();
    replica.apply(Term(1), &[Command::RaiseLevel(Level::SHARED_LOCKS)]);
    let long = Key::new(vec![b'k'; 4_000]).unwrap();
    let part = Transaction { reads: vec![long], ..Transaction::default() };
    let prepare = |sequence| {
        Step::Prepare(Prepare {
            owner: owner(sequence),
            part: part.clone(),
            read_bytes_max: 0,
            on_conflict: OnConflict::Yield,
        })
    };
    let locks: Vec<_> = (1..).map_while(|sequence| granted(run(&mut replica, prepare(sequence)))).collect();
    assert_eq!(locks.len(), LOCK_BYTES_MAX / (LOCK_BYTES + 4_000));
    run(&mut replica, Step::Finish(vec![(locks[100], Resolution::Abort)]));
    assert!(granted(run(&mut replica, prepare(10_000))).is_some());
}

#[test]
fn an_additional_lock_record_must_hold_a_read_lock_with_the_revision_in_its_key() {
    let lock = KeyLock {
        key: name(7),
        owner: owner(3),
        revision: Revision(4),
        intent: Intent::Keep,
        is_additional: true,
        range_end: None,
    };
    let (key, record) = lock.record();
    assert_eq!(KeyLock::decode(&key, record.clone()), Ok(lock.clone()));
    assert!(KeyLock::decode(&key.slice(..9), record.clone()).is_err());
    assert!(KeyLock::decode(&key.slice(..5), record).is_err());
    assert!(KeyLock::decode(&key, KeyLock { revision: Revision(5), ..lock.clone() }.record().1).is_err());
    assert!(KeyLock::decode(&key, KeyLock { intent: Intent::Delete, ..lock }.record().1).is_err());
}

#[test]
fn a_primary_whose_list_is_full_aborts() {
    let mut replica = shard();
    let mut decide = |sequence: usize| {
        let lock =
            |key| GrantedLock { key: name(key), revision: Revision(sequence as u64), is_written: true, entry: None };
        let stamp = SessionStamp { floor: Sequence(sequence as u64), ..owner(sequence).stamp() };
        let decide = Decide { stamp, transaction: putting(0, 1), bytes: 0, granted: (100..228).map(lock).collect() };
        run(&mut replica, Step::Decide(decide))
    };
    let committed = (1..1_000)
        .take_while(|sequence| matches!(decide(*sequence), StepAnswer::Decided(Decision::Committed { .. }, _)));
    assert_eq!(committed.count(), COMMIT_LIST_LOCKS_MAX / 128);
}

#[test]
fn aborts_may_exceed_the_session_limit_until_the_session_is_evicted() {
    let mut replica = shard();
    for sequence in 1..=2 * SESSION_OPEN_MAX + 1 {
        assert!(replica.state.is_undecided(&owner(sequence)));
        run(
            &mut replica,
            Step::Resolve(Resolve {
                owner: owner(sequence),
                floor: Sequence(0),
                reason: AbortReason::Aborted,
                locks: Vec::new(),
            }),
        );
        assert!(!replica.state.is_undecided(&owner(sequence)));
    }
    assert_eq!(replica.state.sessions_count(), 0);
}

#[test]
fn an_abort_raises_the_floor_up_to_its_own_sequence() {
    let mut replica = shard();
    for sequence in 1..10 {
        let owner = owner(sequence);
        let floor = Sequence(u64::MAX);
        run(&mut replica, Step::Resolve(Resolve { owner, floor, reason: AbortReason::Aborted, locks: Vec::new() }));
    }
    let session = replica.state.session(SessionId(1)).unwrap();
    assert_eq!((session.floor(), session.open()), (Sequence(9), 1));
}

#[test]
fn stored_records_match_golden_bytes() {
    let owned = "0100000000000000000000000000000002000000000000000103";
    let intent = Intent::Put(Value::new("v").unwrap(), Ttl::from_millis(5).ok().into());
    let (key, record) =
        KeyLock { key: name(7), owner: owner(3), revision: Revision(4), intent, is_additional: false, range_end: None }
            .record();
    assert_eq!((&key[..], hex(&record)), (&b"l7"[..], format!("{owned}04020576")));
    let reader = KeyLock {
        key: name(7),
        owner: owner(3),
        revision: Revision(4),
        intent: Intent::Keep,
        is_additional: true,
        range_end: None,
    };
    let (key, record) = reader.record();
    assert_eq!((hex(&key), hex(&record)), ("72000000000000000437".to_owned(), format!("{owned}0400")));
    let lock = LockId { position: Position(2), revision: Revision(3) };
    assert_eq!(hex(&commit_list_key(Position(1), lock)), "70000000000000000100000000000000020000000000000003");

    let granted = vec![GrantedLock { key: name(7), revision: Revision(4), is_written: true, entry: None }];
    let part = "000001013701017600";
    let locked = "020000000000000003";
    let steps = [
        (
            Step::Prepare(Prepare {
                owner: owner(3),
                part: putting(7, 1),
                read_bytes_max: 9,
                on_conflict: OnConflict::Refuse,
            }),
            format!("01{owned}{part}09"),
        ),
        (
            Step::Decide(Decide { stamp: owner(3).stamp(), transaction: putting(7, 1), bytes: 9, granted }),
            format!("0200010300{part}09010137040100"),
        ),
        (
            Step::Resolve(Resolve {
                owner: owner(3),
                floor: Sequence(0),
                reason: AbortReason::Aborted,
                locks: vec![lock],
            }),
            format!("03{owned}000101{locked}"),
        ),
        (Step::Finish(vec![(lock, Resolution::Commit)]), format!("0401{locked}01")),
        (Step::Forget(vec![(Position(1), lock)]), format!("05010100000000000000{locked}")),
    ];

    for (step, stored) in steps {
        let commands = vec![Command::Step(Box::new(step))];
        let bytes = encode_batch(&commands);
        assert_eq!((hex(&bytes), decode_batch(&bytes)), (format!("020110{stored}"), Ok(commands)));
    }
}

#[test]
fn steps_of_lock_queues_have_their_formats() {
    use crate::model::{
        command::two_phase::{AwaitTurn, decode_step_result, encode_step_result},
        transaction::Access,
    };

    let owned = "0100000000000000000000000000000002000000000000000103";
    let prepare =
        |on_conflict| Step::Prepare(Prepare { owner: owner(3), part: putting(7, 1), read_bytes_max: 9, on_conflict });
    for (step, stored) in [
        (prepare(OnConflict::Yield), format!("03011006{owned}00000101370101760009")),
        (prepare(OnConflict::Wait), format!("07011007{owned}00000101370101760009")),
        (
            Step::AwaitTurn(AwaitTurn { owner: owner(3), keys: vec![(name(7), Access::Write)] }),
            format!("07011008{owned}01013701"),
        ),
    ] {
        let commands = vec![Command::Step(Box::new(step))];
        let bytes = encode_batch(&commands);
        assert_eq!((hex(&bytes), decode_batch(&bytes)), (stored, Ok(commands)));
    }

    // Release 0.1.8 sends and expects a time after the contended key.
    let contended = Ok(StepAnswer::Contended(name(7)));
    assert_eq!(hex(&encode_step_result(&contended)), "05013700");
    assert_eq!(decode_step_result(vec![5, 1, b'7', 50].into()), Ok(contended));
}

#[test]
fn the_parts_of_a_divided_prepare_do_not_wait() {
    let mut part = putting(7, 1);
    part.reads.push(name(8));
    let step = Step::Prepare(Prepare { owner: owner(3), part, read_bytes_max: 9, on_conflict: OnConflict::Wait });
    let waits = |parts: Vec<Step>| parts.iter().map(Step::may_wait).collect::<Vec<_>>();
    assert_eq!(waits(step.clone().divide(|_| ()).into_values().collect()), [true]);
    assert_eq!(waits(step.divide(|position| position).into_values().collect()), [false, false]);
}
