//! Tests that connections from non-peers are rejected with a reason, and that bogus messages from a peer are harmless.

use kv_proto::v1::{
    self, ConnectionKind, Envelope, PeerBatch, PeerHello, PeerMessage, RaftMessage, RaftMessageType, RefusalReason,
    envelope::Content, peer_client::PeerClient, peer_message::Body,
};
use std::assert_matches;
use std::{collections::BTreeMap, fs, io, net::SocketAddr, path::Path};

use kv_core::{identity::STARTS_PATH, types::NodeId};
use kv_server::{Config, Ending, Failure, Server, Trouble, testing::TestCluster};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;

use crate::e2e::{
    raw,
    support::{TIMEOUT, address, client, cluster, keys, until_some, wait_until_healthy},
};

/// Builds the handshake message that node 2 would send to node 1.
async fn hello(cluster: &TestCluster) -> PeerHello {
    let topology = raw::topology(&address(cluster, 1)).await;
    let nodes = topology.map.unwrap().nodes;
    PeerHello {
        protocol: kv_proto::PROTOCOL,
        cluster: topology.cluster,
        node: 2,
        incarnation: nodes.iter().find(|node| node.node == 2).unwrap().incarnation.clone(),
        kind: ConnectionKind::Main.into(),
        to: 1,
        level: kv_core::level::Level::NEWEST.0,
        ..Default::default()
    }
}

/// The transport that a peer uses to send envelopes: gRPC, or length-prefixed frames directly over TCP.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Grpc,
    Frames,
}

/// Connects to a peer port, sends `envelopes` as length-prefixed frames, and returns the first envelope received in
/// response.
async fn exchange_frames(address: SocketAddr, mut envelopes: mpsc::Receiver<Envelope>) -> Envelope {
    let (mut read, mut write) = TcpStream::connect(address).await.unwrap().into_split();
    tokio::spawn(async move {
        write.write_all(raw::FRAMES_PREFACE).await?;
        while let Some(envelope) = envelopes.recv().await {
            write.write_all(&raw::peer_frame(&envelope.encode_to_vec())).await?;
        }
        io::Result::Ok(())
    });
    let mut answer = Vec::new();
    while answer.is_empty() {
        answer = vec![0; read.read_u32().await.unwrap() as usize];
        read.read_exact(&mut answer).await.unwrap();
    }
    Envelope::decode(&answer[..]).unwrap()
}

/// Performs the peer handshake with node 1. Returns the node's response and a sender for subsequent messages.
async fn handshake(cluster: &TestCluster, by: Transport, hello: PeerHello) -> (Content, mpsc::Sender<Envelope>) {
    let (outgoing, requests) = mpsc::channel(16);
    outgoing.send(Envelope { content: Some(Content::Hello(hello)) }).await.unwrap();
    if by == Transport::Frames {
        let answer = timeout(TIMEOUT, exchange_frames(cluster.addresses(1).unwrap().peer, requests)).await.unwrap();
        return (answer.content.unwrap(), outgoing);
    }
    let channel = raw::channel(&cluster.addresses(1).unwrap().peer.to_string()).await;
    let mut client = PeerClient::new(channel);
    let mut answers = client.exchange(ReceiverStream::new(requests)).await.unwrap().into_inner();
    let answer = timeout(TIMEOUT, answers.message()).await.unwrap().unwrap().unwrap();
    // The connection stays open for as long as this task reads from it.
    tokio::spawn(async move { while let Ok(Some(_)) = answers.message().await {} });
    (answer.content.unwrap(), outgoing)
}

#[tokio::test]
#[ignore = "slow"]
async fn non_peers_are_rejected_with_a_reason() {
    tokio::join!(assert_non_peers_rejected(Transport::Grpc), assert_non_peers_rejected(Transport::Frames));
}

async fn assert_non_peers_rejected(by: Transport) {
    let cluster = cluster(3).await;
    let right = hello(&cluster).await;
    let (welcome, _) = handshake(&cluster, by, right.clone()).await;
    assert_matches!(welcome, Content::Welcome(_));
    for (hello, expected) in [
        (PeerHello { protocol: 99, ..right.clone() }, RefusalReason::Protocol),
        (PeerHello { cluster: vec![9; 16].into(), ..right.clone() }, RefusalReason::WrongCluster),
        (PeerHello { to: 3, ..right.clone() }, RefusalReason::WrongNode),
        (PeerHello { incarnation: vec![9; 16].into(), ..right.clone() }, RefusalReason::Wiped),
        (PeerHello { node: 77, ..right.clone() }, RefusalReason::NotAMember),
        (PeerHello { incarnation: vec![9; 5].into(), ..right.clone() }, RefusalReason::Protocol),
        (PeerHello { start: 1, run: 9, ..right.clone() }, RefusalReason::OlderCopy),
        // A peer from a disaster recovery that this node doesn't know about is rejected temporarily.
        (PeerHello { life: 1, life_run: 9, ..right.clone() }, RefusalReason::Protocol),
    ] {
        let (answer, _) = handshake(&cluster, by, hello.clone()).await;
        let Content::Refusal(refusal) = answer else { panic!("{hello:?} was answered {answer:?}") };
        assert_eq!(refusal.reason(), expected, "{}", refusal.message);
        assert!(!refusal.message.is_empty());
        let http = cluster.addresses(1).unwrap().http.unwrap();
        assert!(raw::counter_value(http, "kv_peers_refused_total", expected.as_str_name()).await > 0, "{expected:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn bogus_peer_messages_are_harmless() {
    tokio::join!(assert_bogus_messages_harmless(Transport::Grpc), assert_bogus_messages_harmless(Transport::Frames));
}

async fn assert_bogus_messages_harmless(by: Transport) {
    let cluster = cluster(3).await;
    let client = client(&cluster).await;
    wait_until_healthy(&cluster, &client).await;
    for key in keys(20) {
        client.put(&key, "unharmed").await.unwrap();
    }
    let map = until_some("the map has every node's address, the newest level, and even leaders", || async {
        let map = raw::topology(&address(&cluster, 1)).await.map.unwrap();
        let is_raised = map.level == kv_core::level::Level::NEWEST.0;
        let has_addresses = map.nodes.iter().all(|node| !node.client_address.is_empty());

        // The planner keeps changing the shard map until the preferred leaders are evenly distributed.
        let leads = |node| map.shards.iter().filter(|row| row.shard != 0 && row.replicas[0].node == node).count();
        let mut shares = [1, 2, 3].map(leads);
        shares.sort_unstable();
        (is_raised && has_addresses && shares[2] - shares[0] <= 1).then_some(map)
    })
    .await;
    let (welcome, outgoing) = handshake(&cluster, by, hello(&cluster).await).await;
    assert_matches!(welcome, Content::Welcome(_));
    for row in &map.shards {
        let replica_of = |node| row.replicas.iter().find(|place| place.node == node).unwrap().replica;
        let from_two = |kind: RaftMessageType| RaftMessage {
            message_type: kind.into(),
            to: replica_of(1),
            from: replica_of(2),
            term: 1,
            ..RaftMessage::default()
        };
        let entry =
            |index, term| v1::RaftEntry { index, term, data: vec![0xff; 40].into(), ..v1::RaftEntry::default() };
        let gap = vec![entry(9_000_001, 1), entry(9_000_003, 1)];
        let nonsense = [
            RaftMessage { message_type: 99, ..from_two(RaftMessageType::Append) },
            RaftMessage { to: 12_345, ..from_two(RaftMessageType::Append) },
            RaftMessage { from: 12_345, ..from_two(RaftMessageType::Append) },
            RaftMessage { index: 9_000_000, log_term: 1, entries: gap, ..from_two(RaftMessageType::Append) },
            RaftMessage { commit: u64::MAX, ..from_two(RaftMessageType::Heartbeat) },
            RaftMessage { index: u64::MAX, log_term: u64::MAX, ..from_two(RaftMessageType::AppendResponse) },
            RaftMessage { context: vec![0xff; 64].into(), ..from_two(RaftMessageType::HeartbeatResponse) },
            from_two(RaftMessageType::Snapshot),
            from_two(RaftMessageType::Unspecified),
        ];
        let mut messages: Vec<_> =
            nonsense.into_iter().map(|raft| message_with_body(row.shard, Body::Raft(raft))).collect();
        messages.push(PeerMessage { shard: row.shard, ..PeerMessage::default() });
        messages.push(message_with_body(
            row.shard,
            Body::SnapshotChunk(v1::SnapshotChunk { stream: 5, ..Default::default() }),
        ));
        messages.push(message_with_body(row.shard, Body::SnapshotOffer(Box::default())));
        messages.push(message_with_body(
            row.shard,
            Body::MapTell(v1::ShardMap { version: u64::MAX, ..Default::default() }),
        ));
        messages.push(message_with_body(999, Body::ReadProbe(v1::ReadProbe { number: 1, is_watched: false })));
        messages.push(message_with_body(0, Body::Founding(vec![0xff; 50].into())));
        let batch = Content::Batch(PeerBatch { messages, start: 0 });
        outgoing.send(Envelope { content: Some(batch) }).await.unwrap();
    }
    // A second handshake closes the connection. Malformed bytes likewise close the connection they arrive on.
    outgoing.send(Envelope { content: Some(Content::Hello(hello(&cluster).await)) }).await.unwrap();
    let peer = cluster.addresses(1).unwrap().peer.to_string();
    raw::call_with_bytes(&peer, "/kv.v1.Peer/Exchange", &[0xff; 50]).await;
    let http = cluster.addresses(1).unwrap().http.unwrap();
    for (reason, times) in [
        ("it is none that this version knows", map.shards.len()),
        ("it is for another replica", map.shards.len()),
        ("its sender is not the group's replica on that node", map.shards.len()),
        ("an index or a term that no log reaches", map.shards.len()),
        ("its entries are not contiguous", map.shards.len()),
        ("it is about a shard that does not stand here", map.shards.len()),
        ("it is no batch, and those are all that follows a greeting", 1),
    ] {
        until_some(reason, || async {
            let count = raw::counter_value(http, "kv_peer_messages_refused_total", reason).await;
            (count >= times as u64).then_some(())
        })
        .await;
    }
    assert!(raw::counter_value(http, "kv_peers_refused_total", RefusalReason::Protocol.as_str_name()).await > 0);
    for entry in client.get_many(keys(20)).await {
        assert_eq!(entry.unwrap().unwrap().value, "unharmed");
    }
    for key in keys(20) {
        client.put(&key, "written after").await.unwrap();
    }
    wait_until_healthy(&cluster, &client).await;
    assert_eq!(cluster.server(1).unwrap().ending(), None);
    assert_eq!(raw::topology(&address(&cluster, 1)).await.map.unwrap(), map);
}

fn message_with_body(shard: u64, body: Body) -> PeerMessage {
    PeerMessage { shard, body: Some(body), ..PeerMessage::default() }
}

/// Recursively copies the directory `from` to the new path `to`.
fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Waits for a server to stop on its own with a failure, and returns that failure.
async fn failure(server: &Server) -> Failure {
    match timeout(TIMEOUT, server.ended()).await.expect("the node ends") {
        Ending::Failed(failure) => failure,
        other => panic!("it did not fail: {other:?}"),
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_older_copy_of_a_data_directory_loses_no_acknowledged_write() {
    let mut cluster = cluster(3).await;
    let client = client(&cluster).await;
    wait_until_healthy(&cluster, &client).await;
    client.put("key", "old").await.unwrap();

    cluster.kill(3).unwrap();
    let older = cluster.directory().join("older");
    copy(&cluster.data(3), &older);
    cluster.restart(3).unwrap();
    wait_until_healthy(&cluster, &client).await;

    // With node 1 down, only nodes 2 and 3 store the new value. Node 1 and the older copy of node 3 would then form a
    // quorum that doesn't have it.
    cluster.kill(1).unwrap();
    client.put("key", "new").await.unwrap();
    cluster.kill(3).unwrap();
    cluster.kill(2).unwrap();

    fs::remove_dir_all(cluster.data(3)).unwrap();
    fs::rename(&older, cluster.data(3)).unwrap();
    cluster.restart(1).unwrap();
    cluster.restart(3).unwrap();
    let refused = tokio::select! {
        refused = failure(cluster.server(3).unwrap()) => refused,
        entry = client.get("key") => panic!("node 1 and an older copy of node 3 answer {entry:?}"),
    };
    assert_eq!(refused.trouble, Trouble::DataDirectory, "{refused}");
    assert!(refused.message.contains("is an older copy"), "{refused}");

    cluster.kill(3).unwrap();
    let again = cluster.restart(3).unwrap_err();
    assert_eq!(again.trouble, Trouble::DataDirectory, "{again}");
    assert!(again.message.contains("is a copy that must not be used"), "{again}");

    cluster.restart(2).unwrap();
    assert_eq!(client.get("key").await.unwrap().unwrap().value, "new");
}

#[tokio::test]
#[ignore = "slow"]
async fn of_two_processes_with_one_directory_the_second_ends() {
    let mut cluster = cluster(3).await;
    let client = client(&cluster).await;
    wait_until_healthy(&cluster, &client).await;
    cluster.kill(3).unwrap();
    let second = cluster.directory().join("second");
    copy(&cluster.data(3), &second);
    cluster.restart(3).unwrap();
    wait_until_healthy(&cluster, &client).await;
    // Make the second directory look like a complete copy that was taken just now.
    fs::copy(cluster.data(3).join(STARTS_PATH), second.join(STARTS_PATH)).unwrap();
    let peers = |node| (NodeId(node), cluster.addresses(node).unwrap().peer.to_string());
    let mut config = Config::new(NodeId(3), cluster.nodes().map(peers).collect(), &second);
    config.peer_listen = Some("127.0.0.1:0".to_owned());
    let refused = failure(&Server::start(config.clone()).unwrap()).await;
    assert_eq!(refused.trouble, Trouble::DataDirectory, "{refused}");
    assert!(refused.message.contains("another process runs as node 3"), "{refused}");
    let again = Server::start(config).unwrap_err();
    assert!(again.message.contains("is a copy that must not be used"), "{again}");
    assert_eq!(cluster.server(3).unwrap().ending(), None);
    wait_until_healthy(&cluster, &client).await;
}

#[tokio::test]
async fn a_node_left_out_of_the_bootstrap_learns_that_it_cannot_join() {
    let cluster = cluster(3).await;
    let peers = |node| (NodeId(node), cluster.addresses(node).unwrap().peer.to_string());
    let mut members: BTreeMap<_, _> = cluster.nodes().map(peers).collect();
    members.insert(NodeId(4), "127.0.0.1:1".to_owned());
    let mut config = Config::new(NodeId(4), members, cluster.directory().join("4"));
    config.peer_listen = Some("127.0.0.1:0".to_owned());
    let refused = failure(&Server::start(config).unwrap()).await;
    assert_eq!(refused.trouble, Trouble::Configuration, "{refused}");
    assert!(refused.message.contains("was bootstrapped with 3 members (1, 2, 3), and node 4 can't join"), "{refused}");
}
