//! Tests `count`, `map_reduce` and `delete_prefix` against the in-memory store with injected failures.

use kv_client::{
    Client, ErrorKind, KeyEntry, Outcome,
    testing::{Failure, MemoryKv},
};

async fn filled() -> (MemoryKv, Client) {
    let kv = MemoryKv::new();
    let client = kv.client();
    for number in 0..1_500 {
        client.put(format!("k/{number:04}"), "v").await.unwrap();
    }
    (kv, client)
}

#[tokio::test(start_paused = true)]
async fn map_reduce_resumes_after_its_last_key_until_the_third_consecutive_failure() {
    use ErrorKind::{Denied, Unavailable};
    for (kind, times, expected) in
        [(Unavailable, 2, Ok(Some(1_500))), (Unavailable, 3, Err(Unavailable)), (Denied, 1, Err(Denied))]
    {
        let (kv, client) = filled().await;
        let map = move |entry: KeyEntry| {
            if entry.key == "k/0005" || entry.key == "k/0500" {
                kv.fail(Failure::new(kind).scans().times(times));
            }
            1
        };
        assert_eq!(client.map_reduce(.., map, |a, b| a + b).await.map_err(|error| error.kind()), expected);
    }
}

#[tokio::test]
#[should_panic(expected = "in map")]
async fn a_panic_of_map_reaches_the_caller() {
    let _never = filled().await.1.map_reduce(.., |_| panic!("in map"), |(), ()| ()).await;
}

#[tokio::test]
async fn a_count_fails_with_any_of_its_pages() {
    let (kv, client) = filled().await;
    let count = client.count(..).on_progress(|_| kv.fail(Failure::new(ErrorKind::Unavailable).scans()));
    assert_eq!(count.await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn a_failed_prefix_deletion_reports_its_progress() {
    let (kv, client) = filled().await;
    assert_eq!(client.delete_prefix("").await.unwrap_err().kind(), ErrorKind::Invalid);
    kv.fail(Failure::new(ErrorKind::Unavailable).deletes().always());
    assert_eq!(client.delete_prefix("k/").await.unwrap_err().outcome(), Outcome::NotApplied);
    kv.heal();
    kv.fail(Failure::new(ErrorKind::Unavailable).deletes().key("k/0700"));
    let mut deleted = 0;
    let error = client.delete_prefix("k/").on_progress(|keys| deleted = keys).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::Unknown));
    assert_eq!(client.delete_prefix("").allow_all_keys().await.unwrap(), 1_500 - deleted);
    assert_eq!(client.map_reduce(.., drop, |(), ()| ()).await.unwrap(), None);
}
