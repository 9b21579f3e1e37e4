//! Tests of the writes that level 6 rejects: increments beyond their bounds, and puts that keep the deadline of an
//! absent key. They cover the stored formats, and the rules that lower levels keep.

use super::*;
use crate::model::{
    codec::hex,
    command::{
        Increment, Lifetime, Mutation, RejectedWrite, Transacted, Transaction, decode_batch, encode_batch,
        estimated_encoded_bytes,
        two_phase::{AbortReason, OnConflict, Prepare, Resolve, Step, TransactionId},
    },
    counter::{Bounds, IncrementError},
    refusal::Refusal,
    transaction::TRANSACTION_KEYS_MAX,
    types::Ttl,
};

/// Creates a replica at `level` that has one open session, with id 1.
fn shard(level: u32) -> Replica {
    let mut replica = Replica::new(Some(Arc::RING));
    replica.apply(Term(1), &[Command::RaiseLevel(Level(level)), Command::OpenSession(UserId::NOBODY)]);
    replica
}

fn run(replica: &mut Replica, command: Command) -> CommandOutcome {
    replica.apply(Term(1), &[command]).remove(0)
}

fn named(name: &str) -> Key {
    Key::new(name.to_owned()).unwrap()
}

fn stamp(sequence: u64) -> SessionStamp {
    SessionStamp { session: SessionId(1), sequence: Sequence(sequence), floor: Sequence(1), user: UserId::NOBODY }
}

fn change(name: &str, action: Action, session: Option<SessionStamp>) -> Command {
    Command::Write(Write { key: named(name), action, condition: Condition::Always, return_previous: false, session })
}

fn set(name: &str, text: &'static str) -> Command {
    change(name, Action::Put(Value::new(text).unwrap()), None)
}

fn at_least_zero() -> Bounds {
    Bounds::new(Some(0), None).unwrap()
}

/// Returns a transaction that counts a sale in `sold`, takes it from `stock`, and puts `order`.
fn sale(bounds: Bounds, lifetime: Lifetime, session: Option<SessionStamp>) -> Command {
    let increments = vec![
        Increment { key: named("sold"), by: 1, bounds: Bounds::NONE, ttl: None },
        Increment { key: named("stock"), by: -1, bounds, ttl: None },
    ];
    let mutations = vec![Mutation { key: named("order"), put: Some((Value::default(), lifetime)) }];
    Command::Transact(Box::new(Transaction { increments, mutations, session, ..Transaction::default() }))
}

fn transacted(transacted: Transacted) -> CommandOutcome {
    CommandOutcome::Transacted(Box::new(transacted))
}

#[test]
fn a_violated_bound_writes_nothing_and_is_remembered_after_a_refill_and_a_reload() {
    let sold_out = IncrementError::OutOfBounds { value: 0 };
    let cases = [
        (
            change("stock", Action::Increment(-1, None, at_least_zero()), Some(stamp(1))),
            CommandOutcome::IncrementFailed(sold_out),
        ),
        (
            sale(at_least_zero(), Lifetime::Forever, Some(stamp(1))),
            transacted(Transacted::Rejected(RejectedWrite::Increment(1, sold_out))),
        ),
    ];
    for (command, rejection) in cases {
        let mut replica = shard(6);
        assert_eq!(run(&mut replica, command.clone()), rejection);
        assert_eq!(["stock", "sold", "order"].map(|name| replica.get(&named(name))), [None, None, None]);

        run(&mut replica, set("stock", "5"));
        assert_eq!(replica.get(&named("stock")).unwrap().revision, Revision(1), "the rejection used no revision");
        replica.freeze();
        replica.insert();
        replica.reload();
        assert_eq!(run(&mut replica, command), rejection);
    }
}

#[test]
fn an_overflow_names_its_increment_from_level_6() {
    let named = Transacted::Rejected(RejectedWrite::Increment(1, IncrementError::Overflow));
    for (level, outcome) in [(5, Transacted::Refused(Refusal::Overflow)), (6, named)] {
        let mut replica = shard(level);
        run(&mut replica, set("stock", "-9223372036854775808"));
        assert_eq!(run(&mut replica, sale(Bounds::NONE, Lifetime::Forever, None)), transacted(outcome));
    }
}

#[test]
fn a_put_that_keeps_the_deadline_creates_its_key_only_below_level_6() {
    let put = || change("order", Action::PutKeepingTtl(Value::default()), None);
    for command in [put(), sale(Bounds::NONE, Lifetime::Kept, None)] {
        let mut replica = shard(5);
        run(&mut replica, command);
        assert!(replica.get(&named("order")).is_some());
    }

    let mut replica = shard(6);
    assert_eq!(run(&mut replica, put()), CommandOutcome::Conflict { current: Revision(0) });
    let absent = transacted(Transacted::Rejected(RejectedWrite::AbsentKey(0)));
    assert_eq!(run(&mut replica, sale(Bounds::NONE, Lifetime::Kept, None)), absent);
    assert_eq!(["sold", "order"].map(|name| replica.get(&named(name))), [None, None]);
}

#[test]
fn commands_match_golden_bytes() {
    let owner = TransactionId::of(&Transaction::default(), stamp(1));
    let reason = AbortReason::Rejected(RejectedWrite::Increment(1, IncrementError::OutOfBounds { value: -2 }));
    let resolve =
        Resolve { owner: TransactionId { digest: 2, ..owner }, floor: Sequence(0), reason, locks: Vec::new() };
    let commands = [
        change("k", Action::Increment(-1, None, at_least_zero()), None),
        sale(at_least_zero(), Lifetime::Forever, None),
        Command::Step(Box::new(Step::Resolve(resolve))),
    ];
    let encoded = commands.map(|command| {
        let commands = vec![command];
        let encoded = encode_batch(&commands);
        assert_eq!(decode_batch(&encoded), Ok(commands));
        hex(&encoded)
    });
    let (none, at_least_zero) = ("0000000000000080ffffffffffffff7f", "0000000000000000ffffffffffffff7f");
    let (sold, stock) =
        (format!("04736f6c640100000000000000{none}"), format!("0573746f636bffffffffffffffff{at_least_zero}"));
    let expected = [
        format!("06010140016b06ffffffffffffffff{at_least_zero}00"),
        format!("06010dfe0102{sold}{stock}00000001056f7264657201000000"),
        "06011003000000000000000000000000000000000200000000000000010100050b01000000feffffffffffffff00".to_owned(),
    ];
    assert_eq!(encoded, expected);
}

#[test]
fn a_prepare_with_bounds_needs_level_6_whether_or_not_it_yields() {
    let Command::Transact(part) = sale(at_least_zero(), Lifetime::Forever, None) else { unreachable!() };
    for on_conflict in [OnConflict::Refuse, OnConflict::Yield] {
        let owner = TransactionId::of(&part, stamp(1));
        let prepare = Prepare { owner, part: (*part).clone(), read_bytes_max: 0, on_conflict };
        assert_eq!(Step::Prepare(prepare).level(), Level(6));
    }
}

#[test]
fn an_increment_with_a_ttl_needs_level_7_and_the_clock_and_matches_golden_bytes() {
    let increment = Increment { key: named("k"), by: 1, bounds: Bounds::NONE, ttl: Ttl::from_millis(5).ok() };
    let command = Command::Transact(Box::new(Transaction { increments: vec![increment], ..Transaction::default() }));
    assert_eq!(command.level(), Level(7));
    assert!(command.needs_time());

    let commands = vec![command];
    let encoded = encode_batch(&commands);
    assert_eq!(hex(&encoded), "07010dfd0101016b01000000000000000000000000000080ffffffffffffff7f050000000000");
    assert_eq!(decode_batch(&encoded), Ok(commands));
}

#[test]
fn the_estimated_size_of_a_transaction_covers_its_bounds_and_ttls() {
    let century = Ttl::from_millis(100 * 365 * 24 * 3_600_000).unwrap();
    for (bounds, ttl) in [(at_least_zero(), None), (Bounds::NONE, Some(century))] {
        let increment = |number: usize| Increment { key: named(&format!("{number:200}")), by: -1, bounds, ttl };
        let increments = (0..TRANSACTION_KEYS_MAX).map(increment).collect();
        let commands = [Command::Transact(Box::new(Transaction { increments, ..Transaction::default() }))];
        assert!(encode_batch(&commands).len() <= estimated_encoded_bytes(&commands[0]));
    }
}
