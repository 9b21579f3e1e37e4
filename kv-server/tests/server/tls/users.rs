//! Tests adding and revoking users while nodes run, stop and join.

use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::{Client, ErrorKind, NodeId, Outcome, admin::Rights};
use kv_proto::v1::{self, batch_request_message::Message, cluster_client::ClusterClient};
use kv_server::{
    Trouble,
    testing::{TestCluster, until},
    tls::{ClientCertificates, TlsMode},
};
use tokio::time::timeout;
use tonic::Code;

use crate::tls::support::{Caller, TIMEOUT, admin, client};

fn writes(prefix: &str) -> Rights {
    Rights::default().write(prefix)
}

async fn start(nodes: u64) -> TestCluster {
    TestCluster::start_secure_with(nodes, None, |config| config.shards = 1).await.unwrap()
}

#[tokio::test]
#[ignore = "slow"]
async fn the_switch_needs_tls_at_every_member() {
    let plain = TestCluster::start(1).await.unwrap();
    let mixed = TestCluster::start_encrypted_with(3, None, |config| {
        config.shards = 1;
        config.tls.as_mut().unwrap().mode = if config.node == NodeId(3) { TlsMode::Accept } else { TlsMode::Require };
    });
    for (cluster, node) in [(plain, "node 1"), (mixed.await.unwrap(), "node 3")] {
        let error = admin(&cluster).enable_authentication("admin", &[]).await.unwrap_err().to_string();
        assert!(error.contains("--tls-mode require"), "{error}");
        assert!(error.contains(node), "{error}");
    }
}

#[tokio::test]
async fn only_kept_users_retain_access_when_authentication_is_enabled() {
    let cluster = TestCluster::start_encrypted_with(1, None, |config| config.shards = 1).await.unwrap();
    let admin = admin(&cluster);
    let mut clients = Vec::new();
    for name in ["app", "intruder"] {
        let client = client(&cluster, admin.add_user(name, writes("a/")).await.unwrap().token.reveal());
        client.put("b/1", "before").await.unwrap();
        clients.push(client);
    }
    assert_eq!(admin.add_user("all", writes("")).await.unwrap_err().kind(), ErrorKind::Invalid);
    let first = admin.enable_authentication("admin", &["app"]).await.unwrap();
    clients[0].put("a/1", "after").await.unwrap();
    let errors = [
        clients[0].put("b/1", "after").await.err(),
        clients[0].status().await.err(),
        clients[0].admin().users().await.err(),
        clients[1].get("a/1").await.err(),
    ];
    assert_eq!(
        errors.map(|error| error.map(|error| (error.kind(), error.outcome()))),
        [Some((ErrorKind::Denied, Outcome::NotApplied)); 4]
    );
    let url = |user| cluster.url().replace("kv://", &format!("kv://{user}:{}@", first.token.reveal()));
    assert_eq!(Client::connect(url("app")).await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(Client::connect(url("admin")).await.unwrap().get("b/1").await.unwrap().unwrap().value, "before");
}

#[tokio::test]
async fn revoking_permissions_ends_open_streams() {
    let cluster = start(2).await;
    let app = Caller::add_user(&cluster, "app", writes("a/")).await;
    for revokes in [false, true] {
        let hello = Message::Hello(v1::Hello { protocol: kv_proto::PROTOCOL, ..Default::default() });
        let sent = stream::iter([v1::BatchRequestMessage { message: Some(hello) }]).chain(stream::pending());
        let batches = app.kv(&cluster, 1).await.batch(app.request(sent)).await.unwrap().into_inner();
        let mut watcher = ClusterClient::new(app.channel(cluster.addresses(2).unwrap().client).await);
        let maps = watcher.watch_topology(app.request(v1::WatchTopologyRequest::default())).await.unwrap().into_inner();
        let admin = admin(&cluster);
        let changed =
            if revokes { admin.revoke_user("app").await } else { admin.set_rights("app", writes("a/1/")).await };
        assert_eq!(changed.unwrap().unconfirmed, []);
        assert_eq!([app.is_known(&cluster, 1).await, app.is_known(&cluster, 2).await], [!revokes; 2]);
        let ends = async {
            [batches.try_collect::<Vec<_>>().await.unwrap_err(), maps.try_collect::<Vec<_>>().await.unwrap_err()]
        };
        assert_eq!(
            timeout(TIMEOUT, ends).await.unwrap().map(|end| end.code()),
            [Code::Unknown, Code::PermissionDenied]
        );
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_misses_a_revocation_is_reported_and_uses_stored_users_meanwhile() {
    let mut cluster = start(3).await;
    let app = Caller::add_user(&cluster, "app", writes("a/")).await;
    let nobody = Caller::named(cluster.certificates().unwrap(), &[]);
    cluster.kill(3).unwrap();
    assert_eq!(admin(&cluster).revoke_user("app").await.unwrap().unconfirmed, [NodeId(3)]);
    [1, 2].into_iter().for_each(|node| cluster.kill(node).unwrap());
    cluster.restart(3).unwrap();
    assert!(app.is_known(&cluster, 3).await);
    assert!(!nobody.is_known(&cluster, 3).await);
    cluster.restart(1).unwrap();
    assert!(!app.is_known(&cluster, 1).await);
    until(async || !app.is_known(&cluster, 3).await).await;
}

#[tokio::test]
async fn a_corrupt_users_file_grants_nothing_and_an_admin_is_added_through_the_directory() {
    let directory = tempfile::tempdir().unwrap();
    // This path is too long for a Unix socket address.
    let data = directory.path().join("d".repeat(120));
    let start = || TestCluster::start_secure_with(1, Some(data.clone()), |_| {});
    let token = admin(&start().await.unwrap()).add_user("app", writes("a/")).await.unwrap().token;
    fs::write(data.join("1/users"), "").unwrap();
    let refused = TestCluster::start_with(1, Some(data.clone()), |_| {}).await.unwrap_err();
    assert_eq!(refused.trouble, Trouble::Configuration, "{refused}");
    assert!(refused.message.contains("must require TLS"), "{refused}");
    let cluster = start().await.unwrap();
    client(&cluster, token.reveal()).put("a/1", "1").await.unwrap();

    let (token, unconfirmed) = kv_server::new_administrator(&data.join("1"), "rescuer").unwrap();
    let last = client(&cluster, &token).admin().acts().await.unwrap().pop().unwrap();
    assert_eq!((&*last.what, &*last.address, unconfirmed.len()), ("new administrator rescuer", "data directory", 0));
    assert_eq!(fs::metadata(data.join("1/admin.sock")).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn a_node_that_joins_has_the_users_and_a_session_stays_its_owners_through_it() {
    let mut cluster = start(1).await;
    let owner = Caller::add_user(&cluster, "a", writes("k").unterminated("k")).await;
    let other = Caller::add_user(&cluster, "b", writes("k").unterminated("k")).await;
    let node = cluster.join().await.unwrap();
    assert!(!Caller::named(cluster.certificates().unwrap(), &[]).is_known(&cluster, node).await);
    let mut kv = owner.kv(&cluster, node).await;
    let session =
        kv.open_session(owner.request(v1::OpenSessionRequest { key: "k".into() })).await.unwrap().into_inner().session;
    let put = v1::PutRequest {
        key: "k".into(),
        session: Some(v1::SessionStamp { session, sequence: 1, floor: 1 }),
        ..Default::default()
    };
    for mut kv in [kv, owner.kv(&cluster, 1).await] {
        assert_eq!(kv.put(owner.request(put.clone())).await.unwrap().into_inner().revision, Some(1));
        assert_eq!(kv.put(other.request(put.clone())).await.unwrap_err().code(), Code::FailedPrecondition);
    }
}

#[tokio::test]
async fn tokens_rotate_and_a_node_may_ask_for_a_certificate_beside_them() {
    let required = |config: &mut kv_server::Config| {
        config.tls.as_mut().unwrap().client_certificates = ClientCertificates::Required
    };
    let cluster = TestCluster::start_secure_with(1, None, required).await.unwrap();
    let mut tokens = vec![admin(&cluster).add_user("app", writes("a").unterminated("a")).await.unwrap().token];
    assert!(!Caller::with_token(&cluster, tokens[0].reveal()).is_known(&cluster, 1).await);
    for (overlap, valid) in [(86_400, &[true, true][..]), (0, &[false, false, true])] {
        tokens.push(admin(&cluster).rotate_token("app", Duration::from_secs(overlap)).await.unwrap().token);
        for (token, is_valid) in tokens.iter().zip(valid) {
            assert_eq!(client(&cluster, token.reveal()).get("a").await.is_ok(), *is_valid);
        }
    }
}

#[tokio::test]
async fn a_token_that_expired_on_one_node_stays_invalid_on_all_after_the_clock_is_set_back() {
    const DAY: Duration = Duration::from_hours(24);
    let cluster = start(2).await;
    let expiring = Caller::add_user(&cluster, "expiring", writes("a/")).await;
    let lasting = Caller::add_user(&cluster, "lasting", writes("a/")).await;
    let rotated = admin(&cluster).rotate_token("expiring", DAY).await.unwrap();
    let act = admin(&cluster).acts().await.unwrap().pop().unwrap();
    assert_eq!(rotated.old_token_until, Some(act.time + DAY));
    admin(&cluster).rotate_token("lasting", 3 * DAY).await.unwrap();
    assert!(expiring.is_known(&cluster, 2).await);

    cluster.faults(2).unwrap().advance_clock(2 * DAY);
    until(async || !expiring.is_known(&cluster, 2).await).await;
    cluster.faults(2).unwrap().advance_clock(Duration::ZERO);

    until(async || !expiring.is_known(&cluster, 1).await).await;
    assert!(!expiring.is_known(&cluster, 2).await);
    assert!(lasting.is_known(&cluster, 2).await);
}

#[tokio::test]
async fn a_prefix_that_opens_its_neighbours_is_granted_only_on_purpose_and_is_then_kept() {
    let cluster = start(1).await;
    let admin = admin(&cluster);
    let error = admin.add_user("app", writes("tenant1")).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Invalid, Outcome::NotApplied));
    assert!(error.to_string().contains(r#"also covers "tenant11""#), "{error}");

    let declared = || writes("tenant1").read("price");
    admin.add_user("app", declared().unterminated("tenant1")).await.unwrap_err();
    admin.add_user("app", declared().unterminated("tenant1").unterminated("price")).await.unwrap();

    // The stored user is now the same as one that an earlier release added.
    let error = admin.add_user("app", declared()).await.unwrap_err();
    assert!(error.to_string().contains("already exists"), "{error}");
    admin.set_rights("app", declared().write("other/")).await.unwrap();
    let token = admin.rotate_token("app", Duration::ZERO).await.unwrap().token;
    client(&cluster, token.reveal()).put("tenant10/a", "1").await.unwrap();

    admin.add_user("other", declared()).await.unwrap_err();
    admin.set_rights("app", declared().write("tenant12")).await.unwrap_err();
    admin.set_rights("app", declared().write("price")).await.unwrap_err();
    admin.set_rights("app", Rights::default().read("tenant1")).await.unwrap();
}
