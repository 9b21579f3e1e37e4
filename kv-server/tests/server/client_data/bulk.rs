//! Tests bulk operations: counts, scan partitions, map-reduce and prefix deletion.

use kv_client::{Client, ErrorKind, Keys, Outcome, Partition, Totals, admin::Rights, testing::MemoryKv};
use kv_server::testing::TestCluster;

use crate::client_data::{TIMEOUT, cluster, connect, keys, put_all, text};

/// Writes enough data under `k/` that counting the keys takes more than one page on each of the three shards. Returns
/// the keys in sorted order.
async fn fill(client: &Client) -> Vec<String> {
    let names = |level: &str, count| (0..count).map(|number| format!("k/{level}{number:03}")).collect::<Vec<_>>();
    put_all(client, &names("long/", 300), vec![b'7'; 8_000]).await;
    put_all(client, &names("max/deep/", 20), i64::MAX.to_string()).await;
    put_all(client, &names("a", 5), "007").await;
    put_all(client, &["k".into(), "k0".into()], "1").await;
    client.put("k/timed", "-3").ttl(100 * TIMEOUT).await.unwrap();
    client.delete("k/long/000").await.unwrap();
    keys(&client.scan_prefix("k/").keys_only().await.unwrap())
}

async fn counts_equal_a_scan(client: &Client) {
    let all = client.count(Keys::prefix("k/")).await.unwrap();
    let scan = client.scan_prefix("k/").await.unwrap();
    assert_eq!(all.keys, scan.len() as u64);
    assert_eq!(all.key_bytes, scan.iter().map(|entry| entry.key.len() as u64).sum::<u64>());
    assert_eq!(all.value_bytes, scan.iter().map(|entry| entry.value.len() as u64).sum::<u64>());
    assert_eq!(
        (all.counters, all.sum, all.min, all.max),
        (21, 20 * i128::from(i64::MAX) - 3, Some(-3), Some(i64::MAX))
    );
    let mut reported = 0;
    let groups = client.count_by("k/", "/").on_progress(|keys| reported = keys).await.unwrap();
    let groups: Vec<_> = groups.iter().map(|(prefix, totals)| format!("{} {}", text(prefix), totals.keys)).collect();
    assert_eq!(groups, ["k/ 6", "k/long/ 299", "k/max/ 20"]);
    assert_eq!(reported, all.keys);
    for none in [Keys::prefix("x"), Keys::prefix("a").from("z"), Keys::range(.."")] {
        assert_eq!(client.count(none).await.unwrap(), Totals::default());
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn partitions_and_counts_meet_each_key_once_through_a_split() {
    let (cluster, client) = cluster().await;
    let all = fill(&client).await;
    counts_equal_a_scan(&client).await;
    let partitions = client.partitions(Keys::prefix("k/")).await.unwrap();
    assert_eq!((partitions.len(), client.partitions(Keys::prefix("{tag}")).await.unwrap().len()), (3, 1));
    let mut begun = Vec::new();
    let mut jobs = Vec::new();
    for partition in partitions {
        let first = client.scan_partition(&partition).limit(30).await.unwrap();
        jobs.push(partition.after(&first[29].key).to_string());
        begun.extend(keys(&first));
    }
    let early_worker = connect(&cluster).await;
    let early_counter = connect(&cluster).await;
    let shard = client.admin().layout().await.unwrap().shards.last().unwrap().shard;
    client.admin().split(shard).wait(TIMEOUT).await.unwrap();
    counts_equal_a_scan(&early_counter).await;

    let memory = MemoryKv::new().client();
    fill(&memory).await;
    counts_equal_a_scan(&memory).await;
    for worker in [early_worker, connect(&cluster).await, memory] {
        let mut found = begun.clone();
        for job in &jobs {
            found.extend(keys(&worker.scan_partition(&job.parse().unwrap()).await.unwrap()));
        }
        let mapped = worker.map_reduce(Keys::prefix("k/"), |entry| vec![text(&entry.key)], |a, b| [a, b].concat());
        for mut keys in [found, mapped.parallelism(2).await.unwrap().unwrap()] {
            keys.sort();
            assert_eq!(keys, all);
        }
    }
    assert_eq!(jobs[0][1..].parse::<Partition>().unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(client.delete_prefix("k/").await.unwrap(), all.len() as u64);
    assert_eq!(keys(&client.scan(..).await.unwrap()), ["k", "k0"]);
}

#[tokio::test]
async fn range_operations_need_permission_for_the_whole_range() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 1).await.unwrap();
    let admin = connect(&cluster).await;
    put_all(&admin, &["read/a".into(), "write/a".into(), "secret".into()], "1").await;
    let user = admin.admin().add_user("app", Rights::default().read("read/").write("write/")).await.unwrap();
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).token(user.token.reveal());
    let client = client.connect().await.unwrap();
    for error in [
        client.count(..).await.unwrap_err(),
        client.count_by("read", "/").await.unwrap_err(),
        client.scan_partition(&admin.partitions(..).await.unwrap()[0]).await.unwrap_err(),
        client.map_reduce(.., drop, |(), ()| ()).await.unwrap_err(),
        client.delete_prefix("read/").await.unwrap_err(),
    ] {
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Denied, Outcome::NotApplied), "{error}");
    }
    assert_eq!(client.count(Keys::prefix("read/")).await.unwrap().keys, 1);
    assert_eq!(client.delete_prefix("write/").await.unwrap(), 1);
}
