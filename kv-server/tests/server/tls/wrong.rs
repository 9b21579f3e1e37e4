//! Tests that invalid certificates, and connections where only one side uses TLS, are rejected with an error that
//! states the cause.

use std::{collections::BTreeMap, fs, path::Path, sync::Arc};

use kv_client::{Client, ErrorKind, NodeId, Outcome, Tls, admin::Rights, transport};
use kv_server::{
    Config, Server, Trouble,
    testing::{TestCluster, until},
    tls::{Authority, NODE_NAME, TlsConfig},
};
use rcgen::{BasicConstraints, ExtendedKeyUsagePurpose, IsCa, date_time_ymd};
use rustls::{
    ServerConfig,
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::tls::support::{Caller, TIMEOUT, certified, generate_certificate};

/// Returns certificates for `names` that fail verification against the CA in `directory`. Each certificate is paired
/// with a fragment of the error message that it should cause.
fn invalid(directory: &Path, names: &[&str]) -> Vec<(String, &'static str)> {
    let foreign = tempfile::tempdir().unwrap();
    let own = Some(directory);
    Authority::open(foreign.path()).unwrap();
    vec![
        (generate_certificate(own, names, |params| params.not_after = date_time_ymd(1980, 1, 1)), "days ago; renew it"),
        (generate_certificate(own, names, |params| params.not_before = date_time_ymd(4000, 1, 1)), "check the clocks"),
        (
            generate_certificate(own, names, |params| {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning]
            }),
            "another purpose",
        ),
        (generate_certificate(None, names, |_| {}), "not signed by a trusted authority"),
        (
            generate_certificate(None, names, |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
            "self-signed",
        ),
        (generate_certificate(Some(foreign.path()), names, |_| {}), "not signed by a trusted authority"),
    ]
}

async fn assert_denied(address: impl ToString, tls: Option<Tls>, cause: &str) {
    let builder = Client::builder().endpoints([address.to_string()]).connect_deadline(TIMEOUT);
    let error = tls.into_iter().fold(builder, |builder, tls| builder.tls(tls)).connect().await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Denied, Outcome::NotApplied), "{error}");
    assert!(error.to_string().contains(cause), "{cause}: {error}");
}

/// Starts a fake server that only performs TLS handshakes, with the PEM certificate and key in `text`. Returns its
/// address.
async fn impostor(text: &str) -> String {
    let config =
        ServerConfig::builder_with_provider(transport::provider()).with_safe_default_protocol_versions().unwrap();
    let config = config.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(certified(text))));
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let _may_fail = acceptor.accept(socket).await;
        }
    });
    address
}

#[tokio::test]
async fn a_node_refuses_a_wrong_client() {
    let cluster = TestCluster::start_encrypted_with(1, None, |_| {}).await.unwrap();
    let directory = cluster.certificates().unwrap();
    let ports = cluster.addresses(1).unwrap();
    let tls = Tls::new(directory.join("ca.pem"));
    let with = |text: &str| Some(tls.clone().certificate_pem(text, text));
    for (text, cause) in invalid(directory, &[]) {
        assert_denied(ports.client, with(&text), cause).await;
    }
    let valid = generate_certificate(Some(directory), &[], |_| {});
    assert_denied(ports.client, None, "requires TLS").await;
    assert_denied(ports.client, Some(tls.clone()), "needs a certificate").await;
    assert_denied(ports.peer, with(&valid), "the port for peers").await;
    assert_denied(ports.http.unwrap(), with(&valid), "another protocol").await;
    assert_eq!(format!("{:?}", with(&valid)), format!("{:?}", with("")), "no key is shown");
}

#[tokio::test]
async fn a_certificate_is_worth_nothing_without_its_key() {
    let cluster = TestCluster::start_encrypted_with(1, None, |_| {}).await.unwrap();
    let directory = cluster.certificates().unwrap();
    let http = cluster.addresses(1).unwrap().http.unwrap();
    let [valid, own] = [Some(directory), None].map(|signer| certified(&generate_certificate(signer, &[], |_| {})));
    // Try a valid certificate with the wrong key, and a self-signed certificate followed by a valid certificate in the
    // chain.
    for (chain, begins) in [(valid.cert.clone(), ""), ([own.cert.clone(), valid.cert.clone()].concat(), "HTTP/1.1 403")]
    {
        let caller = Caller::new(directory, Some(Arc::new(CertifiedKey::new(chain, Arc::clone(&own.key)))));
        assert_eq!(caller.get(http, "/metrics").await.get(..12).unwrap_or_default(), begins);
    }
    assert_eq!(Caller::new(directory, Some(valid)).metric(&cluster, 1, "kv_tls_handshakes_failed_total").await, 1.0);
}

#[tokio::test]
async fn a_client_refuses_a_wrong_node() {
    let directory = tempfile::tempdir().unwrap();
    let tls = Some(Tls::new(Authority::open(directory.path()).unwrap().files().certificate));
    let elsewhere =
        (generate_certificate(Some(directory.path()), &[NODE_NAME, "127.0.0.2"], |_| {}), "does not name 127.0.0.1");
    for (text, cause) in invalid(directory.path(), &[NODE_NAME, "127.0.0.1"]).into_iter().chain([elsewhere]) {
        assert_denied(impostor(&text).await, tls.clone(), cause).await;
    }
    let plain = TestCluster::start(1).await.unwrap();
    assert_denied(plain.addresses(1).unwrap().client, tls, "without TLS").await;
    until(async || Caller::PLAIN.metric(&plain, 1, "kv_tls_handshakes_failed_total").await > 0.0).await;
    assert_eq!(plain.client().await.unwrap().admin().invite("host4").await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_node_refuses_a_wrong_peer_and_does_not_fall_back() {
    let directory = tempfile::tempdir().unwrap();
    let plain = TestCluster::start(1).await.unwrap();
    let authority = Authority::open(directory.path()).unwrap();
    let own = authority.node(&["localhost"]).unwrap();
    let no_node = generate_certificate(Some(directory.path()), &["127.0.0.1"], |_| {});
    let join = vec![impostor(&no_node).await, plain.addresses(1).unwrap().peer.to_string()];
    let mut config = Config::joining(join, "127.0.0.1:1", directory.path().join("data"));
    config.peer_listen = Some("127.0.0.1:0".to_owned());
    config.tls = Some(TlsConfig::new(own.certificate, own.key, authority.files().certificate));
    let server = Server::start(config).unwrap();
    until(async || {
        ["lacks the name kv-node", "without TLS"].iter().all(|cause| server.unready().unwrap().contains(cause))
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn frames_are_for_the_certificates_of_nodes_alone() {
    let cluster = TestCluster::start_secure(3).await.unwrap();
    let directory = cluster.certificates().unwrap();
    let peer = cluster.addresses(1).unwrap().peer;
    let watcher = Caller::add_user(&cluster, "watcher", Rights::default().monitor()).await;
    assert!(watcher.metric(&cluster, 1, "kv_peer_framed_connections_total").await > 0.0);
    for stranger in [Caller::PLAIN, Caller::new(directory, None), Caller::named(directory, &["127.0.0.1"])] {
        assert_eq!(stranger.handshake_by_frames(peer, Default::default()).await, b"");
    }
    let refusal =
        Caller::named(directory, &[NODE_NAME, "127.0.0.1"]).handshake_by_frames(peer, Default::default()).await;
    assert!(String::from_utf8_lossy(&refusal).contains("protocol"), "{refusal:?}");
}

#[test]
fn a_node_does_not_start_with_a_certificate_that_peers_would_refuse() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let names = [NODE_NAME, "127.0.0.1"];
    let authority = Authority::open(directory).unwrap().files();
    let file = directory.join("own.pem");
    let mut config =
        Config::new(NodeId(1), BTreeMap::from([(NodeId(1), "127.0.0.1:1".to_owned())]), directory.join("data"));
    config.peer_listen = Some("127.0.0.1:0".to_owned());
    config.tls = Some(TlsConfig::new(&file, &file, authority.certificate));
    let valid = |names: &[&str]| generate_certificate(Some(directory), names, |_| {});
    let others = [
        (valid(&names[..1]), "does not name 127.0.0.1"),
        (valid(&names[1..]), "does not name kv-node"),
        (fs::read_to_string(authority.key).unwrap() + &valid(&names), "is not the key of"),
    ];
    for (text, cause) in invalid(directory, &names).into_iter().chain(others) {
        fs::write(&file, text).unwrap();
        let failure = Server::start(config.clone()).unwrap_err();
        assert_eq!(failure.trouble, Trouble::Configuration, "{cause}: {failure}");
        assert!(failure.message.contains(cause), "{cause}: {failure}");
        assert!(failure.message.contains("own.pem"), "{failure}");
        assert!(!config.data.exists(), "{failure}");
    }
}
