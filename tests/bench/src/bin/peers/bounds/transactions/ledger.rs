//! The keys of a transaction workload: their initial values, the calls that change them, and their invariant.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures_util::{StreamExt, TryStreamExt, stream};
use kv_bench::contention::{Operation, Sharing};

use super::calls::{Call, INITIAL, parse};
use crate::bounds::store::{Store, Visit, etcd_get};

/// Largest amount that one transfer moves.
const AMOUNT_MAX: i64 = 100;
/// Number of keys per batch while filling, and the maximum number of batches in flight.
const FILL_BATCH_KEYS: usize = 100;
const FILL_BATCHES_MAX: usize = 64;

/// A set of keys under one prefix. Each *balance* is an account, the stock, the counter or a guard key, and each
/// *order* records one sale or guarded call.
pub(super) struct Ledger {
    operation: Operation,
    prefix: String,
    /// Number of balances.
    balances: u64,
    orders_started: AtomicU64,
}

/// The result of scanning a ledger.
#[derive(Debug, Default)]
struct Totals {
    /// Number of keys, including orders.
    keys: u64,
    /// Sum of all values. Each order has the value 1.
    sum: i64,
}

impl Ledger {
    /// Defines a ledger without writing its keys. `id` must be unique within the cluster.
    pub(super) fn new(operation: Operation, callers: usize, id: u64) -> Self {
        let has_tag = operation == Operation::Sale { has_tag: true };
        let prefix = if has_tag { format!("{{txn{id}}}/") } else { format!("txn{id}/") };
        let balances = match operation {
            Operation::Transfer { accounts } => accounts,
            Operation::Guarded { sharing: Sharing::Own, .. } => callers as u64,
            _ => 1,
        };
        Self { operation, prefix, balances, orders_started: AtomicU64::new(0) }
    }

    /// Checks whether a further run of `operation` can use these keys. Only the invariant of transfers is independent
    /// of the number of earlier commits.
    pub(super) fn is_reusable_for(&self, operation: Operation) -> bool {
        self.operation == operation && matches!(operation, Operation::Transfer { .. })
    }

    /// Writes the initial balances.
    pub(super) async fn fill(&self, store: &Store) -> Result<(), String> {
        let entries = (0..self.balances).map(|index| (self.balance_key(index), INITIAL.to_string().into()));
        let batches = stream::iter(entries).chunks(FILL_BATCH_KEYS);
        batches.map(|batch| store.put_all(batch)).buffer_unordered(FILL_BATCHES_MAX).try_collect().await
    }

    /// Generates the next transaction of the caller with the index `caller`.
    pub(super) fn next_call(&self, caller: usize) -> Call {
        match self.operation {
            Operation::Update => Call::Modify { changes: vec![(self.balance_key(0), 1)], order: None },
            Operation::Sale { .. } => {
                Call::Modify { changes: vec![(self.balance_key(0), -1)], order: Some(self.next_order()) }
            }
            Operation::BoundedSale => Call::BoundedSale { stock: self.balance_key(0), order: self.next_order() },
            Operation::Guarded { .. } => Call::Guarded { guard: self.guard_key(caller), order: self.next_order() },
            Operation::Transfer { accounts } => {
                let from = fastrand::u64(..accounts);
                let to = (from + fastrand::u64(1..accounts)) % accounts;
                let amount = fastrand::i64(1..=AMOUNT_MAX);
                let changes = vec![(self.balance_key(from), -amount), (self.balance_key(to), amount)];
                Call::Modify { changes, order: None }
            }
        }
    }

    /// Scans the ledger and verifies its invariant, after a run in which `commits` calls succeeded and `unknown` calls
    /// had an unknown outcome.
    pub(super) async fn check(&self, store: &Store, commits: u64, unknown: u64) -> Result<(), String> {
        let mut totals = Totals::default();
        store.scan(&self.prefix, &mut totals).await?;
        if let (Operation::BoundedSale, Store::Etcd(channel)) = (self.operation, store) {
            // On etcd, the stock key keeps its initial value, and its version counts the sales.
            totals.sum -= etcd_get(channel, &self.balance_key(0)).await?.map_or(0, |stock| stock.version - 1);
        }
        if self.is_consistent(&totals, commits, unknown) {
            return Ok(());
        }
        Err(format!("the invariant is violated: {totals:?} after {commits} commits and {unknown} unknown outcomes"))
    }

    fn is_consistent(&self, totals: &Totals, commits: u64, unknown: u64) -> bool {
        let applied = commits as i64..=(commits + unknown) as i64;
        let orders = totals.keys as i64 - self.balances as i64;
        let growth = totals.sum - INITIAL * self.balances as i64;
        match self.operation {
            Operation::Update => orders == 0 && applied.contains(&growth),
            Operation::Sale { .. } | Operation::BoundedSale => growth == 0 && applied.contains(&orders),
            Operation::Guarded { .. } => growth == orders && applied.contains(&orders),
            Operation::Transfer { .. } => orders == 0 && growth == 0,
        }
    }

    /// Returns the key that guards the calls of the caller with the index `caller`.
    pub(super) fn guard_key(&self, caller: usize) -> String {
        self.balance_key(caller as u64 % self.balances)
    }

    fn next_order(&self) -> String {
        format!("{}order/{}", self.prefix, self.orders_started.fetch_add(1, Relaxed))
    }

    fn balance_key(&self, index: u64) -> String {
        format!("{}{index:06}", self.prefix)
    }
}

impl Visit for Totals {
    fn visit(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        self.keys += 1;
        self.sum += parse(value).ok_or_else(|| format!("{} is not an integer", key.escape_ascii()))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_bench::contention::Guard;

    use super::*;

    /// Checks the given totals after a run with five commits and two unknown outcomes.
    fn accepts(operation: Operation, keys: u64, sum: i64) -> bool {
        Ledger::new(operation, 3, 1).is_consistent(&Totals { keys, sum }, 5, 2)
    }

    #[test]
    fn a_counter_includes_every_commit_and_may_include_unknown_outcomes() {
        let accepted = [4, 5, 7, 8].map(|added| accepts(Operation::Update, 1, INITIAL + added));
        assert_eq!(accepted, [false, true, true, false]);
    }

    #[test]
    fn stock_and_orders_add_up_and_match_the_commits() {
        for sale in [Operation::Sale { has_tag: false }, Operation::BoundedSale] {
            assert_eq!([4, 5, 7, 8].map(|orders| accepts(sale, 1 + orders, INITIAL)), [false, true, true, false]);
            assert!(!accepts(sale, 6, INITIAL + 1), "an order did not decrement the stock");
        }
    }

    #[test]
    fn each_guarded_commit_adds_one_key_and_leaves_the_guards_alone() {
        for (sharing, guards) in [(Sharing::Own, 3_u64), (Sharing::Shared, 1)] {
            let guarded = Operation::Guarded { guard: Guard::Read, sharing };
            let accepts = |orders: u64, sum: i64| accepts(guarded, guards + orders, guards as i64 * INITIAL + sum);
            assert_eq!([4, 5, 7, 8].map(|orders| accepts(orders, orders as i64)), [false, true, true, false]);
            assert!(!accepts(5, 6), "a guard key changed");
        }
    }

    #[test]
    fn transfers_preserve_the_accounts_and_their_sum() {
        let transfer = Operation::Transfer { accounts: 10 };
        assert!(accepts(transfer, 10, 10 * INITIAL));
        assert!(!accepts(transfer, 10, 10 * INITIAL - 1));
        assert!(!accepts(transfer, 9, 10 * INITIAL));
    }
}
