//! Tests that a transaction's closure can return the revisions of its writes.

use kv_client::{Commit, Result, Revision, testing::MemoryKv, topics::TopicOptions};

#[tokio::test]
async fn a_commit_has_the_revision_of_each_write_of_the_last_run() -> Result<()> {
    let client = MemoryKv::new().client();
    let topic = client.topic("events");
    topic.create(TopicOptions::default()).await?;

    let transaction = client.transaction(async |txn| {
        if txn.get("read").await?.is_none() {
            client.put("read", "changed").await?;
            txn.put("first run", "");
        }
        // The commit lists the revisions of increments last, whatever the order of the calls.
        txn.increment("counter", 1);
        txn.put("b", "replaced");
        txn.delete("absent");
        txn.put("a", "");
        txn.put("b", "");
        txn.publish(&topic, "saved");
        Ok(7)
    });
    let (result, commit) = transaction.with_commit().await?;

    assert_eq!(result, 7);
    assert_eq!(commit.revisions.keys().collect::<Vec<_>>(), ["a", "absent", "b", "counter"]);
    for key in ["a", "b", "counter"] {
        assert_eq!(commit.revision(key), Some(client.get(key).await?.unwrap().revision), "{key}");
    }
    assert_eq!(commit.revision("absent"), Some(Revision(0)));
    assert!(commit.published.is_some());
    Ok(())
}

#[tokio::test]
async fn a_closure_that_only_reads_has_an_empty_commit() -> Result<()> {
    let client = MemoryKv::new().client();
    for keys in [&["a"][..], &["a", "b"]] {
        let transaction = client.transaction(async |txn| {
            for key in keys {
                txn.get(key).await?;
            }
            Ok(())
        });
        assert_eq!(transaction.with_commit().await?, ((), Commit::default()));
    }
    Ok(())
}
