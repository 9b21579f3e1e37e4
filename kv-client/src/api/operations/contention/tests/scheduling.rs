//! One test for each rule of the queues, including the cases in which a mutex per key would be worse than no queue.

use std::assert_matches;
use std::sync::Arc;

use futures_util::{FutureExt, future::BoxFuture};
use tokio::time::{sleep_until, timeout};

use super::*;
use crate::{
    ErrorKind, Outcome, Revision, Transaction,
    api::operations::contention::{Contender, Delay, queues::KeyQueues},
};

const ROUND_TRIP: Duration = Duration::from_millis(2);

/// Returns a transaction that adds one to `key`, and that takes `work` between its read and its commit.
fn adder(client: &Client, key: &'static str, work: Duration, runs: &Arc<Runs>) -> crate::Interactive<'static, ()> {
    let runs = runs.clone();
    client.transaction(move |txn| {
        runs.add();
        async move { add_one(&txn, key, work).await }
    })
}

/// Starts a transaction on `key` and polls it until it has had a conflict and is at the front of the key's queue.
async fn front_of_queue(kv: &DistantKv, client: &Client, key: &'static str) -> BoxFuture<'static, Result<()>> {
    let mut call = adder(client, key, millis(6), &Arc::default()).into_future();
    timeout(millis(5), &mut call).await.unwrap_err();
    kv.local_client().increment(key, 0).await.unwrap();
    timeout(millis(6), &mut call).await.unwrap_err();
    assert_eq!(queue_count(client), 1);
    call
}

#[tokio::test(start_paused = true)]
async fn many_transactions_commit_at_the_rate_of_one_at_any_round_trip_time() {
    for (round_trip, calls) in [(ROUND_TRIP, 900), (millis(20), 90), (millis(120), 14)] {
        let kv = DistantKv::new(round_trip, 1);
        let client = kv.client();
        let runs = Arc::default();
        let took = succeed_together((0..calls).map(|_| adder(&client, "stock", Duration::ZERO, &runs))).await;

        let one_at_a_time = 2 * round_trip * calls;
        assert!(took <= one_at_a_time + 2 * round_trip, "{took:?} at a round trip of {round_trip:?}");
        assert!(runs.count() <= 2 * calls, "{} runs", runs.count());
        assert_eq!(kv.number("stock").await, i64::from(calls));
        assert_eq!(queue_count(&client), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn queued_updates_each_write_their_own_revision() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let took = succeed_together((0..900).map(|_| client.update("a", |old| (number(old) + 1).to_string()))).await;

    assert!(took <= 2 * ROUND_TRIP * 901, "{took:?}");
    let entry = client.get("a").await.unwrap().unwrap();
    assert_eq!((entry.number().unwrap(), entry.revision), (900, Revision(900)));
}

#[tokio::test(start_paused = true)]
async fn no_client_starves_while_others_keep_a_hot_key_busy() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    kv.state().jitter_millis = 4;
    let clients: Vec<_> = (0..16).map(|_| kv.client()).collect();
    let runs = Arc::default();
    let failures = Arc::new(Runs::default());
    let end = Instant::now() + millis(10_000);

    let callers = clients.into_iter().cycle().take(240).map(|client| {
        let (runs, failures) = (Arc::clone(&runs), Arc::clone(&failures));
        async move {
            while Instant::now() < end {
                if adder(&client, "stock", Duration::ZERO, &runs).await.is_err() {
                    failures.add();
                }
            }
            Ok(())
        }
    });
    succeed_together(callers).await;

    let commits = u32::try_from(kv.number("stock").await).unwrap();
    assert!(failures.count() < commits / 100, "{} failures and {commits} commits", failures.count());
    assert!(runs.count() < commits * 16 / 5, "{} runs for {commits} commits", runs.count());
}

#[tokio::test(start_paused = true)]
async fn calls_without_conflicts_send_one_read_and_one_write_and_create_no_queue() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    client.update("a", |_| "1").await.unwrap();
    let mut call = adder(&client, "a", Duration::ZERO, &Arc::default()).into_future();
    timeout(millis(3), &mut call).await.unwrap_err();
    assert_eq!(queue_count(&client), 0);
    call.await.unwrap();
    assert_eq!(kv.state().requests, ["get", "put", "get", "transact"]);
}

#[tokio::test(start_paused = true)]
async fn a_new_call_waits_for_the_queue_instead_of_committing() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let front = front_of_queue(&kv, &client, "a").await;
    kv.state().requests.clear();

    let (front, update) = tokio::join!(front, client.update("a", |old| (number(old) + 1).to_string()));
    front.unwrap();
    assert_eq!(number(update.unwrap().as_ref()), 2);
    let writes: Vec<_> = kv.state().requests.iter().copied().filter(|name| *name != "get").collect();
    assert_eq!(writes, ["transact", "put"]);
}

#[tokio::test(start_paused = true)]
async fn buyers_who_find_the_stock_empty_run_concurrently() {
    for writes_a_rejection in [false, true] {
        let kv = DistantKv::new(ROUND_TRIP, 1);
        let client = kv.client();
        client.put("stock", "1").await.unwrap();
        let buy = |buyer| {
            client.transaction(move |txn| async move {
                let stock = number(txn.get("stock").await?.as_ref());
                sleep(millis(20)).await;
                if stock > 0 {
                    txn.put("stock", (stock - 1).to_string());
                } else if writes_a_rejection {
                    txn.put(format!("rejected/{buyer}"), "");
                }
                Ok(())
            })
        };

        // The number of admitted calls doubles with each round, so 500 calls take about ten rounds.
        let took = succeed_together((0..500).map(buy)).await;
        assert!(took < millis(300), "{took:?}");
        assert_eq!(kv.number("stock").await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_are_not_polled_delay_the_others_only_briefly() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let runs = Arc::default();
    let mut forgotten = vec![front_of_queue(&kv, &client, "a").await];
    forgotten.extend((0..30).map(|_| adder(&client, "a", Duration::ZERO, &runs).into_future()));
    timeout(millis(5), join_all(&mut forgotten[1..])).await.unwrap_err();

    // The queue evicts 1, 2, 4, 8 and 16 calls.
    let took = succeed_together([adder(&client, "a", Duration::ZERO, &runs)].into_iter()).await;
    assert!(took < millis(550), "{took:?}");

    succeed_together(forgotten.into_iter()).await;
    assert_eq!(kv.number("a").await, 32);
    assert_eq!(queue_count(&client), 0);
}

#[tokio::test(start_paused = true)]
async fn quick_calls_do_not_wait_behind_slow_ones() {
    // In the first case, the slow call can never win against the rival, and stays at the front of its queue.
    for (slow_calls, work, has_rival) in [(1, 50, true), (80, 60, false), (8, 300, false)] {
        let kv = DistantKv::new(ROUND_TRIP, 1);
        let client = kv.client();
        let slow = join_all((0..slow_calls).map(|_| adder(&client, "a", millis(work), &Arc::default()).into_future()));
        let rival = async {
            for _ in 0..if has_rival { 100 } else { 0 } {
                sleep(millis(20)).await;
                kv.local_client().increment("a", 1).await.unwrap();
            }
        };
        let quick = async {
            sleep(millis(500)).await;
            succeed_together((0..3).map(|_| adder(&client, "a", Duration::ZERO, &Arc::default()))).await
        };

        let (_, (), took) = tokio::join!(slow, rival, quick);
        assert!(took < millis(50), "{took:?} behind {slow_calls} calls of {work} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_with_nobody_behind_it_retries_often() {
    for writes in [false, true] {
        let kv = DistantKv::new(millis(20), 1);
        let rival = kv.local_client();
        let runs = Runs::default();
        let loser = kv.client().transaction(async |txn| {
            runs.add();
            txn.get("a").await?;
            txn.get("b").await?;
            if writes {
                txn.put("a", "0");
            }
            rival.increment("a", 1).await
        });
        assert_eq!(loser.await.unwrap_err().kind(), ErrorKind::Timeout);
        assert!(runs.count() > 45, "{} runs", runs.count());
    }
}

#[tokio::test(start_paused = true)]
async fn closures_that_are_all_slow_are_not_mistaken_for_stalled_ones() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let runs = Arc::default();
    succeed_together((0..24).map(|_| adder(&client, "a", millis(150), &runs))).await;
    assert!(runs.count() <= 48, "{} runs", runs.count());
}

#[tokio::test(start_paused = true)]
async fn nested_calls_bypass_the_queues() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let _front = front_of_queue(&kv, &client, "b").await;

    let nesting = client.transaction(async |_| client.update("b", |_| "1").await);
    timeout(millis(5), nesting).await.unwrap().unwrap();
    let marked = adder(&client, "b", Duration::ZERO, &Arc::default()).nested(true);
    timeout(millis(5), marked).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_closure_that_waits_for_a_spawned_call_on_its_own_key_does_not_deadlock() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let runs = Runs::default();
    let outer = client.transaction(async |txn| {
        add_one(&txn, "a", Duration::ZERO).await?;
        // The second run has the turn, and a spawned task isn't recognized as nested.
        if runs.add() <= 2 {
            tokio::spawn(adder(&client, "a", Duration::ZERO, &Arc::default()).into_future()).await.unwrap()?;
        }
        Ok(())
    });
    timeout(millis(150), outer).await.unwrap().unwrap();
    assert_eq!(kv.number("a").await, 3);
}

#[tokio::test(start_paused = true)]
async fn readers_counters_and_blind_writes_never_wait() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let _front = front_of_queue(&kv, &client, "a").await;

    let began = Instant::now();
    client.update("a", |_| crate::Next::Keep).await.unwrap();
    client.transaction(async |txn| txn.get("a").await.map(|_| txn.put("b", "1"))).await.unwrap();
    let count = client.transaction(async |txn| {
        txn.increment("a", 1);
        Ok(())
    });
    count.await.unwrap();
    client.transact(Transaction::new().put("a", "1").put("b", "1")).await.unwrap();
    client.delete("a").await.unwrap();
    client.transaction(async |txn| txn.get("a").await.map(|_| txn.delete("a"))).await.unwrap();
    assert_eq!(began.elapsed(), 8 * ROUND_TRIP, "each call took only its round trips");
}

#[tokio::test(start_paused = true)]
async fn buyers_who_share_a_bounded_counter_a_read_key_and_a_fence_run_concurrently() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let guard = client.lock("shop.lock").await.unwrap();
    client.put("stock", "600").await.unwrap();
    let buy = |buyer: u32| {
        let guard = &guard;
        let purchase = client.transaction(move |txn| async move {
            txn.get("price").await?;
            txn.fence(guard);
            txn.increment_within("stock", -1, 0..);
            txn.put(format!("order/{buyer}"), "paid");
            Ok(())
        });
        purchase.into_future()
    };

    // Neither an abort nor a change to the shared key may create a queue.
    kv.state().aborts_left = 100;
    let change_price = async {
        sleep(ROUND_TRIP).await;
        kv.local_client().put("price", "2").await.unwrap();
    };
    let began = Instant::now();
    let (results, ()) = tokio::join!(join_all((0..1_000).map(buy)), change_price);

    assert!(began.elapsed() <= 20 * ROUND_TRIP, "{:?}", began.elapsed());
    let rejected: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| error.counter()).collect();
    assert_eq!(rejected, [Some(0); 400]);
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_readers_abort_returns_soon_although_other_calls_queue_behind_it() {
    for seed in 0..20 {
        fastrand::seed(seed);
        let queues = KeyQueues::default();
        let keys = ["a".into()];
        let mut writers = [(); 2].map(|()| Contender::new(&queues, millis(60_000), "the key"));
        for writer in &mut writers {
            assert!(writer.before_write(&keys).is_none());
        }
        let began = Instant::now();
        sleep(millis(200)).await;

        let [front, behind] = &mut writers;
        front.after_write(began, false);
        let first = front.after_abort(&keys);
        assert_matches!(behind.after_abort(&keys), Delay::Queue);
        for delay in [first, front.after_abort(&keys)] {
            assert_matches!(delay, Delay::Backoff(backoff) if backoff <= millis(250));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_keeps_losing_on_another_key_does_not_block_a_queue() {
    for writes_the_other_key in [false, true] {
        let kv = DistantKv::new(millis(20), 1);
        let client = kv.client();
        let rival = kv.local_client();
        let loser = client.transaction(async |txn| {
            add_one(&txn, "a", Duration::ZERO).await?;
            txn.get("hot").await?;
            if writes_the_other_key {
                txn.put("hot", "0");
            }
            rival.increment("hot", 1).await
        });
        let others = async {
            sleep(millis(1_000)).await;
            succeed_together((0..5).map(|_| adder(&client, "a", Duration::ZERO, &Arc::default()))).await
        };

        let (lost, took) = tokio::join!(loser.deadline(millis(20_000)), others);
        assert_eq!(lost.unwrap_err().kind(), ErrorKind::Timeout);
        assert!(took < millis(1_000), "{took:?} next to a call that retries for 19 s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_call_passes_its_turn_on_immediately() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let front = front_of_queue(&kv, &client, "a").await;
    let [mut second, mut third] = [(); 2].map(|()| client.update("a", |_| "1").into_future());
    timeout(millis(5), join_all([&mut second, &mut third])).await.unwrap_err();

    drop(second);
    assert!((&mut third).now_or_never().is_none());
    drop(front);
    timeout(millis(5), third).await.unwrap().unwrap();
    assert_eq!(queue_count(&client), 0);
}

#[tokio::test(start_paused = true)]
async fn calls_beyond_the_capacity_of_a_key_time_out_without_effect() {
    let kv = DistantKv::new(millis(20), 1);
    let client = kv.client();
    let began = Instant::now();
    let calls = (0..200).map(|_| adder(&client, "a", Duration::ZERO, &Arc::default()).into_future());
    let errors: Vec<_> = join_all(calls).await.into_iter().filter_map(Result::err).collect();

    assert!(began.elapsed() < millis(4_100), "calls give up a second before their deadline");
    assert!((99..=101).contains(&errors.len()), "{} calls failed", errors.len());
    for error in &errors {
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::NotApplied), "{error}");
    }
    assert_eq!(kv.number("a").await, 200 - errors.len() as i64);
    assert_eq!(queue_count(&client), 0);
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_key_commits_at_the_rate_of_one_writer_even_if_closures_are_slow() {
    const TURNS: u64 = 60;
    for (callers, work, deadline) in [(50, 50, 300), (50, 200, 1_000), (50, 700, 5_000), (300, 200, 1_000)] {
        let kv = DistantKv::new(ROUND_TRIP, 1);
        kv.state().jitter_millis = 2;
        let client = kv.client();
        // A turn consists of the closure and two round trips with their jitter.
        let end = Instant::now() + millis(TURNS * (work + 8));

        let callers = (0..callers).map(|caller| {
            let client = client.clone();
            async move {
                sleep(millis(deadline * caller / callers)).await;
                while Instant::now() < end {
                    let call = adder(&client, "a", millis(work), &Arc::default()).deadline(millis(deadline));
                    if let Err(error) = call.await {
                        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::NotApplied));
                    }
                }
                Ok(())
            }
        });
        let (_, commits) = tokio::join!(succeed_together(callers), sleep_until(end).then(|()| kv.number("a")));
        assert!(commits >= TURNS as i64 * 9 / 10, "{commits} commits in {TURNS} turns of {work} ms");
        assert_eq!(queue_count(&client), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_calls_commit_for_as_long_as_their_deadline_allows() {
    for (calls, work) in [(1, 4_400), (2, 2_200), (3, 1_200), (4, 1_100)] {
        let kv = DistantKv::new(ROUND_TRIP, 1);
        let client = kv.client();
        succeed_together((0..calls).map(|_| adder(&client, "a", millis(work), &Arc::default()))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_first_attempt_was_held_up_still_commits() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    // After this election, no call has time for a second attempt that takes as long as its first.
    kv.state().down_until = Some(Instant::now() + millis(2_500));

    // New calls keep arriving, so the queue is never empty.
    let add = || adder(&client, "a", millis(100), &Arc::default());
    let writer = || async {
        for _ in 0..5 {
            add().await.unwrap();
        }
    };
    join_all((0..12).map(|_| writer())).await;
}

#[tokio::test(start_paused = true)]
async fn a_short_deadline_goes_first_but_starves_no_longer_one() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let add = |deadline| adder(&client, "a", Duration::ZERO, &Arc::default()).deadline(millis(deadline));

    let crowd = succeed_together((0..500).map(|_| add(5_000)));
    let (_, urgent) = tokio::join!(crowd, sleep(millis(100)).then(|()| add(200).into_future()));
    urgent.unwrap();

    let stream = join_all((0..10).map(|_| async {
        for _ in 0..200 {
            add(1_000).await.unwrap();
        }
    }));
    let patient = async {
        sleep(millis(100)).await;
        timeout(millis(2_600), join_all([add(5_000).into_future(), add(60_000).into_future()])).await
    };
    let (_, patient) = tokio::join!(stream, patient);
    patient.unwrap().into_iter().for_each(Result::unwrap);
}

#[tokio::test(start_paused = true)]
async fn a_queue_recovers_from_an_election() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    let runs = Arc::default();
    let calls = succeed_together((0..500).map(|_| adder(&client, "a", Duration::ZERO, &runs)));
    let election = sleep(millis(200)).map(|()| kv.state().down_until = Some(Instant::now() + millis(1_500)));

    let (took, ()) = tokio::join!(calls, election);
    assert!(took < millis(3_600), "{took:?}");
    assert!(runs.count() <= 3 * 500, "{} runs", runs.count());
    assert_eq!(kv.number("a").await, 500);
}

#[tokio::test(start_paused = true)]
async fn an_abort_reruns_only_a_quick_closure_that_changes_a_key_it_has_read() {
    let kv = DistantKv::new(ROUND_TRIP, 1);
    let client = kv.client();
    for (reads, work, expected_runs) in [(true, 0, 3), (true, 100, 1), (false, 0, 1)] {
        kv.state().aborts_left = 2;
        let runs = Runs::default();
        let call = client.transaction(async |txn| {
            runs.add();
            if reads {
                return add_one(&txn, "a", millis(work)).await;
            }
            txn.increment("a", 1);
            Ok(())
        });
        call.await.unwrap();
        assert_eq!(runs.count(), expected_runs, "reads: {reads}, work: {work} ms");
    }
    assert_eq!(kv.number("a").await, 3);

    kv.state().aborts_left = u32::MAX;
    let error = client.transact(Transaction::new().put("a", "1")).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::NotApplied));
    assert!(error.to_string().contains("was aborted"), "{error}");
}
