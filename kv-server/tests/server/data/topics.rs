//! Tests the `Topics` gRPC service, and topic commands sent through `Kv/Execute`.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::topics::{Received, TopicOptions};
use kv_core::router::SILENCE_TIMEOUT_MICROS;
use kv_proto::{
    status::{PUSHBACK, from_details},
    v1::{self, ack_request::Verdict, topics_client::TopicsClient},
};
use kv_server::testing::{TestCluster, until};
use tonic::{Code, Status, transport::Channel};

use crate::{
    data::support::{cluster, node, with_deadline},
    support::{metric, scrape},
};

async fn topics(cluster: &TestCluster, node: u64) -> TopicsClient<Channel> {
    TopicsClient::connect(format!("http://{}", cluster.addresses(node).unwrap().client)).await.unwrap()
}

fn publish(values: Vec<Bytes>) -> tonic::Request<v1::PublishRequest> {
    with_deadline(v1::PublishRequest { topic: "t".into(), values, key: "k".into() })
}

fn subscribe(position: &str) -> tonic::Request<v1::SubscribeRequest> {
    with_deadline(v1::SubscribeRequest { topic: "t".into(), position: position.into() })
}

async fn claim(mut node: TopicsClient<Channel>, wait_ms: u64) -> tonic::Result<Vec<v1::TopicDelivery>> {
    let request =
        v1::ClaimRequest { topic: "t".into(), group: "g".into(), count: 128, visibility_ms: 3_600_000, wait_ms };
    Ok(node.claim(with_deadline(request)).await?.into_inner().deliveries)
}

#[tokio::test]
async fn a_topic_works_through_any_node() {
    let (cluster, client) = cluster(2, 3, |_| {}).await;
    for (one, other) in [(1, 2), (2, 1)] {
        let mut one = topics(&cluster, one).await;
        let mut other = topics(&cluster, other).await;
        let settings = Some(v1::TopicSettings { partitions: 4, messages_max: 2, ..Default::default() });
        let create = || with_deadline(v1::CreateTopicRequest { topic: "t".into(), settings: settings.clone() });
        assert_eq!(one.publish(publish(vec!["a".into()])).await.unwrap_err().code(), Code::NotFound);
        one.create_topic(create()).await.unwrap();
        assert_eq!(other.create_topic(create()).await.unwrap_err().code(), Code::AlreadyExists);
        assert_eq!(
            one.list_topics(with_deadline(v1::ListTopicsRequest::default())).await.unwrap().into_inner().topics,
            ["t"]
        );

        let mut news = one.subscribe(subscribe("")).await.unwrap().into_inner();
        assert_eq!(news.message().await.unwrap().unwrap().message, None);
        let waiting = tokio::spawn(claim(one.clone(), 60_000));
        until(async || client.topic("t").describe().await.unwrap().partitions.iter().all(|it| it.groups.len() == 1))
            .await;
        let place = other.publish(publish(vec!["a".into(), "b".into()])).await.unwrap().into_inner();
        for (count, code) in [(0, Code::InvalidArgument), (129, Code::InvalidArgument), (1, Code::ResourceExhausted)] {
            assert_eq!(one.publish(publish(vec!["c".into(); count])).await.unwrap_err().code(), code);
        }
        let first =
            until(async || news.message().await.unwrap().filter(|it| it.message.is_some()).ok_or("a beat")).await;
        assert_eq!((first.partition, first.offset), (place.partition, 0));
        let mut resumed = other.subscribe(subscribe(&first.position)).await.unwrap().into_inner();
        let second = until(async || resumed.message().await.unwrap().unwrap().message.ok_or("a beat")).await;
        assert_eq!((second.value, second.key), ("b".into(), "k".into()));

        let ids: Vec<_> = waiting.await.unwrap().unwrap().into_iter().map(|delivery| delivery.id).collect();
        let mut ack = async |ids: &[String], verdict| {
            let request = v1::AckRequest { topic: "t".into(), group: "g".into(), ids: ids.to_vec(), verdict };
            other.ack(with_deadline(request)).await.unwrap().into_inner().late
        };
        assert!(ack(&ids, Some(Verdict::ExtendMs(3_600_000))).await.is_empty());
        assert!(ack(&ids[1..], Some(Verdict::RetryAfterMs(0))).await.is_empty());
        assert_eq!(ack(&ids, None).await, ids[1..]);
        assert_matches!(
            claim(one.clone(), 60_000).await.unwrap()[..],
            [v1::TopicDelivery { offset: 1, attempts: 2, .. }]
        );
        let state = one
            .describe_topic(with_deadline(v1::DescribeTopicRequest { topic: "t".into() }))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (state.settings.unwrap().bytes_max, state.partitions.len(), state.groups[0].pending),
            (Some(1 << 30), 4, 1)
        );

        let delete = || with_deadline(v1::DeleteTopicRequest { topic: "t".into() });
        one.delete_topic(delete()).await.unwrap();
        assert_eq!(until(async || resumed.message().await.err().ok_or("a beat")).await.code(), Code::NotFound);
        one.create_topic(create()).await.unwrap();
        assert_eq!(one.subscribe(subscribe(&first.position)).await.unwrap_err().code(), Code::OutOfRange);
        one.delete_topic(delete()).await.unwrap();
    }
}

#[tokio::test]
async fn long_messages_come_in_several_claims_and_an_empty_wait_is_no_failure() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    let topic = client.topic("t");
    let node = topics(&cluster, 1).await;
    topic.create(TopicOptions::queue().max_attempts(1)).await.unwrap();
    assert_eq!(claim(node.clone(), 200).await.unwrap(), []);
    for _ in 0..5 {
        topic.publish(vec![7; 1_000_000]).await.unwrap();
    }
    topic.publish_batch(["short"; 100]).await.unwrap();
    let mut offsets = Vec::new();
    while let deliveries @ [_, ..] = &claim(node.clone(), 0).await.unwrap()[..] {
        assert!(deliveries.iter().filter(|delivery| delivery.offset < 5).count() <= 2);
        offsets.extend(deliveries.iter().map(|delivery| delivery.offset));
    }
    assert_eq!(offsets, Vec::from_iter(0..105));
    assert_eq!(metric(&cluster, 1, "kv_requests_failed_total{kind=\"Timeout\"}").await, 0.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn readers_have_a_limit_and_free_their_place() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    client.topic("t").create(TopicOptions::default()).await.unwrap();
    let mut open = Vec::new();
    for _ in 0..8 {
        let node = topics(&cluster, 1).await;
        open.extend(
            try_join_all((0..128).map(|_| async { node.clone().subscribe(subscribe("")).await })).await.unwrap(),
        );
    }
    let mut node = topics(&cluster, 1).await;
    assert!(node.subscribe(subscribe("")).await.unwrap_err().message().contains("limit of 1024"));
    assert_eq!(claim(node.clone(), 0).await.unwrap_err().code(), Code::ResourceExhausted);
    open.pop();
    until(async || claim(node.clone(), 0).await.is_ok()).await;
}

#[tokio::test]
async fn an_append_with_a_session_is_stored_once_whichever_node_gets_it() {
    let (cluster, client) = cluster(2, 3, |_| {}).await;
    client.topic("t").create(TopicOptions::default()).await.unwrap();
    let open = with_deadline(v1::OpenSessionRequest { key: "topics/t/{t/0}head".into() });
    let session = node(&cluster, 1).await.open_session(open).await.unwrap().into_inner().session;
    // One of the two nodes is not the leader. Alternate which node receives the first attempt.
    for (sequence, nodes) in [(1, [1, 2]), (2, [2, 1])] {
        let session = Some(v1::SessionStamp { session, sequence, floor: sequence });
        let messages = vec![v1::TopicMessage { value: "once".into(), ..Default::default() }];
        let request = v1::ExecuteRequest {
            transaction: Some(v1::TransactRequest { session, ..Default::default() }),
            increments: vec![v1::Addition { key: "{t/0}count".into(), by: 1, ..Default::default() }],
            topic: Some(v1::TopicCommand {
                partition: Some(v1::TopicPartition { topic: "t".into(), ..Default::default() }),
                action: Some(v1::topic_command::Action::Append(v1::TopicMessages { messages })),
                ..Default::default()
            }),
        };
        let run =
            async |at| node(&cluster, at).await.execute(with_deadline(request.clone())).await.unwrap().into_inner();
        assert_eq!(run(nodes[0]).await, run(nodes[1]).await);
        assert_eq!(client.topic("t").describe().await.unwrap().messages(), sequence);
        assert_eq!(client.get("{t/0}count").await.unwrap().unwrap().value, sequence.to_string());
    }
}

#[tokio::test]
async fn the_metrics_show_depth_age_and_dead_messages_without_any_request() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    assert!(!scrape(&cluster, 1).await.contains("kv_topic"));
    let log = client.topic("log");
    let queue = client.topic("queue");
    log.create(TopicOptions::default().partitions(2)).await.unwrap();
    queue.create(TopicOptions::queue().max_messages(200).max_attempts(1)).await.unwrap();
    for topic in [&log, &log, &queue] {
        topic.publish_batch(["m"; 100]).await.unwrap();
    }
    let deliveries = queue.consume("g").batch(2).claim(Default::default()).await.unwrap();
    deliveries[0].retry_after(Default::default()).await.unwrap();
    let requests = metric(&cluster, 1, "kv_requests_total").await;
    until(async || scrape(&cluster, 1).await.contains("kv_topic")).await;
    let of =
        async |topic: &str, name: &str| metric(&cluster, 1, &format!("kv_topic_{name}{{topic=\"{topic}\"}}")).await;
    for (name, value) in [("messages", 100.0), ("backlog_messages", 99.0), ("dead_messages", 1.0), ("fill_ratio", 0.5)]
    {
        assert_eq!(of("queue", name).await, value, "{name}");
    }
    assert_eq!([of("log", "messages").await, of("log", "backlog_age_seconds").await], [200.0, 0.0]);
    assert!(of("log", "oldest_age_seconds").await > 0.0);
    assert!(of("queue", "backlog_age_seconds").await > 0.0);
    assert_eq!(metric(&cluster, 1, "kv_requests_total").await, requests);

    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md")).unwrap();
    for (name, _) in scrape(&cluster, 1).await.lines().filter_map(|line| line.split_once("{topic=")) {
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
}

#[tokio::test]
async fn the_playground_publishes_subscribes_and_consumes() {
    let script = "topic create t --queue; topic list; publish t two words --key k; subscribe t; \
                  consume t --group g; topic show t; topic delete t --yes; publish t late";
    let mut playground = std::process::Command::new(env!("CARGO_BIN_EXE_kv-server"));
    playground.args(["playground", "--nodes", "1", "--shards", "1", "--execute", script]);
    // On a busy machine the first command may time out before the new cluster has raised its level.
    let has_begun =
        |ran: &std::process::Output| !matches!(ran.status.code(), Some(5 | 6 | 8)) || !ran.stdout.is_empty();
    let ran = until(async || Some(playground.output().unwrap()).filter(has_begun)).await;
    let text = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
    let parts =
        ["created\nt\nOK partition 0", "subscribed", "key k  two words\nqueue t  0 messages", "there is no topic t"];
    assert_eq!(ran.status.code(), Some(3), "{text}");
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[tokio::test]
async fn a_publish_with_an_id_is_stored_once_and_a_failure_keeps_its_reason() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    let mut node = topics(&cluster, 1).await;
    let settings =
        Some(v1::TopicSettings { backoff_ms_min: 1, backoff_ms_max: 2, ordered: true, ..Default::default() });
    node.create_topic(with_deadline(v1::CreateTopicRequest { topic: "t".into(), settings })).await.unwrap();

    let mut publish = async |delay_ms, id: &str| {
        let id = id.to_owned().into();
        let request = v1::PublishWithRequest {
            topic: "t".into(),
            values: vec!["job".into()],
            delay_ms,
            id,
            ..Default::default()
        };
        let answer = node.publish_with(with_deadline(request)).await.map_err(|status| status.code())?.into_inner();
        Ok((answer.delayed, answer.duplicate))
    };
    assert_eq!(publish(0, "a").await, Ok((false, false)));
    assert_eq!(publish(0, "a").await, Ok((false, true)));
    assert_eq!(publish(3_600_000, "").await, Ok((true, false)));
    assert_eq!(publish(u64::MAX, "").await, Err(Code::InvalidArgument));
    assert_eq!(publish(0, &"a".repeat(129)).await, Err(Code::InvalidArgument));

    for dead in [false, true] {
        let ids = vec![claim(node.clone(), 60_000).await.unwrap().remove(0).id];
        let request = v1::FailRequest {
            topic: "t".into(),
            group: "g".into(),
            ids,
            reason: "no".into(),
            retry_after_ms: None,
            dead,
        };
        assert!(node.fail(with_deadline(request)).await.unwrap().into_inner().late.is_empty());
    }
    let dead = client.topic("t").group("g").dead().await.unwrap().next().await.unwrap().unwrap();
    assert_eq!(dead.reason.as_deref(), Some("no"));

    let state =
        node.describe_topic(with_deadline(v1::DescribeTopicRequest { topic: "t".into() })).await.unwrap().into_inner();
    assert_eq!((state.partitions[0].messages, state.partitions[0].delayed), (1, 1));
    assert!(state.settings.unwrap().ordered);
}

#[tokio::test]
async fn claims_that_want_more_memory_than_the_node_has_cost_no_message_its_attempt() {
    let (cluster, client) = cluster(1, 1, |config| config.unread_bytes_max = 8 << 20).await;
    let topic = client.topic("t");
    topic.create(TopicOptions::queue().max_attempts(1)).await.unwrap();
    for _ in 0..24 {
        topic.publish(vec![7; 1_000_000]).await.unwrap();
    }

    let nodes = futures_util::future::join_all((0..6).map(|_| topics(&cluster, 1))).await;
    let mut offsets = Vec::new();
    until(async || {
        for claimed in futures_util::future::join_all(nodes.iter().map(|node| claim(node.clone(), 0))).await {
            match claimed {
                Ok(deliveries) => {
                    offsets.extend(deliveries.iter().map(|delivery| (delivery.offset, delivery.attempts)))
                }
                Err(status) => assert!(status.message().contains("claim again"), "{status}"),
            }
        }
        offsets.len() == 24
    })
    .await;
    offsets.sort_unstable();
    assert_eq!(offsets, Vec::from_iter((0..24).map(|offset| (offset, 1))));
}

fn publish_with_id(id: &str) -> v1::PublishWithRequest {
    v1::PublishWithRequest {
        topic: "t".into(),
        values: vec!["job".into()],
        id: id.to_owned().into(),
        ..Default::default()
    }
}

fn execute_with_id(id: &str) -> v1::ExecuteRequest {
    let publish =
        v1::TopicPublish { messages: vec![v1::TopicMessage::default()], delay_ms: 0, id: id.to_owned().into() };
    let command = v1::TopicCommand {
        partition: Some(v1::TopicPartition { topic: "t".into(), ..Default::default() }),
        action: Some(v1::topic_command::Action::Publish(publish)),
        ..Default::default()
    };
    v1::ExecuteRequest { topic: Some(command), ..Default::default() }
}

/// Returns whether a failed call took effect (its outcome), and whether its `grpc-retry-pushback-ms` trailer forbids a
/// retry.
fn outcome_and_veto(status: &Status) -> (v1::Outcome, bool) {
    let forbids_retry = status.metadata().get(PUSHBACK).is_some_and(|pushback| pushback == "-1");
    (from_details(status.details()).unwrap().outcome(), forbids_retry)
}

#[tokio::test]
async fn a_forwarded_publish_with_an_id_waits_for_a_slow_leader() {
    let (cluster, client) = cluster(3, 1, |_| {}).await;
    client.topic("t").create(TopicOptions::default()).await.unwrap();
    let leader = until(async || client.admin().layout().await.unwrap().shards.last().unwrap().leader).await.0;
    let mut follower = topics(&cluster, leader % 3 + 1).await;

    // Make each commit take longer than `SILENCE_TIMEOUT_MICROS`, after which a node abandons a forwarded call that is
    // safe to retry.
    for node in cluster.nodes() {
        cluster.faults(node).unwrap().slow_log(Duration::from_micros(SILENCE_TIMEOUT_MICROS * 3 / 2));
    }
    let published = follower.publish_with(with_deadline(publish_with_id("a"))).await.unwrap().into_inner();
    assert!(!published.duplicate, "the node sent the publish twice");
}

#[tokio::test]
async fn only_a_publish_with_an_id_may_be_retried_after_an_unknown_outcome() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    client.topic("t").create(TopicOptions::default()).await.unwrap();
    let mut with_id = topics(&cluster, 1).await;
    let mut without_id = with_id.clone();
    let mut kv = node(&cluster, 1).await;
    // This caches the topic's layout, so the publishes below need no read.
    with_id.publish_with(with_deadline(publish_with_id("first"))).await.unwrap();

    // Set no deadline, so that the calls fail on the node's default timeout and not in the client library.
    cluster.faults(1).unwrap().stall_log();
    let (published, executed, anonymous) = tokio::join!(
        with_id.publish_with(publish_with_id("a")),
        kv.execute(execute_with_id("b")),
        without_id.publish_with(publish_with_id("")),
    );
    assert_eq!(outcome_and_veto(&published.unwrap_err()), (v1::Outcome::Unknown, false));
    assert_eq!(outcome_and_veto(&executed.unwrap_err()), (v1::Outcome::Unknown, false));
    assert_eq!(outcome_and_veto(&anonymous.unwrap_err()), (v1::Outcome::Unknown, true));

    cluster.faults(1).unwrap().resume_log();
    assert!(with_id.publish_with(with_deadline(publish_with_id("a"))).await.unwrap().into_inner().duplicate);
}

#[tokio::test]
async fn a_rejected_retry_keeps_its_code_but_has_an_unknown_outcome() {
    let (cluster, _client) = cluster(1, 1, |_| {}).await;
    let mut node = topics(&cluster, 1).await;

    let first = node.publish_with(with_deadline(publish_with_id("a"))).await.unwrap_err();
    assert_eq!((first.code(), outcome_and_veto(&first)), (Code::NotFound, (v1::Outcome::NotApplied, false)));

    let retry = node.publish_with(retried(publish_with_id("a"))).await.unwrap_err();
    assert_eq!((retry.code(), outcome_and_veto(&retry)), (Code::NotFound, (v1::Outcome::Unknown, false)));
}

/// Builds a request as a gRPC library's retry policy resends it.
fn retried<T>(message: T) -> tonic::Request<T> {
    let mut request = with_deadline(message);
    request.metadata_mut().insert("grpc-previous-rpc-attempts", 1.into());
    request
}

#[tokio::test]
async fn an_automatic_retry_is_rejected_if_it_could_be_applied_twice() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    client.topic("t").create(TopicOptions::default()).await.unwrap();
    let mut topics = topics(&cluster, 1).await;
    let mut kv = node(&cluster, 1).await;
    let increment = |session| v1::IncrementRequest { key: "n".into(), by: 1, session, ..Default::default() };
    let execute = |session| v1::ExecuteRequest {
        transaction: Some(v1::TransactRequest { session, ..Default::default() }),
        increments: vec![v1::Addition { key: "n".into(), by: 1, ..Default::default() }],
        topic: None,
    };

    let rejections = [
        topics.publish(retried(publish(vec!["job".into()]).into_inner())).await.unwrap_err(),
        topics.publish_with(retried(publish_with_id(""))).await.unwrap_err(),
        kv.increment(retried(increment(None))).await.unwrap_err(),
        kv.execute(retried(execute(None))).await.unwrap_err(),
    ];
    for rejection in rejections {
        assert_eq!((rejection.code(), outcome_and_veto(&rejection)), (Code::Unknown, (v1::Outcome::Unknown, true)));
        assert!(rejection.message().contains("retry policy"), "{rejection}");
    }

    assert_eq!(topics.publish_with(retried(publish_with_id("a"))).await.unwrap().into_inner().offset, 0);
    let opened = kv.open_session(retried(v1::OpenSessionRequest { key: "n".into() })).await.unwrap().into_inner();
    let stamp = |sequence| Some(v1::SessionStamp { session: opened.session, sequence, floor: 1 });
    assert_eq!(kv.increment(retried(increment(stamp(1)))).await.unwrap().into_inner().value, 1);
    kv.execute(retried(execute(stamp(2)))).await.unwrap();
    assert_eq!(client.get("n").await.unwrap().unwrap().value, "2");
}

/// Returns the total number of successful gets served by nodes 1 to 3.
async fn gets(cluster: &TestCluster) -> u64 {
    let mut count = 0;
    for node in 1..=3 {
        count += metric(cluster, node, r#"kv_request_seconds_count{method="get",outcome="ok"}"#).await as u64;
    }
    count
}

#[tokio::test]
async fn a_short_message_goes_from_a_stub_to_its_subscribers_without_a_get() {
    let (cluster, client) = cluster(3, 1, |_| {}).await;
    client.topic("t").create(TopicOptions::default()).await.unwrap();
    let mut subscriber = client.topic("t").subscribe().await.unwrap();
    let mut stubs = Vec::new();
    let mut streams = Vec::new();
    for node in 1..=3 {
        let mut stub = topics(&cluster, node).await;
        streams.push(stub.subscribe(subscribe("")).await.unwrap().into_inner());
        stubs.push(stub);
    }

    let mut gets_of_a_round = async |value: Bytes| {
        let before = gets(&cluster).await;
        for stub in &mut stubs {
            let offset = stub.publish(publish(vec![value.clone()])).await.unwrap().into_inner().offset;
            let Received::Message(message) = subscriber.next().await.unwrap().unwrap() else { panic!("a gap") };
            assert_eq!((message.offset, &message.value), (offset, &value));

            for stream in &mut streams {
                let message = until(async || stream.message().await.unwrap().unwrap().message.ok_or("a beat")).await;
                assert_eq!(message.value, value);
            }
        }
        gets(&cluster).await - before
    };

    assert!(gets_of_a_round(vec![7; 4_096].into()).await >= 12, "each subscriber reads a long message");
    // An election or a checkpoint can cause gets in a round.
    let mut counts = Vec::new();
    for round in 0..5 {
        counts.push(gets_of_a_round(vec![round; 100].into()).await);
    }
    assert!(counts.contains(&0), "{counts:?}");
}

#[tokio::test]
async fn a_stub_publishes_by_the_layout_of_a_recreated_topic() {
    let (cluster, client) = cluster(1, 2, |_| {}).await;
    let topic = client.topic("t");
    let mut stub = topics(&cluster, 1).await;
    for partitions in [1, 7, 2] {
        topic.create(TopicOptions::default().partitions(partitions)).await.unwrap();
        let first = topic.publish("a").key("k").await.unwrap();
        let second = stub.publish(publish(vec!["b".into()])).await.unwrap().into_inner();
        assert_eq!((second.partition, second.offset), (first.partition, 1));
        topic.delete().await.unwrap();
    }
    assert_eq!(stub.publish(publish(vec!["c".into()])).await.unwrap_err().code(), Code::NotFound);
}
