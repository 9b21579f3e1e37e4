//! A cluster that lost a majority of its nodes for good goes on from the directory that is left.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

use kv_proto::v1::{self, cluster_client::ClusterClient};
use kv_server::{Ending, Trouble, testing::until};
use tokio::time::{sleep, timeout};

use crate::support::{data_files, start_cluster};

const SERVER: &str = env!("CARGO_BIN_EXE_kv-server");
/// Much longer than any step takes, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

fn recover(directories: &[&Path], more: &[&str]) -> Output {
    Command::new(SERVER).arg("recover").args(directories).args(more).stdin(Stdio::null()).output().unwrap()
}

/// Checks that it ends with this exit code, having said all of this.
#[track_caller]
fn says(ran: &Output, code: i32, all: &[&str]) {
    let said = String::from_utf8_lossy(&[&ran.stdout[..], &ran.stderr].concat()).into_owned();
    assert_eq!(ran.status.code(), Some(code), "{said}");
    all.iter().for_each(|part| assert!(said.contains(part), "`{part}` is not in: {said}"));
}

#[tokio::test]
async fn one_disk_of_three_is_enough_and_the_lost_nodes_stay_out() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    client.put("with-all", "1").await.unwrap();
    // From now on the majority needs node 2.
    cluster.partition(&[3], &[1, 2]).unwrap();
    for key in 0..20 {
        client.put(format!("key-{key}"), "2").await.unwrap();
    }
    drop(client);
    let left = cluster.data(2);
    says(&recover(&[&left], &[]), 3, &["another process uses"]);
    for node in 1..=3 {
        cluster.kill(node).unwrap();
    }

    says(&recover(&[&left], &[]), 0, &["1 of 3 replicas is left", "nodes 1 and 3", "--apply --lost-nodes 1,3"]);
    says(&recover(&[&left, &left], &[]), 3, &["another process uses"]);
    says(&recover(&[&left], &["--apply"]), 2, &["Nothing was changed", "--apply --lost-nodes 1,3"]);
    says(&recover(&[&left], &["--apply", "--lost-nodes", "1"]), 2, &["names node 1, and lost are nodes 1 and 3"]);
    let address = cluster.addresses(2).unwrap().peer.to_string();
    let applied = recover(&[&left], &["--apply", "--lost-nodes", "1,3"]);
    says(&applied, 0, &["The cluster goes on with node 2", &format!("--join {address}")]);

    cluster.heal();
    cluster.restart(2).unwrap();
    let client = cluster.client().await.unwrap();
    for key in ["with-all".to_owned()].into_iter().chain((0..20).map(|key| format!("key-{key}"))) {
        assert!(client.get(key.as_str()).await.unwrap().is_some(), "{key}");
    }
    client.put("after", "3").await.unwrap();

    // A lost node that comes back all the same hears that it was left behind.
    cluster.restart(1).unwrap();
    let ending = timeout(PATIENCE, cluster.server(1).unwrap().ended()).await.expect("it ends in time");
    let Ending::Failed(failure) = ending else { panic!("{ending:?}") };
    assert_eq!(failure.trouble, Trouble::DataDirectory, "{failure}");
    cluster.kill(1).unwrap();

    // New machines take the places of the lost ones.
    for _ in 0..2 {
        timeout(PATIENCE, cluster.join()).await.expect("it joins in time").unwrap();
    }
    let mut admin = ClusterClient::connect(format!("http://{}", cluster.addresses(2).unwrap().client)).await.unwrap();
    timeout(PATIENCE, async {
        loop {
            let map = admin.topology(v1::TopologyRequest::default()).await.unwrap().into_inner().map.unwrap();
            if map.shards.iter().all(|row| row.replicas.len() == 3) && map.plans.is_empty() {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
    })
    .await
    .expect("all shards have three replicas in time");
    cluster.kill(2).unwrap();
    assert_eq!(client.get("after").await.unwrap().unwrap().value, "3");
}

#[tokio::test]
async fn a_damaged_checkpoint_is_reported_and_deleted_and_the_log_replaces_it() {
    let mut cluster = start_cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let value = vec![7; 20_000];
    cluster.client().await.unwrap().put("key", value.clone()).await.unwrap();
    until(async || !data_files(&cluster, 1).is_empty()).await;
    cluster.kill(1).unwrap();
    let (left, damaged) = (cluster.data(1), data_files(&cluster, 1));
    for path in &damaged {
        let mut bytes = fs::read(path).unwrap();
        bytes[10_000] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    says(
        &recover(&[&left], &[]),
        0,
        &["Shard 1: node 1 has checkpoints that can't be read", "all acknowledged writes"],
    );
    assert!(damaged.iter().all(|path| path.exists()));
    says(&recover(&[&left], &["--apply"]), 0, &["The cluster goes on with node 1"]);
    assert!(damaged.iter().all(|path| !path.exists()));
    cluster.restart(1).unwrap();
    assert_eq!(cluster.client().await.unwrap().get("key").await.unwrap().unwrap().value, value);
}
