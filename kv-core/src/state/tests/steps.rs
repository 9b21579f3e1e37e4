//! Tests of cross-shard transactions at limits that the simulator doesn't reach, and of their on-disk encoding.

use super::*;
use crate::{
    model::{
        codec::hex,
        command::{
            Mutation, Transaction, decode_batch, encode_batch,
            two_phase::{
                AbortReason, Decide, Decision, GrantedLock, LockId, Prepare, Resolution, Resolve, Step, StepAnswer,
                TransactionId,
            },
        },
        types::{Ttl, VALUE_BYTES_MAX},
    },
    state::{
        record::codec::commit_list_key,
        sessions::SESSION_OPEN_MAX,
        transactions::locks::{COMMIT_LIST_LOCKS_MAX, Intent, KeyLock, LOCK_BYTES_MAX},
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
            is_read_only: false,
        })
    };
    let granted = (1..100).map_while(|number| match run(&mut replica, prepare(number)) {
        StepAnswer::Granted(granted) => Some(granted[0].id()),
        _ => None,
    });
    let granted: Vec<_> = granted.collect();
    assert_eq!(granted.len(), LOCK_BYTES_MAX / VALUE_BYTES_MAX - 1);
    run(&mut replica, Step::Finish(vec![(granted[0], Resolution::Commit)]));
    assert!(matches!(run(&mut replica, prepare(100)), StepAnswer::Granted(_)));

    let part = Transaction { reads: vec![name(1)], ..Transaction::default() };
    let reading =
        Step::Prepare(Prepare { owner: owner(101), part, read_bytes_max: VALUE_BYTES_MAX - 1, is_read_only: false });
    assert_eq!(run(&mut replica, reading), StepAnswer::NotGranted(AbortReason::TooLarge));
    assert_eq!(replica.state.lock_of(&name(1)), None);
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
    let (key, record) = KeyLock { key: name(7), owner: owner(3), revision: Revision(4), intent }.record();
    assert_eq!((&key[..], hex(&record)), (&b"l7"[..], format!("{owned}04020576")));
    let lock = LockId { position: Position(2), revision: Revision(3) };
    assert_eq!(hex(&commit_list_key(Position(1), lock)), "70000000000000000100000000000000020000000000000003");

    let granted = vec![GrantedLock { key: name(7), revision: Revision(4), is_written: true, entry: None }];
    let part = "000001013701017600";
    let locked = "020000000000000003";
    let steps = [
        (
            Step::Prepare(Prepare { owner: owner(3), part: putting(7, 1), read_bytes_max: 9, is_read_only: false }),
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
