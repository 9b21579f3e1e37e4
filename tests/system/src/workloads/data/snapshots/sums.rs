//! A workload that transfers money within two banks that are too large to read in one transaction. Auditors sum all of
//! a bank's accounts in a snapshot.

use futures_util::future::join_all;
use kv_client::{KeyEntry, Keys, Result};

use super::{CheckedReads, WRONG_SCANS_MAX};
use crate::workloads::data::{
    Finding, Task, number,
    transfers::{BALANCE, add_to_each, open_accounts},
};

/// The key prefix of each bank, and its description for messages.
const BANKS: [(&str, &str); 2] = [("{tagged}/", "with a tag"), ("spread/", "without a tag")];
/// Number of accounts in each bank.
const ACCOUNTS: usize = 5_000;
/// Number of accounts created per transaction during setup.
const ACCOUNTS_PER_TRANSACTION: usize = 100;
/// Number of tasks that make transfers in each bank.
const MOVERS: usize = 2;
/// Delay between two checks of a bank's total balance, as a number of random sleeps of up to `PAUSE_MILLIS_MAX` ms
/// each.
const AUDIT_PAUSES: usize = 15;

fn account(task: &Task, bank: &str, account: usize) -> String {
    task.key(&format!("{bank}{account:04}"))
}

/// Creates the accounts of both banks with their initial balance.
pub(crate) async fn open(task: &mut Task) -> std::result::Result<(), String> {
    for (bank, _) in BANKS {
        let accounts: Vec<_> = (0..ACCOUNTS).map(|at| account(task, bank, at)).collect();
        for accounts in accounts.chunks(ACCOUNTS_PER_TRANSACTION) {
            open_accounts(task, accounts).await?;
        }
    }
    Ok(())
}

pub(crate) async fn run(mut task: Task) -> Finding {
    let movers = join_all((0..BANKS.len() * MOVERS).map(|mover| transfer(task.fork(), mover)));
    let auditors = join_all(BANKS.map(|(bank, _)| audit(task.fork(), bank)));
    let scanners = join_all(BANKS.map(|(bank, _)| audit_plainly(task.fork(), bank)));
    let (transfers, snapshots, scans) = tokio::join!(movers, auditors, scanners);

    let mut finding = Finding::new("sums", format!("{} transfers", transfers.iter().sum::<usize>()));
    for (bank, (_, description)) in BANKS.iter().enumerate() {
        snapshots[bank].must_be_right(&format!("snapshots {description}"), &mut finding);
        scans[bank].must_fail(&format!("plain scans {description}"), &mut finding);
    }
    task.complete(finding)
}

/// Transfers money between random accounts until the workload stops. Returns the number of acknowledged transfers.
async fn transfer(mut task: Task, mover: usize) -> usize {
    let (bank, _) = BANKS[mover % BANKS.len()];
    let mut transfers = 0;
    while task.pause_and_continue().await {
        let from = task.random.usize(..ACCOUNTS);
        let to = (from + task.random.usize(1..ACCOUNTS)) % ACCOUNTS;
        let amount = task.random.i64(1..=20);
        let mut steps = vec![(account(&task, bank, from), -amount), (account(&task, bank, to), amount)];

        // Put the transaction's primary key outside the bank, so that the transfer takes locks even on accounts that
        // share a hash tag.
        if task.random.u8(..4) == 0 {
            steps.insert(0, (task.key(&format!("count/{from}")), 1));
        }

        let result = add_to_each(task.client(), steps).await;
        transfers += usize::from(task.record_failure(result).is_ok());
    }
    transfers
}

async fn audit(mut task: Task, bank: &'static str) -> CheckedReads {
    let mut snapshots = CheckedReads::default();
    while task.continue_after_pauses(AUDIT_PAUSES).await {
        let read = read_snapshot(&mut task, bank).await;
        snapshots.add(task.record_failure(read));
    }
    snapshots
}

async fn read_snapshot(task: &mut Task, bank: &str) -> Result<Option<String>> {
    let keys = Keys::prefix(task.key(bank));
    let snapshot = task.client().snapshot(keys.clone()).await?;
    let opened = task.now();

    let flaw = if task.random.bool() {
        flaw_of_entries(&snapshot.scan(keys).await?)
    } else {
        let totals = snapshot.count(keys).await?;
        flaw(totals.counters as usize, totals.sum)
    };
    Ok(flaw.map(|flaw| format!("at {opened:.3?} {flaw}")))
}

async fn audit_plainly(mut task: Task, bank: &'static str) -> CheckedReads {
    let mut scans = CheckedReads::default();
    while scans.wrong.len() < WRONG_SCANS_MAX && task.continue_after_pauses(AUDIT_PAUSES).await {
        let entries = task.client().scan_prefix(task.key(bank)).await;
        scans.add(task.record_failure(entries).map(|entries| flaw_of_entries(&entries)));
    }
    scans
}

fn flaw_of_entries(entries: &[KeyEntry]) -> Option<String> {
    let balances: Vec<_> = entries.iter().filter_map(|entry| number(&entry.value)).map(i128::from).collect();
    flaw(balances.len(), balances.iter().sum())
}

fn flaw(accounts: usize, sum: i128) -> Option<String> {
    let expected = ACCOUNTS as i128 * i128::from(BALANCE);
    let is_wrong = accounts != ACCOUNTS || sum != expected;
    is_wrong.then(|| format!("{accounts} accounts held {sum}, but {ACCOUNTS} must hold {expected}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_transfer_and_a_lost_account_are_refused() {
        assert_eq!(flaw(5_000, 500_000), None);
        assert!(flaw(5_000, 499_993).is_some());
        assert!(flaw(4_999, 500_000).is_some());
    }
}
