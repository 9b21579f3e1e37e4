//! Checks the queue and the blob written by release 0.1.2 and later (see `tests/system/releases/topics-and-blobs`).

use std::time::Duration;

use futures_util::TryStreamExt;
use kv_client::Client;

pub(super) async fn check_blob(client: &Client) {
    let films = client.blobs("films");
    let bytes = films.get("one").await.unwrap().expect("the blob is there").bytes().await.unwrap();
    assert!(bytes == "a line of the film\n".repeat(40_000).as_bytes()[..600_000]);
    assert_eq!(client.scan_prefix("blobs/films/u/").await.unwrap().len(), 1, "the replaced blob is still garbage");
}

/// Checks the state of the `jobs` queue that an old release wrote. Then claims and acknowledges the messages that are
/// ready for delivery, which must match `due`.
pub(super) async fn check_queue(client: &Client, due: &[&str]) {
    let jobs = client.topic("jobs");
    let group = jobs.describe().await.unwrap().groups().remove(0);
    assert_eq!((group.name.as_str(), group.waiting, group.pending, group.dead), ("workers", 2, 1, 1));
    let dead: Vec<_> = jobs.group("workers").dead().await.unwrap().try_collect().await.unwrap();
    assert_eq!(Vec::from_iter(dead.iter().map(|message| message.text().unwrap())), ["dead"]);

    let claimed = jobs.consume("workers").batch(10).claim(Duration::ZERO).await.unwrap();
    assert_eq!(Vec::from_iter(claimed.iter().map(|delivery| delivery.text().unwrap())), due);
    for delivery in claimed {
        assert_eq!(delivery.attempts(), if delivery.value == "pending" { 2 } else { 1 });
        delivery.ack().await.unwrap();
    }
    assert_eq!(jobs.publish("since").await.unwrap().offset, 5);
}
