//! Tests changing certificates, TLS modes and members while the cluster is serving requests.

use std::{
    fs,
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use kv_client::{Client, ErrorKind, Tls};
use kv_proto::v1::{self, batch_request_message::Message, cluster_client::ClusterClient, kv_client::KvClient};
use kv_server::{
    Config, Listeners, Server,
    testing::{TestCluster, until},
    tls::{Authority, NODE_NAME, TlsConfig, TlsMode},
};
use tokio::{task::JoinHandle, time::timeout};
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;

use crate::tls::support::{Caller, TIMEOUT, generate_certificate, text_of};

/// A background workload that continuously writes keys and reads them back. Any failed call fails the test.
struct Load {
    rounds: Arc<AtomicU64>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Load {
    async fn begin(url: &str) -> Self {
        let client = Client::builder().url(url).unwrap().deadline(TIMEOUT).connect().await.unwrap();
        let rounds = Arc::new(AtomicU64::new(0));
        let stop = CancellationToken::new();
        let counted = Arc::clone(&rounds);
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            while !stopped.is_cancelled() {
                let round = counted.fetch_add(1, Ordering::Relaxed);
                // Some values span many TLS records.
                let key = format!("key-{}", round % 50);
                let value = round.to_le_bytes().repeat(if round.is_multiple_of(50) { 20_000 } else { 1 });
                client.put(&key, value.clone()).await.unwrap();
                assert_eq!(client.get(&key).await.unwrap().unwrap().value, value);
            }
        });
        Self { rounds, stop, task }
    }

    /// Waits until the workload has rewritten each of its 50 keys, or has failed.
    async fn wait_for_progress(&self) {
        let before = self.rounds.load(Ordering::Relaxed);
        until(async || self.task.is_finished() || self.rounds.load(Ordering::Relaxed) > before + 50).await;
    }

    async fn end(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

async fn restart(cluster: &mut TestCluster, node: u64) {
    let server = cluster.server(node).unwrap();
    server.shutdown();
    server.ended().await;
    cluster.kill(node).unwrap();
    cluster.restart(node).unwrap();
    cluster.ready().await.unwrap();
}

/// Sends unary gets for keys in many shards to every node, so that each node has to forward most of them.
async fn single_calls(cluster: &TestCluster, caller: &Caller) {
    for node in cluster.nodes() {
        let mut client = KvClient::new(caller.channel(cluster.addresses(node).unwrap().client).await);
        for key in 0..12 {
            let mut request =
                tonic::Request::new(v1::GetRequest { key: format!("key-{key}").into(), ..Default::default() });
            request.set_timeout(TIMEOUT);
            assert!(client.get(request).await.unwrap().into_inner().entry.is_some());
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_goes_from_plain_to_required_node_by_node() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::start(3).await.unwrap();
    let authority = Authority::open(directory.path()).unwrap();
    let own = authority.node(&["localhost"]).unwrap();
    let user = authority.user("app").unwrap();
    let mut tls = TlsConfig::new(own.certificate, own.key, authority.files().certificate);
    let query =
        format!("?tls={}&cert={}&key={}", tls.authorities.display(), user.certificate.display(), user.key.display());
    let secure = Caller::named(directory.path(), &[]);

    for (mode, query, caller) in [(TlsMode::Accept, "", &Caller::PLAIN), (TlsMode::Require, &query, &secure)] {
        let load = Load::begin(&(cluster.url() + query)).await;
        tls.mode = mode;
        for node in 1..=3 {
            cluster.configure(node, |config| config.tls = Some(tls.clone())).unwrap();
            restart(&mut cluster, node).await;
            load.wait_for_progress().await;
            single_calls(&cluster, caller).await;
        }

        assert_eq!(secure.metric(&cluster, 3, "kv_connections_plain_total").await > 0.0, mode == TlsMode::Accept);
        load.end().await;
        for node in 1..=3 {
            until(async || secure.metric(&cluster, node, "kv_connections_plain_open").await == 0.0).await;
        }
    }

    let plain = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT);
    assert_eq!(plain.connect().await.unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test]
#[ignore = "slow"]
async fn certificates_and_their_authority_are_replaced_under_load() {
    let new = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::start_encrypted_with(3, None, |_| {}).await.unwrap();
    let used = cluster.certificates().unwrap().to_owned();
    let load = Load::begin(&cluster.url()).await;
    let watcher = Caller::named(&used, &[]);
    let old_user = text_of(&Authority::open(&used).unwrap().user("old").unwrap());
    // This channel never reconnects, so using it later shows that existing connections survive the rotation.
    let mut kept = ClusterClient::new(watcher.channel(cluster.addresses(1).unwrap().client).await);
    kept.topology(v1::TopologyRequest::default()).await.unwrap();
    let authority = Authority::open(new.path()).unwrap();
    authority.node(&["localhost"]).and(authority.user("admin")).unwrap();
    let take = |name: &str| fs::copy(new.path().join(name), used.join(name)).unwrap();
    let reload = |cluster: &TestCluster| {
        cluster.nodes().try_for_each(|node| cluster.server(node).unwrap().reload_certificates().map(drop))
    };

    let both = [&used, new.path()].map(|directory| fs::read_to_string(directory.join("ca.pem")).unwrap());
    fs::write(used.join("ca.pem"), both.concat()).unwrap();
    reload(&cluster).unwrap();
    take("node-localhost.key");
    assert!(reload(&cluster).unwrap_err().message.contains("is not the key of"));
    until(async || watcher.metric(&cluster, 1, "kv_certificate_files_unusable").await == 1.0).await;
    for name in ["node-localhost.pem", "user-admin.key", "user-admin.pem"] {
        take(name);
    }
    // Nodes detect the new files automatically.
    for node in 1..=3 {
        let tls = Tls::new(new.path().join("ca.pem")).certificate_pem(&old_user[..], &old_user[..]);
        let builder = Client::builder().endpoints([cluster.addresses(node).unwrap().client.to_string()]).tls(tls);
        until(async || builder.clone().connect().await.is_ok()).await;
    }
    take("ca.pem");
    reload(&cluster).unwrap();
    kept.topology(v1::TopologyRequest::default()).await.unwrap();
    let old = Tls::new(used.join("ca.pem")).certificate_pem(&old_user[..], &old_user[..]);
    let refused = Client::builder().url(&cluster.url()).unwrap().tls(old).deadline(TIMEOUT).connect().await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Denied);
    // Restart the nodes, so that peers and the client have to reconnect with the new files.
    for node in 1..=3 {
        restart(&mut cluster, node).await;
        load.wait_for_progress().await;
    }
    load.end().await;
    assert_eq!(Caller::named(new.path(), &[]).metric(&cluster, 1, "kv_certificate_days_left").await.round(), 365.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_node_waits_for_its_invitation() {
    let mut tls = None;
    let start = TestCluster::start_encrypted_with(3, None, |config| {
        tls = config.tls.clone();
        config.shards = 2;
    });
    let mut cluster = start.await.unwrap();
    let [peer, client] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let join = vec![cluster.addresses(3).unwrap().peer.to_string()];
    let mut config = Config::joining(join, peer.local_addr().unwrap().to_string(), cluster.directory().join("new"));
    config.tls = tls;
    let server = Server::start_with(config, Listeners { peer, client, http: None }).unwrap();
    until(async || server.unready().unwrap().contains("kv node invite 127.0.0.1")).await;
    let admin = cluster.client().await.unwrap().admin();
    until(async || admin.invite("127.0.0.1").await.unwrap().missed.is_empty()).await;
    until(async || server.unready().is_none()).await;
    assert_eq!(cluster.join().await.unwrap(), 5);
    // Admin operations are forwarded to the meta shard's leader.
    let caller = Caller::named(cluster.certificates().unwrap(), &[]);
    for node in cluster.nodes() {
        let mut client = ClusterClient::new(caller.channel(cluster.addresses(node).unwrap().client).await);
        until(async || client.accept_plan(v1::AcceptPlanRequest::default()).await.is_ok()).await;
    }
}

#[tokio::test]
async fn a_renewal_must_keep_the_host_that_is_advertised_to_clients() {
    let start =
        TestCluster::start_encrypted_with(1, None, |config| config.client_address = Some("localhost:1".to_owned()));
    let cluster = start.await.unwrap();
    let directory = cluster.certificates().unwrap();
    let text = generate_certificate(Some(directory), &[NODE_NAME, "127.0.0.1"], |_| {});
    for name in ["node-localhost.pem", "node-localhost.key"] {
        fs::write(directory.join(name), &text).unwrap();
    }
    assert!(cluster.server(1).unwrap().reload_certificates().unwrap_err().message.contains("does not name localhost"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_is_removed_loses_its_open_stream() {
    let mut cluster = TestCluster::start_encrypted_with(3, None, |config| config.shards = 2).await.unwrap();
    cluster.client().await.unwrap().admin().invite("localhost").await.unwrap();
    let by_name = |config: &mut Config| {
        config.peer_address = config.peer_address.take().map(|own| own.replace("127.0.0.1", "localhost"))
    };
    let node = timeout(TIMEOUT, cluster.join_with(by_name, |_| {})).await.unwrap().unwrap();
    let caller = Caller::named(cluster.certificates().unwrap(), &[NODE_NAME, "localhost"]);
    let port = cluster.addresses(1).unwrap().peer;
    until(async || caller.call(port, "/kv.v1.Kv/Batch").await.is_none()).await;
    let hello = Message::Hello(v1::Hello { protocol: kv_proto::PROTOCOL, ..Default::default() });
    let requests = tokio_stream::once(v1::BatchRequestMessage { message: Some(hello) }).chain(tokio_stream::pending());
    let answers = KvClient::new(caller.channel(port).await).batch(requests).await.unwrap().into_inner();
    cluster.remove(node).await.unwrap();
    let end = timeout(TIMEOUT, answers.filter_map(Result::err).next()).await.unwrap().unwrap();
    assert_eq!(end.code(), tonic::Code::Unknown, "{end}");
    assert!(end.message().contains("host of any member"), "{end}");
}
