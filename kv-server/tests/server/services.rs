//! Tests health checks, gRPC reflection, shard map watches, leadership transfers, and starting a node with another
//! cluster's data.

use std::assert_matches;
use std::{collections::BTreeMap, time::Duration};

use kv_core::types::NodeId;
use kv_proto::v1::{self, cluster_client::ClusterClient, kv_client::KvClient};
use kv_server::{
    Config, Ending, Listeners, Server, Trouble,
    testing::{TestCluster, until},
};
use tokio::time::timeout;
use tonic::{
    Code,
    codec::CompressionEncoding,
    transport::{Channel, Endpoint},
};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use crate::support::start_cluster;

/// Timeout for each test step, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);

async fn channel(address: impl std::fmt::Display) -> Channel {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap()
}

async fn admin(cluster: &TestCluster, node: u64) -> ClusterClient<Channel> {
    ClusterClient::new(channel(cluster.addresses(node).unwrap().client).await)
}

/// Returns the configuration for a server that has the same id and peer address as `node` in `cluster`, but uses the
/// data directory `data`.
fn in_place_of(cluster: &TestCluster, node: u64, data: std::path::PathBuf) -> Config {
    let members: BTreeMap<_, _> =
        cluster.nodes().map(|id| (NodeId(id), cluster.addresses(id).unwrap().peer.to_string())).collect();
    Config { shards: 4, ..Config::new(NodeId(node), members, data) }
}

/// Starts a server, retrying until its recently released ports can be bound again.
async fn start(config: Config) -> Server {
    until(|| async {
        match Server::start(config.clone()) {
            Err(failure) if failure.trouble == Trouble::Address => None,
            started => Some(started.unwrap()),
        }
    })
    .await
}

#[tokio::test]
async fn health_is_reported_for_each_service() {
    let cluster = start_cluster(1, 4, |_| {}).await;
    let mut health = HealthClient::new(channel(cluster.addresses(1).unwrap().client).await);
    let ask = |service: &str| HealthCheckRequest { service: service.to_owned() };
    for service in ["", "kv.v1.Kv", "kv.v1.Cluster", "kv.v1.Topics", "kv.v1.Access", "kv.v1.Backup"] {
        // The health service sees the node become ready slightly later than the test does, so poll.
        until(|| {
            let mut health = health.clone();
            async move {
                let answer = health.check(ask(service)).await.unwrap().into_inner();
                (answer.status() == ServingStatus::Serving).then_some(())
            }
        })
        .await;
    }
    assert_eq!(health.check(ask("kv.v1.Nothing")).await.unwrap_err().code(), Code::NotFound);
    // A watch of an unknown service stays open, since the service could appear.
    let mut nothing = health.watch(ask("kv.v1.Nothing")).await.unwrap().into_inner();
    assert_eq!(nothing.message().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
    let mut all = health.watch(ask("")).await.unwrap().into_inner();
    assert_eq!(all.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    assert!(timeout(Duration::from_millis(1), nothing.message()).await.is_err());

    let directory = tempfile::tempdir().unwrap();
    let members = [(1, "127.0.0.1:1"), (2, "127.0.0.1:2")].map(|(id, address)| (NodeId(id), address.to_owned()));
    let mut config = Config::new(NodeId(1), members.into(), directory.path());
    config.peer_listen = Some("127.0.0.1:0".to_owned());
    let alone = Server::start(config).unwrap();
    let mut health = HealthClient::new(channel(alone.addresses().client).await);
    // A node whose cluster isn't bootstrapped yet must report `NotServing`.
    until(|| {
        let mut health = health.clone();
        async move {
            let answer = health.check(ask("")).await.ok()?.into_inner();
            (answer.status() == ServingStatus::NotServing).then_some(())
        }
    })
    .await;
    assert_eq!(health.check(ask("kv.v1.Kv")).await.unwrap().into_inner().status(), ServingStatus::NotServing);
}

/// Defines a test of gRPC reflection for one version of the protocol. Most tools use the older `v1alpha`, which has the
/// same messages as `v1`.
macro_rules! reflection {
    ($test:ident, $version:ident) => {
        #[tokio::test]
        async fn $test() {
            use tonic_reflection::pb::$version::{
                ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
                server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
            };

            let cluster = start_cluster(1, 4, |_| {}).await;
            let mut client = ServerReflectionClient::new(channel(cluster.addresses(1).unwrap().client).await);

            let ask = |request| ServerReflectionRequest { host: String::new(), message_request: Some(request) };
            let requests = [
                ask(MessageRequest::ListServices(String::new())),
                ask(MessageRequest::FileContainingSymbol("kv.v1.PutRequest".to_owned())),
                ask(MessageRequest::FileByFilename("kv/v1/peer.proto".to_owned())),
            ];
            let mut answers = client.server_reflection_info(tokio_stream::iter(requests)).await.unwrap().into_inner();

            let Some(MessageResponse::ListServicesResponse(list)) =
                answers.message().await.unwrap().unwrap().message_response
            else {
                panic!("no list of services");
            };
            let mut names: Vec<_> = list.service.into_iter().map(|service| service.name).collect();
            names.sort();
            assert_eq!(
                names,
                [
                    "grpc.health.v1.Health",
                    "grpc.reflection.v1.ServerReflection",
                    "grpc.reflection.v1alpha.ServerReflection",
                    "kv.v1.Access",
                    "kv.v1.Backup",
                    "kv.v1.Cluster",
                    "kv.v1.Kv",
                    "kv.v1.Topics",
                ]
            );

            let Some(MessageResponse::FileDescriptorResponse(files)) =
                answers.message().await.unwrap().unwrap().message_response
            else {
                panic!("no description");
            };
            let is_put = |file: &Vec<u8>| String::from_utf8_lossy(file).contains("PutRequest");
            assert!(files.file_descriptor_proto.iter().any(is_put));

            assert!(answers.message().await.is_err(), "what nodes say to each other is not told");
        }
    };
}

reflection!(reflection_names_the_services_and_knows_their_messages, v1);
reflection!(reflection_as_older_tools_ask_for_it, v1alpha);

#[tokio::test]
async fn requests_may_be_compressed_and_their_bound_is_that_of_the_decoded_message() {
    let cluster = start_cluster(1, 4, |_| {}).await;
    let mut kv = KvClient::new(channel(cluster.addresses(1).unwrap().client).await)
        .send_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Gzip);
    let put = |bytes: usize| v1::PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..Default::default() };
    kv.put(put(1024 * 1024)).await.unwrap();
    let refused = kv.put(put(5 * 1024 * 1024)).await.unwrap_err();
    let detail = kv_proto::status::from_details(refused.details()).unwrap();
    assert_eq!((detail.kind(), detail.outcome()), (v1::ErrorKind::Invalid, v1::Outcome::NotApplied), "{refused}");
    let got = kv.get(v1::GetRequest { key: "k".into(), ..Default::default() }).await.unwrap().into_inner();
    assert_eq!(got.entry.unwrap().value.len(), 1024 * 1024);
}

/// Checks that every service on the client port accepts gzip. gRPC clients enable compression for a whole channel, and
/// treat `Unimplemented` from a health check as healthy.
#[tokio::test]
async fn every_service_of_the_client_port_accepts_gzip() {
    let cluster = start_cluster(1, 4, |_| {}).await;
    let channel = channel(cluster.addresses(1).unwrap().client).await;
    let mut grpc = tonic::client::Grpc::new(channel.clone()).send_compressed(CompressionEncoding::Gzip);

    let mut rejected = Vec::new();
    for path in [
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        "/kv.v1.Access/ListUsers",
        "/kv.v1.Backup/RunSteps",
        "/kv.v1.Cluster/Topology",
        "/kv.v1.Kv/Get",
        "/kv.v1.Topics/ListTopics",
    ] {
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<(), ()>::default();
        let response = grpc.server_streaming(tonic::Request::new(()), path.parse().unwrap(), codec).await;
        if response.is_err_and(|status| status.code() == Code::Unimplemented) {
            rejected.push(path);
        }
    }
    assert!(rejected.is_empty(), "{rejected:?}");

    // Health checks need no certificate, so their size limit must also apply after decompression.
    let mut health = HealthClient::new(channel).send_compressed(CompressionEncoding::Gzip);
    let oversized = health.check(HealthCheckRequest { service: "x".repeat(100_000) }).await.unwrap_err();
    assert_matches!(oversized.code(), Code::ResourceExhausted | Code::OutOfRange, "{oversized}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_map_watch_sends_the_current_map_and_then_its_changes() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let mut watch = admin(&cluster, 1)
        .await
        .watch_topology(v1::WatchTopologyRequest { map_version: 0 })
        .await
        .unwrap()
        .into_inner();
    let first = timeout(TIMEOUT, watch.message()).await.unwrap().unwrap().unwrap();
    let map = first.map.unwrap();
    assert_eq!((first.node, map.nodes.len(), map.shards.len()), (1, 3, 5));

    // Restart the node with a different client address.
    cluster.kill(3).unwrap();
    let moved = start(in_place_of(&cluster, 3, cluster.data(3))).await;
    let address = moved.addresses().client.to_string();
    assert_ne!(address, cluster.addresses(3).unwrap().client.to_string());
    loop {
        let change = timeout(TIMEOUT, watch.message()).await.unwrap().unwrap().unwrap().map.unwrap();
        assert!(change.version > map.version);
        if change.nodes.iter().any(|node| node.node == 3 && node.client_address == address) {
            break;
        }
    }
    // A client that already has the current map receives only the next change.
    let have = admin(&cluster, 1)
        .await
        .topology(v1::TopologyRequest::default())
        .await
        .unwrap()
        .into_inner()
        .map
        .unwrap()
        .version;
    let mut watch = admin(&cluster, 1)
        .await
        .watch_topology(v1::WatchTopologyRequest { map_version: have })
        .await
        .unwrap()
        .into_inner();
    drop(moved);
    let moved = start(in_place_of(&cluster, 3, cluster.data(3))).await;
    let next = timeout(TIMEOUT, watch.message()).await.unwrap().unwrap().unwrap().map.unwrap();
    assert!(next.version > have);
    drop(moved);
}

#[tokio::test]
async fn a_leadership_is_transferred_to_the_requested_node() {
    let cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    client.put("hello", "world").await.unwrap();
    let status = client.status().await.unwrap();
    let shard = status.shards.iter().find(|shard| shard.shard.0 == 1).unwrap();
    let leader = shard.leader.unwrap();
    let to = shard.replicas.iter().map(|replica| replica.node).find(|node| *node != leader).unwrap();
    let ask = |to: u64| v1::TransferLeaderRequest { shard: 1, to };
    let refused = admin(&cluster, to.0).await.transfer_leader(ask(to.0)).await;
    assert!(refused.is_err(), "only the node that leads can: {refused:?}");
    let refused = admin(&cluster, leader.0).await.transfer_leader(ask(9)).await;
    assert!(refused.is_err(), "there is no node 9: {refused:?}");
    admin(&cluster, leader.0).await.transfer_leader(ask(to.0)).await.unwrap();
    // Wait until the target node is the leader.
    until(|| async {
        let status = client.status().await.unwrap();
        status.shards.iter().any(|shard| shard.shard.0 == 1 && shard.leader == Some(to)).then_some(())
    })
    .await;
    assert_eq!(client.get("hello").await.unwrap().unwrap().value, "world");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_data_of_another_cluster_is_refused_by_the_members() {
    let mut one = start_cluster(3, 4, |_| {}).await;
    let mut other = start_cluster(3, 4, |_| {}).await;
    one.kill(3).unwrap();
    // The node also dials the addresses in its stored shard map, and would rejoin its own cluster if that still ran.
    for node in 1..=3 {
        other.kill(node).unwrap();
    }
    let stranger = start(in_place_of(&one, 3, other.data(3))).await;
    let ending = timeout(TIMEOUT, stranger.ended()).await.unwrap();
    let Ending::Failed(failure) = ending else { panic!("{ending:?}") };
    assert_eq!((failure.trouble, failure.trouble.exit_code()), (Trouble::DataDirectory, 3), "{failure}");
    assert!(failure.message.contains("the data directory belongs to another cluster"), "{failure}");
    one.client().await.unwrap().put("hello", "world").await.unwrap();
}

#[tokio::test]
async fn a_member_with_another_configuration_fails_with_a_configuration_error() {
    let directory = tempfile::tempdir().unwrap();
    let ports: Vec<_> = (0..2).map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let members: BTreeMap<_, _> =
        ports.iter().zip(1..).map(|(port, id)| (NodeId(id), port.local_addr().unwrap().to_string())).collect();
    let mut servers = ports.into_iter().zip(1..).map(|(peer, id)| {
        let data = directory.path().join(id.to_string());
        let config = Config { shards: 3 + id, ..Config::new(NodeId(id.into()), members.clone(), data) };
        let client = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Server::start_with(config, Listeners { peer, client, http: None }).unwrap()
    });
    let _first = servers.next().unwrap();
    let second = servers.next().unwrap();
    let ending = timeout(TIMEOUT, second.ended()).await.unwrap();
    let Ending::Failed(failure) = ending else { panic!("{ending:?}") };
    assert_eq!((failure.trouble, failure.trouble.exit_code()), (Trouble::Configuration, 2), "{failure}");
    assert!(failure.message.contains("start both with the same values"), "{failure}");
}

#[tokio::test]
async fn a_client_at_the_wrong_port_gets_an_explanation() {
    let cluster = start_cluster(1, 4, |_| {}).await;
    let addresses = cluster.addresses(1).unwrap();
    for address in [addresses.peer, addresses.http.unwrap()] {
        let client = kv_client::Client::builder().endpoints([address.to_string()]).deadline(Duration::from_millis(200));

        // On a busy machine the deadline may expire before the node responds, so retry.
        let began = std::time::Instant::now();
        loop {
            let error = client.clone().connect().await.unwrap_err();
            if error.to_string().contains("is this its address for clients?") {
                break;
            }
            assert!(began.elapsed() < TIMEOUT, "{error}");
        }
    }
}
