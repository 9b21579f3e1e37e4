//! Tests the writes that a shard can reject because of a key's state: bounded increments, and puts that keep the time
//! to live of an absent key. Each scenario runs in memory and on a real node.

use std::{
    fmt::Debug,
    ops::Bound,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::{Client, Durability, Error, ErrorKind, Outcome, Result, Transaction, Txn, testing::MemoryKv};
use kv_core::{level::Level, ring};
use kv_server::testing::{TestCluster, until};

const HOUR: Duration = Duration::from_hours(1);

/// Asserts that the call failed with `kind` and had no effect, and that its error names `key`.
#[track_caller]
fn rejection<T: Debug>(result: Result<T>, kind: ErrorKind, key: &str) -> Error {
    let error = result.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (kind, Outcome::NotApplied), "{error}");
    assert_eq!(error.key(), Some(key.as_bytes()), "{error}");
    assert!(error.to_string().contains(key), "{error}");
    error
}

/// Asserts that the call had a conflict on `key`, and returns the counter's value if a bound was the cause.
#[track_caller]
fn conflict<T: Debug>(result: Result<T>, key: &str) -> Option<i64> {
    rejection(result, ErrorKind::Conflict, key).counter()
}

#[track_caller]
fn assert_absent<T: Debug>(result: Result<T>, key: &str) {
    let error = rejection(result, ErrorKind::Conflict, key);
    assert_eq!((error.current(), error.counter()), (None, None));
    assert!(error.to_string().contains("absent"), "{error}");
    assert!(error.to_string().contains("To create it"), "{error}");
}

async fn number(client: &Client, key: &str) -> Option<i64> {
    client.get(key).await.unwrap().map(|entry| entry.number().unwrap())
}

/// Runs a transaction whose closure reads `reads` and then calls `write`. Asserts that the closure ran only once.
async fn run_once(client: &Client, reads: &[&str], write: impl Fn(&Txn) + Sync) -> Result<()> {
    let runs = AtomicU32::new(0);
    let transaction = client.transaction(async |txn| {
        assert_eq!(runs.fetch_add(1, Ordering::Relaxed), 0, "the closure was rerun");
        for key in reads {
            txn.get(key).await?;
        }
        write(&txn);
        Ok(())
    });
    transaction.await
}

async fn check_single_increments(client: &Client) -> Result<()> {
    assert_eq!(conflict(client.increment("single", -1).at_least(0).ttl(HOUR).await, "single"), Some(0));
    assert_eq!(number(client, "single").await, None);
    assert_eq!(client.increment("single", 5).at_most(5).await?, 5);
    assert_eq!(conflict(client.increment("single", 1).at_most(5).await, "single"), Some(5));

    // Only the bound that the counter moves towards applies, and an amount of 0 checks both.
    assert_eq!(client.increment("single", -1).at_least(0).at_most(2).await?, 4);
    assert_eq!(conflict(client.increment("single", 0).at_least(0).at_most(2).await, "single"), Some(4));
    assert_eq!(client.increment("single", -4).at_least(0).await?, 0);

    assert_eq!(client.increment("single", 1).at_least(2).at_most(1).await.unwrap_err().kind(), ErrorKind::Invalid);
    client.put("single", i64::MAX.to_string()).await?;
    assert_eq!(rejection(client.increment("single", 1).await, ErrorKind::Invalid, "single").counter(), None);
    client.put("single", "text").await?;
    rejection(client.increment("single", -1).at_least(0).await, ErrorKind::Invalid, "single");
    Ok(())
}

async fn check_transactions(client: &Client, [stock, quota, order]: [&str; 3]) -> Result<()> {
    let buy = |amount: i64| {
        let counters = Transaction::new().increment_within(stock, -amount, 0..).increment_within(quota, amount, ..3);
        client.transact(counters.put(order, amount.to_string()))
    };
    client.put(stock, "5").await?;
    assert_eq!(conflict(buy(3).await, quota), Some(0));
    buy(2).await?;
    client.put(quota, "-9").await?;
    assert_eq!(conflict(buy(4).await, stock), Some(3));

    client.put(quota, i64::MAX.to_string()).await?;
    let overflow = Transaction::new().increment(stock, 1).increment(quota, 1);
    rejection(client.transact(overflow).await, ErrorKind::Invalid, quota);
    assert_eq!([number(client, stock).await, number(client, order).await], [Some(3), Some(2)]);

    for empty in [(Bound::Included(1), Bound::Excluded(1)), (Bound::Unbounded, Bound::Excluded(i64::MIN))] {
        let error = client.transact(Transaction::new().increment_within(stock, 1, empty)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
    Ok(())
}

/// Checks that a failed requirement is reported instead of a bound, although the quota's shard is asked first.
async fn check_requirements_come_first(client: &Client, [total, quota, file]: [&str; 3]) -> Result<()> {
    let count = || Transaction::new().increment(total, 1).increment_within(quota, 1, ..=1);
    client.put(quota, "1").await?;
    client.put(file, "exists").await?;
    assert_eq!(conflict(client.transact(count().require_absent(file)).await, file), None);

    let guard = client.lock(format!("{total}.lock")).ttl(HOUR).await?;
    assert_eq!(conflict(client.transact(count().fence(&guard)).await, quota), Some(1));
    client.delete(guard.name()).await?;
    let fenced = run_once(client, &[], |txn| {
        txn.fence(&guard);
        txn.increment(total, 1);
        txn.increment_within(quota, 1, ..=1);
    });
    assert_eq!(conflict(fenced.await, &format!("{total}.lock")), None);

    // A rival creates the file after the closure found it absent. The rerun must report that, not the full quota.
    for checks_locally in [false, true] {
        client.delete(file).await?;
        let created = client.transaction(async |txn| {
            if txn.get(file).await?.is_some() {
                return Ok(false);
            }
            client.put(file, "rival").await?;
            txn.increment(total, 1);
            if checks_locally {
                txn.put(quota, "1");
            }
            txn.increment_within(quota, 1, ..=1);
            Ok(true)
        });
        assert!(!created.await?);
    }

    let reads = [file];
    let unchanged = run_once(client, &reads, |txn| {
        txn.increment(total, 1);
        txn.increment_within(quota, 1, ..=1);
    });
    assert_eq!(conflict(unchanged.await, quota), Some(1));
    assert_eq!(number(client, total).await, None);
    Ok(())
}

async fn check_several_steps_on_one_counter(client: &Client) -> Result<()> {
    let key = "steps";
    let add = |amounts: [i64; 2]| {
        run_once(client, &[], move |txn| amounts.into_iter().for_each(|by| txn.increment_within(key, by, 0..)))
    };
    add([-5, 6]).await?;
    assert_eq!(conflict(add([-1, -1]).await, key), Some(1));
    let mixed = run_once(client, &[], |txn| {
        txn.increment_within(key, -2, 0..);
        txn.increment(key, 0);
    });
    rejection(mixed.await, ErrorKind::Invalid, key);

    let after_put = |by| {
        run_once(client, &[], move |txn| {
            txn.put(key, "7");
            txn.increment_within(key, by, 0..);
        })
    };
    assert_eq!(conflict(after_put(-8).await, key), Some(7));
    after_put(-5).await?;
    let after_delete = run_once(client, &[], |txn| {
        txn.delete(key);
        txn.increment_within(key, -1, 0..);
    });
    assert_eq!(conflict(after_delete.await, key), Some(0));

    let read_back = |by| {
        client.transaction(move |txn| async move {
            txn.increment_within(key, by, 0..);
            txn.get(key).await?.unwrap().number()
        })
    };
    assert_eq!(conflict(read_back(-3).await, key), Some(2));
    assert_eq!(read_back(-1).await?, 1);

    // A later write replaces the increment, but must not discard its bound.
    let then_delete = |by| {
        move |txn: &Txn| {
            txn.increment_within(key, by, 0..);
            txn.delete(key);
        }
    };
    rejection(run_once(client, &[], then_delete(-2)).await, ErrorKind::Invalid, key);
    assert_eq!(conflict(run_once(client, &[key], then_delete(-2)).await, key), Some(1));
    run_once(client, &[key], then_delete(-1)).await?;
    assert_eq!(number(client, key).await, None);
    Ok(())
}

async fn check_keep_ttl(client: &Client, [other, session, _]: [&str; 3]) -> Result<()> {
    let guard = client.lock("keep.lock").ttl(HOUR).await?;
    let put = || client.put(session, "1").keep_ttl();
    assert_absent(put().await, session);
    assert_absent(put().if_absent().await, session);
    assert_absent(put().durability(Durability::Async).await, session);
    assert_absent(put().fence(&guard).await, session);
    assert_absent(client.transact(Transaction::new().put(other, "1").put_keeping_ttl(session, "1")).await, session);
    for reads in [&[][..], &[session], &[session, other]] {
        assert_absent(run_once(client, reads, |txn| txn.put_keeping_ttl(session, "1")).await, session);
    }
    assert_eq!([number(client, other).await, number(client, session).await], [None, None]);

    // An update and an increment still create the key.
    client.update(session, |_| "2").keep_ttl().ttl(HOUR).await?;
    put().await?;
    let after_delete = run_once(client, &[], |txn| {
        txn.delete(session);
        txn.put_keeping_ttl(session, "3");
    });
    assert_absent(after_delete.await, session);
    assert!(client.ttl(session).await?.unwrap().ttl.is_some());
    let reads = [other];
    let after_increment = run_once(client, &reads, |txn| {
        txn.increment(other, 1);
        txn.put_keeping_ttl(other, "4");
    });
    after_increment.await?;
    assert_eq!(number(client, other).await, Some(4));

    // If the key disappears after the closure read it, the closure runs again.
    let was_updated = client.transaction(async |txn| {
        let Some(entry) = txn.get(session).await? else { return Ok(false) };
        client.delete(session).await?;
        txn.put_keeping_ttl(session, entry.value);
        Ok(true)
    });
    assert!(!was_updated.await?);
    guard.release().await
}

async fn check_counter_ttls(client: &Client, [near, far, other]: [&str; 3]) -> Result<()> {
    let hours = async |key| client.ttl(key).await.unwrap().unwrap().ttl.map(|ttl| ttl.as_secs().div_ceil(3_600));
    let count = |ttl| Transaction::new().increment_with_ttl(near, 1, .., ttl).increment_with_ttl(far, 1, ..=2, ttl);
    for ttl in [HOUR, 5 * HOUR] {
        client.transact(count(ttl)).await?;
        assert_eq!([hours(near).await, hours(far).await], [Some(1); 2]);
    }
    assert_eq!(conflict(client.transact(count(HOUR)).await, far), Some(2));

    // In a closure, the TTL applies if the key is absent after the earlier writes.
    let add = |txn: &Txn| txn.increment_with_ttl(other, 1, .., 2 * HOUR);
    let put = |txn: &Txn| txn.put(other, "1");
    let delete = |txn: &Txn| txn.delete(other);
    let keep = |txn: &Txn| txn.put_keeping_ttl(other, "1");
    type Write<'a> = &'a (dyn Fn(&Txn) + Sync);
    let cases: [([Write; 2], _); 4] =
        [([&add, &add], Some(2)), ([&delete, &add], Some(2)), ([&add, &keep], Some(2)), ([&put, &add], None)];
    for (writes, expected) in cases {
        run_once(client, &[other], |txn| writes.iter().for_each(|write| write(txn))).await?;
        assert_eq!(hours(other).await, expected);
        client.delete(other).await?;
    }
    let mixed = run_once(client, &[], |txn| {
        txn.increment(other, 1);
        add(txn);
    });
    rejection(mixed.await, ErrorKind::Invalid, other);
    Ok(())
}

async fn check_flash_sale(client: &Client) -> Result<()> {
    client.put("sale", "20").await?;
    let buy = async |buyer: usize| {
        let purchase = run_once(client, &[], |txn| {
            txn.increment_within("sale", -1, 0..);
            txn.put(format!("sale/{buyer}"), "paid");
        });
        purchase.await
    };
    let mut results = join_all((0..50).map(buy)).await;
    results.retain(Result::is_err);

    assert_eq!(results.into_iter().map(|result| conflict(result, "sale")).collect::<Vec<_>>(), [Some(0); 30]);
    assert_eq!(client.scan_prefix("sale/").await?.len(), 20);
    Ok(())
}

/// Runs all scenarios. Those with three keys get the first and third with the hash tag `near`, and the second with
/// `far`.
async fn check_all(client: &Client, near: &str, far: &str) -> Result<()> {
    let keys = |name| [format!("{{{near}}}{name}1"), format!("{{{far}}}{name}2"), format!("{{{near}}}{name}3")];
    check_single_increments(client).await?;
    check_counter_ttls(client, keys("ttl").each_ref().map(String::as_str)).await?;
    check_transactions(client, keys("a").each_ref().map(String::as_str)).await?;
    check_requirements_come_first(client, keys("b").each_ref().map(String::as_str)).await?;
    check_several_steps_on_one_counter(client).await?;
    check_keep_ttl(client, keys("c").each_ref().map(String::as_str)).await?;
    check_flash_sale(client).await
}

#[tokio::test]
async fn a_rejected_write_changes_nothing_and_names_its_key_in_memory() -> Result<()> {
    check_all(&MemoryKv::new().client(), "near", "far").await
}

#[tokio::test]
async fn a_rejected_write_changes_nothing_and_names_its_key_across_shards() -> Result<()> {
    let cluster = TestCluster::start_with(1, None, |config| config.shards = 3).await.unwrap();
    let client = Client::builder().url(&cluster.url())?.deadline(Duration::from_mins(1)).connect().await?;
    until(async || client.admin().layout().await.is_ok_and(|layout| layout.level == Level::NEWEST.0)).await;

    let shards = client.admin().shards().await?;
    let shard_of = |tag: &str| {
        let position = ring::position(format!("{{{tag}}}").as_bytes()).0;
        shards.iter().position(|shard| shard.arc.as_ref().is_some_and(|arc| arc.contains(&position)))
    };
    let far = (0..).map(|number| format!("far{number}")).find(|tag| shard_of(tag) != shard_of("near")).unwrap();
    check_all(&client, "near", &far).await
}
