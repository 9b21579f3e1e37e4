//! Randomly drops calls or stops polling them, while real nodes crash, freeze and are partitioned. Each call increments
//! its own key, so the key's value shows how often the call ran. A seed reproduces the random choices, but not the
//! timing.

use std::time::Duration;

use fastrand::Rng;
use futures_util::{
    FutureExt,
    future::{join_all, maybe_done},
};
use kv_client::Outcome;
use kv_server::testing::TestCluster;
use tokio::time::sleep;

use super::{TIMEOUT, builder_with_long_deadline, write_past_session_window};

#[tokio::test]
async fn dropped_and_parked_writes_run_at_most_once_and_block_no_other() {
    run_seed(0, 3).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn dropped_and_parked_writes_with_more_seeds() {
    for seed in 1..=4 {
        run_seed(seed, 9).await;
    }
}

async fn run_seed(seed: u64, rounds: u64) {
    println!("seed {seed}");
    let mut random = Rng::with_seed(seed);
    let mut cluster = TestCluster::start_with(3, None, |config| config.shards = 1).await.unwrap();
    let client = builder_with_long_deadline(&cluster.url()).connect().await.unwrap();
    let key = |number: usize| format!("count/{number}");

    // A dropped call is replaced by `None`.
    let mut calls = Vec::new();
    for round in 0..rounds {
        // Rotate the victim, so that the leader is hit too.
        let victim = 1 + (seed + round) % 3;
        for step in 0..100 {
            let deadline = if random.bool() { TIMEOUT } else { Duration::from_millis(random.u64(1..1_500)) };
            let mut call = maybe_done(client.increment(key(calls.len()), 1).deadline(deadline).into_future());
            (&mut call).now_or_never();
            calls.push(Some((call, deadline)));

            let recent = random.usize(calls.len().saturating_sub(60)..calls.len());
            match (random.u8(..4), &mut calls[recent]) {
                (0, call) => *call = None,
                (1, Some((call, _))) => _ = call.now_or_never(),
                _ => {}
            }

            if step == 20 {
                inject_fault(&mut cluster, victim, &mut random);
            }
            sleep(Duration::from_millis(random.u64(..25))).await;
        }
        cluster.relieve().unwrap();
    }

    write_past_session_window(&client, "other").await;
    join_all(calls.iter_mut().flatten().map(|(call, _)| call)).await;
    let entries = client.get_many((0..calls.len()).map(key)).await;
    for (number, (call, entry)) in calls.into_iter().zip(entries).enumerate() {
        let entry = entry.unwrap();
        assert!(entry.as_ref().is_none_or(|entry| entry.value == "1"), "call {number} has run twice");

        let Some((mut call, deadline)) = call else { continue };
        match std::pin::Pin::new(&mut call).take_output().unwrap() {
            Ok(sum) => assert_eq!((sum, entry.is_some()), (1, true), "call {number}"),
            Err(error) if deadline == TIMEOUT => panic!("call {number} had time enough: {error}"),
            Err(error) if error.outcome() == Outcome::NotApplied => assert_eq!(entry, None, "call {number}: {error}"),
            Err(_) => {}
        }
    }
}

fn inject_fault(cluster: &mut TestCluster, victim: u64, random: &mut Rng) {
    let others: Vec<_> = cluster.nodes().filter(|node| *node != victim).collect();
    match random.u8(..4) {
        0 => cluster.kill(victim).unwrap(),
        1 => cluster.faults(victim).unwrap().pause(),
        2 => cluster.partition(&[victim], &others).unwrap(),
        // The other nodes receive the leader's entries, but their acknowledgements are lost. These writes commit, and
        // are then retried.
        _ => others.iter().for_each(|other| cluster.cut_one_way(*other, victim).unwrap()),
    }
}
