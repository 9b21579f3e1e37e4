//! Every method at every port, for every kind of caller.

use std::collections::BTreeSet;

use kv_proto::v1::{self, cluster_client::ClusterClient, envelope::Content, peer_client::PeerClient};
use kv_server::{
    testing::TestCluster,
    tls::{ClientCertificates, NODE_NAME},
};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::Code;

use crate::support::{Caller, certified, made, until};

/// For each method: the answers at the port for clients and at that for peers, with one letter for each of [`callers`].
/// `+` served, `u` unauthenticated, `d` permission denied, `-` no such method.
const TABLE: &[(&str, &str, &str)] = &[
    ("/kv.v1.Kv/Batch", "uuu+dd", "uuudd+"),
    ("/kv.v1.Cluster/AcceptPlan", "uuu+dd", "uuudd+"),
    ("/kv.v1.Cluster/ChangeNode", "uuu+dd", "uuudd+"),
    ("/kv.v1.Cluster/PlanReplicas", "uuu+dd", "uuudd+"),
    ("/kv.v1.Cluster/SplitShard", "uuu+dd", "uuudd+"),
    ("/kv.v1.Kv/Get", "uuu+dd", "uuud--"),
    ("/kv.v1.Kv/Put", "uuu+dd", "uuud--"),
    ("/kv.v1.Kv/Delete", "uuu+dd", "uuud--"),
    ("/kv.v1.Kv/OpenSession", "uuu+dd", "uuud--"),
    ("/kv.v1.Cluster/Topology", "uuu+dd", "uuud--"),
    ("/kv.v1.Cluster/WatchTopology", "uuu+dd", "uuud--"),
    ("/kv.v1.Cluster/Status", "uuu+dd", "uuud--"),
    ("/kv.v1.Cluster/TransferLeader", "uuu+dd", "uuud--"),
    ("/kv.v1.Cluster/Invite", "uuu+dd", "uuud--"),
    ("/kv.v1.Peer/Exchange", "uuu-dd", "uuud++"),
    ("/kv.v1.Peer/Join", "uuu-dd", "uuud++"),
    ("/grpc.health.v1.Health/Check", "u+++++", "uuud--"),
    ("/grpc.health.v1.Health/Watch", "u+++++", "uuud--"),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "uuu+dd", "uuud--"),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", "uuu+dd", "uuud--"),
];

/// Without TLS; without a certificate; a self-made node; a client; a node on another host; a member.
fn callers(cluster: &TestCluster) -> [Caller; 6] {
    let directory = cluster.certificates().unwrap();
    [
        Caller::PLAIN,
        Caller::new(directory, None),
        Caller::new(directory, Some(certified(&made(None, &[NODE_NAME, "127.0.0.1"], |_| {})))),
        Caller::named(directory, &["127.0.0.1"]),
        Caller::named(directory, &[NODE_NAME, "127.0.0.2"]),
        Caller::named(directory, &[NODE_NAME, "127.0.0.1"]),
    ]
}

async fn answers(callers: &[Caller], address: std::net::SocketAddr, path: &str) -> String {
    let mut letters = String::new();
    for caller in callers {
        letters.push(match caller.call(address, path).await.map(|status| status.code()) {
            Some(Code::Unauthenticated) => 'u',
            Some(Code::PermissionDenied) => 'd',
            Some(Code::Unimplemented) => '-',
            _ => '+',
        });
    }
    letters
}

#[test]
fn the_table_has_every_method() {
    use tonic_reflection::pb::{v1, v1alpha};
    let sets = [
        kv_proto::DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        v1::FILE_DESCRIPTOR_SET,
        v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let mut paths = BTreeSet::new();
    for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file) {
        for service in &file.service {
            paths.extend(
                service.method.iter().map(|method| format!("/{}.{}/{}", file.package(), service.name(), method.name())),
            );
        }
    }
    assert_eq!(paths, TABLE.iter().map(|(path, ..)| (*path).to_owned()).collect());
}

#[tokio::test]
async fn every_method_answers_as_the_table_says() {
    let cluster = TestCluster::start_secure(1).await.unwrap();
    let (callers, ports) = (callers(&cluster), cluster.addresses(1).unwrap());
    for (path, for_clients, for_peers) in
        TABLE.iter().chain(&[("/grpc.health.v1.Health/../kv.v1.Kv/Get", "uuu-dd", "uuud--")])
    {
        assert_eq!(answers(&callers, ports.client, path).await, *for_clients, "{path} for clients");
        assert_eq!(answers(&callers, ports.peer, path).await, *for_peers, "{path} for peers");
    }
    for (path, codes) in [
        ("/health", [403, 200, 200, 200, 200, 200]),
        ("/ready", [403, 200, 200, 200, 200, 200]),
        ("/metrics", [403, 403, 403, 200, 403, 403]),
        ("/health/../metrics", [403, 403, 403, 404, 403, 403]),
    ] {
        for (caller, code) in callers.iter().zip(codes) {
            let response = caller.get(ports.http.unwrap(), path).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {code}")), "{path}: {response}");
        }
    }
    assert_eq!(callers[3].metric(&cluster, 1, "kv_calls_denied_total{port=\"http\"}").await, 12.0);
}

#[tokio::test]
async fn peers_need_certificates_even_if_clients_do_not() {
    for (setting, expected) in [(ClientCertificates::Optional, "u+u+dd"), (ClientCertificates::Off, "u+++++")] {
        let start = TestCluster::start_secure_with(1, None, |config| {
            config.tls.as_mut().unwrap().client_certificates = setting
        });
        let cluster = start.await.unwrap();
        let (callers, ports) = (callers(&cluster), cluster.addresses(1).unwrap());
        assert_eq!(answers(&callers, ports.client, "/kv.v1.Kv/Batch").await, expected);
        assert_eq!(answers(&callers, ports.peer, "/kv.v1.Kv/Batch").await, "uuudd+");
    }
}

#[tokio::test]
async fn a_node_speaks_only_for_its_own_host() {
    let cluster = TestCluster::start_secure(2).await.unwrap();
    let ([.., client, stranger, member], ports) = (callers(&cluster), cluster.addresses(1).unwrap());
    let mut asker = ClusterClient::new(client.channel(ports.client).await);
    let topology = asker.topology(v1::TopologyRequest::default()).await.unwrap().into_inner();
    let incarnation = topology.map.unwrap().nodes[1].incarnation.clone();
    let hello = v1::PeerHello {
        protocol: kv_proto::PROTOCOL,
        cluster: topology.cluster,
        node: 2,
        incarnation: incarnation.clone(),
        to: 1,
        level: kv_core::level::Level::NEWEST.0,
        ..Default::default()
    };
    let greet = async |caller: &Caller| {
        let greeting = tokio_stream::once(v1::Envelope { content: Some(Content::Hello(hello.clone())) });
        let answers = PeerClient::new(caller.channel(ports.peer).await).exchange(greeting).await;
        answers.unwrap().into_inner().message().await.unwrap().unwrap().content.unwrap()
    };
    assert!(matches!(greet(&member).await, Content::Welcome(_)));
    assert!(
        matches!(greet(&stranger).await, Content::Refusal(refusal) if refusal.message.contains("does not name the host"))
    );

    // The weight is 0, so a request that is let through is then refused as invalid, and admits nobody.
    let own = v1::JoinRequest { peer_address: "127.0.0.2:1".to_owned(), ..Default::default() };
    let join = async |request: v1::JoinRequest| {
        PeerClient::new(stranger.channel(ports.peer).await).join(request).await.unwrap_err()
    };
    let admin = cluster.client().await.unwrap().admin();
    admin.invite("127.0.0.3").await.unwrap();
    for (request, cause) in [
        (own.clone(), "kv node invite 127.0.0.2"),
        (v1::JoinRequest { incarnation, ..own.clone() }, "not invited"),
        (v1::JoinRequest { forwarded: true, ..own.clone() }, "no member"),
        (v1::JoinRequest { peer_address: "127.0.0.3:1".to_owned(), ..own.clone() }, "does not name"),
    ] {
        let refusal = join(request).await;
        assert!(refusal.code() == Code::PermissionDenied && refusal.message().contains(cause), "{refusal}");
    }
    until(async || admin.invite("127.0.0.2").await.unwrap().missed.is_empty()).await;
    assert_ne!(join(own).await.code(), Code::PermissionDenied);
}
