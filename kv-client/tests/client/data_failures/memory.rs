//! Failure tests against the in-memory store, using its fault injection and its control over time and watch history.

use std::assert_matches;
use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use kv_client::{
    ErrorKind, Event, Outcome, Transaction,
    testing::{Failure, Fault, MemoryKv},
};

use crate::data_failures::{HOUR, with_timeout};

#[tokio::test]
async fn failures_choose_their_operations() {
    let kv = MemoryKv::new();
    let client = kv.client();
    client.put("a", "1").await.unwrap();

    let failed = async || {
        [
            client.renew("a", HOUR).await.is_err(),
            client.increment("a", 1).await.is_err(),
            client.transact(Transaction::new().get("a")).await.is_err(),
            client.scan(..).await.is_err(),
            client.watch(..).await.is_err(),
            client.ttl("a").await.is_err(),
        ]
    };

    let choices = [
        Failure::renewals,
        Failure::increments,
        Failure::transactions,
        Failure::scans,
        Failure::watches,
        Failure::gets,
    ];
    for (chosen, choose) in choices.into_iter().enumerate() {
        kv.fail(choose(Failure::new(ErrorKind::Unavailable)).key("a").always());
        assert_eq!(failed().await, std::array::from_fn(|at| at == chosen));
        kv.heal();
    }

    kv.fail(Failure::new(ErrorKind::Unavailable).writes().always());
    assert_eq!(failed().await, [true, true, true, false, false, false]);
}

#[tokio::test]
async fn a_scan_fetches_a_page_when_it_is_needed_and_ends_with_its_error() {
    let kv = MemoryKv::new();
    let client = kv.client();
    for number in 0..1_500 {
        client.put(format!("{number:04}"), "v").await.unwrap();
    }
    let mut entries = client.scan(..).stream();
    // The first page is smaller than the rest.
    for _ in 0..=160 {
        entries.next().await.unwrap().unwrap();
    }
    kv.fail(Failure::new(ErrorKind::Unavailable).scans());
    for _ in 1..1_000 {
        entries.next().await.unwrap().unwrap();
    }
    assert_eq!(entries.next().await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(entries.next().await.is_none());
    assert!(entries.next().await.is_none(), "it stays ended");
}

#[tokio::test]
async fn a_transaction_runs_again_only_after_a_conflict() {
    let kv = MemoryKv::new();
    let client = kv.client();
    let runs = AtomicU32::new(0);
    let write = || {
        client.transaction(async |txn| {
            runs.fetch_add(1, Ordering::Relaxed);
            txn.put("a", "1");
            Ok(())
        })
    };
    kv.fail(Failure::new(ErrorKind::Conflict).transactions().times(2));
    kv.fail(Failure::new(ErrorKind::Timeout).transactions().after_the_fact());
    assert_eq!(write().deadline(HOUR).await.unwrap_err().outcome(), Outcome::Unknown);
    assert_eq!(runs.load(Ordering::Relaxed), 3);
    kv.fail(Failure::new(ErrorKind::Conflict).always());
    let error = write().deadline(Duration::from_millis(20)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::NotApplied));
    kv.fail_next(Fault::LoseAnswer);
    let only_reads = client.transact(Transaction::new().get("a")).await;
    assert!(only_reads.unwrap_err().is_retryable());
}

#[tokio::test]
async fn the_error_of_a_closure_counts_only_if_its_reads_were_of_one_moment() {
    let client = MemoryKv::new().client();
    let failed = client.try_transaction(async |txn| {
        let a = txn.get("{t}a").await?;
        if a.is_none() {
            client.transact(Transaction::new().put("{t}a", "1").put("{t}b", "1")).await?;
        }
        txn.put("{t}c", "1");
        let reason = if txn.get("{t}b").await?.is_some() == a.is_some() { "equal" } else { "torn" };
        Err::<(), Box<dyn std::error::Error + Send + Sync>>(reason.into())
    });
    assert_eq!(failed.deadline(HOUR).await.unwrap_err().to_string(), "equal");
    assert_eq!(client.get("{t}c").await.unwrap(), None);

    let wide = client.transaction(async |txn| {
        (0..200).for_each(|key| txn.put(format!("{{t}}{key}"), "v"));
        txn.delete("{t}0");
        Ok(())
    });
    assert_eq!(wide.await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_watch_that_falls_behind_the_history_lists_all_keys_again() {
    let kv = MemoryKv::new();
    let client = kv.client();
    let mut watching = client.watch(..).await.unwrap();
    let mut leaders = client.election("leader").observe().await.unwrap();
    let leadership = client.election("leader").campaign("me").await.unwrap();
    while leaders.next().await.unwrap().unwrap().is_none() {}
    leadership.release().await.unwrap();
    for _ in 0..17 {
        client.put("large", vec![0; 1 << 20]).await.unwrap();
    }
    let mut next = async || watching.next().await.unwrap().unwrap();
    assert_eq!(next().await, Event::HistoryLost);
    assert_matches!(next().await, Event::Exists(entry) if entry.key == "large");
    assert_eq!(next().await, Event::Synced);
    assert_eq!(with_timeout(leaders.next()).await.unwrap().unwrap(), None, "the leader has gone during the gap");

    client.put("brief", "v").ttl(HOUR).await.unwrap();
    assert_matches!(next().await, Event::Put(_));
    let (expired, ()) = tokio::join!(next(), async { kv.advance(HOUR) });
    assert_matches!(expired, Event::Expired { .. });
    client.delete("large").await.unwrap();
    kv.forget_history();
    assert_eq!([next().await, next().await], [Event::HistoryLost, Event::Synced]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_catches_up_on_the_latest_changes_for_a_day() {
    let kv = MemoryKv::new();
    let client = kv.client().prefixed("app/").unwrap();
    for key in ["deleted", "put", "unchanged"] {
        client.put(key, "old").await.unwrap();
    }
    let token = client.watch(..).await.unwrap().token();
    let mut quiet = client.watch_prefix("unchanged").await.unwrap();
    client.put("expired", "v").ttl(HOUR).await.unwrap();
    client.delete("deleted").await.unwrap();
    client.delete("put").await.unwrap();
    client.put("put", "new").await.unwrap();
    kv.advance(HOUR);
    kv.forget_history();
    assert_matches!(quiet.next().await, Some(Ok(Event::Progress(_))));

    let mut watching = client.watch(..).after(token.clone()).catch_up().await.unwrap();
    assert_matches!(watching.next().await, Some(Ok(Event::CatchingUp)));
    assert_matches!(watching.next().await, Some(Ok(Event::Delete { key, .. })) if key == "deleted");
    let mut without_option = client.watch(..).after(watching.token()).await.unwrap();
    assert_matches!(without_option.next().await, Some(Ok(Event::HistoryLost)));

    let mut resumed = client.watch(..).after(watching.token()).catch_up().await.unwrap();
    let mut next = async || resumed.next().await.unwrap().unwrap();
    assert_eq!(next().await, Event::CatchingUp);
    assert_matches!(next().await, Event::Expired { key, .. } if key == "expired");
    assert_matches!(next().await, Event::Put(entry) if entry.value == "new");
    assert_eq!(next().await, Event::CaughtUp);

    kv.advance(24 * HOUR);
    let mut late = client.watch(..).after(token).catch_up().await.unwrap();
    assert_matches!(late.next().await, Some(Ok(Event::HistoryLost)));
}

#[tokio::test]
async fn a_contender_recognizes_its_own_put_or_waits_it_out() {
    let kv = MemoryKv::new();
    let client = kv.client();
    kv.fail_next(Fault::LoseAnswer);
    let guard = client.lock("a").ttl(HOUR).wait(Duration::ZERO).await.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().revision, guard.token());

    // The follow-up read that would reveal the put's outcome fails too.
    kv.fail_next(Fault::LoseAnswer);
    kv.fail_next(Fault::LoseRequest);
    drop(with_timeout(client.lock("b").ttl(HOUR)).await.unwrap());

    // A contender never mistakes someone else's lock for its own, even if the values are equal.
    let _held = client.lock("c").value("same").await.unwrap();
    for contender in [client.lock("c"), client.lock("c").value("same")] {
        kv.fail_next(Fault::LoseAnswer);
        assert_eq!(contender.wait(Duration::ZERO).await.unwrap_err().outcome(), Outcome::Unknown);
    }
    kv.fail_next(Fault::LoseAnswer);
    drop(with_timeout(client.lock("d").value("me").ttl(Duration::from_millis(300))).await.unwrap());
}

#[tokio::test]
async fn a_wait_that_ends_at_the_contenders_own_put_has_an_unknown_outcome() {
    let kv = MemoryKv::new();
    kv.fail_next(Fault::LoseAnswer);
    let blocked = kv.client().lock("e").value("me").ttl(HOUR).wait(Duration::from_millis(500)).await.unwrap_err();
    assert_eq!(blocked.outcome(), Outcome::Unknown);
}

#[tokio::test]
async fn the_error_of_a_closure_is_not_given_out_if_its_reads_cant_be_checked() {
    let kv = MemoryKv::new();
    let client = kv.client();
    kv.fail(Failure::new(ErrorKind::Unavailable).transactions());
    let failed = client.try_transaction(async |txn| {
        txn.get("{t}a").await?;
        txn.get("{t}b").await?;
        Err::<(), Box<dyn std::error::Error + Send + Sync>>("perhaps torn".into())
    });
    let error = failed.deadline(HOUR).await.unwrap_err();
    assert_eq!(error.downcast_ref::<kv_client::Error>().map(kv_client::Error::kind), Some(ErrorKind::Unavailable));
}

#[tokio::test]
async fn a_waiter_does_not_poll_and_one_that_gives_up_leaves_no_lock() {
    let kv = MemoryKv::new();
    let client = kv.client();
    let guard = client.lock("a").ttl(HOUR).await.unwrap();
    let waiter = tokio::spawn(client.lock("a").ttl(HOUR).into_future());
    // Yielding is enough for the waiter to block on its watch, as no timer is involved. After that, any put it
    // attempted would hit the injected failure and abort it.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    kv.fail(Failure::new(ErrorKind::Internal).puts());
    tokio::time::sleep(Duration::from_secs(1)).await;
    kv.heal();
    guard.release().await.unwrap();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();

    let mut watching = client.watch_prefix("b").await.unwrap();
    assert!(client.lock("b").ttl(HOUR).into_future().now_or_never().is_none());
    while !matches!(with_timeout(watching.next()).await.unwrap().unwrap(), Event::Delete { .. }) {}
}

#[tokio::test]
async fn a_lock_is_renewed_until_renewals_fail_or_conflict() {
    let kv = MemoryKv::new();
    let client = kv.client();
    let ttl = Duration::from_secs(3);
    let (renewed, broken, cut_off) = tokio::try_join!(
        client.lock("renewed").ttl(ttl).into_future(),
        client.lock("broken").ttl(ttl).into_future(),
        client.lock("cut off").ttl(ttl).into_future(),
    )
    .unwrap();
    kv.fail(Failure::new(ErrorKind::Unavailable).renewals().key("renewed").times(2));
    kv.fail(Failure::new(ErrorKind::Unavailable).renewals().key("cut off").always());
    client.put("broken", "another's").await.unwrap();
    with_timeout(broken.lost()).await;
    assert_eq!(client.ttl("broken").await.unwrap().unwrap().ttl, None);
    let next = with_timeout(client.lock("cut off")).await.unwrap();
    assert!(cut_off.is_lost());
    assert!(next.token() > cut_off.token());
    assert!(!renewed.is_lost());
    renewed.release().await.unwrap();
}
