//! Drops and parks calls at random, while real nodes crash, freeze and are cut off. Each call increments a key of its
//! own, so the key tells how often the call has run. A seed repeats the choices, but not their timing.

use std::time::Duration;

use fastrand::Rng;
use futures_util::{
    FutureExt,
    future::{join_all, maybe_done},
};
use kv_client::Outcome;
use kv_server::testing::TestCluster;
use tokio::time::sleep;

use super::{PATIENCE, outrun_the_window, patient};

#[tokio::test]
async fn dropped_and_parked_writes_run_at_most_once_and_block_no_other() {
    play(0, 3).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn dropped_and_parked_writes_with_more_seeds() {
    for seed in 1..=4 {
        play(seed, 9).await;
    }
}

async fn play(seed: u64, rounds: u64) {
    println!("seed {seed}");
    let mut random = Rng::with_seed(seed);
    let mut cluster = TestCluster::start_with(3, None, |config| config.shards = 1).await.unwrap();
    let client = patient(&cluster.url()).connect().await.unwrap();
    let key = |number: usize| format!("count/{number}");

    // A call is `None` once it is dropped.
    let mut calls = Vec::new();
    for round in 0..rounds {
        // The nodes take turns, so that the leader is among the victims.
        let victim = 1 + (seed + round) % 3;
        for step in 0..100 {
            let deadline = if random.bool() { PATIENCE } else { Duration::from_millis(random.u64(1..1_500)) };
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
                strike(&mut cluster, victim, &mut random);
            }
            sleep(Duration::from_millis(random.u64(..25))).await;
        }
        cluster.relieve().unwrap();
    }

    outrun_the_window(&client, "other").await;
    join_all(calls.iter_mut().flatten().map(|(call, _)| call)).await;
    let entries = client.get_many((0..calls.len()).map(key)).await;
    for (number, (call, entry)) in calls.into_iter().zip(entries).enumerate() {
        let entry = entry.unwrap();
        assert!(entry.as_ref().is_none_or(|entry| entry.value == "1"), "call {number} has run twice");

        let Some((mut call, deadline)) = call else { continue };
        match std::pin::Pin::new(&mut call).take_output().unwrap() {
            Ok(sum) => assert_eq!((sum, entry.is_some()), (1, true), "call {number}"),
            Err(error) if deadline == PATIENCE => panic!("call {number} had time enough: {error}"),
            Err(error) if error.outcome() == Outcome::NotApplied => assert_eq!(entry, None, "call {number}: {error}"),
            Err(_) => {}
        }
    }
}

fn strike(cluster: &mut TestCluster, victim: u64, random: &mut Rng) {
    let others: Vec<_> = cluster.nodes().filter(|node| *node != victim).collect();
    match random.u8(..4) {
        0 => cluster.kill(victim).unwrap(),
        1 => cluster.faults(victim).unwrap().pause(),
        2 => cluster.partition(&[victim], &others).unwrap(),
        // The others get a leader's entries, and it never hears so. These writes happen, and are then sent again.
        _ => others.iter().for_each(|other| cluster.cut_one_way(*other, victim).unwrap()),
    }
}
