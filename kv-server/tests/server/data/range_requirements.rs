//! Tests transactions that require the contents of a key range.

use std::assert_matches;

use futures_util::{TryStreamExt, future::try_join_all};
use kv_client::{Client, Keys};
use kv_proto::v1::{self, transact_response::Outcome};
use tonic::Code;

use super::support::{TIMEOUT, cluster, node, prefix, with_deadline};

#[tokio::test]
async fn a_scan_returns_a_requirement_that_holds_until_its_part_of_the_range_changes() {
    let (cluster, client) = cluster(3, 4, |_| {}).await;
    // The values fill several pages, so the leader needs several to compare them.
    for name in ["b", "d", "f", "h"] {
        client.put(format!("dir/{{7}}/{name}"), vec![0; 900_000]).await.unwrap();
    }
    let mut kv = node(&cluster, 2).await;
    let mut scans = Vec::new();
    for (limit, reverse) in [(None, false), (Some(3), false), (Some(3), true), (Some(0), false)] {
        let scan =
            v1::ScanRequest { range: prefix("dir/{7}/"), limit, reverse, requirement: true, ..Default::default() };
        let pages: Vec<_> = kv.scan(with_deadline(scan)).await.unwrap().into_inner().try_collect().await.unwrap();
        scans.push(v1::Requirement { range: pages.last().unwrap().requirement.clone(), ..Default::default() });
    }

    let absent = v1::Requirement { key: "absent".into(), ..Default::default() };
    let mut holding = async || {
        let mut holds = Vec::new();
        for scan in &scans {
            let request =
                v1::TransactRequest { requirements: vec![absent.clone(), scan.clone()], ..Default::default() };
            let outcome = kv.transact(with_deadline(request)).await.unwrap().into_inner().outcome.unwrap();
            assert_matches!(outcome, Outcome::Committed(_) | Outcome::Unmet(v1::Unmet { requirement: 1, current: 0 }));
            holds.push(matches!(outcome, Outcome::Committed(_)));
        }
        holds
    };
    assert_eq!(holding().await, [true; 4]);
    client.put("dir/{7}/g", "").await.unwrap();
    assert_eq!(holding().await, [false, true, false, true]);
    client.delete("dir/{7}/g").await.unwrap();
    client.put("dir/{7}/b", "").await.unwrap();
    assert_eq!(holding().await, [false, false, true, true]);

    let malformed = Some(v1::RangeRequirement { range: prefix("dir/{7}/"), digest: "4".to_owned() });
    for (requirements, says) in [
        (vec![scans[0].clone(), absent.clone()], "list the ranges last"),
        (vec![v1::Requirement { range: scans[0].range.clone(), ..absent.clone() }], "leave both out"),
        (vec![v1::Requirement { range: malformed, ..Default::default() }], "copy it from a scan"),
        (vec![scans[0].clone(); 17], "more than 16 ranges"),
    ] {
        let request = v1::TransactRequest { requirements, ..Default::default() };
        let status = kv.transact(with_deadline(request)).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains(says), "{status}");
    }
    let untagged = v1::ScanRequest { range: prefix("dir/"), requirement: true, ..Default::default() };
    assert_eq!(kv.scan(with_deadline(untagged)).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn concurrent_clients_fill_a_range_exactly_and_announce_each_key() {
    let (cluster, client) = cluster(3, 2, |_| {}).await;
    let topic = client.topic("bookings");
    topic.create(Default::default()).await.unwrap();

    let guests = (0..8).map(async |guest| {
        let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap();
        let booking = client.transaction(async |txn| {
            if txn.count(Keys::prefix("show/{7}/")).await? < 5 {
                txn.put(format!("show/{{7}}/{guest}"), "");
                txn.publish(&topic, "booked");
            }
            Ok(())
        });
        booking.await
    });
    try_join_all(guests).await.unwrap();
    assert_eq!(client.scan_prefix("show/").await.unwrap().len(), 5);
    assert_eq!(topic.describe().await.unwrap().messages(), 5);
}
