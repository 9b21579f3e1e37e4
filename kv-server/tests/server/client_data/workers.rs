//! Tests the queue worker against the in-memory store, with a paused clock that advances only when all tasks are idle.

use std::{
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use futures_util::{FutureExt, TryStreamExt};
use kv_client::{
    ErrorKind, Transaction,
    testing::Failure,
    topics::{Nack, Start, Topic, TopicOptions, Worked},
};
use tokio::time::{Instant, sleep};

use super::{
    topics::{HOUR, assert_refused, create, depth},
    *,
};

const SECOND: Duration = Duration::from_secs(1);

async fn queue(kv: &MemoryKv, jobs: &[&'static str]) -> Topic {
    let topic = create(&kv.client(), "jobs", TopicOptions::queue().max_attempts(1)).await;
    topic.publish_batch(jobs.iter().copied()).await.unwrap();
    topic
}

/// Returns a worker's delivery counts by outcome: done, failed, released and lost.
fn outcome_counts(worked: Worked) -> [u64; 4] {
    [worked.done, worked.failed, worked.released, worked.lost]
}

#[tokio::test(start_paused = true)]
async fn long_jobs_run_side_by_side_and_once() {
    let topic = queue(&MemoryKv::new(), &["job"; 8]).await;
    let began = Instant::now();
    let worker = || {
        let work = topic.consume("g").visibility(3 * SECOND).work(|_| async {
            sleep(60 * SECOND).await;
            Ok(())
        });
        work.concurrency(2).until_idle(SECOND)
    };

    let (one, other) = tokio::try_join!(worker(), worker()).unwrap();
    assert_eq!([outcome_counts(one), outcome_counts(other)], [[4, 0, 0, 0]; 2]);
    assert_eq!((began.elapsed().as_secs(), depth(&topic).await), (121, 0));
}

#[tokio::test(start_paused = true)]
async fn an_error_a_panic_and_a_hanging_job_fail_with_their_reasons() {
    let topic = queue(&MemoryKv::new(), &["error", "nack", "panic", "hang", "fine"]).await;
    let work = topic.consume("g").work(|job| async move {
        match job.text()? {
            "error" => Err("no luck".into()),
            "nack" => Err(Nack::new("hopeless").dead().into()),
            "panic" => panic!("out of {}", job.offset),
            "hang" => pending().await,
            _ => Ok(()),
        }
    });
    assert_eq!(outcome_counts(work.hold(60 * SECOND).until_idle(Duration::ZERO).await.unwrap()), [1, 4, 0, 0]);

    let dead: Vec<_> = topic.group("g").dead().await.unwrap().try_collect().await.unwrap();
    let reasons: Vec<_> = dead.into_iter().map(|message| message.reason.unwrap()).collect();
    assert_eq!(reasons, ["no luck", "hopeless", "the handler panicked: out of 2", "the job was cancelled after 60s"]);
}

#[tokio::test(start_paused = true)]
async fn a_stop_drains_and_gives_the_rest_back() {
    let topic = queue(&MemoryKv::new(), &["3", "100", "0"]).await;
    let work = topic.consume("g").work(|job| async move {
        sleep(job.text()?.parse::<u32>()? * SECOND).await;
        Ok(())
    });
    assert_eq!(outcome_counts(work.concurrency(2).stop(sleep(SECOND)).drain(5 * SECOND).await.unwrap()), [1, 0, 1, 0]);

    let left = topic.consume("g").batch(3).claim(Duration::ZERO).await.unwrap();
    assert_eq!(Vec::from_iter(left.iter().map(|job| (job.offset, job.attempts))), [(1, 1), (2, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_ends_during_an_outage_does_not_run_again() {
    let kv = MemoryKv::new();
    let topic = queue(&kv, &["job"]).await;
    let runs = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&runs);
    let failing = kv.clone();
    let work = topic.consume("g").visibility(3 * SECOND).work(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        failing.fail(Failure::new(ErrorKind::Unavailable).transactions().times(100));
        async { Ok(()) }
    });

    kv.fail(Failure::new(ErrorKind::Unavailable).times(3));
    assert_eq!(outcome_counts(work.stop(sleep(HOUR)).await.unwrap()), [1, 0, 0, 0]);
    assert_eq!((runs.load(Ordering::Relaxed), depth(&topic).await), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_lost_delivery_cancels_its_handler_and_a_settled_one_does_not() {
    let kv = MemoryKv::new();
    let topic = queue(&kv, &["settled", "lost"]).await;
    let reported = Arc::new(Mutex::new(Vec::new()));
    let shared = Arc::new((kv.client(), topic.clone(), Arc::clone(&reported)));
    let work = topic.consume("g").work(move |job| {
        let shared = Arc::clone(&shared);
        async move {
            let (client, topic, reported) = &*shared;
            if job.offset == 0 {
                client.transact(Transaction::new().ack(&job)).await?;
            } else {
                topic.group("g").rewind(Start::Oldest).await?;
            }
            let is_cancelled = tokio::time::timeout(60 * SECOND, job.cancelled()).await.is_ok();
            reported.lock().unwrap().push(is_cancelled);
            if is_cancelled { Err("cancelled".into()) } else { Ok(()) }
        }
    });

    assert_eq!(outcome_counts(work.grace(SECOND).limit(2).await.unwrap()), [1, 0, 0, 1]);
    assert_eq!(*reported.lock().unwrap(), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_worker_ends_with_its_topic_and_refuses_a_wrong_number_of_jobs() {
    let topic = queue(&MemoryKv::new(), &["job"]).await;
    let work = || topic.consume("g").work(|_| pending());
    assert_refused(work().concurrency(0).await, ErrorKind::Invalid, "1 to 1024");

    let deleting = async {
        sleep(SECOND).await;
        topic.delete().await.unwrap();
    };
    assert_refused(tokio::join!(work().concurrency(2).into_future(), deleting).0, ErrorKind::NotFound, "was deleted");
}

#[tokio::test(start_paused = true)]
async fn a_worker_with_a_free_slot_does_not_take_its_own_job_again() {
    let kv = MemoryKv::new();
    let topic = create(&kv.client(), "jobs", TopicOptions::queue()).await;
    topic.publish("job").await.unwrap();

    // Both claims and acknowledgements fail for much longer than the visibility timeout. Each failure count makes the
    // outage stop at a different call.
    for failures in 40..44 {
        let failing = kv.clone();
        let work = topic.consume("g").visibility(SECOND).work(move |job| {
            if job.attempts == 1 {
                failing.fail(Failure::new(ErrorKind::Unavailable).transactions().times(failures));
            }
            async { Ok(()) }
        });
        assert_eq!(outcome_counts(work.concurrency(2).stop(sleep(60 * SECOND)).await.unwrap()), [1, 0, 0, 0]);
        topic.publish("job").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn claims_have_any_size_and_find_new_messages_without_a_wait() {
    let topic = queue(&MemoryKv::new(), &["a", "b", "c"]).await;
    let mut claims = topic.consume("g").claims().await.unwrap();
    assert_eq!(claims.claim(1, SECOND).await.unwrap().len(), 1);
    assert_eq!(claims.claim(100, SECOND).await.unwrap().len(), 2);
    assert_eq!(claims.claim(100, SECOND).await.unwrap().len(), 0);

    topic.publish("d").await.unwrap();
    assert_eq!(claims.claim(100, Duration::ZERO).await.unwrap()[0].value, "d");
    assert_eq!(claims.claim(129, SECOND).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_is_dropped_loses_neither_its_messages_nor_its_partition() {
    let topic = queue(&MemoryKv::new(), &["job"]).await;
    let mut claims = topic.consume("g").claims().await.unwrap();
    assert!(claims.claim(1, SECOND).now_or_never().is_none());
    sleep(SECOND).await;

    let deliveries = claims.claim(1, SECOND).await.unwrap();
    assert_eq!(deliveries.iter().map(|delivery| delivery.attempts).collect::<Vec<_>>(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_delivery_that_is_kept_goes_to_no_other_consumer() {
    let topic = create(&MemoryKv::new().client(), "jobs", TopicOptions::queue()).await;
    topic.publish("job").await.unwrap();
    let claim = |wait| topic.consume("g").visibility(3 * SECOND).claim(wait);
    let delivery = claim(SECOND).await.unwrap().remove(0);

    let rival = async {
        assert!(claim(60 * SECOND).await.unwrap().is_empty());
        delivery.ack().await
    };
    tokio::try_join!(delivery.keep(), rival).unwrap();
}
