//! Tests scans and counts inside a transaction's closure, on the in-memory store.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use kv_client::{Client, ErrorKind, KeyEntry, Keys, Result, Revision, Transaction, TxnScan, testing::MemoryKv};

/// Returns a client for a store in which each of `names` is a key under `{t}/`, with the value 1.
async fn store_with(names: impl IntoIterator<Item = impl ToString>) -> Result<Client> {
    let client = MemoryKv::new().client();
    for name in names {
        client.put(format!("{{t}}/{}", name.to_string()), "1").await?;
    }
    Ok(client)
}

fn listed(entries: &[KeyEntry]) -> String {
    let pair = |entry: &KeyEntry| format!("{}={}", entry.key[4..].escape_ascii(), entry.value.escape_ascii());
    entries.iter().map(pair).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_scan_sees_the_writes_of_its_closure() -> Result<()> {
    let client = store_with(["a", "b", "c", "d", "e"]).await?;
    let transaction = client.transaction(async |txn| {
        txn.delete("{t}/a");
        txn.delete("{t}/b");
        txn.put_with_ttl("{t}/bb", "new", Duration::from_hours(1));
        txn.increment("{t}/d", 2);
        txn.increment("{t}/f", 5);
        txn.put("{u}/outside", "");
        let scan = || txn.scan_prefix("{t}/");

        let all = scan().await?;
        assert_eq!(listed(&all), "bb=new c=1 d=3 e=1 f=5");
        assert_eq!((all[0].revision, all[0].ttl), (Revision(0), Some(Duration::from_hours(1))));
        assert_eq!(listed(&scan().limit(2).await?), "bb=new c=1");
        assert_eq!(listed(&scan().reverse().limit(3).await?), "f=5 e=1 d=3");
        assert_eq!(listed(&scan().reverse().after("{t}/d").keys_only().await?), "c= bb=");
        assert_eq!(listed(&scan().limit(0).await?), "");
        assert_eq!(txn.count(Keys::prefix("{t}/").from("{t}/d")).await?, 3);
        Ok(())
    });
    transaction.await?;
    assert_eq!(listed(&client.scan_prefix("{t}/").await?), "bb=new c=1 d=3 e=1 f=5");
    Ok(())
}

/// Returns whether a closure that scans the keys `b`, `d` and `f` runs again if `write` follows its first scan.
async fn reruns(options: fn(TxnScan) -> TxnScan, write: Transaction, fails: bool) -> Result<bool> {
    let client = store_with(["b", "d", "f"]).await?;
    let runs = AtomicU32::new(0);
    let transaction = client.transaction(async |txn| {
        options(txn.scan_prefix("{t}/")).await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            client.transact(write.clone()).await?;
        }
        if fails { txn.get("").await.map(drop) } else { Ok(()) }
    });
    assert_eq!(transaction.await.is_err(), fails);
    Ok(runs.into_inner() > 1)
}

#[tokio::test]
async fn a_closure_runs_again_only_if_the_part_that_it_scanned_changed() -> Result<()> {
    let put = |name: &str| Transaction::new().put(format!("{{t}}/{name}"), "1");
    for fails in [false, true] {
        assert!(reruns(|scan| scan, put("z"), fails).await?);
        assert!(reruns(TxnScan::keys_only, put("d"), fails).await?);
        assert!(reruns(|scan| scan, put("c").delete("{t}/d"), fails).await?);
        assert!(reruns(|scan| scan.limit(2), put("c"), fails).await?);
        assert!(!reruns(|scan| scan.limit(2), put("da"), fails).await?);
        assert!(reruns(|scan| scan.limit(4), put("z"), fails).await?);
        assert!(reruns(|scan| scan.reverse().limit(2), put("z"), fails).await?);
        assert!(!reruns(|scan| scan.reverse().limit(2), put("c"), fails).await?);
        assert!(!reruns(|scan| scan.after("{t}/b"), put("b"), fails).await?);
    }
    Ok(())
}

#[tokio::test]
async fn a_rejected_increment_is_not_reported_for_an_outdated_scan() -> Result<()> {
    let client = store_with(["a"]).await?;
    let transaction = client.transaction(async |txn| {
        if txn.count(Keys::prefix("{t}/")).await? == 1 {
            client.put("{t}/b", "").await?;
            txn.put("stock", "0");
            txn.increment_within("stock", -1, 0..);
        }
        Ok(())
    });
    transaction.await
}

#[tokio::test]
async fn a_scan_beyond_the_limits_fails_with_advice() -> Result<()> {
    let client = store_with(1_000..=2_000).await?;
    let transaction = client.transaction(async |txn| {
        let assert_invalid = |result: Result<Vec<KeyEntry>>, advice: &str| {
            let error = result.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.message().contains(advice), "{error}");
        };
        assert_invalid(txn.scan_prefix("{t").await, "within one hash tag");
        assert_invalid(txn.scan_prefix("{t}/").await, "set a limit");

        // Repeating a scan is free.
        for _ in 0..2 {
            assert_eq!(txn.scan_prefix("{t}/").limit(1_000).await?.len(), 1_000);
        }
        assert_invalid(txn.scan_prefix("{t}/2").await, "more than 1000 entries");
        for tag in 1..16 {
            txn.scan_prefix(format!("{{{tag}}}")).await?;
        }
        assert_invalid(txn.scan_prefix("{16}").await, "more than 16 ranges");
        Ok(())
    });
    transaction.await
}

#[tokio::test]
async fn a_prefixed_client_scans_within_its_prefix_and_may_supply_the_hash_tag() -> Result<()> {
    let client = store_with(["a"]).await?;
    let tenant = client.prefixed("{t}/")?;
    let runs = AtomicU32::new(0);
    let transaction = tenant.transaction(async |txn| {
        txn.put("c", "");
        let entries = txn.scan(Keys::all()).await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            client.put("{t}/b", "").await?;
        }
        Ok(entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>())
    });
    assert_eq!(transaction.await?, ["a", "b", "c"]);

    tenant.transact(Transaction::new().require_empty("d"..)).await?;
    let conflict = tenant.transact(Transaction::new().require_empty("c"..)).await.unwrap_err();
    assert_eq!((conflict.kind(), conflict.key()), (ErrorKind::Conflict, Some(&b"c"[..])));
    Ok(())
}

#[test]
fn a_blocking_closure_scans_and_counts() -> Result<()> {
    let client = kv_client::blocking::Client::new(MemoryKv::new().client())?;
    client.put("{t}/a", "1")?;
    client.transaction(|txn| {
        txn.put("{t}/b", "2");
        assert_eq!(listed(&txn.scan_prefix("{t}/")?), "a=1 b=2");
        assert_eq!(listed(&txn.scan_with(Keys::prefix("{t}/"), |scan| scan.reverse().limit(1))?), "b=2");
        assert_eq!(txn.count(Keys::prefix("{t}/"))?, 2);
        Ok(())
    })
}
