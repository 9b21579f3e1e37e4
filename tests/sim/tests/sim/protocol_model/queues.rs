//! An exhaustive model of the lock queues, in which conflicting transactions wait for each other.
//!
//! The queues only delay or refuse steps before they are proposed, so the parent module's model already shows that they
//! are safe. This model checks that they make progress without any timeout.
//!
//! Each shard has one key and one queue. A coordinator may consider any subset of a transaction's keys *hot*, and may
//! choose differently for each attempt. If any key is hot, the attempt waits at the hot keys and at its primary shard,
//! one at a time and in ring order. It takes a lock in a foreign shard, and a *turn* in the primary shard. A turn
//! conflicts with locks, but not with other turns. The attempt then locks its remaining keys without waiting, and
//! decides. A `Prepare` that a split has divided over two shards doesn't wait in either.

use std::collections::HashSet;

const KEYS: usize = 3;
const TRANSACTIONS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Unused,
    Read,
    Write,
}

#[derive(Clone, Copy)]
struct Transaction {
    primary: usize,
    uses: [Use; KEYS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// An attempt waits at its primary shard after all others, as if `Decide` itself waited.
    PrimaryGoesLast,
    /// An attempt locks its cold keys before it waits for the hot ones.
    ColdKeysGoFirst,
    /// Both parts of a divided `Prepare` wait.
    DividedPrepareWaits,
    /// A `Prepare` that doesn't wait ignores the waiters.
    NewcomerPassesWaiter,
    /// A `Prepare` ignores the turns that were granted.
    PrepareIgnoresTurn,
    /// Turns conflict with each other.
    TurnsAreExclusive,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    /// Some attempts have begun, and all of them are waiting.
    Deadlock,
    /// A lock was granted ahead of an earlier request that conflicts with it.
    Overtaken,
    /// A transaction that had its turn found a lock when it decided.
    TurnWasUseless,
    /// A transaction waits although no other transaction locks the key, or wants to.
    WaitsWithoutLock,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Attempt {
    /// The keys that the attempt has yet to wait for, in order.
    ordered: Vec<usize>,
    /// The keys that the attempt has yet to lock without waiting.
    cold: Vec<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Place {
    txn: usize,
    is_granted: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct State {
    attempts: [Option<Attempt>; TRANSACTIONS],
    /// The holders and waiters of each key, in order of arrival.
    queues: [Vec<Place>; KEYS],
}

impl State {
    /// Ends an attempt. Whether it committed or aborted, its transaction may begin again.
    fn without(&self, txn: usize) -> Self {
        let mut next = self.clone();
        next.attempts[txn] = None;
        next.queues.iter_mut().for_each(|queue| queue.retain(|place| place.txn != txn));
        next
    }

    fn with(&self, txn: usize, attempt: Attempt, keys: &[usize], is_granted: bool) -> Self {
        let mut next = self.clone();
        next.attempts[txn] = Some(attempt);
        keys.iter().for_each(|key| next.queues[*key].push(Place { txn, is_granted }));
        next
    }
}

struct Model {
    transactions: [Transaction; TRANSACTIONS],
    fault: Option<Fault>,
}

impl Model {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    fn is_turn(&self, txn: usize, key: usize) -> bool {
        self.transactions[txn].primary == key
    }

    fn conflict(&self, one: usize, other: usize, key: usize) -> bool {
        let are_turns = self.is_turn(one, key) && self.is_turn(other, key) && !self.has(Fault::TurnsAreExclusive);
        one != other && !are_turns && [one, other].iter().any(|txn| self.transactions[*txn].uses[key] == Use::Write)
    }

    /// Returns whether the leader keeps `txn` from getting `key` because of the place `ahead`.
    fn blocks(&self, ahead: Place, txn: usize, key: usize) -> bool {
        let is_ignored = ahead.is_granted && self.is_turn(ahead.txn, key) && self.has(Fault::PrepareIgnoresTurn);
        self.conflict(ahead.txn, txn, key) && !is_ignored
    }

    /// Returns the attempts with which `txn` may begin, one for each set of hot keys.
    fn attempts(&self, txn: usize) -> impl Iterator<Item = Attempt> {
        let Transaction { primary, uses } = self.transactions[txn];
        (0..1 << KEYS).map(move |hot: usize| {
            let keys = (0..KEYS).filter(|key| uses[*key] != Use::Unused);
            let (mut ordered, mut cold): (Vec<_>, Vec<_>) =
                keys.partition(|key| hot >> key & 1 == 1 || (hot > 0 && *key == primary));
            cold.retain(|key| *key != primary);
            if self.has(Fault::PrimaryGoesLast) {
                ordered.sort_by_key(|key| *key == primary);
            }
            Attempt { ordered, cold }
        })
    }

    /// Returns the states to which one step of a running attempt can lead. There are none if the attempt must wait.
    fn steps(&self, state: &State, txn: usize, attempt: &Attempt) -> Result<Vec<State>, Violation> {
        let mut next = Vec::new();
        let mut is_waiting = false;
        for (key, queue) in state.queues.iter().enumerate() {
            let Some(at) = queue.iter().position(|place| place.txn == txn && !place.is_granted) else { continue };
            is_waiting = true;
            if !queue[..at].iter().any(|ahead| self.blocks(*ahead, txn, key)) {
                let mut granted = state.clone();
                granted.queues[key][at].is_granted = true;
                next.push(granted);
            } else if queue.iter().all(|place| self.is_turn(place.txn, key)) {
                return Err(Violation::WaitsWithoutLock);
            }
        }
        if is_waiting {
            return Ok(next);
        }

        let Attempt { ordered, cold } = attempt;
        if !ordered.is_empty() && (cold.is_empty() || !self.has(Fault::ColdKeysGoFirst)) {
            let after = |count: usize| Attempt { ordered: ordered[count..].to_vec(), cold: cold.clone() };
            next.push(state.with(txn, after(1), &ordered[..1], false));

            // The coordinator's map may predate a split between the next two keys. The parts arrive in any order.
            if let Some(parts) = ordered.get(..2).filter(|parts| parts.iter().all(|key| !self.is_turn(txn, *key))) {
                for (first, second) in [(parts[0], parts[1]), (parts[1], parts[0])] {
                    if self.has(Fault::DividedPrepareWaits) {
                        let rest = Attempt { ordered: [&[second], &ordered[2..]].concat(), cold: cold.clone() };
                        next.push(state.with(txn, rest, &[first], false));
                        continue;
                    }
                    let half = self.try_lock(state, txn, after(2), first)?;
                    let is_running = half.attempts[txn].is_some();
                    next.push(if is_running { self.try_lock(&half, txn, after(2), second)? } else { half });
                }
            }
        } else if !cold.is_empty() {
            for key in cold {
                let cold = cold.iter().copied().filter(|other| other != key).collect();
                next.push(self.try_lock(state, txn, Attempt { ordered: ordered.clone(), cold }, *key)?);
            }
        } else {
            let key = self.transactions[txn].primary;
            let queue = &state.queues[key];
            let is_locked = queue.iter().any(|place| place.is_granted && self.conflict(place.txn, txn, key));
            if is_locked && queue.iter().any(|place| place.txn == txn) {
                return Err(Violation::TurnWasUseless);
            }
            next.push(state.without(txn));
        }
        Ok(next)
    }

    /// Locks `key` without waiting, or aborts the attempt.
    fn try_lock(&self, state: &State, txn: usize, rest: Attempt, key: usize) -> Result<State, Violation> {
        let queue = &state.queues[key];
        let counts = |place: &&Place| place.is_granted || !self.has(Fault::NewcomerPassesWaiter);
        if queue.iter().filter(counts).any(|ahead| self.blocks(*ahead, txn, key)) {
            return Ok(state.without(txn));
        }
        if queue.iter().any(|ahead| !ahead.is_granted && self.conflict(ahead.txn, txn, key)) {
            return Err(Violation::Overtaken);
        }
        Ok(state.with(txn, rest, &[key], true))
    }

    /// Explores all reachable states, and returns their number.
    fn search(&self) -> Result<usize, Violation> {
        let mut seen = HashSet::from([State::default()]);
        let mut open = vec![State::default()];
        while let Some(state) = open.pop() {
            let (mut moves, mut beginnings) = (Vec::new(), Vec::new());
            for (txn, attempt) in state.attempts.iter().enumerate() {
                match attempt {
                    Some(attempt) => moves.extend(self.steps(&state, txn, attempt)?),
                    None => beginnings.extend(self.attempts(txn).map(|attempt| state.with(txn, attempt, &[], false))),
                }
            }
            if moves.is_empty() && state != State::default() {
                return Err(Violation::Deadlock);
            }
            open.extend(moves.into_iter().chain(beginnings).filter(|next| seen.insert(next.clone())));
        }
        Ok(seen.len())
    }
}

/// Two writers share a primary shard. A third transaction has another one, and reads what they write there.
const MIXED: [Transaction; TRANSACTIONS] = [
    Transaction { primary: 0, uses: [Use::Write, Use::Write, Use::Write] },
    Transaction { primary: 0, uses: [Use::Write, Use::Unused, Use::Read] },
    Transaction { primary: 2, uses: [Use::Read, Use::Write, Use::Write] },
];

/// Each transaction writes its own key, and uses the next transaction's.
const RING: [Transaction; TRANSACTIONS] = [
    Transaction { primary: 0, uses: [Use::Write, Use::Read, Use::Unused] },
    Transaction { primary: 1, uses: [Use::Unused, Use::Write, Use::Write] },
    Transaction { primary: 2, uses: [Use::Read, Use::Read, Use::Write] },
];

#[test]
fn waiting_transactions_never_deadlock_whichever_keys_are_hot() {
    assert_eq!([MIXED, RING].map(|transactions| Model { transactions, fault: None }.search()), [Ok(6_225), Ok(2_403)]);
}

#[test]
fn the_judge_finds_every_planted_fault() {
    for (fault, transactions, violation) in [
        (Fault::PrimaryGoesLast, MIXED, Violation::Deadlock),
        (Fault::ColdKeysGoFirst, MIXED, Violation::Deadlock),
        (Fault::DividedPrepareWaits, MIXED, Violation::Deadlock),
        (Fault::NewcomerPassesWaiter, RING, Violation::Overtaken),
        (Fault::PrepareIgnoresTurn, MIXED, Violation::TurnWasUseless),
        (Fault::TurnsAreExclusive, MIXED, Violation::WaitsWithoutLock),
    ] {
        assert_eq!(Model { transactions, fault: Some(fault) }.search(), Err(violation), "{fault:?}");
    }
}
