//! Tests the blocking client on threads that have no async runtime.

use std::assert_matches;
use std::{sync::mpsc, thread, time::Duration};

use kv_client::{ErrorKind, Event, Keys, Transaction, blocking::Client, testing::MemoryKv};
use kv_server::testing::TestCluster;

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn threads_share_a_client_of_a_real_cluster() -> kv_client::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let cluster = runtime.block_on(TestCluster::start_with(1, None, |config| config.shards = 3)).unwrap();
    let client = Client::connect_with(kv_client::Client::builder().url(&cluster.url())?.deadline(TIMEOUT))?;
    client.put("n/sum", "0")?;
    let add = || {
        client.increment("n/count", 1).unwrap();
        let added = client.transaction(|txn| {
            txn.put("n/sum", (txn.get("n/sum")?.unwrap().number()? + 10).to_string());
            Ok(())
        });
        added.unwrap();
    };
    thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(add))));
    assert_eq!(
        client.scan(Keys::prefix("n/")).map(|entry| entry.unwrap().number().unwrap()).collect::<Vec<_>>(),
        [3, 30]
    );
    assert_eq!(client.run(|client| client.put("n/sum", "1").if_absent()).unwrap_err().kind(), ErrorKind::Conflict);
    let guard = client.lock("lock")?;
    client.transact(Transaction::new().fence(&guard).put("fenced", "1"))?;
    client.run(|client| client.put("fenced", "1").fence(&guard))?;
    guard.release()?;
    assert_eq!(client.get("lock")?, None);

    let mut changes = client.watch("fenced")?.map(Result::unwrap).filter(|event| !matches!(event, Event::Progress(_)));
    client.update("fenced", |_| "2")?;
    client.delete("fenced")?;
    drop(client);
    assert_matches!((changes.next(), changes.next()), (Some(Event::Put(_)), Some(Event::Delete { .. })));
    Ok(())
}

#[test]
fn tasks_run_between_calls_and_end_with_the_client() {
    let client = Client::new(MemoryKv::new().client()).unwrap();
    let (sender, receiver) = mpsc::channel();
    let task = async move {
        tokio::time::sleep(Duration::from_millis(1)).await;
        sender.send(()).unwrap();
        std::future::pending::<()>().await;
    };
    client.run(|_| async { drop(tokio::spawn(task)) });
    assert_eq!(receiver.recv_timeout(TIMEOUT), Ok(()));
    drop(client);
    assert_eq!(receiver.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
}

#[test]
fn a_snapshot_outlives_its_client() -> kv_client::Result<()> {
    let client = Client::new(MemoryKv::new().client())?;
    client.put("a/1", "1")?;
    let snapshot = client.snapshot(..)?;
    client.put("b/1", "2")?;
    drop(client);

    assert_eq!(snapshot.get("b/1")?, None);
    assert_eq!(snapshot.scan(..).collect::<kv_client::Result<Vec<_>>>()?.len(), 1);
    assert_eq!(snapshot.count(..)?.sum, 1);
    assert_eq!(snapshot.count_by("", "/")?.len(), 1);
    assert_eq!(snapshot.map_reduce(.., |_| 1, |a, b| a + b)?, Some(1));

    snapshot.close()?;
    assert_eq!(snapshot.get("a/1").unwrap_err().kind(), ErrorKind::HistoryLost);
    Ok(())
}

#[test]
fn a_registration_is_renewed_after_its_client_is_dropped() -> kv_client::Result<()> {
    let kv = MemoryKv::new();
    let registration = Client::new(kv.client())?.register("service", "address", Duration::from_millis(300))?;

    let other = Client::new(kv.client())?;
    let changes = other.watch(Keys::key(registration.key()))?;
    other.delete("service")?;
    assert!(changes.map(Result::unwrap).any(|event| matches!(event, Event::Put(_))));

    registration.end()?;
    assert_eq!(other.get("service")?, None);
    Ok(())
}

#[test]
fn a_client_iterates_over_an_async_stream_and_closes() -> kv_client::Result<()> {
    let kv = MemoryKv::new();
    let client = Client::new(kv.client())?;
    client.put_copy("a", b"1")?;
    assert!(client.try_transaction(|txn| txn.get("a"))?.is_some());

    let entries = client.run(|client| async { client.scan(..).keys_only().stream() });
    assert_eq!(client.iterate(entries).count(), 1);

    drop(client.lock("lock")?);
    client.close()?;
    assert_eq!(Client::new(kv.client())?.get("lock")?, None);
    Ok(())
}
