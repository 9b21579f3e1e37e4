//! Test scenarios that work with any client. Each scenario uses its own keys, so that they can all run concurrently.

use std::assert_matches;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use kv_client::{Client, ErrorKind, Event, Keys, Outcome, Revision, Transaction, Txn, VALUE_BYTES_MAX, WatchToken};

use crate::client_data::{TIMEOUT, event, keys, put, put_all, text, with_timeout};

const HOUR: Duration = Duration::from_hours(1);

pub(crate) async fn all(client: &Client) {
    tokio::join!(
        scans(client),
        expiry(client),
        counters(client),
        transactions(client),
        interactive_transactions(client),
        transfers_keep_their_sum(client),
        watches(client),
        a_listing_resumes_after_every_event(client),
        locks(client),
        contenders_hold_a_lock_one_at_a_time(client),
        elections(client),
    );
}

async fn scans(client: &Client) {
    let all: Vec<_> = (0..1_300).map(|number| format!("scan/{number:04}")).collect();
    put_all(client, &all, "v").await;
    put_all(client, &["scan".into(), "scan0".into()], "outside").await;
    let scan = || client.scan_prefix("scan/");
    let found = scan().await.unwrap();
    assert_eq!(keys(&found), all);
    assert!(found.iter().all(|entry| entry.value == "v" && entry.ttl.is_none()));
    assert_eq!(found[7].revision, client.get(&all[7]).await.unwrap().unwrap().revision);
    let reversed = scan().reverse().keys_only().await.unwrap();
    assert!(keys(&reversed).iter().eq(all.iter().rev()));
    assert!(reversed.iter().all(|entry| entry.value.is_empty()));
    assert_eq!(keys(&scan().after(&all[9]).limit(1_001).await.unwrap()), all[10..1_011]);
    assert_eq!(keys(&scan().after(&all[2]).reverse().await.unwrap()), ["scan/0001", "scan/0000"]);
    assert_eq!(keys(&client.scan(&all[3]..&all[5]).await.unwrap()), all[3..5]);
    assert_eq!(keys(&client.scan(&all[3]..=&all[5]).await.unwrap()), all[3..=5]);
    assert_eq!(keys(&client.scan(Keys::prefix("scan/").from(&all[1_298])).await.unwrap()), all[1_298..]);
    assert_eq!(keys(&client.scan(Keys::key("scan")).await.unwrap()), ["scan"]);
    for empty in [scan().limit(0), client.scan("z".."z"), client.scan(..""), client.scan_prefix(b"\xff\xff")] {
        assert_eq!(empty.await.unwrap(), []);
    }
    let large: Vec<_> = (0..4).map(|number| format!("large/{{tag}}/{number}")).collect();
    put_all(client, &large, vec![7; 600_000]).await;
    assert_eq!(keys(&client.scan_prefix("large/{tag}").await.unwrap()), large);
}

async fn expiry(client: &Client) {
    let left = async |key| client.ttl(key).await.unwrap().unwrap().ttl;
    let written = client.put("ttl/long", "v").ttl(HOUR).await.unwrap().revision;
    assert!(left("ttl/long").await.is_some_and(|left| left <= HOUR && left > HOUR / 2));
    assert!(client.scan_prefix("ttl/long").await.unwrap()[0].ttl.is_some());
    let renewed = client.renew("ttl/long", 3 * HOUR).if_revision(written.unwrap()).await.unwrap();
    assert_eq!(renewed.revision, written);
    assert!(left("ttl/long").await > Some(2 * HOUR));
    let other = client.renew("ttl/long", HOUR).if_revision(written.unwrap().next()).await.unwrap_err();
    assert_eq!((other.kind(), other.current()), (ErrorKind::Conflict, written));
    client.put("ttl/long", "for ever").await.unwrap();
    assert_eq!(left("ttl/long").await, None);

    let mut watching = client.watch(Keys::key("ttl/short")).await.unwrap();
    client.put("ttl/short", "v").ttl(Duration::from_nanos(1)).await.unwrap();
    let written = put(&mut watching).await.revision;
    assert_matches!(event(&mut watching).await, Event::Expired { revision, .. } if revision > written);
    assert_eq!(client.ttl("ttl/short").await.unwrap(), None);
}

async fn counters(client: &Client) {
    let additions: Vec<_> = (0..20).map(|_| tokio::spawn(client.increment("count/a", 1).into_future())).collect();
    let mut sums = Vec::new();
    for addition in additions {
        sums.push(addition.await.unwrap().unwrap());
    }
    sums.sort_unstable();
    assert_eq!(sums, (1..=20).collect::<Vec<_>>());
    assert_eq!(client.increment("count/a", -25).ttl(HOUR).await.unwrap(), -5);
    let entry = client.ttl("count/a").await.unwrap().unwrap();
    assert_eq!((text(&entry.value), entry.ttl), ("-5".into(), None), "only a new key gets the time to live");
    client.increment("count/b", 1).ttl(HOUR).await.unwrap();
    client.increment("count/b", 1).await.unwrap();
    assert!(client.ttl("count/b").await.unwrap().unwrap().ttl.is_some());
}

async fn transactions(client: &Client) {
    let old = client.put("{txn}a", "old").await.unwrap().revision.unwrap();
    let change = Transaction::new().require_absent("{txn}b").require("{txn}a", old).get("{txn}a").get("{txn}b");
    let change = change.put("{txn}a", "new").delete("{txn}none").put_with_ttl("{txn}b", "b", HOUR);
    let committed = client.transact(change).await.unwrap();
    let reads: Vec<_> =
        committed.reads.unwrap().iter().map(|read| read.as_ref().map(|entry| text(&entry.value))).collect();
    assert_eq!(reads, [Some("old".into()), None]);
    let now = client.scan_prefix("{txn}").await.unwrap();
    assert_eq!(committed.revisions, [now[0].revision, Revision(0), now[1].revision]);
    assert!(now[0].ttl.is_none());
    assert!(now[1].ttl.is_some());

    let stale = Transaction::new().require_absent("{txn}c").require("{txn}a", old).delete("{txn}b");
    let error = client.transact(stale).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Conflict, Outcome::NotApplied));
    assert_eq!((error.key(), error.current()), (Some(&b"{txn}a"[..]), Some(now[0].revision)));
    assert!(client.get("{txn}b").await.unwrap().is_some());
}

async fn interactive_transactions(client: &Client) {
    let runs = AtomicU32::new(0);
    let copied = client.transaction(async |txn| {
        let source = txn.get("{inter}source").await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            client.put("{inter}source", "late").await?;
            assert_eq!(txn.get("{inter}source").await?, None, "a second read gives the same");
        }
        txn.put("{inter}copy", "first");
        txn.put("{inter}copy", source.map_or_default(|entry| entry.value));
        txn.delete("{inter}source");
        assert_eq!(txn.get("{inter}source").await?, None);
        Ok(txn.get("{inter}copy").await?.unwrap().value)
    });
    assert_eq!((copied.await.unwrap(), runs.load(Ordering::Relaxed)), ("late".into(), 2));
    let now = client.scan_prefix("{inter}").await.unwrap();
    assert_eq!((keys(&now), text(&now[0].value)), (vec!["{inter}copy".to_owned()], "late".into()));
}

async fn transfers_keep_their_sum(client: &Client) {
    async fn balance(txn: &Txn, account: &str) -> kv_client::Result<i64> {
        let entry = txn.get(account).await?;
        tokio::task::yield_now().await;
        Ok(entry.map_or(0, |entry| text(&entry.value).parse().unwrap()))
    }

    const ACCOUNTS: [&str; 3] = ["{bank}0", "{bank}1", "{bank}2"];
    let teller = |teller: usize| {
        let client = client.clone();
        tokio::spawn(async move {
            let (from, to) = (ACCOUNTS[teller % 3], ACCOUNTS[(teller + 1) % 3]);
            for _ in 0..5 {
                let transfer = client.transaction(async |txn| {
                    txn.put(from, (balance(&txn, from).await? - 1).to_string());
                    txn.put(to, (balance(&txn, to).await? + 1).to_string());
                    Ok(())
                });
                transfer.deadline(TIMEOUT).await.unwrap();
            }
        })
    };

    let balances = || {
        let [a, b, c] = ACCOUNTS;
        let read =
            move |txn| async move { Ok([balance(&txn, a).await?, balance(&txn, b).await?, balance(&txn, c).await?]) };
        client.transaction(read).deadline(TIMEOUT)
    };

    let tellers: Vec<_> = (0..4).map(teller).collect();
    for teller in tellers {
        assert_eq!(balances().await.unwrap().iter().sum::<i64>(), 0);
        teller.await.unwrap();
    }
    assert_eq!(balances().await.unwrap(), [-5, 5, 0]);
}

async fn watches(client: &Client) {
    client.put("watch/{w}before", "v").await.unwrap();
    let mut watching = client.watch_prefix("watch/").await.unwrap();
    let mut without_values = client.watch_prefix("watch/").keys_only().await.unwrap();
    client.put("watch0", "outside").await.unwrap();
    let together = Transaction::new().put("watch/{w}a", "1").put("watch/{w}b", "2").delete("watch/{w}before");
    let revisions = client.transact(together).await.unwrap().revisions;
    let first = put(&mut watching).await;
    assert_eq!((text(&first.key), text(&first.value), first.revision), ("watch/{w}a".into(), "1".into(), revisions[0]));
    assert_eq!(put(&mut without_values).await.value, "");

    // This token points into the middle of a multi-event response.
    let saved: WatchToken = format!("{}\n", watching.token()).parse().unwrap();
    let resumed = client.watch_prefix("watch/").after(saved).await.unwrap();
    for mut watching in [watching, resumed] {
        assert_eq!(put(&mut watching).await.key, "watch/{w}b");
        assert_eq!(event(&mut watching).await, Event::Delete { key: "watch/{w}before".into(), revision: revisions[2] });
    }
}

/// Checks that a watch that starts by listing the existing keys can be resumed after any event. While modifying the
/// keys, the test restarts the watch from its resume token after every event. Each new watch must continue exactly
/// where the previous one stopped.
async fn a_listing_resumes_after_every_event(client: &Client) {
    let all: Vec<_> = (0..10).map(|number| format!("list/{number}")).collect();
    put_all(client, &all, "old").await;
    let mut watching = client.watch_prefix("list/").initial().await.unwrap();
    let mut copy = BTreeMap::new();
    let mut unchanged = all.iter().rev();
    let mut is_synced = false;

    while !(is_synced && copy.values().all(|(_, value)| value == "new")) {
        match event(&mut watching).await {
            Event::Exists(entry) => {
                assert!(!is_synced);
                assert!(copy.insert(entry.key, (entry.revision, entry.value)).is_none());
            }
            Event::Put(entry) => {
                assert!(copy.insert(entry.key, (entry.revision, entry.value)).unwrap().0 < entry.revision)
            }
            Event::Synced => {
                assert!(!std::mem::replace(&mut is_synced, true));
                assert_eq!(copy.len(), all.len());
            }
            other => panic!("{other:?}"),
        }
        if let Some(key) = unchanged.next() {
            client.put(key, "new").await.unwrap();
        }
        watching = client.watch_prefix("list/").after(watching.token()).await.unwrap();
    }
}

async fn locks(client: &Client) {
    let lock = || client.lock("{lock}.lock").ttl(HOUR);
    let write = |guard| client.transact(Transaction::new().fence(guard).put("{lock}.data", "v"));
    let first = lock().value("me").await.unwrap();
    let entry = client.get("{lock}.lock").await.unwrap().unwrap();
    assert_eq!((text(&entry.value), entry.revision), ("me".into(), first.token()));
    for wait in [Duration::ZERO, Duration::from_millis(50)] {
        let error = lock().wait(wait).await.unwrap_err();
        assert_eq!((error.kind(), error.current()), (ErrorKind::Conflict, Some(first.token())));
    }
    write(&first).await.unwrap();

    // An operator breaks the lock. The former holder can then neither write nor release the next holder's lock.
    let (second, _) = tokio::join!(with_timeout(lock()), async { client.delete("{lock}.lock").await.unwrap() });
    let second = second.unwrap();
    assert!(second.token() > first.token());
    assert!(write(&first).await.unwrap_err().to_string().contains("is no longer held"));
    let fenced = client.transaction(async |txn| {
        txn.fence(&first);
        txn.delete("{lock}.data");
        Ok(())
    });
    assert_eq!(fenced.await.unwrap_err().kind(), ErrorKind::Conflict);
    write(&second).await.unwrap();
    assert_eq!(first.release().await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(client.get("{lock}.lock").await.unwrap().unwrap().revision, second.token());

    let lost = second.lost();
    drop(second);
    with_timeout(lost).await;
    with_timeout(lock()).await.unwrap().release().await.unwrap();
    assert_eq!(client.get("{lock}.lock").await.unwrap(), None);
}

async fn contenders_hold_a_lock_one_at_a_time(client: &Client) {
    let holders = Arc::new(AtomicU32::new(0));
    let contender = |_| {
        let client = client.clone();
        let holders = holders.clone();
        tokio::spawn(async move {
            let guard = client.lock("mutex").ttl(HOUR).await.unwrap();
            assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0);
            tokio::time::sleep(Duration::from_millis(10)).await;
            holders.fetch_sub(1, Ordering::SeqCst);
            guard.release().await.unwrap();
        })
    };
    for contender in (0..6).map(contender).collect::<Vec<_>>() {
        with_timeout(contender).await.unwrap();
    }
}

async fn elections(client: &Client) {
    let election = client.election("election");
    let mut leaders = election.observe().await.unwrap();
    let mut next = async || with_timeout(leaders.next()).await.unwrap().unwrap().map(|leader| text(&leader.value));
    assert_eq!(next().await, None);
    let first = election.campaign("one").ttl(HOUR).await.unwrap();
    let second = tokio::spawn(election.campaign("two").ttl(HOUR).into_future());
    assert_eq!(next().await, Some("one".into()));
    assert_eq!(election.leader().await.unwrap().unwrap().revision, first.token());
    first.release().await.unwrap();
    assert_eq!([next().await, next().await], [None, Some("two".into())]);
    let second = second.await.unwrap().unwrap();
    let late = with_timeout(election.observe().await.unwrap().next()).await.unwrap().unwrap();
    assert_eq!(late.unwrap().revision, second.token());
}

/// Makes a series of requests that must be rejected, checks the kind and cause of each error, and returns the error
/// messages.
pub(crate) async fn refusals(client: &Client) -> Vec<String> {
    use ErrorKind::{Conflict, Invalid};
    client.put("no/text", "1.0").await.unwrap();
    client.increment("no/max", i64::MAX).await.unwrap();
    put_all(client, &["{no}a".into(), "{no}b".into()], vec![0; VALUE_BYTES_MAX]).await;
    let _guard = client.lock("no/lock").ttl(HOUR).await.unwrap();
    let token = client.watch_prefix("no/").await.unwrap().token();
    let foreign = kv_client::testing::MemoryKv::new().client().watch_prefix("no/").await.unwrap().token();

    let transact = async |transaction| client.transact(transaction).await.err();
    let new = Transaction::new;
    let refused = [
        (client.put("no/a", "v").ttl(Duration::ZERO).await.err(), Invalid, "between 1 millisecond"),
        (client.renew("no/text", Duration::MAX).await.err(), Invalid, "100 years"),
        (client.renew("no/text", HOUR).if_revision(Revision(0)).await.err(), Invalid, "can't be renewed"),
        (client.renew("no/absent", HOUR).await.err(), Conflict, "is absent"),
        (client.increment("no/text", 1).await.err(), Invalid, "is no counter"),
        (client.increment("no/max", 1).await.err(), Invalid, "does not fit"),
        (client.scan_prefix([b'x'; 5_000]).await.err(), Invalid, "5000 bytes"),
        (transact(new()).await, Invalid, "is empty"),
        (transact(new().put("", "v").get("a")).await, Invalid, "key"),
        (transact(new().delete("a").delete("a")).await, Invalid, "twice"),
        (transact((0..129).fold(new(), |all, key| all.get(format!("{{no}}{key}")))).await, Invalid, "128"),
        (transact(new().get("{no}a").get("{no}b")).await, Invalid, "2 MiB"),
        (transact(new().require("no/\n", Revision(7))).await, Conflict, "\"no/\\n\" is absent, not at revision 7"),
        (transact(new().get("no/text").get("{no}a").get("{no}b")).await, Invalid, "2 MiB"),
        (transact(new().put("no/new", "v").require("{no}c", Revision(7))).await, Conflict, "\"{no}c\" is absent"),
        (client.lock("no/lock").wait(Duration::ZERO).await.err(), Conflict, "is held by another"),
        (client.lock("").await.err(), Invalid, "key"),
        (client.watch("b".."b").await.err(), Invalid, "is empty"),
        (client.scan("b".."a").await.err(), Invalid, "swap them"),
        (client.watch(Keys::key("")).await.err(), Invalid, "key"),
        (client.watch_prefix("other/").after(token.clone()).await.err(), Invalid, "on other keys"),
        (client.watch_prefix("no/").after(foreign).await.err(), Invalid, "of another cluster"),
        (token.to_string()[1..].parse::<WatchToken>().err(), Invalid, "copy it whole"),
    ];

    let words = refused.into_iter().map(|(error, kind, cause)| {
        let error = error.unwrap_or_else(|| panic!("not refused: {cause}"));
        assert!(error.to_string().contains(cause), "{error}");
        assert_eq!((error.kind(), error.outcome()), (kind, Outcome::NotApplied), "{error}");
        error.to_string()
    });
    words.collect()
}
