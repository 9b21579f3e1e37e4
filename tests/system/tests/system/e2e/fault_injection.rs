//! Runs workloads against a cluster while injecting faults, and checks that the recorded history is consistent and that
//! the cluster fully recovers.

use std::{fs::File, io::BufReader, time::Duration};

use kv_client::Client;
use kv_judge::{
    checkers::{self, Verdict, text},
    history::{
        recorder::Recorder,
        run::{Run, RunMetadata},
    },
};
use kv_server::testing::{Nemesis, TestCluster};
use kv_tests::workloads::{Load, LoadConfig, Workload};

use crate::e2e::support::{client_of, cluster, wait_until_healthy};

/// Maximum duration of an injected fault, chosen so that some faults are shorter than an election and some are longer.
/// The test doesn't wait for nodes to detect a fault.
const FAULT_DURATION_MAX: Duration = Duration::from_millis(900);
const DEADLINE: Duration = Duration::from_secs(2);

/// Injects one fault of each of the given kinds under load, then asserts that the cluster recovers and that every
/// response was correct.
async fn survives(mut cluster: TestCluster, kinds: &[Nemesis], seed: u64) {
    let directory = tempfile::tempdir().unwrap();
    let recorder = Recorder::start(&directory.path().join("run.jsonl"), &RunMetadata::default()).unwrap();
    let client: Client = client_of(&cluster, DEADLINE).await;

    let shape = LoadConfig {
        workloads: Workload::ALL.to_vec(),
        tasks: 6,
        keys: 4,
        pause: Duration::from_millis(5),
        deadline: DEADLINE,
        key_secs: 60,
        seed,
    };
    let mut load = Load::start(std::slice::from_ref(&client), &recorder, &shape);

    for (kind, seed) in kinds.iter().zip(seed..) {
        let injected = cluster.torment(&[*kind], seed, 1, FAULT_DURATION_MAX).await.unwrap();
        assert_eq!((injected.len(), injected[0].nemesis), (1, *kind));
        assert!(!injected[0].nodes.is_empty());
    }
    assert!(cluster.nodes().all(|node| cluster.server(node).is_some()), "a node was left dead");

    load.stop().await.unwrap();
    wait_until_healthy(&cluster, &client).await;
    let (keys, unread) = load.final_reads(client).await;
    assert!(keys > 0);
    assert!(unread.is_empty(), "{unread:?}");

    let run = Run::read(BufReader::new(File::open(recorder.finish().unwrap()).unwrap())).unwrap();
    let judged = checkers::judge(&run);
    assert_eq!(judged.verdict(), Verdict::Ok, "{}", text::report(&run, &judged));
}

#[tokio::test]
#[ignore = "slow"]
async fn every_kind_of_fault() {
    survives(cluster(3).await, &Nemesis::ALL, 1).await;
}
