//! Tests storing and reading values as JSON.

use std::assert_matches;
use std::{collections::BTreeMap, time::Duration};

use kv_client::{ErrorKind, Outcome, Revision, Transaction, json::Event, testing::MemoryKv, topics::TopicOptions};

#[derive(Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Cart {
    items: u32,
    seen: Revision,
}

fn cart(items: u32) -> Cart {
    Cart { items, seen: Revision(7) }
}

#[tokio::test(start_paused = true)]
async fn each_operation_takes_and_gives_the_type() -> kv_client::Result<()> {
    let client = MemoryKv::new().client();
    let hour = Duration::from_hours(1);
    let carts = client.json::<Cart>();
    let written = carts.put("c/1", &cart(1)).if_absent().await?;
    let plain = client.get("c/1").await?.unwrap();
    let typed = carts.get("c/1").await?.unwrap();
    assert_eq!((plain.text()?, plain.json()?), (r#"{"items":1,"seen":7}"#, cart(1)));
    assert_eq!((typed.value, Some(typed.revision), carts.get("c/0").await?), (cart(1), written.revision, None));
    let mut watching = carts.watch_prefix("c/").initial().await?;
    assert_matches!(watching.next().await.unwrap()?, Event::Exists(entry) if entry.value == cart(1));
    assert_eq!(watching.next().await.unwrap()?, Event::Synced);

    assert_eq!(carts.update("c/1", |old| cart(old.unwrap_or_default().items + 1)).ttl(hour).await?.value, cart(2));
    assert_eq!(client.ttl("c/1").await?.unwrap().ttl, Some(hour));
    assert_matches!(watching.next().await.unwrap()?, Event::Put(entry) if entry.value == cart(2));
    client.transact(Transaction::new().put_json("c/2", &cart(3))?).await?;
    client
        .transaction(async |txn| txn.put_json("c/3", &cart(txn.get_json::<Cart>("c/2").await?.unwrap().items + 1)))
        .await?;
    let last = carts.scan_prefix("c/").reverse().limit(2).await?;
    assert_eq!(last.into_iter().map(|entry| entry.value).collect::<Vec<_>>(), [cart(4), cart(3)]);
    Ok(())
}

#[tokio::test]
async fn an_error_names_the_key_and_nothing_is_written() -> kv_client::Result<()> {
    let client = MemoryKv::new().client();
    let carts = client.json::<Cart>();
    let mut watching = carts.watch(..).await?;
    let mut entries = carts.scan(..).stream();
    let written = client.put("bad", format!(r#"{{"\u001b{}":1}}"#, "x".repeat(10_000))).await?;
    carts.put("good", &cart(1)).await?;

    let errors = [
        carts.get("bad").await.unwrap_err(),
        carts.update("bad", |_| cart(1)).await.unwrap_err(),
        carts.scan(..).await.unwrap_err(),
        entries.next().await.unwrap().unwrap_err(),
        watching.next().await.unwrap().unwrap_err(),
        client.transaction(async |txn| txn.get_json::<Cart>("bad").await).await.unwrap_err(),
        client.json().put("bad", &BTreeMap::from([((1, 2), 3)])).await.unwrap_err(),
    ];

    for error in errors {
        assert_eq!(
            (error.kind(), error.outcome(), error.key()),
            (ErrorKind::Invalid, Outcome::NotApplied, Some(&b"bad"[..]))
        );
        let text = error.to_string();
        assert!(text.contains("\"bad\""), "{text}");
        assert!(text.len() < 400, "{text}");
        assert!(!text.contains('\u{1b}'), "{text}");
    }

    assert_eq!(client.get("bad").await?.map(|entry| entry.revision), written.revision);
    assert_eq!(entries.next().await.unwrap()?.key, "good");
    assert_matches!(watching.next().await.unwrap()?, Event::Put(entry) if entry.key == "good");

    client.json().update("nan", |_| f64::NAN).await.unwrap_err();
    assert_eq!(client.get("nan").await?, None);
    Ok(())
}

#[tokio::test]
async fn a_scanned_entry_decodes_like_the_entry_of_a_get() -> kv_client::Result<()> {
    let client = MemoryKv::new().client();
    client.json().put("c/1", &cart(1)).await?;
    client.put("c/2", "no JSON").await?;

    let entries = client.scan_prefix("c/").await?;
    assert_eq!(entries[0].json::<Cart>()?, cart(1));
    assert_eq!(entries[1].json::<Cart>().unwrap_err().key(), Some(&b"c/2"[..]));
    Ok(())
}

#[tokio::test]
async fn floats_round_trip_exactly() -> kv_client::Result<()> {
    let client = MemoryKv::new().client();
    let extremes = [f64::MIN, f64::MAX, f64::MIN_POSITIVE, 5e-324];
    let floats: Vec<f64> = (1..=1_000).map(|number| f64::from(number) * 1.1 / 7.0).chain(extremes).collect();
    let lists = client.json::<Vec<f64>>();
    lists.put("floats", &floats).await?;
    assert_eq!(lists.get("floats").await?.unwrap().value, floats);
    Ok(())
}

#[tokio::test]
async fn get_many_returns_one_result_for_each_key_in_order() -> kv_client::Result<()> {
    let client = MemoryKv::new().client();
    let carts = client.json::<Cart>();
    carts.put("good", &cart(1)).await?;
    client.put("bad", "[").await?;

    let results = carts.get_many(["bad", "absent", "good"]).deadline(Duration::from_mins(1)).await;
    let [bad, absent, good] = results.try_into().unwrap();
    assert_eq!(bad.unwrap_err().key(), Some(&b"bad"[..]));
    assert_eq!(absent?, None);
    assert_eq!(good?.map(|entry| (entry.key, entry.value)), Some(("good".into(), cart(1))));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn try_update_writes_nothing_after_an_error() -> Result<(), super::Failed> {
    let client = MemoryKv::new().client();
    let hour = Duration::from_hours(1);
    let carts = client.json::<Cart>();
    let take_one = |old: Option<Cart>| old.unwrap().items.checked_sub(1).map(cart).ok_or(super::Failed::from("empty"));
    carts.put("cart", &cart(1)).await?;

    let updated = carts.try_update("cart", take_one).ttl(hour).await?;
    assert_eq!(updated.value, cart(0));
    assert_eq!(client.ttl("cart").await?.unwrap().ttl, Some(hour));
    assert_eq!(carts.try_update("cart", take_one).await.unwrap_err().to_string(), "empty");
    assert_eq!(carts.get("cart").await?, Some(updated));

    client.put("bad", "[").await?;
    let error = carts.try_update("bad", take_one).await.unwrap_err().downcast::<kv_client::Error>().unwrap();
    assert_eq!((error.kind(), error.key()), (ErrorKind::Invalid, Some(&b"bad"[..])));
    Ok(())
}

#[tokio::test]
async fn topics_and_transactions_publish_json() -> kv_client::Result<()> {
    let client = MemoryKv::new().client();
    let topic = client.topic("carts");
    topic.create(TopicOptions::default()).await?;

    topic.publish_json(&cart(1))?.await?;
    client.transact(Transaction::new().publish_json(&topic, &cart(2))?).await?;
    client.transaction(async |txn| txn.publish_json(&topic, &cart(3))).await?;

    let messages = topic.history(0, None, 10).await?;
    let carts: kv_client::Result<Vec<Cart>> = messages.iter().map(|message| message.json()).collect();
    assert_eq!(carts?, [cart(1), cart(2), cart(3)]);
    Ok(())
}
