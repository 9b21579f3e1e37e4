//! Tests HTTP key listings that read from a snapshot.

use kv_client::Keys;
use kv_server::testing::until;
use serde_json::Value;

use crate::http::support::{Caller, start_with};

const FIRST_PAGE: &str = "/v1/keys?prefix=a/&limit=2&consistency=snapshot";

fn values(page: &Value) -> Vec<&str> {
    page["entries"].as_array().unwrap().iter().map(|entry| entry["value"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn the_pages_of_a_snapshot_are_of_one_moment_and_the_last_closes_it() {
    let (cluster, one) = start_with(2, |config| config.settings.raise_ticks = 4).await;
    let other = Caller::of(&cluster, 2);
    for number in 1..=5 {
        one.put(&format!("a/{number}"), number.to_string()).await;
    }
    let first = until(async || {
        let reply = one.ask(&format!("GET {FIRST_PAGE}")).await;
        if reply.status == 200 { Ok(reply.json()) } else { Err(reply.text()) }
    })
    .await;
    assert_eq!(values(&first), ["1", "2"]);
    for number in 3..=6 {
        one.put(&format!("a/{number}"), "later").await;
    }

    let next = format!("GET {}", first["next"].as_str().unwrap());
    for (request, says) in [
        (next.replace("consistency=snapshot&", ""), "set both"),
        (next.replace("=snapshot", "=stale"), "set both"),
        (next.replace("prefix=a/", "prefix=b/"), "outside the snapshot's range"),
        (next.replace("snapshot=", "snapshot=0"), "48 hexadecimal digits"),
        (format!("GET {FIRST_PAGE}&snapshot="), "48 hexadecimal digits"),
        ("GET /v1/keys?snapshot=true".to_owned(), "begin with only consistency=snapshot"),
        ("GET /v1/keys/a/1?consistency=snapshot".to_owned(), "only a scan or a listing"),
    ] {
        one.ask(&request).await.assert_refused(400, says);
    }
    let second = other.ask(&next).await.expect(200).json();
    assert_eq!(values(&second), ["3", "4"]);

    let last_page = second["next"].as_str().unwrap();
    for target in [last_page, FIRST_PAGE] {
        one.begin(&format!("HEAD {target}"), "").await.head().await.expect(200);
    }
    let last = one.ask(&format!("GET {last_page}")).await.expect(200).json();
    assert_eq!(values(&last), ["5"]);
    assert!(last["next"].is_null());

    for caller in [&one, &other] {
        until(async || caller.metric("kv_snapshots_open").await == 0.0).await;
        assert_eq!(caller.metric("kv_snapshots_lost_total").await, 0.0);
    }
    until(async || one.ask(&next).await.status != 200).await;
    let gone = other.ask(&next).await.assert_refused(410, "open a new snapshot");
    assert_eq!(gone.json()["kind"], "ERROR_KIND_HISTORY_LOST");
}

#[tokio::test]
#[ignore = "slow"]
async fn abandoned_first_pages_give_way_to_new_snapshots() {
    let (cluster, one) = start_with(2, |config| config.settings.raise_ticks = 4).await;
    let other = Caller::of(&cluster, 2);
    for number in 1..=5 {
        one.put(&format!("a/{number}"), number.to_string()).await;
    }
    let client = cluster.client().await.unwrap();
    let export = until(async || client.snapshot(Keys::prefix("a/")).await).await;

    let mut second_pages = Vec::new();
    for caller in [&one, &other].into_iter().cycle().take(68) {
        let first = caller.ask(&format!("GET {FIRST_PAGE}")).await.expect(200).json();
        second_pages.push(format!("GET {}", first["next"].as_str().unwrap()));
    }
    let _second_export = client.snapshot(Keys::prefix("a/")).await.unwrap();

    for oldest in &second_pages[..2] {
        one.ask(oldest).await.assert_refused(410, "open a new snapshot");
    }
    one.ask(&second_pages[67]).await.expect(200);
    assert_eq!(export.count(Keys::prefix("a/")).await.unwrap().keys, 5);
}
