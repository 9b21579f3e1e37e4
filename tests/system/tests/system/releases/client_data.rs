//! A program that uses all that `kv_client` gained for data in release 0.1.1: names, signatures, fields and variants.
//! That it compiles is the test; it also runs. [`super::client_admin`] has the rest of that release.
//!
//! It is never changed. What a later release adds belongs into a file of its own.

use std::{collections::HashSet, ops::Bound, time::Duration};

use futures_util::Stream;
use kv_client::{
    Client, Committed, Consistency, Election, Entries, Entry, Error, ErrorKind, Event, GetTtl, Increment, Interactive,
    KeyEntry, Keys, LOCK_TTL_DEFAULT, Leaders, Lock, LockGuard, NearCacheStatistics, Next, Outcome, Receipt, Renew,
    Result, Revision, Scan, Transact, Transaction, Txn, Update, Watch, WatchToken, Watching,
    load::{Kv, Load, Plan},
    testing::{Failure, MemoryKv},
};
use kv_server::testing::TestCluster;

const WAIT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// An application's own error.
#[derive(Debug)]
enum Refusal {
    Store(Error),
    Own,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

/// Applications move these between tasks.
fn sent<T: Send>(value: T) -> T {
    value
}

fn stream<T>(_: &(impl Stream<Item = Result<T>> + Send + Unpin)) {}

async fn expiry_and_counters(client: &Client) -> Result<()> {
    let revision = client.put_copy("expires", b"soon").ttl(HOUR).await?.revision.unwrap();
    let get: GetTtl = client.ttl("expires").consistency(Consistency::Linearizable).deadline(WAIT);
    let KeyEntry { key, value, revision: found, ttl, .. } = get.await?.unwrap();
    assert_eq!((&key[..], &value[..], found), (&b"expires"[..], &b"soon"[..], revision));
    assert!(ttl.is_some_and(|ttl| ttl > HOUR / 2 && ttl < 2 * HOUR));
    let renew: Renew = client.renew("expires", 4 * HOUR).if_revision(revision).deadline(WAIT);
    let _: Receipt = renew.await?;
    assert!(client.ttl("expires").await?.unwrap().ttl > Some(3 * HOUR));
    let increment: Increment = client.increment("count", -2).ttl(HOUR).deadline(WAIT);
    assert_eq!(increment.await?, -2_i64);
    Ok(())
}

async fn updates(client: &Client) -> Result<()> {
    let update: Update<'_> = client.update("updated", |held: Option<&Entry>| format!("{}", held.is_some()));
    assert_eq!(update.deadline(WAIT).await?.unwrap().value, "false");
    let refused = client.put("updated", "other").if_absent().return_previous().await.unwrap_err();
    assert_eq!(refused.current_entry().unwrap().value, "false");
    for (next, is_there) in [(Next::Keep, true), (Next::Put("new".into()), true), (Next::Delete, false)] {
        assert_eq!(client.update("updated", |_| next.clone()).await?.is_some(), is_there);
    }
    let update: Update<'_, Refusal> = client.try_update("updated", |_| Err::<Next, _>(Refusal::Own));
    match update.await {
        Err(Refusal::Own) => Ok(()),
        Err(Refusal::Store(error)) => Err(error),
        Ok(entry) => panic!("{entry:?}"),
    }
}

async fn scans(client: &Client) -> Result<()> {
    for key in ["s/a", "s/b", "s/c"] {
        client.put(key, key).await?;
    }
    let ranges: [Keys; 11] = [
        Keys::all(),
        Keys::default(),
        Keys::key("s/b"),
        Keys::prefix("s/").from("s/b").to("s/c"),
        Keys::range("s/a".."s/c"),
        ("s/a"..="s/b").into(),
        ("s/b"..).into(),
        (.."s/c").into(),
        (..="s/b").into(),
        (..).into(),
        (Bound::Excluded("s/a"), Bound::Unbounded).into(),
    ];
    assert!(ranges.iter().all(|keys| keys.contains("s/b") && *keys == keys.clone()));
    let scan: Scan = client.scan("s/a".."s/z").reverse().after("s/c").limit(1).keys_only();
    let found: Vec<KeyEntry> = scan.clone().consistency(Consistency::Linearizable).deadline(WAIT).await?;
    assert_eq!((found.len(), &found[0].key[..], found[0].value.len()), (1, &b"s/b"[..], 0));
    let mut entries: Entries = client.scan_prefix("s/").stream();
    stream::<KeyEntry>(&entries);
    assert_eq!(entries.next().await.unwrap()?.key, "s/a");
    Ok(())
}

async fn transactions(client: &Client) -> Result<()> {
    let revision = client.put("t/old", "1").await?.revision.unwrap();
    let transaction = Transaction::new().require("t/old", revision).require_absent("t/new").get("t/old");
    let transaction = transaction.put("t/new", "2").put_with_ttl("t/short", "3", HOUR).delete("t/old");
    let transact: Transact = client.transact(transaction.clone()).deadline(WAIT);
    let Committed { revisions, reads, .. } = transact.await?;
    assert_eq!((revisions.len(), reads), (3, Some(vec![Some(Entry { value: "1".into(), revision })])));
    let refused = client.transact(Transaction::default().require_absent("t/new")).await.unwrap_err();
    assert_eq!((refused.kind(), refused.key()), (ErrorKind::Conflict, Some(&b"t/new"[..])));
    let interactive: Interactive<'_, usize> = client.transaction(|txn: Txn| async move {
        let Entry { value, revision: _ } = txn.get("t/new").await?.unwrap();
        txn.put("t/copy", value.clone());
        txn.put_with_ttl("t/short", value.clone(), HOUR);
        txn.delete("t/new");
        Ok(value.len())
    });
    assert_eq!(sent(interactive.deadline(WAIT).into_future()).await?, 1);
    let own: Interactive<'_, (), Refusal> = client.try_transaction(|_| async { Err(Refusal::Own) });
    assert!(matches!(own.await, Err(Refusal::Own)));
    Ok(())
}

/// The next event in a word, without those that only tell the place.
async fn next_word(watching: &mut Watching) -> Result<String> {
    loop {
        return Ok(match watching.next().await.unwrap()? {
            Event::Exists(KeyEntry { key, .. }) => format!("exists {key:?}"),
            Event::Put(KeyEntry { key, .. }) => format!("put {key:?}"),
            Event::Delete { key, revision: Revision(_) } => format!("delete {key:?}"),
            Event::Expired { key, revision: Revision(_) } => format!("expired {key:?}"),
            Event::HistoryLost => "lost".to_owned(),
            Event::Synced => "synced".to_owned(),
            Event::Progress(token) => {
                let _: WatchToken = token;
                continue;
            }
            _ => "new".to_owned(),
        });
    }
}

async fn watches(client: &Client) -> Result<()> {
    client.put("w/1", "one").await?;
    let watch: Watch = client.watch_prefix("w/").initial().keys_only().deadline(WAIT);
    let mut watching: Watching = watch.clone().await?;
    stream::<Event>(&watching);
    assert_eq!([next_word(&mut watching).await?, next_word(&mut watching).await?], ["exists b\"w/1\"", "synced"]);
    let token: WatchToken = watching.token();
    let same = HashSet::from([WatchToken::from_bytes(token.as_bytes())?, token.to_string().parse()?, token.clone()]);
    assert_eq!(same.len(), 1);
    client.delete("w/1").await?;
    let mut resumed = client.watch(Keys::prefix("w/")).after(token).await?;
    assert_eq!(next_word(&mut resumed).await?, "delete b\"w/1\"");
    Ok(())
}

async fn locks(client: &Client) -> Result<()> {
    let lock: Lock = client.lock("lock").ttl(LOCK_TTL_DEFAULT + HOUR).wait(WAIT).value("holder");
    let guard: LockGuard = sent(lock.await?);
    let token: Revision = guard.token();
    assert_eq!((guard.name(), guard.is_lost()), (&b"lock"[..], false));
    assert_eq!(client.get("lock").await?.unwrap().revision, token);
    client.transact(Transaction::new().fence(&guard).put("fenced", "1")).await?;
    let guard_of_body = &guard;
    let fenced = client.transaction(|txn| async move {
        txn.fence(guard_of_body);
        txn.put("fenced", "2");
        Ok(())
    });
    fenced.await?;
    let lost = tokio::spawn(guard.lost());
    guard.release().await?;
    lost.abort();
    let election: Election = client.election("office");
    let _elected: LockGuard = election.clone().campaign("ada").ttl(HOUR).await?;
    assert_eq!(election.leader().await?.unwrap().value, "ada");
    let mut leaders: Leaders = election.observe().await?;
    stream::<Option<Entry>>(&leaders);
    assert_eq!(leaders.next().await.unwrap()?.unwrap().value, "ada");
    Ok(())
}

async fn all(client: &Client) -> Result<()> {
    expiry_and_counters(client).await?;
    updates(client).await?;
    scans(client).await?;
    transactions(client).await?;
    watches(client).await?;
    locks(client).await
}

#[tokio::test]
async fn a_program_of_release_0_1_1_runs_on_a_cluster() {
    let cluster = TestCluster::start(1).await.unwrap();
    let builder = Client::builder().url(&cluster.url()).unwrap().deadline(WAIT).connect_deadline(WAIT);
    let client = builder.near_cache("near/", 1 << 20).connect_lazy().unwrap();
    sent(all(&client)).await.unwrap();
    client.get("near/a").consistency(Consistency::Bounded(HOUR)).await.unwrap();
    let NearCacheStatistics { hits, misses, entries, bytes, evictions, invalidations, resets, failures, .. } =
        client.near_cache_statistics();
    let _: ([u64; 4], [usize; 2]) = ([evictions, invalidations, resets, failures], [entries, bytes]);
    assert_eq!(hits + misses, 1);
    let mut load = Load::start(vec![Kv::from(client)], Plan { count: Some(4), ..Plan::default() }).unwrap();
    load.until_counted().await;
    load.until_stopped().await;
    let _: u64 = load.keys_used();
}

#[tokio::test]
async fn a_program_of_release_0_1_1_runs_in_memory() {
    let kv = MemoryKv::default();
    let client = kv.clone().client();
    all(&client).await.unwrap();
    let mut watching = client.watch(Keys::key("expires")).await.unwrap();
    kv.advance(5 * HOUR);
    assert_eq!(next_word(&mut watching).await.unwrap(), "expired b\"expires\"");
    client.put("expires", "never").await.unwrap();
    kv.forget_history();
    assert_eq!(next_word(&mut watching).await.unwrap(), "lost");
    let kinds: [fn(Failure) -> Failure; 9] = [
        Failure::gets,
        Failure::puts,
        Failure::deletes,
        Failure::renewals,
        Failure::increments,
        Failure::transactions,
        Failure::scans,
        Failure::watches,
        Failure::writes,
    ];
    for kind in kinds {
        kv.fail(kind(Failure::new(ErrorKind::Denied)).outcome(Outcome::NotApplied).always());
    }
    assert_eq!(client.get("key").await.unwrap_err().kind(), ErrorKind::Denied);
    kv.heal();
    kv.fail(Failure::new(ErrorKind::Timeout).after_the_fact().key("key").times(1));
    assert_eq!(client.put("key", "written").await.unwrap_err().outcome(), Outcome::Unknown);
    assert_eq!(client.get("key").await.unwrap().unwrap().value, "written");
    assert_ne!(ErrorKind::Unsupported, ErrorKind::Denied);
}
