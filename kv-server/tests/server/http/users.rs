//! Tests that a node with TLS and users enforces the same permissions over HTTP as over gRPC.

use kv_client::admin::{Limits, Rights};
use kv_server::testing::{TestCluster, until};

use crate::http::support::{Caller, with_data};

pub(super) async fn add_user(cluster: &TestCluster, name: &str, rights: Rights) -> Caller {
    let created = cluster.client().await.unwrap().admin().add_user(name, rights).await.unwrap();
    Caller::of(cluster, 1).with(&format!("authorization: Bearer {}", created.token.reveal()))
}

#[tokio::test]
async fn each_caller_has_exactly_its_permissions() {
    let cluster = TestCluster::start_secure_with(2, None, |config| {
        with_data(config);
        config.http_origins = vec!["https://app.example.com".to_owned()];
    });
    let cluster = cluster.await.unwrap();

    let nobody = Caller::of(&cluster, 1);
    let callers = [
        nobody.clone(),
        nobody.with("authorization: Bearer kv_0"),
        add_user(&cluster, "reader", Rights::default().read("a/")).await,
        add_user(&cluster, "other", Rights::default().write("b/")).await,
        add_user(&cluster, "writer", Rights::default().write("a/")).await,
    ];

    for (request, statuses) in [
        ("PUT /v1/keys/a%2Fk?timeout=60", [401, 401, 403, 403, 200]),
        ("PUT /v1/keys?key=a/k&ttl=1h&timeout=60", [401, 401, 403, 403, 200]),
        ("GET /v1/keys/a%2Fk", [401, 401, 200, 403, 200]),
        ("GET /v1/keys/a%2Fk?with_ttl", [401, 401, 200, 403, 200]),
        ("POST /v1/keys/a%2Fn?increment=1&timeout=60", [401, 401, 403, 403, 200]),
        ("GET /v1/keys?prefix=a/", [401, 401, 200, 403, 200]),
        ("GET /v1/keys?prefix=a", [401, 401, 403, 403, 403]),
        ("GET /v1/keys?from=a/", [401, 401, 403, 403, 403]),
        ("GET /v1/watch?prefix=a/", [401, 401, 200, 403, 200]),
        ("GET /v1/watch", [401, 401, 403, 403, 403]),
        ("DELETE /v1/keys/a%2Fk", [401, 401, 403, 403, 200]),
        ("GET /v1/keys/a%2Fk", [401, 401, 404, 403, 404]),
    ] {
        for (caller, status) in callers.iter().zip(statuses) {
            let reply = caller.ask(request).await;
            assert_eq!(reply.status, status, "{request}: {}", reply.text());
            assert_eq!(reply.header("www-authenticate"), (status == 401).then_some("Bearer"));
            if [401, 403].contains(&status) {
                reply.assert_refused(status, "");
            }
        }
    }

    let [.., reader, other, writer] = callers;
    other.with("if-none-match: \"0\"").ask("GET /v1/keys/a%2Fk?wait=10m").await.assert_refused(403, "other may not");
    reader.with("if-none-match: \"0\"").ask("GET /v1/keys/a%2Fk?wait=10ms").await.expect(404);
    reader.ask("GET /v1/keys").await.assert_refused(403, "; the user may read \"a/\"");
    writer.ask("PUT /v1/keys/b").await.assert_refused(403, "; the user may read and write \"a/\"");
    writer.ask("GET /metrics").await.expect(403);
    writer.without_tls().ask("PUT /v1/keys/a%2Fk").await.assert_refused(401, "requires TLS");
    writer.with(&format!("origin: https://{}", writer.address)).ask("GET /v1/keys/a%2Fk").await.expect(404);

    // A preflight carries no token, and the page must be able to read why its request was rejected.
    let page = nobody.with("origin: https://app.example.com");
    page.with("access-control-request-method: GET").ask("OPTIONS /v1/keys/a%2Fk").await.expect(204);
    assert!(page.ask("GET /v1/keys/a%2Fk").await.expect(401).header("access-control-allow-origin").is_some());
}

#[tokio::test]
async fn a_revoked_user_loses_its_watch_its_wait_and_its_open_connection() {
    let cluster = TestCluster::start_secure_with(1, None, with_data).await.unwrap();
    let reader = add_user(&cluster, "reader", Rights::default().read("a/")).await;
    let mut wait = reader.with("if-none-match: \"0\"").begin("GET /v1/keys/a%2Fk?wait=10m", "").await;
    let (mut watch, _) = reader.watch("prefix=a/").await;
    let client = cluster.client().await.unwrap();
    let mut kept = reader.begin("GET /v1/keys/a%2Fk", "").await;
    kept.reply().await.expect(404);
    client.admin().revoke_user("reader").await.unwrap();
    kept.send("GET /v1/keys/a%2Fk", b"").await;
    kept.reply().await.assert_refused(401, "revoked");
    assert!(kept.rest().await.is_empty());
    client.put("a/k", "secret").await.unwrap();
    assert_eq!(watch.event().await.name, "failed");
    assert_eq!(wait.reply().await.json()["outcome"], "OUTCOME_NOT_APPLIED");
}

#[tokio::test]
async fn the_ids_of_events_count_for_a_users_bytes() {
    let cluster = TestCluster::start_secure_with(1, None, with_data).await.unwrap();
    let reader = add_user(&cluster, "reader", Rights::default().read("a").unterminated("a")).await;
    let client = cluster.client().await.unwrap();
    let (_, begin) = reader.watch("key=a").await;
    futures_util::future::try_join_all((0..900).map(|_| client.put("a", "").into_future())).await.unwrap();
    // The keys and values alone fit into the byte limit, but sending the event ids takes most of a minute.
    client.admin().limit_user("reader", Limits { bytes: Some(1_100), ..Limits::default() }).await.unwrap();
    let _watch = reader.watch(&format!("key=a&after={begin}")).await;
    until(async || reader.ask("GET /v1/keys/a").await.status == 429).await;
}
