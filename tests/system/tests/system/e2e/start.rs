//! Tests server startup. An invalid start must be rejected with a message that says what to do, and data must survive
//! the faults that kv is designed to tolerate.

use std::{fs, net::TcpListener};

use kv_core::types::NodeId;
use kv_server::{Config, Ending, Server, Trouble, testing::TestCluster};
use tokio::time::timeout;

use crate::e2e::support::{TIMEOUT, assert_keys, client, cluster, put_keys, wait_until_healthy};

#[tokio::test]
async fn a_wiped_directory_is_refused_under_its_old_id() {
    let mut cluster = cluster(3).await;
    let client = client(&cluster).await;
    put_keys(&client, 10).await;
    cluster.kill(3).unwrap();
    fs::remove_dir_all(cluster.data(3)).unwrap();
    cluster.restart(3).unwrap();
    let ending = timeout(TIMEOUT, cluster.server(3).unwrap().ended()).await.unwrap();
    let Ending::Failed(failure) = ending else { panic!("it ended by {ending:?}") };
    assert_eq!(failure.trouble, Trouble::DataDirectory);
    assert!(failure.message.contains("wiped"), "{failure}");
    assert_keys(&client, 10).await;
    client.put("the others", "go on").await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_missing_or_corrupt_key_index_is_rebuilt() {
    let often = |config: &mut Config| config.settings.checkpoint_ticks = 4;
    let mut cluster = TestCluster::start_with(3, None, often).await.unwrap();
    let client = client(&cluster).await;
    put_keys(&client, 60).await;
    crate::e2e::support::until_some("there is a checkpoint", || async {
        let mut entries = fs::read_dir(cluster.data(2).join("checkpoints")).ok()?;
        entries.any(|entry| entry.is_ok_and(|entry| entry.path().is_dir())).then_some(())
    })
    .await;

    for node in 1..=3 {
        cluster.kill(node).unwrap();
    }
    fs::remove_dir_all(cluster.data(2).join("index")).unwrap();
    for entry in fs::read_dir(cluster.data(3).join("index")).unwrap() {
        let database = entry.unwrap().path().join("db");
        let mut bytes = fs::read(&database).unwrap();
        bytes.iter_mut().step_by(7).for_each(|byte| *byte ^= 0x55);
        fs::write(&database, bytes).unwrap();
    }

    for node in 1..=3 {
        cluster.restart(node).unwrap();
    }
    wait_until_healthy(&cluster, &client).await;
    // With the undamaged node down, every quorum needs both of the nodes that rebuilt their index.
    cluster.kill(1).unwrap();
    assert_keys(&client, 60).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_corrupt_or_missing_wal_is_refused_and_nothing_changes() {
    let mut cluster = cluster(3).await;
    let client = client(&cluster).await;
    put_keys(&client, 60).await;
    cluster.kill(3).unwrap();

    let log = cluster.data(3).join("log");
    let largest = fs::read_dir(&log)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .max_by_key(|path| fs::read(path).unwrap().iter().filter(|byte| **byte != 0).count());
    let segment = largest.unwrap();
    let whole_log = fs::read(&segment).unwrap();
    // Avoid flipping a bit in a sector's stamp (its header), because a bad stamp in an otherwise valid WAL is not
    // treated as corruption.
    let used: Vec<_> = (0..whole_log.len()).filter(|at| whole_log[*at] != 0 && at % 512 >= 64).collect();

    // Flip one bit in the first sector, then one in the middle of the entries.
    for (at, bit) in [(100, 0x01), (used[used.len() / 2], 0x10)] {
        let mut damaged = whole_log.clone();
        damaged[at] ^= bit;
        fs::write(&segment, &damaged).unwrap();

        for _ in 0..2 {
            let failure = cluster.restart(3).unwrap_err();
            assert_eq!((failure.trouble, failure.trouble.exit_code()), (Trouble::Damaged, 4), "{failure}");
            assert!(failure.message.contains(log.to_str().unwrap()), "{failure}");
            assert!(failure.message.contains("Nothing was changed"), "{failure}");
            assert_eq!(fs::read(&segment).unwrap(), damaged);
        }
    }
    assert_keys(&client, 60).await;
    client.put("the others", "go on").await.unwrap();

    let aside = cluster.data(3).join("log-aside");
    fs::rename(&log, &aside).unwrap();
    let failure = cluster.restart(3).unwrap_err();
    assert_eq!(failure.trouble, Trouble::Damaged, "{failure}");

    fs::rename(&aside, &log).unwrap();
    fs::write(&segment, &whole_log).unwrap();
    cluster.restart(3).unwrap();
    wait_until_healthy(&cluster, &client).await;
}

#[tokio::test]
async fn a_foreign_or_locked_directory_and_unavailable_addresses_are_refused() {
    let cluster = cluster(1).await;
    let members =
        || [(NodeId(1), "127.0.0.1:0".to_owned()), (NodeId(2), "127.0.0.1:0".to_owned())].into_iter().collect();
    let failure = |config: Config| Server::start(config).expect_err("the start is refused");

    let refused = failure(Config::new(NodeId(1), members(), cluster.data(1)));
    assert_eq!(refused.trouble, Trouble::DataDirectory);
    assert!(refused.message.contains("another process uses"), "{refused}");

    let directory = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = Config {
        client_listen: taken.local_addr().unwrap().to_string(),
        ..Config::new(NodeId(1), members(), directory.path())
    };
    let refused = failure(config);
    assert_eq!((refused.trouble, refused.trouble.exit_code()), (Trouble::Address, 5));
    assert!(refused.message.contains("stop the process that uses it"), "{refused}");

    let config =
        Config { client_listen: "0.0.0.0:0".to_owned(), ..Config::new(NodeId(1), members(), directory.path()) };
    let refused = failure(config);
    assert_eq!(refused.trouble, Trouble::Configuration);
    assert!(refused.message.contains("--insecure"), "{refused}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0, "nothing was touched");

    let data = cluster.directory().to_owned();
    cluster.server(1).unwrap().kill();
    let refused = failure(Config::new(NodeId(2), members(), data.join("1")));
    assert_eq!(refused.trouble, Trouble::DataDirectory);
    assert!(refused.message.contains("node 1"), "{refused}");
}

#[tokio::test]
async fn a_format_from_the_future_is_refused() {
    let mut cluster = cluster(1).await;
    cluster.kill(1).unwrap();
    let identity = cluster.data(1).join("identity");
    let mut bytes = fs::read(&identity).unwrap();
    // The format version follows the eight magic bytes.
    bytes[8] = 99;
    fs::write(&identity, bytes).unwrap();
    let failure = cluster.restart(1).unwrap_err();
    assert_eq!(failure.trouble, Trouble::DataDirectory, "{failure}");
    assert!(failure.message.contains("99"), "{failure}");
}
