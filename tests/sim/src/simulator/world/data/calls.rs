//! Generates transactions, increments and writes with a TTL. Every call in a run is unique.

use kv_core::{
    command::{Action, Command, Condition, Increment, Lifetime, Mutation, Transaction, Write},
    counter::Bounds,
    error::{Error, ErrorKind},
    io::{Answer, Operation},
    types::{Durability, Key, Revision, Ttl, Value},
};

use super::{DataClients, KEYS, key};
use crate::{invariants::data::atomic, simulator::world::World};

impl DataClients {
    fn draw_operation(&mut self, ttl_millis_max: u64) -> Operation {
        let tag = self.rng.usize(..KEYS.0);
        let ttl = Ttl::from_millis(self.rng.u64(1..=ttl_millis_max)).expect("the plan's times are short");
        let mut key = self.key_in(tag);
        let action = match self.rng.u32(..10) {
            0..=2 => return Operation::Transact(Box::new(self.draw_transaction(tag, ttl))),
            3 | 4 => {
                key = if self.rng.u32(..8) > 0 { self::key(tag, 0) } else { key };
                let by = self.last as i64 * if self.rng.bool() { 1 } else { -1 };
                Action::Increment(by, self.rng.bool().then_some(ttl), self.draw_bounds(&key, by))
            }
            6 if self.rng.bool() => Action::Persist,
            7 if self.rng.bool() => Action::PutKeepingTtl(self.value(0)),
            5 | 6 => Action::Renew(ttl),
            7 => Action::Put(self.value(0)),
            _ => Action::PutWithTtl(self.value(0), ttl),
        };

        let condition = match self.rng.u32(..3) {
            0 if !matches!(action, Action::Increment(..)) => Condition::RevisionIs(self.revision_of(&key)),
            _ => Condition::Always,
        };
        let return_previous = action.value().is_some() && self.rng.u32(..4) == 0;
        let is_async =
            action.value().is_some() && condition == Condition::Always && !return_previous && self.rng.bool();
        let durability = Some(if is_async { Durability::Async } else { Durability::Sync });
        Operation::Write { write: Write { key, action, condition, return_previous, session: None }, durability }
    }

    fn draw_transaction(&mut self, tag: usize, ttl: Ttl) -> Transaction {
        let mut transaction = Transaction::default();
        for number in 0..KEYS.1 {
            let key = key(tag, number);
            if self.rng.u32(..3) == 0 {
                transaction.requirements.push((key.clone(), self.revision_of(&key)));
            }
            if self.rng.bool() {
                transaction.reads.push(key.clone());
            }
            if self.rng.bool() || (number + 1 == KEYS.1 && transaction.mutations.is_empty()) {
                let put = (number > 0 && self.rng.u32(..4) > 0).then(|| (self.value(number), self.lifetime(ttl, 2)));
                transaction.mutations.push(Mutation { key, put });
            }
        }
        transaction
    }

    /// Randomly chooses the lifetime of a put in a transaction. With probability `1 / one_in`, the put gets the TTL
    /// `ttl`. A third of the other puts keep the key's existing deadline, if the run's builds support that, and the
    /// rest never expire.
    pub(super) fn lifetime(&mut self, ttl: Ttl, one_in: u32) -> Lifetime {
        match self.rng.u32(..3 * one_in) {
            0..3 => Lifetime::For(ttl),
            drawn if drawn.is_multiple_of(3) => Lifetime::Kept,
            _ => Lifetime::Forever,
        }
    }

    pub(crate) fn value(&self, number: usize) -> Value {
        Value::new(format!("d{}-{number}.", self.last)).expect("a short value is a value")
    }

    /// Returns a revision of `key` to use in a condition: usually the current revision, and sometimes the previous one.
    pub(super) fn revision_of(&mut self, key: &Key) -> Revision {
        let version = self.versions.of(key).iter().rev().nth(usize::from(self.rng.u32(..6) == 0));
        version.filter(|version| version.exists()).map_or(Revision(0), |version| version.change.revision)
    }
}

fn command_of(operation: &Operation) -> Command {
    match operation {
        Operation::Write { write, .. } => Command::Write(write.clone()),
        Operation::Transact(transaction) => Command::Transact(transaction.clone()),
        _ => unreachable!("a call is a write or a transaction"),
    }
}

impl World {
    pub(super) fn begin_call(&mut self, client: usize) {
        let ttl = Ttl::from_millis(self.plan.data.ttl_millis_max).expect("the plan's times are short");
        let rush_percent = if self.plan.data.spread_percent > 0 { self.plan.data.rush_percent } else { 0 };
        for mut transaction in self.data.draw_rush(rush_percent, ttl) {
            if self.data.last.is_multiple_of(8) {
                self.add_ranges(&mut transaction);
            }
            self.transact(client, transaction);
            self.data.last += 1;
        }
        if let Some(mut sale) = self.data.draw_sale(self.plan.data.spread_percent, ttl) {
            self.add_ranges(&mut sale);
            self.transact(client, sale);
            return;
        }
        if self.plan.data.partitions > 0 && self.data.rng.u32(..3) == 0 {
            return self.begin_increments(client);
        }
        if self.plan.data.spread_percent > 0 && self.data.rng.u32(..100) < self.plan.data.spread_percent {
            return self.begin_cross_shard(client);
        }
        match self.data.draw_operation(self.plan.data.ttl_millis_max) {
            Operation::Transact(mut transaction) => {
                self.add_ranges(&mut transaction);
                self.transact(client, *transaction)
            }
            write => self.call(client, write),
        };
    }

    /// Sends a transaction that increments one or two counters, sometimes by enough to overflow. Also sends a write
    /// that renews the first counter's TTL. Both may end up in the same Raft entry.
    fn begin_increments(&mut self, client: usize) {
        let last = self.data.last;
        let rng = &mut self.data.rng;
        let tag = rng.usize(..KEYS.0);
        let by = if rng.u32(..10) == 0 { i64::MAX - last as i64 } else { last as i64 };
        let mut increments = vec![Increment { key: key(tag, 0), by, bounds: Bounds::NONE, ttl: None }];
        if rng.u32(..100) < self.plan.data.spread_percent {
            let key = key((tag + rng.usize(1..KEYS.0)) % KEYS.0, 0);
            increments.push(Increment { key, by: -by, bounds: Bounds::NONE, ttl: None });
        }
        let ttl = Ttl::from_millis(rng.u64(1..=self.plan.data.ttl_millis_max)).expect("the plan's times are short");
        for increment in &mut increments {
            increment.ttl = self.data.draw_counter_ttl(ttl);
        }
        self.transact(client, Transaction { increments, ..Transaction::default() });
        let action = Action::Renew(ttl);
        let condition = Condition::Always;
        let write = Write { key: key(tag, 0), action, condition, return_previous: false, session: None };
        self.data.last += 1;
        self.call(client, Operation::Write { write, durability: Some(Durability::Sync) });
    }

    /// Sends a transaction, which may span several hash tags, unless it duplicates an earlier one. Returns whether it
    /// was sent.
    pub(super) fn transact(&mut self, client: usize, transaction: Transaction) -> bool {
        if transaction.is_spread() {
            self.call_cross_shard(client, transaction, self.now + self.plan.workload.deadline_micros)
        } else {
            self.call(client, Operation::Transact(Box::new(transaction)))
        }
    }

    /// Sends a unique transaction, and returns its number for [`Self::take_transaction_result`].
    pub(crate) fn transact_for_result(&mut self, client: usize, transaction: Transaction) -> u64 {
        let number = self.data.last;
        self.data.awaited.insert(number, None);
        assert!(self.transact(client, transaction), "no two transactions are alike");
        number
    }

    /// Removes and returns the result of the transaction with this number, or `None` if it is still in flight. An
    /// abort is a `Conflict`, whereas an unmet requirement counts as a success.
    pub(crate) fn take_transaction_result(&mut self, number: u64) -> Option<Result<(), ErrorKind>> {
        let result = (*self.data.awaited.get(&number)?)?;
        self.data.awaited.remove(&number);
        Some(result)
    }

    /// Sends a write or a transaction, unless an identical one was sent before. Returns whether it was sent.
    pub(crate) fn call(&mut self, client: usize, operation: Operation) -> bool {
        let at = self.observer.own_moment();
        let number = self.data.last;
        let is_new = self.data.atomic.called(&command_of(&operation), at);
        if is_new {
            self.trace.log(self.now, || format!("c{client} asks data {number}: {operation:?}"));
            self.data.calls_open += 1;
            self.open(client, operation, self.now + self.plan.workload.deadline_micros, None, Some(number), None);
        }
        is_new
    }

    pub(super) fn call_answered(&mut self, operation: &Operation, result: &Result<Answer, Error>) {
        self.data.calls_open -= 1;
        if let Err(what) = self.data.atomic.answered(&command_of(operation), result) {
            self.fail(atomic::NAME, what);
        }
        let is_increment =
            matches!(operation, Operation::Write { write, .. } if matches!(write.action, Action::Increment(..)));
        let is_known_to_all = operation.level() <= self.plan.bootstrap_level();
        if let Err(error) = result
            && error.kind() == ErrorKind::Invalid
            && !is_increment
            && is_known_to_all
        {
            self.fail("who keeps to the rules is not told otherwise", format!("{operation:?} failed: {error}"));
        }
    }
}
