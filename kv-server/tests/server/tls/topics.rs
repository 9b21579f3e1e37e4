//! Tests that permissions, rate limits and auditing still apply on the fast paths where publishers and subscribers skip
//! their gets.

use std::fs;

use kv_client::{
    admin::{Limits, Rights},
    topics::{Topic, TopicOptions},
};
use kv_proto::v1::{self, topics_client::TopicsClient};
use kv_server::{
    AuditLog, Audited,
    testing::{TestCluster, until},
};
use tonic::{Code, Streaming, transport::Channel};

use crate::tls::support::{Caller, admin, client};

async fn create(cluster: &TestCluster) -> Topic {
    let topic = client(cluster, "").topic("t");
    // Retry until the new cluster has raised its level.
    until(async || topic.create_if_absent(TopicOptions::default()).await).await;
    topic
}

async fn stub(caller: &Caller, cluster: &TestCluster, node: u64) -> TopicsClient<Channel> {
    TopicsClient::new(caller.channel(cluster.addresses(node).unwrap().client).await)
}

async fn subscribe(caller: &Caller, cluster: &TestCluster, node: u64) -> Streaming<v1::SubscribeResponse> {
    let request = caller.request(v1::SubscribeRequest { topic: "t".into(), ..Default::default() });
    stub(caller, cluster, node).await.subscribe(request).await.unwrap().into_inner()
}

async fn receive(news: &mut Streaming<v1::SubscribeResponse>) {
    while news.message().await.unwrap().unwrap().message.is_none() {}
}

#[tokio::test]
async fn a_cached_layout_grants_no_permission() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 1).await.unwrap();
    create(&cluster).await;
    let publish = async |caller: &Caller| {
        let request = v1::PublishRequest { topic: "t".into(), values: vec!["m".into()], ..Default::default() };
        stub(caller, &cluster, 1).await.publish(caller.request(request)).await
    };

    let owner = Caller::add_user(&cluster, "owner", Rights::default().write("topics/t/")).await;
    let reader = Caller::add_user(&cluster, "reader", Rights::default().read("topics/t/")).await;
    let without_settings = Caller::add_user(&cluster, "other", Rights::default().write("topics/t/{")).await;
    for caller in [reader, without_settings] {
        publish(&owner).await.unwrap();
        assert_eq!(publish(&caller).await.unwrap_err().code(), Code::PermissionDenied);
    }
}

#[tokio::test]
async fn the_messages_of_a_wait_count_for_the_limit_of_bytes() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 1).await.unwrap();
    let topic = create(&cluster).await;
    let token = admin(&cluster).add_user("app", Rights::default().read("topics/t/")).await.unwrap().token;
    let mut subscriber = client(&cluster, token.reveal()).topic("t").subscribe().await.unwrap();
    topic.publish("first").await.unwrap();
    subscriber.next().await.unwrap().unwrap();

    admin(&cluster).limit_user("app", Limits { bytes: Some(30), ..Limits::default() }).await.unwrap();
    topic.publish(vec![0; 4_000]).await.unwrap();
    subscriber.next().await.unwrap().unwrap();

    let app = Caller::with_token(&cluster, token.reveal());
    let get = app.request(v1::GetRequest { key: "topics/t/".into(), ..Default::default() });
    assert_eq!(app.kv(&cluster, 1).await.get(get).await.unwrap_err().code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn the_audit_of_reads_names_each_message_of_a_subscriber_at_any_node() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit");
    let log = AuditLog::new(Some(path.clone()), Audited::Reads);
    let cluster = TestCluster::start_secure_with(2, None, |config| {
        config.shards = 1;
        config.audit_log = Some(log.clone());
    });
    let cluster = cluster.await.unwrap();
    let topic = create(&cluster).await;
    let app = Caller::add_user(&cluster, "app", Rights::default().read("topics/t/")).await;

    for node in [1, 2] {
        until(async || app.is_known(&cluster, node).await).await;
        let mut news = subscribe(&app, &cluster, node).await;
        topic.publish("first").await.unwrap();
        receive(&mut news).await;
        let offset = topic.publish("awaited").await.unwrap().offset;
        receive(&mut news).await;

        until(async || fs::read_to_string(&path).unwrap().contains(&format!("m/{offset:020}"))).await;
    }
}
