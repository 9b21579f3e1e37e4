//! Tests the `Watch` RPC.

use std::collections::BTreeMap;

use futures_util::{TryStreamExt, stream};
use kv_client::ShardId;
use kv_proto::v1::{self, EventKind, WatchNews, kv_client::KvClient};
use kv_server::testing::until;
use tokio::time::timeout;
use tonic::{Code, Request, codec::CompressionEncoding, transport::Endpoint};

use crate::{
    data::support::{TIMEOUT, Watches, cluster, fill, node, sorted_keys, watch, with_deadline},
    support::metric,
};

#[tokio::test]
#[ignore = "slow"]
async fn every_node_lists_and_follows_all_shards_and_takes_the_tokens_of_others() {
    let (cluster, client) = cluster(5, 6, |_| {}).await;
    let old = fill(&client, "k/old", 30, 1).await;

    let mut streams = Vec::new();
    for id in cluster.nodes() {
        let mut watches = Watches::open(node(&cluster, id).await).await;
        watches.start(v1::WatchRequest { initial: true, ..watch(7, "k/") }).await;
        let (listed, _) = watches.events(old.len()).await;
        assert!(listed.iter().all(|event| event.kind() == EventKind::Exists && event.value == [7][..]));
        assert_eq!((sorted_keys(&listed), watches.next().await.news()), (old.clone(), WatchNews::Synced));
        streams.push(watches);
    }

    fill(&client, "other", 5, 1).await;
    let new = fill(&client, "k/new", 30, 1).await;
    let mut token = Default::default();
    for watches in &mut streams {
        let events;
        (events, token) = watches.events(new.len()).await;
        assert_eq!(sorted_keys(&events), new);
    }
    drop(streams);

    let put = Some(v1::PutRequest { key: "k/1".into(), value: "v".into(), ..Default::default() });
    client.put("k/1", "v").await.unwrap();
    client.delete("k/1").await.unwrap();
    node(&cluster, 1)
        .await
        .put_with_ttl(with_deadline(v1::PutWithTtlRequest { put, ttl_ms: 1, keep_ttl: false }))
        .await
        .unwrap();

    for id in cluster.nodes() {
        let mut watches = Watches::open(node(&cluster, id).await).await;
        watches.start(v1::WatchRequest { after: token.clone(), keys_only: true, ..watch(0, "k/") }).await;
        let (events, _) = watches.events(4).await;
        assert!(events.iter().all(|event| event.key == "k/1" && event.value.is_empty()), "{events:?}");
        let kinds: Vec<_> = events.iter().map(v1::Event::kind).collect();
        assert_eq!(kinds, [EventKind::Put, EventKind::Delete, EventKind::Put, EventKind::Expired]);
    }
}

#[tokio::test]
async fn watches_of_one_stream_are_cancelled_and_refused_one_by_one() {
    let (cluster, client) = cluster(1, 2, |_| {}).await;
    let mut watches = Watches::open(node(&cluster, 1).await).await;
    let token = watches.start(watch(1, "k/")).await;
    watches.start(watch(2, "k/")).await;
    watches.start(watch(3, "k/")).await;
    watches.send(v1::WatchRequest { id: 1, cancel: true, ..Default::default() });

    let backwards = Some(v1::KeyRange { from: "b".into(), to: "a".into(), ..Default::default() });
    for (request, cause) in [
        (watch(2, "k/"), "two watches"),
        (v1::WatchRequest { after: token, ..watch(4, "l/") }, "other keys"),
        (v1::WatchRequest { after: "nonsense".into(), ..watch(4, "k/") }, "not a watch token"),
        (v1::WatchRequest { range: backwards, ..watch(4, "") }, "swap them"),
    ] {
        let id = request.id;
        watches.send(request);
        let refusal = watches.next().await;
        assert_eq!((refusal.id, refusal.news()), (id, WatchNews::Failed));
        assert!(refusal.error.unwrap().message.contains(cause), "{cause}");
    }

    watches.start(watch(1, "l/")).await;
    until(async || metric(&cluster, 1, "kv_watches").await == 2.0).await;
    for (key, id) in [("k/1", 3), ("l/1", 1)] {
        client.put(key, "v").await.unwrap();
        assert_eq!(watches.next().await.id, id);
    }

    drop(watches);
    until(async || metric(&cluster, 1, "kv_watches").await == 0.0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_watch_misses_nothing_over_a_split_and_the_end_of_a_leader() {
    let (mut cluster, client) = cluster(3, 1, |_| {}).await;
    let leader = async || client.admin().layout().await.unwrap().shard(ShardId(1)).unwrap().leader;
    until(async || leader().await.is_some()).await;
    let first = leader().await.unwrap().0;
    let mut watches = Watches::open(node(&cluster, first % 3 + 1).await).await;
    let token = watches.start(watch(1, "k/")).await;
    let mut all = fill(&client, "k/a", 20, 1).await;
    let (split, during) =
        tokio::join!(client.admin().split(ShardId(1)).wait(TIMEOUT).into_future(), fill(&client, "k/b", 200, 1));
    assert!(split.unwrap().is_done());
    all.extend(during.into_iter().chain(fill(&client, "k/c", 20, 1).await));
    cluster.kill(first).unwrap();
    all.extend(fill(&client, "k/d", 20, 1).await);
    assert_eq!(sorted_keys(&watches.events(all.len()).await.0), all);
    let mut again = Watches::open(node(&cluster, (first + 1) % 3 + 1).await).await;
    again.start(v1::WatchRequest { after: token, ..watch(1, "k/") }).await;
    assert_eq!(sorted_keys(&again.events(all.len()).await.0), all, "with a token from before the split");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stopping_node_ends_its_own_watches_and_others_continue_elsewhere() {
    let (cluster, client) = cluster(4, 1, |_| {}).await;
    let holders = client.admin().layout().await.unwrap().shard(ShardId(1)).unwrap().nodes();
    let other = cluster.nodes().find(|node| holders.iter().all(|holder| holder.0 != *node)).unwrap();
    // More watches than fit into a single stream between two nodes.
    let count = 1_100;
    let stopped = holders[0].0;
    let mut remote = Watches::open(node(&cluster, other).await).await;
    (0..count).for_each(|id| remote.send(watch(id, "k/")));
    for _ in 0..count {
        assert_eq!(remote.next().await.news(), WatchNews::Started);
    }
    let mut own = Watches::open(node(&cluster, stopped).await).await;
    own.start(watch(1, "k/")).await;
    until(async || metric(&cluster, stopped, "kv_requests_outstanding").await > count as f64).await;
    let put = v1::PutRequest { key: "beside".into(), ..Default::default() };
    node(&cluster, other).await.put(with_deadline(put)).await.unwrap();

    cluster.server(stopped).unwrap().shutdown();
    let end = loop {
        if let Err(status) = timeout(TIMEOUT, own.responses.message()).await.unwrap().map(Option::unwrap) {
            break status;
        }
    };
    assert_eq!(end.code(), Code::Unavailable, "{end}");
    assert!(end.message().contains("the node is shutting down"), "{end}");
    cluster.server(stopped).unwrap().ended().await;
    client.put("k/1", "v").await.unwrap();
    assert_eq!(remote.events(count as usize).await.0.len(), count as usize);
}

#[tokio::test]
async fn a_watch_whose_history_is_gone_is_notified_and_gets_a_listing() {
    let (cluster, client) = cluster(1, 1, |config| config.settings.watch_history_bytes = 10_000).await;
    let mut watches = Watches::open(node(&cluster, 1).await).await;
    let token = watches.start(watch(1, "k/")).await;
    drop(watches);
    let all = fill(&client, "k/", 100, 1_000).await;
    // A node trims its watch history only on a tick. Until then the watch still receives the changes, so retry.
    let lost = async {
        loop {
            let mut watches = Watches::open(node(&cluster, 1).await).await;
            watches.start(v1::WatchRequest { after: token.clone(), ..watch(1, "k/") }).await;
            if watches.next().await.news() == WatchNews::HistoryLost {
                break watches;
            }
        }
    };
    let mut watches = timeout(TIMEOUT, lost).await.unwrap();
    assert_eq!(sorted_keys(&watches.events(all.len()).await.0), all);
    assert_eq!(watches.next().await.news(), WatchNews::Synced);
    assert_eq!(metric(&cluster, 1, "kv_watch_histories_lost_total").await, 1.0);
}

#[tokio::test]
async fn a_stream_that_is_not_read_holds_little_and_misses_nothing() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    let endpoint = Endpoint::try_from(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap();
    let slow = endpoint.initial_stream_window_size(65_535).connect().await.unwrap();
    let mut stalled = Watches::open(KvClient::new(slow)).await;
    let mut other = Watches::open(node(&cluster, 1).await).await;
    for id in 0..60 {
        stalled.start(watch(id, "k/")).await;
    }
    other.start(watch(0, "k/")).await;
    let all = fill(&client, "k/", 2, 500_000).await;
    assert_eq!(sorted_keys(&other.events(2).await.0), all);
    until(async || metric(&cluster, 1, "kv_unread_bytes").await > 4_000_000.0).await;
    assert!(metric(&cluster, 1, "kv_unread_bytes").await < 14_000_000.0);
    let mut seen: BTreeMap<u64, Vec<v1::Event>> = BTreeMap::new();
    while seen.values().map(Vec::len).sum::<usize>() < 120 {
        let response = stalled.next().await;
        seen.entry(response.id).or_default().extend(response.events);
    }
    assert!(seen.values().all(|events| sorted_keys(events) == all));
}

#[tokio::test]
async fn a_watch_past_the_limit_of_the_node_is_refused_until_another_ends() {
    let (cluster, _) = cluster(1, 1, |config| config.memory_bytes = Some(128 << 20)).await;
    let limit = metric(&cluster, 1, "kv_watches_max").await as u64;
    let mut watches = Watches::open(node(&cluster, 1).await).await;
    (0..=limit).for_each(|id| watches.send(watch(id, "k/")));
    let mut refused = Vec::new();
    for _ in 0..=limit {
        let response = watches.next().await;
        refused.extend(response.error.map(|error| (response.id, error.kind(), error.message.contains("limit of"))));
    }
    assert_eq!(refused, [(limit, v1::ErrorKind::Overloaded, true)]);
    watches.send(v1::WatchRequest { id: 0, cancel: true, ..Default::default() });
    until(async || {
        watches.send(watch(limit, "k/"));
        watches.next().await.news() == WatchNews::Started
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn many_watches_start_concurrently_and_miss_nothing_despite_many_unread_ones() {
    // Each shard has a single replica, so node 1 forwards most watch polls to other nodes.
    let (cluster, client) = cluster(3, 12, |config| config.replication = 1).await;
    let endpoint = Endpoint::try_from(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap();
    let mut narrow = KvClient::new(endpoint.initial_stream_window_size(1).connect().await.unwrap());
    let _stalled = narrow.watch(stream::iter((0..200).map(|id| watch(id, "k/")))).await.unwrap();
    until(async || metric(&cluster, 1, "kv_watches").await > 0.0).await;
    let mut watches = Watches::open(node(&cluster, 1).await).await;
    let count = 200;
    (0..count).for_each(|id| watches.send(watch(id, "k/")));
    for _ in 0..count {
        let response = watches.next().await;
        assert_eq!(response.news(), WatchNews::Started, "{response:?}");
    }
    let all = fill(&client, "k/", 6, 1).await;
    let mut seen: BTreeMap<u64, Vec<v1::Event>> = BTreeMap::new();
    while seen.values().map(Vec::len).sum::<usize>() < count as usize * all.len() {
        let response = watches.next().await;
        assert_eq!(response.error, None);
        seen.entry(response.id).or_default().extend(response.events);
    }
    assert!(seen.values().all(|events| sorted_keys(events) == all));
}

#[tokio::test]
async fn a_stream_takes_compressed_requests_and_ends_well_when_no_watch_is_left() {
    let (cluster, _) = cluster(1, 1, |_| {}).await;
    let mut node = node(&cluster, 1).await.send_compressed(CompressionEncoding::Gzip);
    let requests = [watch(1, &"k".repeat(500)), v1::WatchRequest { id: 1, cancel: true, ..Default::default() }];
    let responses = node.watch(stream::iter(requests.into_iter().chain([watch(2, &"k".repeat(100_000))]))).await;
    let all: Vec<_> = timeout(TIMEOUT, responses.unwrap().into_inner().try_collect()).await.unwrap().unwrap();
    assert_eq!(all.last().map(|response| (response.id, response.news())), Some((2, WatchNews::Failed)));

    let mut foreign = Request::new(stream::iter([watch(1, "k/")]));
    foreign.metadata_mut().insert(kv_proto::CLUSTER, "0".parse().unwrap());
    assert!(node.watch(foreign).await.unwrap_err().message().contains("belongs to cluster"));
}

/// Measures and prints the memory used by 10,000 idle watches. Run it with `cargo test --release -p kv-server --test
/// server ten_thousand_watches -- --ignored --nocapture`.
#[tokio::test]
#[ignore = "a measurement"]
async fn the_memory_of_ten_thousand_watches() {
    let (cluster, client) = cluster(1, 12, |_| {}).await;
    fill(&client, "warm", 100, 1).await;
    let before = metric(&cluster, 1, "process_resident_memory_bytes").await;
    let mut watches = Watches::open(node(&cluster, 1).await).await;
    (0..10_000).for_each(|id| watches.send(watch(id, &format!("k/{id}/"))));
    // Expect three responses per watch: `Started`, and two progress responses with newer tokens.
    for _ in 0..30_000 {
        let response = watches.responses.message().await.unwrap().unwrap();
        assert_eq!(response.error, None);
    }
    let grown = metric(&cluster, 1, "process_resident_memory_bytes").await - before;
    println!("10,000 watches of 12 shards: {:.0} MiB more resident memory", grown / f64::from(1 << 20));
}

#[tokio::test]
async fn changes_of_other_keys_do_not_cost_a_token_its_history() {
    let (cluster, client) = cluster(1, 1, |config| config.settings.watch_history_bytes = 10_000).await;
    let token = Watches::open(node(&cluster, 1).await).await.start(watch(1, "k/")).await;
    for busy in ["a/", "z/"] {
        fill(&client, busy, 200, 500).await;
    }
    let reach = r#"kv_shard_watch_history_revisions{shard="1"}"#;
    until(async || metric(&cluster, 1, reach).await < 100.0).await;
    let changed = fill(&client, "k/", 1, 1).await;
    let mut watches = Watches::open(node(&cluster, 1).await).await;
    watches.start(v1::WatchRequest { after: token, ..watch(1, "k/") }).await;
    assert_eq!(sorted_keys(&watches.events(1).await.0), changed);
}

#[tokio::test]
async fn tokens_can_detect_a_restore_from_copies_without_any_option() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    let token_with = async |generations| {
        let mut watches = Watches::open(node(&cluster, 1).await).await;
        watches.start(v1::WatchRequest { generations, ..watch(1, "k/") }).await;
        client.put("k/1", "v").await.unwrap();
        watches.events(1).await.1
    };
    // The first byte is the token's format, which is 2 once the shard's level is high enough for generation ids.
    until(async || token_with(true).await[0] == 2).await;
    assert_eq!(token_with(false).await[0], 2);
}
