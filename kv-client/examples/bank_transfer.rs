//! Runs concurrent transfers between bank accounts. Each transfer is a transaction, so the total never changes and no
//! account is overdrawn. Meanwhile, an auditor sums all accounts from a snapshot.
//!
//! `cargo run -p kv-client --example bank_transfer [URL]`

mod common;

use common::Failed;
use kv_client::{Client, Keys, Transaction, Txn};

// The accounts may be stored in different shards.
const ADA: &str = "example/bank/ada";
const BOB: &str = "example/bank/bob";

async fn balance(txn: &Txn, account: &str) -> Result<u64, Failed> {
    Ok(txn.get(account).await?.ok_or("there is no such account")?.text()?.parse()?)
}

async fn transfer(client: &Client, from: &str, to: &str, amount: u64) -> Result<(), Failed> {
    let transfer = client.try_transaction(async |txn| {
        let left = balance(&txn, from).await?.checked_sub(amount).ok_or("the balance is too low")?;
        txn.put(from, left.to_string());
        txn.put(to, (balance(&txn, to).await? + amount).to_string());
        Ok(())
    });
    transfer.await
}

/// Prints the total balance of all accounts, read from a snapshot. Without a snapshot, the accounts could be read
/// mid-transfer, when money has left one account but not yet reached the other.
async fn audit(client: &Client) -> Result<(), Failed> {
    let accounts = Keys::prefix("example/bank/");
    let snapshot = client.snapshot(accounts.clone()).await?;
    let totals = snapshot.count(accounts).await?;
    println!("the auditor finds {} in {} accounts", totals.sum, totals.keys);
    Ok(snapshot.close().await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    client.transact(Transaction::new().put(ADA, "100").put(BOB, "100")).await?;
    tokio::try_join!(
        transfer(&client, ADA, BOB, 30),
        transfer(&client, BOB, ADA, 5),
        transfer(&client, ADA, BOB, 20),
        audit(&client)
    )?;
    if let Err(error) = transfer(&client, ADA, BOB, 1_000).await {
        println!("refused: {error}");
    }
    let both =
        client.try_transaction(async |txn| Ok::<_, Failed>((balance(&txn, ADA).await?, balance(&txn, BOB).await?)));
    let (ada, bob) = both.await?;
    println!("ada has {ada}, bob has {bob}, together {}", ada + bob);
    Ok(())
}
