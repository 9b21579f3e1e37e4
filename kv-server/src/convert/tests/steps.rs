//! Generates random two-phase commit steps and step results for the peer message tests.

use fastrand::Rng;
use kv_core::command::{Increment, counter::Bounds};
use kv_core::{
    command::RangeRequirement,
    command::{
        Lifetime, Mutation, Transaction,
        transaction::{Access, Addition},
        two_phase::{
            AbortReason, AwaitTurn, Decide, Decision, GrantedLock, LockId, OnConflict, Prepare, Resolution, Resolve,
            Step, StepAnswer, StepFailure, TransactionId,
        },
    },
    error::ErrorKind,
    range::KeyRange,
    types::{Entry, Key, NodeId, Position, Revision, Sequence, SessionId, Ttl, UserId, Value},
};

pub(super) fn step(random: &mut Rng) -> Step {
    let session = SessionId(random.u64(..));
    let sequence = Sequence(random.u64(..));
    let user = UserId(random.u64(..2));
    let owner = TransactionId { primary: Position(random.u64(..)), session, sequence, user, digest: random.u64(..) };

    let mutation = |random: &mut Rng| {
        let lifetime = if random.bool() { Lifetime::Kept } else { Ttl::from_millis(random.u64(..3)).ok().into() };
        let put = random.bool().then(|| (Value::new("v").unwrap(), lifetime));
        Mutation { key: key(random), put }
    };
    let transaction = Transaction {
        requirements: some(random, |random| (key(random), Revision(random.u64(..)))),
        ranges: some(random, |random| {
            let digest = some(random, |random| Revision(random.u64(..))).into_iter().collect();
            RangeRequirement::new(KeyRange::prefix(b"{tag}"), digest).unwrap()
        }),
        reads: some(random, key),
        mutations: some(random, mutation),
        increments: some(random, |random| {
            let bounds = Bounds::new(random.bool().then(|| random.i64(..0)), random.bool().then(|| random.i64(0..)));
            Increment {
                key: key(random),
                by: random.i64(..),
                bounds: bounds.unwrap(),
                ttl: Ttl::from_millis(random.u64(..3)).ok(),
            }
        }),
        ..Transaction::default()
    };
    let bytes = random.usize(..1 << 21);

    match random.u32(..6) {
        5 => Step::AwaitTurn(AwaitTurn {
            owner,
            keys: some(random, |random| {
                let addition = Addition { by: random.i64(..), bounds: Default::default(), ttl: None };
                (key(random), [Access::Read, Access::Write, Access::Add(addition)][random.usize(..3)])
            }),
        }),
        0 => Step::Prepare(Prepare {
            owner,
            part: transaction,
            read_bytes_max: bytes,
            on_conflict: random.choice([OnConflict::Refuse, OnConflict::Yield, OnConflict::Wait]).unwrap(),
        }),
        1 => Step::Decide(Decide { stamp: owner.stamp(), transaction, bytes, granted: some(random, granted) }),
        2 => Step::Resolve(Resolve {
            owner,
            floor: Sequence(random.u64(..)),
            reason: not_done(random),
            locks: some(random, lock),
        }),
        3 => Step::Finish(some(random, |random| (lock(random), Resolution::of(random.bool())))),
        _ => Step::Forget(some(random, |random| (Position(random.u64(..)), lock(random)))),
    }
}

pub(super) fn result(random: &mut Rng) -> Result<StepAnswer, StepFailure> {
    let decision = match random.u32(..10) {
        9 => return Ok(StepAnswer::RangeChanged(random.usize(..16), some(random, granted))),
        8 => return Ok(if random.bool() { StepAnswer::Queued } else { StepAnswer::Admitted }),
        7 => return Ok(StepAnswer::Contended(key(random))),
        0 => return Ok(StepAnswer::Granted(some(random, granted))),
        1 => return Ok(StepAnswer::NotGranted(not_done(random))),
        2 => return Ok(StepAnswer::Done),
        3 => {
            let leader = random.bool().then_some(NodeId(3));
            return Err(StepFailure { kind: random.choice(ErrorKind::ALL).unwrap(), leader });
        }
        4 => Decision::Forgotten,
        5 => Decision::NotDone(not_done(random)),
        _ => Decision::Committed {
            revisions: some(random, |random| Revision(random.u64(..))),
            reads: random.bool().then(|| some(random, entry)),
            topic: random.bool().then(|| kv_core::topic::TopicResult::Appended(random.u64(..))),
        },
    };
    Ok(StepAnswer::Decided(decision, some(random, lock)))
}

pub(super) fn some<T>(random: &mut Rng, one: impl Fn(&mut Rng) -> T) -> Vec<T> {
    (0..random.usize(..4)).map(|_| one(random)).collect()
}

fn key(random: &mut Rng) -> Key {
    Key::new(random.u32(..).to_string()).unwrap()
}

pub(super) fn lock(random: &mut Rng) -> LockId {
    LockId { position: Position(random.u64(..)), revision: Revision(random.u64(..)) }
}

fn entry(random: &mut Rng) -> Option<Entry> {
    random.bool().then(|| Entry { revision: Revision(random.u64(1..)), value: Value::new("read").unwrap() })
}

fn granted(random: &mut Rng) -> GrantedLock {
    GrantedLock {
        key: key(random),
        revision: Revision(random.u64(..)),
        is_written: random.bool(),
        entry: entry(random),
    }
}

fn not_done(random: &mut Rng) -> AbortReason {
    let unmet = AbortReason::Unmet { requirement: random.usize(..128), current: Revision(random.u64(..)) };
    random.choice([AbortReason::Aborted, AbortReason::TooLarge, unmet]).unwrap()
}
