//! Transactions that span several hash tags. They contend with each other, and with all other calls, on the same few
//! keys.

use kv_core::{
    command::{Lifetime, Mutation, Transacted, Transaction},
    error::{Error, ErrorKind},
    io::{Answer, Operation},
    types::Ttl,
};

use super::{DataClients, KEYS, key};
use crate::{
    invariants::{data::atomic, shards::nothing_left_over},
    simulator::world::World,
};

impl DataClients {
    /// Generates a cross-shard transaction over two to five keys. One in six is read-only.
    fn draw_cross_shard(&mut self, ttl_millis_max: u64) -> Transaction {
        let ttl = Ttl::from_millis(self.rng.u64(1..=ttl_millis_max)).expect("the plan's times are short");
        let mut transaction = Transaction::default();
        let writes = self.rng.u32(..6) > 0;
        let first_tag = self.rng.usize(..KEYS.0);

        for number in 0..self.rng.usize(2..=5) {
            let step = if number == 1 { self.rng.usize(1..KEYS.0) } else { number * self.rng.usize(..KEYS.0) };
            let key = self.key_in((first_tag + step) % KEYS.0);
            let is_written = transaction.mutations.iter().any(|mutation| mutation.key == key);
            let writes = writes && !is_written && self.rng.u32(..4) > 0;

            if self.rng.u32(..4) == 0 {
                transaction.requirements.push((key.clone(), self.revision_of(&key)));
            }
            if !writes || self.rng.bool() {
                transaction.reads.push(key.clone());
            }
            if writes {
                let put = (self.rng.u32(..5) > 0).then(|| (self.value(number), self.lifetime(ttl, 3)));
                transaction.mutations.push(Mutation { key, put });
            }
        }
        transaction
    }
}

impl World {
    pub(super) fn begin_cross_shard(&mut self, client: usize) {
        if self.plan.data.shared_percent > 0 && self.data.rng.u32(..100) < self.plan.data.shared_percent {
            return self.begin_readers_of_one_key(client);
        }
        let mut transaction = self.data.draw_cross_shard(self.plan.data.ttl_millis_max);
        self.add_ranges(&mut transaction);
        self.call_cross_shard(client, transaction, self.now + self.plan.workload.deadline_micros);
    }

    /// Sends several transactions that each write a key and read or require the same other key, so that they hold its
    /// lock together. The rest of the workload writes that key far less often than these bursts read it.
    fn begin_readers_of_one_key(&mut self, client: usize) {
        let shared_tag = self.data.rng.usize(..2);
        let shared = key(shared_tag, 1);
        for _ in 0..self.data.rng.usize(2..=5) {
            self.data.last += 1;
            let tag = (shared_tag + self.data.rng.usize(1..KEYS.0)) % KEYS.0;
            let put = Some((self.data.value(tag), Lifetime::Forever));
            let mut transaction = Transaction {
                mutations: vec![Mutation { key: self.data.key_in(tag), put }],
                // Reading a key that is never written makes each transaction unique.
                reads: vec![key(tag, KEYS.1 + self.data.last as usize)],
                ..Transaction::default()
            };
            if self.data.rng.bool() {
                transaction.reads.push(shared.clone());
            } else {
                transaction.requirements.push((shared.clone(), self.data.revision_of(&shared)));
            }
            self.call_cross_shard(client, transaction, self.now + self.plan.workload.deadline_micros);
        }
    }

    /// Sends a cross-shard transaction, unless an equivalent one was sent before. Returns whether it was sent.
    pub(super) fn call_cross_shard(&mut self, client: usize, transaction: Transaction, deadline: u64) -> bool {
        let at = self.observer.own_moment();
        let number = self.data.last;
        let is_new = self.data.cross_shard.called(&transaction, at);
        if is_new {
            self.trace.log(self.now, || format!("c{client} asks data {number}: {transaction:?}"));
            self.data.calls_open += 1;
            self.open(client, Operation::Transact(Box::new(transaction)), deadline, None, Some(number), None);
        }
        is_new
    }

    pub(crate) fn cross_shard_answered(&mut self, transaction: &Transaction, result: &Result<Answer, Error>) {
        self.data.calls_open -= 1;
        if let Err(what) = self.data.cross_shard.answered(transaction, result) {
            self.fail(atomic::NAME, what);
        }
        match result {
            Ok(Answer::Transacted(told)) if matches!(**told, Transacted::Committed { .. }) => {
                self.data.commits += 1;
                // The transaction's locks are not released yet, but a read must already see its writes.
                if let Some(last) = transaction.mutations.last().filter(|_| !self.closing && self.data.rng.bool()) {
                    self.read_key(0, last.key.clone());
                }
                if let Some(last) = transaction.increments.last()
                    && !self.closing
                    && self.plan.data.rush_percent > 0
                {
                    self.read_key(0, last.key.clone());
                }
            }
            Err(error) if error.kind() == ErrorKind::Invalid && self.plan.members.older == 0 => {
                self.fail("who keeps to the rules is not told otherwise", format!("{transaction:?} failed: {error}"));
            }
            _ => {}
        }
    }

    /// Checks that cross-shard transactions work once fault injection has stopped. A transaction that spans all of the
    /// workload's hash tags must commit, and must leave no lock or commit record behind.
    pub(super) fn end_transactions(&mut self, limit: u64) {
        if self.plan.data.spread_percent == 0 {
            return;
        }

        let left = |world: &Self| world.observer.leftover_lock();
        self.wait_for(limit, nothing_left_over::NAME, left);

        let commits = self.data.commits;
        while !self.data.is_after_loss && self.data.commits == commits && self.failure.is_none() {
            if self.now >= limit {
                return self.fail(atomic::NAME, "in quiet, no transaction over shards commits".to_owned());
            }
            self.data.last += 1;
            let put = |tag| Mutation { key: key(tag, 1), put: Some((self.data.value(tag), Lifetime::Forever)) };
            // Reading a key that is never written makes each attempt unique.
            let reads = vec![key(0, KEYS.1 + self.data.last as usize)];
            let mutations = (0..KEYS.0).map(put).collect();
            self.call_cross_shard(0, Transaction { reads, mutations, ..Transaction::default() }, self.now + 5_000_000);
            self.run_until(self.now + 1_000_000);
        }

        self.wait_for(limit, nothing_left_over::NAME, left);
        if self.data.is_after_loss {
            return;
        }

        self.take_effects();
        if let Some(unfinished) = self.data.cross_shard.unfinished_change() {
            self.fail(atomic::NAME, format!("{unfinished:?} is committed, and no lock is left to do it"));
        }
    }
}
