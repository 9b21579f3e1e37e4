//! Tests access to every gRPC method, on every port, for every kind of client.

use std::assert_matches;
use std::collections::BTreeSet;

use kv_client::admin::Rights;
use kv_proto::v1::{
    self, batch_request_message::Message as Sent, batch_response_message::Message as Received,
    cluster_client::ClusterClient, envelope::Content, kv_client::KvClient, op::Operation, peer_client::PeerClient,
    snapshot_request::Action,
};
use kv_server::{
    testing::{TestCluster, until},
    tls::{ClientCertificates, NODE_NAME},
};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::Code;

use crate::tls::support::{Caller, admin, certified, generate_certificate};

/// The expected access control result for each gRPC method. Each row has the method's path and three strings, which
/// hold one character per test client:
///
/// 1. The results on the client port, for each of [`callers`].
/// 2. The results on the peer port, for each of [`callers`].
/// 3. The results on the client port with authentication enabled, for each of [`users`].
///
/// The characters are `+` (served), `u` (unauthenticated), `d` (permission denied) and `-` (no such method).
const TABLE: &[(&str, &str, &str, &str)] = &[
    ("/kv.v1.Kv/Batch", "uuu+dd", "uuudd+", "uuu++++"),
    ("/kv.v1.Cluster/ChangePolicy", "uuu+dd", "uuudd+", "uuuddd+"),
    ("/kv.v1.Cluster/AcceptPlan", "uuu+dd", "uuudd+", "uuuddd+"),
    ("/kv.v1.Cluster/ChangeNode", "uuu+dd", "uuudd+", "uuuddd+"),
    ("/kv.v1.Cluster/PlanReplicas", "uuu+dd", "uuudd+", "uuuddd+"),
    ("/kv.v1.Cluster/SplitShard", "uuu+dd", "uuudd+", "uuuddd+"),
    ("/kv.v1.Kv/Get", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Put", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Delete", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/OpenSession", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Scan", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Snapshot", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/PutWithTtl", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Renew", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/GetTtl", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Increment", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Transact", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Execute", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Kv/Watch", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/CreateTopic", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/DescribeTopic", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/ListTopics", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/DeleteTopic", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/Publish", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/PublishWith", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/Fail", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/Subscribe", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/Claim", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Topics/Ack", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Cluster/Topology", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Cluster/WatchTopology", "uuu+dd", "uuud--", "uuu++++"),
    ("/kv.v1.Cluster/Status", "uuu+dd", "uuudd+", "uuudd++"),
    ("/kv.v1.Cluster/TransferLeader", "uuu+dd", "uuud--", "uuuddd+"),
    ("/kv.v1.Cluster/Init", "uuu+dd", "uuud--", "uuuddd+"),
    ("/kv.v1.Cluster/Invite", "uuu+dd", "uuud--", "uuuddd+"),
    ("/kv.v1.Access/ChangeUser", "uuu+dd", "uuud--", "uuuddd+"),
    ("/kv.v1.Access/ListUsers", "uuu+dd", "uuud--", "uuuddd+"),
    ("/kv.v1.Access/ListActs", "uuu+dd", "uuud--", "uuuddd+"),
    ("/kv.v1.Backup/RunSteps", "uuu+dd", "uuud--", "uuudddd"),
    ("/kv.v1.Backup/NoteBackup", "uuu+dd", "uuud--", "uuudddd"),
    ("/kv.v1.Backup/NoteRestore", "uuu+dd", "uuud--", "uuuddd+"),
    ("/kv.v1.Backup/PutRestored", "uuu+dd", "uuud--", "uuuddd+"),
    ("/kv.v1.PeerAccess/Apply", "uuu-dd", "uuudd+", "uuuddd-"),
    ("/kv.v1.PeerAccess/Confirm", "uuu-dd", "uuudd+", "uuuddd-"),
    ("/kv.v1.Peer/Exchange", "uuu-dd", "uuud++", "uuuddd-"),
    ("/kv.v1.Peer/Join", "uuu-dd", "uuud++", "uuuddd-"),
    ("/grpc.health.v1.Health/Check", "u+++++", "uuud--", "+++++++"),
    ("/grpc.health.v1.Health/Watch", "u+++++", "uuud--", "+++++++"),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "uuu+dd", "uuud--", "uuuddd+"),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", "uuu+dd", "uuud--", "uuuddd+"),
];

/// Returns test clients with different TLS credentials, in this order: no TLS, no certificate, a self-signed node
/// certificate, a client certificate, the certificate of a node on another host, and a member's certificate.
fn callers(cluster: &TestCluster) -> [Caller; 6] {
    let directory = cluster.certificates().unwrap();
    [
        Caller::PLAIN,
        Caller::new(directory, None),
        Caller::new(directory, Some(certified(&generate_certificate(None, &[NODE_NAME, "127.0.0.1"], |_| {})))),
        Caller::named(directory, &["127.0.0.1"]),
        Caller::named(directory, &[NODE_NAME, "127.0.0.2"]),
        Caller::named(directory, &[NODE_NAME, "127.0.0.1"]),
    ]
}

/// Returns test clients with different identities, in this order:
///
/// 1. An anonymous client.
/// 2. A client whose token has one wrong character.
/// 3. A client whose certificate belongs to no user.
/// 4. A user who may read `a/` and the topic `t`.
/// 5. A user who may write `a/` and the topic `t`.
/// 6. A user with the `monitor` permission.
/// 7. An administrator who may write `b/`.
async fn users(cluster: &TestCluster) -> [Caller; 7] {
    let directory = cluster.certificates().unwrap();
    let none = Rights::default;
    let boss = admin(cluster).add_user("boss", none().admin().write("b/")).await.unwrap().token;
    let (most, last) = boss.reveal().split_at(66);
    [
        Caller::new(directory, None),
        Caller::with_token(cluster, &format!("{most}{}", u8::from(last == "0"))),
        Caller::named(directory, &["admin"]),
        Caller::add_user(cluster, "reader", none().read("a/").read("topics/t/")).await,
        Caller::add_user(cluster, "writer", none().write("a/").write("topics/t/")).await,
        Caller::add_user(cluster, "monitor", none().monitor()).await,
        Caller::with_token(cluster, boss.reveal()),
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
#[ignore = "slow"]
async fn every_method_answers_as_the_table_says() {
    let cluster = TestCluster::start_encrypted_with(1, None, |_| {}).await.unwrap();
    let callers = callers(&cluster);
    let ports = cluster.addresses(1).unwrap();
    for (path, for_clients, for_peers, _) in
        TABLE.iter().chain(&[("/grpc.health.v1.Health/../kv.v1.Kv/Get", "uuu-dd", "uuud--", "uuuddd-")])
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
        let start = TestCluster::start_encrypted_with(1, None, |config| {
            config.tls.as_mut().unwrap().client_certificates = setting
        });
        let cluster = start.await.unwrap();
        let callers = callers(&cluster);
        let ports = cluster.addresses(1).unwrap();
        assert_eq!(answers(&callers, ports.client, "/kv.v1.Kv/Batch").await, expected);
        assert_eq!(answers(&callers, ports.peer, "/kv.v1.Kv/Batch").await, "uuudd+");
    }
}

#[tokio::test]
async fn a_node_speaks_only_for_its_own_host() {
    let cluster = TestCluster::start_encrypted_with(2, None, |_| {}).await.unwrap();
    let [.., client, stranger, member] = callers(&cluster);
    let ports = cluster.addresses(1).unwrap();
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
    let handshake = async |caller: &Caller| {
        let hello_stream = tokio_stream::once(v1::Envelope { content: Some(Content::Hello(hello.clone())) });
        let answers = PeerClient::new(caller.channel(ports.peer).await).exchange(hello_stream).await;
        answers.unwrap().into_inner().message().await.unwrap().unwrap().content.unwrap()
    };
    assert_matches!(handshake(&member).await, Content::Welcome(_));
    assert_matches!(handshake(&stranger).await, Content::Refusal(refusal) if refusal.message.contains("does not name the host"));

    // The weight is 0, so a request that passes authorization is still rejected as invalid, and no node joins.
    let own = v1::JoinRequest { peer_address: "127.0.0.2:1".to_owned(), ..Default::default() };
    let join = async |request: v1::JoinRequest| {
        PeerClient::new(stranger.channel(ports.peer).await).join(request).await.unwrap_err()
    };
    let admin = cluster.client().await.unwrap().admin();
    admin.invite("127.0.0.3").await.unwrap();
    for (request, cause) in [
        (own.clone(), "kv node invite 127.0.0.2"),
        (v1::JoinRequest { incarnation, ..own.clone() }, "not invited"),
        (v1::JoinRequest { forwarded: true, ..own.clone() }, "host of any member"),
        (v1::JoinRequest { peer_address: "127.0.0.3:1".to_owned(), ..own.clone() }, "does not name"),
    ] {
        let refusal = join(request).await;
        assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}");
        assert!(refusal.message().contains(cause), "{refusal}");
    }
    until(async || admin.invite("127.0.0.2").await.unwrap().missed.is_empty()).await;
    assert_ne!(join(own).await.code(), Code::PermissionDenied);
}

#[tokio::test]
#[ignore = "slow"]
async fn every_method_answers_each_user_as_the_table_says() {
    let cluster = TestCluster::start_secure(1).await.unwrap();
    let users = users(&cluster).await;
    let callers = callers(&cluster);
    let ports = cluster.addresses(1).unwrap();
    for (path, _, for_peers, for_users) in TABLE {
        assert_eq!(answers(&users, ports.client, path).await, *for_users, "{path}");
        assert_eq!(answers(&users, ports.peer, path).await, "uuduuuu", "{path}: no token opens the port for peers");
        assert_eq!(answers(&callers, ports.peer, path).await, *for_peers, "{path}");
    }
    for (path, codes) in [
        ("/health", [200; 7]),
        ("/ready", [200; 7]),
        ("/metrics", [401, 401, 401, 403, 403, 200, 200]),
        ("/other", [401, 401, 401, 403, 403, 403, 404]),
    ] {
        for (user, code) in users.iter().zip(codes) {
            let response = user.get(ports.http.unwrap(), path).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {code}")), "{path}: {response}");
        }
    }
}

#[tokio::test]
async fn the_backup_permission_allows_backup_calls_and_no_others() {
    let cluster = TestCluster::start_secure(1).await.unwrap();
    until(async || admin(&cluster).layout().await.unwrap().level == kv_core::level::Level::NEWEST.0).await;
    let user = [Caller::add_user(&cluster, "nightly", Rights::default().backup()).await];
    let port = cluster.addresses(1).unwrap().client;
    for (path, .., for_users) in TABLE {
        let is_of_backups = ["/RunSteps", "/NoteBackup"].iter().any(|name| path.ends_with(name));
        assert_eq!(answers(&user, port, path).await, if is_of_backups { "+" } else { &for_users[3..4] }, "{path}");
    }
    let as_a_monitor = operations().map(|(.., answers)| answers.as_bytes()[2] == b'd');
    assert_eq!(denials(&user[0], port, 0).await, as_a_monitor);
}

const OPERATIONS: usize = 36;

fn partition(topic: &'static str) -> Option<v1::TopicPartition> {
    Some(v1::TopicPartition { topic: topic.into(), ..Default::default() })
}

fn execute(topic: Option<(&'static str, v1::topic_command::Action)>, counter: Option<&'static str>) -> Operation {
    let topic = topic.map(|(name, action)| v1::TopicCommand {
        partition: partition(name),
        group: "g".into(),
        action: Some(action),
    });
    let increments =
        counter.map(|key| v1::Addition { key: key.into(), by: 1, ..Default::default() }).into_iter().collect();
    Operation::Execute(Box::new(v1::ExecuteRequest { transaction: None, increments, topic }))
}

/// Builds a snapshot operation for `action`. Every action other than `Open` refers to a snapshot that doesn't exist.
fn snapshot(action: Action) -> Operation {
    let id = if matches!(action, Action::Open(_)) { String::new() } else { format!("{:016}{:032}", 1, 1) };
    Operation::Snapshot(Box::new(v1::SnapshotRequest { id, action: Some(action) }))
}

/// Returns test operations of every kind on the key `a/1` and nearby keys, as (name, operation, expected results). The
/// expected results have one character for each of the four valid [`users`]: `+` if the operation is served, and `d` if
/// it is denied.
fn operations() -> [(&'static str, Operation, &'static str); OPERATIONS] {
    let key = || "a/1".into();
    let token = Some(v1::Token { shard: 1, term: 1, index: 1 });
    let arc = Some(v1::Arc { first: 0, last: u64::MAX });

    let range = |from: &'static str, to: &'static str| {
        Some(v1::KeyRange { from: from.into(), to: to.into(), ..Default::default() })
    };
    let page_of = |range| v1::PageRequest { range, arc, count_max: 1, bytes_max: 1, ..Default::default() };
    let page = |range| Operation::Page(page_of(range));
    let changes = |range| Operation::Changes(v1::ChangesRequest { range, arc, ..Default::default() });
    let put = Some(v1::PutRequest { key: key(), ..Default::default() });

    let transact = |required: &'static str, read: &'static str, written: &[&'static str]| {
        Operation::Transact(v1::TransactRequest {
            requirements: vec![v1::Requirement { key: required.into(), revision: 0, range: None }],
            reads: vec![read.into()],
            mutations: written.iter().map(|key| v1::Mutation { key: (*key).into(), ..Default::default() }).collect(),
            session: None,
        })
    };

    let append = || v1::topic_command::Action::Append(v1::TopicMessages { messages: vec![Default::default()] });
    let claim = v1::topic_command::Action::Claim(v1::TopicClaim { count: 1, visibility_ms: 1 });
    let wait = |topic| {
        Operation::AwaitMessages(v1::AwaitMessagesRequest {
            partition: partition(topic),
            count: 1,
            wait_ms: 1,
            ..Default::default()
        })
    };
    let bounded_increment = |key: &'static str| {
        Operation::Increment(v1::IncrementRequest { bounded_key: key.into(), at_least: Some(0), ..Default::default() })
    };

    [
        ("get", Operation::Get(v1::GetRequest { key: key(), ..Default::default() }), "++dd"),
        ("put", Operation::Put(v1::PutRequest { key: key(), ..Default::default() }), "d+dd"),
        ("delete", Operation::Delete(v1::DeleteRequest { key: key(), ..Default::default() }), "d+dd"),
        ("open_session", Operation::OpenSession(v1::OpenSessionRequest { key: key() }), "++++"),
        ("wait_durable", Operation::WaitDurable(v1::WaitDurableRequest { token }), "++++"),
        ("page", page(range("a/", "a0")), "++dd"),
        ("page", page(range("a/", "a0\0")), "dddd"),
        ("page", page(None), "dddd"),
        (
            "put_with_ttl",
            Operation::PutWithTtl(v1::PutWithTtlRequest { put, ttl_ms: 1_000_000, keep_ttl: false }),
            "d+dd",
        ),
        ("renew", Operation::Renew(v1::RenewRequest { key: key(), ttl_ms: 1_000_000, ..Default::default() }), "d+dd"),
        ("get_ttl", Operation::GetTtl(v1::GetRequest { key: key(), ..Default::default() }), "++dd"),
        ("increment", Operation::Increment(v1::IncrementRequest { key: "a/2".into(), ..Default::default() }), "d+dd"),
        ("increment", bounded_increment("a/2"), "d+dd"),
        ("increment", bounded_increment("b/2"), "ddd+"),
        ("transact", transact("a/{t}1", "a/{t}2", &[]), "++dd"),
        ("transact", transact("a/{t}1", "a/{t}2", &["a/{t}3"]), "d+dd"),
        ("transact", transact("b/{t}", "a/{t}2", &["a/{t}3"]), "dddd"),
        ("transact", transact("a/{t}1", "b/{t}", &["a/{t}3"]), "dddd"),
        ("transact", transact("a/{t}1", "a/{t}2", &["a/{t}3", "b/{t}"]), "dddd"),
        ("changes", changes(range("a/5", "a/6")), "++dd"),
        ("changes", changes(range("a", "a0")), "dddd"),
        ("changes", changes(range("a/", "")), "dddd"),
        ("execute", execute(None, Some("a/2")), "d+dd"),
        ("execute", execute(Some(("t", append())), None), "d+dd"),
        ("execute", execute(Some(("t", claim)), None), "d+dd"),
        ("execute", execute(Some(("t", append())), Some("b/2")), "dddd"),
        ("execute", execute(Some(("t2", append())), Some("a/2")), "dddd"),
        ("await_messages", wait("t"), "++dd"),
        ("await_messages", wait("t2"), "dddd"),
        ("snapshot", snapshot(Action::Open(range("a/{t}1", "a/{t}2").unwrap())), "++dd"),
        ("snapshot", snapshot(Action::Open(range("a/", "").unwrap())), "dddd"),
        ("snapshot", snapshot(Action::Renew(true)), "++++"),
        ("snapshot", snapshot(Action::Close(true)), "++++"),
        ("snapshot", snapshot(Action::Get(key())), "++dd"),
        ("snapshot", snapshot(Action::Page(page_of(range("a/", "a0")))), "++dd"),
        ("snapshot", snapshot(Action::Page(page_of(None))), "dddd"),
    ]
}

/// Sends all test operations in one batch, on behalf of the user with the id `user`. Returns whether each operation was
/// denied.
async fn denials(caller: &Caller, address: std::net::SocketAddr, user: u64) -> [bool; OPERATIONS] {
    let ops = (0..).zip(operations()).map(|(id, (_, operation, _))| v1::Op {
        id,
        shard: 1,
        user,
        operation: Some(operation),
        ..Default::default()
    });
    let hello = Sent::Hello(v1::Hello { protocol: kv_proto::PROTOCOL, ..Default::default() });
    let sent = [hello, Sent::Batch(v1::BatchRequest { ops: ops.collect() })]
        .map(|message| v1::BatchRequestMessage { message: Some(message) });
    let stream = KvClient::new(caller.channel(address).await).batch(caller.request(tokio_stream::iter(sent))).await;
    let mut stream = stream.unwrap().into_inner();
    let mut denied = [None; OPERATIONS];
    while let Some(received) = stream.message().await.unwrap() {
        if let Some(Received::Batch(batch)) = received.message {
            batch.results.iter().for_each(|result| denied[result.id as usize] = Some(result.denied));
        }
    }
    denied.map(Option::unwrap)
}

#[tokio::test]
#[ignore = "slow"]
async fn every_operation_needs_permission_in_a_batch_and_alone_through_any_node() {
    let messages =
        FileDescriptorSet::decode(kv_proto::DESCRIPTORS).unwrap().file.into_iter().flat_map(|file| file.message_type);
    let fields = messages.filter(|message| message.name() == "Op").flat_map(|message| message.field);
    let known: Vec<_> = fields.filter_map(|field| field.oneof_index.and(field.name)).collect();
    let mut names = operations().map(|(name, ..)| name).to_vec();
    names.dedup();
    assert_eq!(known, names);

    let data = tempfile::tempdir().unwrap();
    let cluster =
        TestCluster::start_secure_with(2, Some(data.path().into()), |config| config.shards = 1).await.unwrap();
    let users = users(&cluster).await;
    let [.., member] = callers(&cluster);
    let ports = cluster.addresses(1).unwrap();
    until(async || admin(&cluster).layout().await.unwrap().level == kv_core::level::Level::NEWEST.0).await;
    let file = std::fs::read(data.path().join("1/users")).unwrap();
    let table = kv_core::users::Users::decode(file[..file.len() - 8].to_vec().into()).unwrap();
    let id = |name: &str| table.iter().find(|user| user.name == name).unwrap().id.0;
    assert_eq!(denials(&member, ports.peer, 0).await, [true; OPERATIONS], "a member has no rights to keys of its own");
    for (column, (user, name)) in users[3..].iter().zip(["reader", "writer", "monitor", "boss"]).enumerate() {
        let expected = operations().map(|(.., answers)| answers.as_bytes()[column] == b'd');
        assert_eq!(denials(user, ports.client, id("admin")).await, expected, "{name} claims to be another");
        assert_eq!(denials(&member, ports.peer, id(name)).await, expected, "passed on for {name}");
        for node in [1, 2] {
            let mut kv = user.kv(&cluster, node).await;
            for ((what, operation, _), is_denied) in operations().into_iter().zip(expected) {
                let refusal = match operation {
                    Operation::Get(get) => kv.get(user.request(get)).await.err(),
                    Operation::Put(put) => kv.put(user.request(put)).await.err(),
                    Operation::Delete(delete) => kv.delete(user.request(delete)).await.err(),
                    Operation::OpenSession(open) => kv.open_session(user.request(open)).await.err(),
                    Operation::WaitDurable(_) | Operation::AwaitMessages(_) => continue,
                    Operation::Snapshot(request) if matches!(request.action, Some(Action::Page(_))) => continue,
                    Operation::Snapshot(request) => {
                        let refusal = kv.snapshot(user.request(*request)).await.err();
                        refusal.filter(|status| !status.message().starts_with("the snapshot is lost"))
                    }
                    Operation::Execute(request) => kv.execute(user.request(*request)).await.err(),
                    Operation::PutWithTtl(put) => kv.put_with_ttl(user.request(put)).await.err(),
                    Operation::Renew(renew) => kv.renew(user.request(renew)).await.err(),
                    Operation::GetTtl(get) => kv.get_ttl(user.request(get)).await.err(),
                    Operation::Increment(add) => kv.increment(user.request(add)).await.err(),
                    Operation::Transact(request) => kv.transact(user.request(request)).await.err(),
                    Operation::Page(v1::PageRequest { range, .. }) => {
                        match kv.scan(user.request(v1::ScanRequest { range, ..Default::default() })).await {
                            Ok(pages) => pages.into_inner().message().await.err(),
                            Err(status) => Some(status),
                        }
                    }
                    Operation::Changes(v1::ChangesRequest { range, .. }) => {
                        let request = tokio_stream::once(v1::WatchRequest { range, ..Default::default() });
                        let mut news = kv.watch(user.request(request)).await.unwrap().into_inner();
                        let first = news.message().await.unwrap().unwrap();
                        let expected = if is_denied { v1::WatchNews::Failed } else { v1::WatchNews::Started };
                        assert_eq!((first.news(), first.denied), (expected, is_denied), "a watch by {name}");
                        continue;
                    }
                };
                assert_eq!(
                    refusal.map(|status| status.code()),
                    is_denied.then_some(Code::PermissionDenied),
                    "{what} by {name}"
                );
            }
        }
    }
}
