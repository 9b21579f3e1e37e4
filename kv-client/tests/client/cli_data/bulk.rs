//! Tests that operations on many keys or messages need few requests, and that a backup can tell an idle cluster.

use std::{
    fs::{self, File},
    io::{Write, read_to_string},
    net::TcpStream,
    time::Duration,
};

use futures_util::future::{join, try_join_all};
use kv_client::{Keys, Transaction, admin::backup_calls::Nodes};
use kv_core::{
    backup::{BackupStep, Call, CutId},
    types::{META_SHARD, NodeId},
};

use crate::cli_data::{Cluster, TIMEOUT, json, topics::with_topic, words};

/// Returns the number of successful requests whose method is `method`.
fn served(cluster: &Cluster, method: &str) -> u64 {
    // A node repeats its last metrics for a scrape that follows closely.
    std::thread::sleep(Duration::from_millis(100));
    let mut http = TcpStream::connect(cluster.nodes.addresses(1).unwrap().http.unwrap()).unwrap();
    http.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let name = format!("kv_request_seconds_count{{method=\"{method}\",outcome=\"ok\"}} ");
    read_to_string(http).unwrap().lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

#[test]
fn a_prefix_is_deleted_in_batches_and_a_watch_gets_every_key() {
    let cluster = with_topic("");
    let lines: String = (0..1_000).map(|number| format!("{{\"key\":\"p/{number}\",\"value\":\"\"}}\n")).collect();
    cluster.run(&words("import -"), lines.as_bytes()).ok();
    let watch = cluster.spawn("watch p/ -o json", None);
    assert_eq!(json(&watch.line())["event"], "started");

    assert_eq!(cluster.ok("del --prefix p/ --yes"), "1000\n");
    assert_eq!(cluster.ok("count p/"), "0\n");
    assert!(served(&cluster, "delete") <= 3, "only a batch of one key is a single delete");

    let events = std::iter::repeat_with(|| json(&watch.line())).filter(|event| event["event"] == "delete");
    let keys: std::collections::BTreeSet<_> = events.take(1_000).map(|event| event["key"].to_string()).collect();
    assert_eq!(keys.len(), 1_000);
}

#[test]
fn a_prefix_is_deleted_while_transactions_keep_locking_its_keys() {
    let cluster = with_topic("");
    cluster.runtime.block_on(async {
        let client = cluster.nodes.client().await.unwrap();
        let keys: Vec<_> = (0..100).map(|number| format!("p/{number}")).collect();
        try_join_all(keys.iter().map(|key| client.put(key, "").into_future())).await.unwrap();

        let read_all = keys.iter().fold(Transaction::new(), |transaction, key| transaction.get(key));
        let read_until_deleted = async || loop {
            let committed = client.transact(read_all.clone()).deadline(TIMEOUT).await?;
            if committed.reads.is_some_and(|reads| reads.iter().all(Option::is_none)) {
                return Ok::<_, kv_client::Error>(());
            }
        };
        let readers = try_join_all([read_until_deleted(), read_until_deleted(), read_until_deleted()]);
        join(async { readers.await.unwrap() }, async { assert_eq!(client.delete_prefix("p/").await.unwrap(), 100) })
            .await;
        assert_eq!(client.count(Keys::prefix("p/")).await.unwrap().keys, 0);
    });
}

#[test]
fn a_backup_notices_requests_for_keys_but_not_its_own() {
    let cluster = Cluster::start();
    cluster.runtime.block_on(async {
        let client = cluster.nodes.client().await.unwrap();
        let nodes = Nodes::of(&client).await.unwrap();
        let call = Call { node: NodeId(1), shard: META_SHARD, step: BackupStep::Release };
        let step = async || nodes.run(CutId(1), vec![call], TIMEOUT).await.remove(0).1.unwrap();
        for _ in 0..50 {
            step().await;
        }
        assert!(nodes.are_idle());

        try_join_all((0..50).map(|number| client.get(format!("{number}")).into_future())).await.unwrap();
        step().await;
        assert!(!nodes.are_idle());
    });
}

#[test]
fn a_file_gets_messages_in_batches_and_one_of_several_lines_fails_its_attempt() {
    let cluster = with_topic("--queue --group g --max-attempts 1");
    let lines: String = (0..200).map(|number| format!("{number}\n")).collect();
    cluster.run(&words("publish t"), lines.as_bytes()).ok();
    cluster.ok("publish t two\nlines");
    cluster.ok("publish t last");

    let path = cluster.nodes.directory().join("messages");
    let mut consume = cluster.command(&words("consume t --group g --wait 0"));
    let ended = consume.stdout(File::create(&path).unwrap()).output().unwrap();
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    assert_eq!(fs::read_to_string(path).unwrap(), lines + "last\n");
    assert!(served(&cluster, "execute") < 100);
    assert!(cluster.ok("topic dead t -o json").contains("several lines"));
    cluster.ok("topic retry t");
    assert_eq!(cluster.ok("consume t --group g --limit 1 -o raw"), "two\nlines\n");
}
