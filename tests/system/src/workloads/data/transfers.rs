//! The bank workload. Transactions move money between a bank's accounts, while other tasks increment counters. The
//! first bank's keys share a hash tag. The other banks' keys don't, so their transactions span shards.
//!
//! Auditors read all of a bank's accounts in one transaction, and must always find the same sum. A lost transfer
//! wouldn't change the sum, so each transfer also increments a per-task count, which is checked in the same way as the
//! counters.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use kv_client::{Client, Entry, Outcome, Transaction};

use super::{Finding, Task, number, text};

/// Number of independent banks that the workload uses.
const BANKS: usize = 3;
/// Number of accounts in each bank.
const ACCOUNTS: usize = 5;
/// The initial balance of each account. Balances are allowed to become negative.
pub(super) const BALANCE: i64 = 100;
/// The total balance of a bank's accounts, which must never change.
const SUM: i64 = BALANCE * ACCOUNTS as i64;
/// Number of concurrent tasks that make transfers in each bank. The same number of tasks increment each counter.
const CONTENDING_TASKS: usize = 2;
/// Number of counter keys that the workload increments.
const COUNTERS: usize = 2;

#[derive(Debug)]
struct Record {
    audits: Vec<Audit>,
    /// The results of each task's transfers.
    transfers: Vec<Tally>,
    /// For each counter, the results of all calls that incremented it.
    counters: Vec<Tally>,
    /// The final value of each key, with `None` for a value that isn't a number, or the error from the final scan.
    end: Result<BTreeMap<String, Option<i64>>, String>,
}

/// The result of reading all of a bank's accounts in one transaction.
#[derive(Debug)]
struct Audit {
    bank: usize,
    at: Duration,
    /// The balance of each account, or `None` if the account is missing or its value isn't a number.
    balances: Vec<Option<i64>>,
}

/// The results of all calls that incremented one key by 1.
#[derive(Debug, Default)]
struct Tally {
    key: String,
    /// For each acknowledged increment, the new value that the call returned.
    sums: Vec<i64>,
    unknown: usize,
}

impl Tally {
    fn add(&mut self, result: kv_client::Result<i64>) {
        match result {
            Ok(sum) => self.sums.push(sum),
            Err(error) => self.unknown += usize::from(error.outcome() == Outcome::Unknown),
        }
    }
}

fn key_of(task: &Task, bank: usize, name: &str) -> String {
    task.key(&if bank == 0 { format!("{{bank0}}/{name}") } else { format!("bank{bank}/{name}") })
}

fn accounts(task: &Task, bank: usize) -> Vec<String> {
    (0..ACCOUNTS).map(|account| key_of(task, bank, &format!("account/{account}"))).collect()
}

/// Creates the accounts of all banks with their initial balance.
pub(super) async fn open(task: &mut Task) -> Result<(), String> {
    for bank in 0..BANKS {
        let accounts = accounts(task, bank);
        open_accounts(task, &accounts).await?;
    }
    Ok(())
}

/// Creates `accounts` with their initial balance in one transaction, retrying on errors.
pub(super) async fn open_accounts(task: &mut Task, accounts: &[String]) -> Result<(), String> {
    create_once(task, accounts, BALANCE).await
}

/// Creates `keys` with the same `value` in one transaction, retrying on errors.
pub(super) async fn create_once(task: &mut Task, keys: &[String], value: i64) -> Result<(), String> {
    // This condition prevents a delayed duplicate of the request from resetting the keys.
    let opening = Transaction::new().require_absent(&keys[0]);
    let opening = keys.iter().fold(opening, |opening, key| opening.put(key, value.to_string()));
    let open = |client: Client| -> kv_client::Call<kv_client::Result<()>> {
        let opened = client.transact(opening.clone());
        Box::pin(async move {
            match opened.await {
                Err(error) if error.kind() != kv_client::ErrorKind::Conflict => Err(error),
                _ => Ok(()),
            }
        })
    };
    task.retry(open).await
}

pub(super) async fn run(mut task: Task) -> Finding {
    let auditors = join_all((0..BANKS).map(|bank| audit(task.fork(), bank)));
    let movers = join_all((0..BANKS * CONTENDING_TASKS).map(|mover| transfer(task.fork(), mover)));
    let counters = join_all((0..COUNTERS).map(|counter| count(task.fork(), counter)));
    let (audits, transfers, counters) = tokio::join!(auditors, movers, counters);
    let end = task.scan().await;
    let end = end.map(|entries| entries.iter().map(|entry| (text(&entry.key), number(&entry.value))).collect());
    task.complete(judge(&Record { audits: audits.into_iter().flatten().collect(), transfers, counters, end }))
}

async fn audit(mut task: Task, bank: usize) -> Vec<Audit> {
    let read = accounts(&task, bank).iter().fold(Transaction::new(), Transaction::get);
    let mut audits = Vec::new();
    loop {
        let is_last = !task.pause_and_continue().await;
        let result = task.client().transact(read.clone()).await;
        if let Ok(committed) = task.record_failure(result) {
            let balances = committed.reads.into_iter().flatten().map(|entry| number(&entry?.value)).collect();
            audits.push(Audit { bank, at: task.now(), balances });
        }
        if is_last {
            return audits;
        }
    }
}

async fn transfer(mut task: Task, mover: usize) -> Tally {
    let bank = mover % BANKS;
    let mut accounts = accounts(&task, bank);
    let mut tally = Tally { key: key_of(&task, bank, &format!("count/{mover}")), ..Tally::default() };
    while task.pause_and_continue().await {
        task.random.shuffle(&mut accounts);
        let amount = task.random.i64(1..=20);
        let steps = [(accounts[0].clone(), -amount), (accounts[1].clone(), amount), (tally.key.clone(), 1)];
        let result = add_to_each(task.client(), steps.to_vec()).await;
        tally.add(task.record_failure(result));
    }
    tally
}

/// Adds an amount to each key in one interactive transaction, and returns the new value of the last key.
pub(super) async fn add_to_each(client: Client, steps: Vec<(String, i64)>) -> kv_client::Result<i64> {
    let transaction = client.transaction(move |txn| {
        let steps = steps.clone();
        async move {
            let mut sum = 0;
            for (key, by) in steps {
                // Treat a missing or unparsable account as 0. The next audit will detect it.
                let held: Option<Entry> = txn.get(&key).await?;
                sum = held.and_then(|entry| number(&entry.value)).unwrap_or(0).saturating_add(by);
                txn.put(key, sum.to_string());
            }
            Ok(sum)
        }
    });
    transaction.await
}

async fn count(mut task: Task, counter: usize) -> Tally {
    let key = task.key(&format!("counter/{counter}"));
    let results = join_all((0..CONTENDING_TASKS).map(|_| increment(task.fork(), key.clone()))).await;
    let mut tally = Tally { key, ..Tally::default() };
    results.into_iter().flatten().for_each(|result| tally.add(result));
    tally
}

async fn increment(mut task: Task, key: String) -> Vec<kv_client::Result<i64>> {
    let mut results = Vec::new();
    while task.pause_and_continue().await {
        let result = task.client().increment(&key, 1).await;
        results.push(task.record_failure(result));
    }
    results
}

fn judge(record: &Record) -> Finding {
    let done = |tallies: &[Tally]| tallies.iter().map(|tally| tally.sums.len()).sum::<usize>();
    let transfers = done(&record.transfers);
    let audits = record.audits.len();
    let increments = done(&record.counters);
    let tallies = || record.transfers.iter().chain(&record.counters);
    let unknown: usize = tallies().map(|tally| tally.unknown).sum();

    let summary =
        format!("{transfers} transfers, {audits} reads of all accounts, {increments} increments, {unknown} unknown");
    let mut finding = Finding::new("transfers", summary);
    finding.require_nonzero(transfers, "no transfer was acknowledged");
    finding.require_nonzero(audits, "no read of all accounts succeeded");
    finding.require_nonzero(increments, "no increment was acknowledged");
    finding.unread = record.end.as_ref().err().cloned();

    for Audit { bank, at, balances } in &record.audits {
        let sum = balances.iter().try_fold(0_i64, |sum, balance| sum.checked_add((*balance)?));
        if sum != Some(SUM) {
            finding
                .record_violation(format!("at {at:.3?} the accounts of bank{bank} did not sum to {SUM}: {balances:?}"));
        }
    }

    for tally in tallies() {
        let key = &tally.key;
        let mut sums = tally.sums.clone();
        sums.sort_unstable();
        if let Some(pair) = sums.windows(2).find(|pair| pair[0] == pair[1]) {
            finding.record_violation(format!("two acknowledged calls both raised {key} to {}", pair[0]));
        }

        let Ok(end) = &record.end else { continue };
        let acknowledged = sums.len();
        let unknown = tally.unknown;
        let highest = sums.last().copied().unwrap_or(0);
        // Calls with an unknown outcome may or may not have been applied, so the final value can lie in a range.
        match end.get(key).copied().unwrap_or(Some(0)) {
            None => finding.record_violation(format!("{key} holds no number in the end")),
            Some(value) if !(acknowledged as i64..=(acknowledged + unknown) as i64).contains(&value) => finding
                .record_violation(format!(
                    "{key} ends at {value} after {acknowledged} acknowledged and {unknown} unknown calls"
                )),
            Some(value) if value < highest => {
                finding.record_violation(format!("{key} ends at {value}, but a call had raised it to {highest}"));
            }
            Some(_) => {}
        }
    }
    finding
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    /// Builds test input for the bank workload's checker. It contains one read of all balances, one acknowledged
    /// transfer, and one counter. The counter has the acknowledged increments in `sums`, plus one with an unknown
    /// outcome.
    fn record(balances: [Option<i64>; 2], transfers: i64, sums: &[i64], counter: i64) -> Record {
        Record {
            audits: vec![Audit { bank: 0, at: Duration::ZERO, balances: balances.to_vec() }],
            transfers: vec![Tally { key: "t".to_owned(), sums: vec![1], unknown: 0 }],
            counters: vec![Tally { key: "c".to_owned(), sums: sums.to_vec(), unknown: 1 }],
            end: Ok(BTreeMap::from([("t".to_owned(), Some(transfers)), ("c".to_owned(), Some(counter))])),
        }
    }

    const EVEN: [Option<i64>; 2] = [Some(SUM + 7), Some(-7)];

    #[test]
    fn an_unknown_increment_may_count_or_not() {
        for counter in [2, 3] {
            assert_eq!(judge(&record(EVEN, 1, &[2, 1], counter)).verdict(), Verdict::Ok);
        }
    }

    #[test]
    fn half_a_transfer_a_lost_account_and_a_lost_transfer_are_refused() {
        judge(&record([Some(SUM), Some(-7)], 1, &[1], 1)).assert_refuses("did not sum to 500");
        judge(&record([Some(SUM), None], 1, &[1], 1)).assert_refuses("did not sum to 500");
        judge(&record(EVEN, 0, &[1], 1)).assert_refuses("t ends at 0 after 1 acknowledged");
    }

    #[test]
    fn lost_and_doubled_increments_are_refused() {
        judge(&record(EVEN, 1, &[1, 2], 1)).assert_refuses("c ends at 1 after 2 acknowledged and 1 unknown");
        judge(&record(EVEN, 1, &[1, 2], 4)).assert_refuses("c ends at 4 after 2 acknowledged and 1 unknown");
        judge(&record(EVEN, 1, &[1, 1], 2)).assert_refuses("both raised c to 1");
        judge(&record(EVEN, 1, &[1, 3], 2)).assert_refuses("had raised it to 3");
    }

    #[test]
    fn a_record_without_increments_or_without_its_end_does_not_pass() {
        assert_eq!(judge(&record(EVEN, 1, &[], 0)).verdict(), Verdict::Undecided);
        let unread = Record { end: Err("no scan".to_owned()), ..record(EVEN, 1, &[1], 1) };
        assert_eq!(judge(&unread).verdict(), Verdict::Undecided);
    }
}
