//! Tests prefixed clients. Random calls must have the same results as on a plain client with an empty store, and must
//! leave the keys outside the prefix alone.

use std::{collections::BTreeMap, fmt::Debug, ops::Bound, time::Duration};

use bytes::Bytes;
use fastrand::Rng;
use futures_util::TryStreamExt;
use kv_client::{
    Client, ErrorKind, Event, KeyEntry, Keys, Outcome, Result, Revision, Transaction, testing::MemoryKv,
    topics::TopicOptions,
};
use kv_core::{level::Level, range::KeyRange};
use kv_server::testing::{TestCluster, until};

const HOUR: Duration = Duration::from_hours(1);
const PREFIXES: [&[u8]; 5] = [b"tenant/7/", b"{t}", b"t/{7}/", b"u\xff", b"\xff\xff"];

/// Generates a key or a bound. Some are empty, have a hash tag, or start with the prefix themselves.
fn key(rng: &mut Rng, prefix: &[u8]) -> Vec<u8> {
    let parts: [&[u8]; 7] = [b"a", b"a", b"/", b"{x}", b"\0", b"\xff", prefix];
    (0..rng.choice([0, 1, 1, 1, 1, 2, 2, 2]).unwrap()).flat_map(|_| rng.choice(parts).unwrap()).copied().collect()
}

fn range(rng: &mut Rng, prefix: &[u8]) -> Keys {
    let bound = |rng: &mut Rng| match rng.u8(..4) {
        0 => Bound::Included(key(rng, prefix)),
        1 => Bound::Excluded(key(rng, prefix)),
        _ => Bound::Unbounded,
    };
    if rng.u8(..3) == 0 { Keys::prefix(key(rng, prefix)) } else { Keys::range((bound(rng), bound(rng))) }
}

/// Formats entries without their revisions and exact TTLs, which differ between stores.
fn listed(entries: impl IntoIterator<Item = KeyEntry>) -> String {
    show(entries.into_iter().map(|entry| (entry.key, entry.value, entry.ttl.is_some())).collect::<Vec<_>>())
}

fn show(value: impl Debug) -> String {
    format!("{value:?}")
}

/// Makes the call that `rng` chooses, and describes its result.
async fn call(client: &Client, rng: &mut Rng, prefix: &[u8]) -> Result<String> {
    let (one, other, keys) = (key(rng, prefix), key(rng, prefix), range(rng, prefix));
    let (value, by) = (rng.u8(..3).to_string(), rng.i64(-2..3));
    Ok(match rng.u8(..21) {
        0..3 => show(client.put(one, value).await.map(drop)?),
        3 => show(client.put(one, value).keep_ttl().await.map(drop)?),
        4 => show(client.delete(one).await?.revision == Some(Revision(0))),
        5 => show(client.get(one).await?.map(|entry| entry.value)),
        6 => listed(client.renew(&one, HOUR).await.and(client.ttl(&one).await)?),
        7 => show(client.increment(one, by).at_least(0).await?),
        8 => show(client.update(one, |old| show(old.is_some())).await?.map(|entry| entry.value)),
        9 => listed(client.scan(keys).after(one).limit(4).await?),
        10 => listed(client.scan(keys).reverse().after(one).await?),
        11 => show((client.count(keys).await?, client.count_by(one, "/").await?)),
        12 => {
            let mut entries = Vec::new();
            for partition in client.partitions(keys).await? {
                entries.extend(client.scan_partition(&partition.after(&one).to_string().parse()?).await?);
            }
            entries.sort_by(|a, b| a.key.cmp(&b.key));
            listed(entries)
        }
        13 => show(client.map_reduce(keys, |entry| entry.key, Bytes::max).await?),
        14 => show(client.delete_prefix(one).allow_all_keys().await?),
        15 => {
            let snapshot = client.snapshot(keys.clone()).await?;
            let entries = listed(snapshot.scan(keys).await?);
            let entry = snapshot.get(one).await.map(|entry| entry.is_some()).map_err(|error| error.kind());
            snapshot.close().await?;
            show((entries, entry))
        }
        16 => {
            let transaction = Transaction::new().require_absent(&one).get(&other).put(one, value).increment(other, by);
            let reads = client.transact(transaction).await?.reads.unwrap();
            show(reads[0].as_ref().map(|entry| &entry.value))
        }
        17 => {
            let transaction = client.transaction(async |txn| {
                let old = txn.get(&one).await?;
                txn.put(&one, value.clone());
                txn.increment_within(&other, by, 0..);
                Ok(old.map(|entry| entry.value))
            });
            let (old, commit) = transaction.with_commit().await?;
            show((old, commit.revisions.keys()))
        }
        18 => {
            let guard = client.lock(one).wait(Duration::ZERO).await?;
            let put = client.put(other, value).fence(&guard).await.map(drop).map_err(|error| error.kind());
            client.delete(guard.name()).await?;
            let lost = client.transact(Transaction::new().fence(&guard)).await.unwrap_err();
            show((put, lost.key(), guard.release().await.unwrap_err().key()))
        }
        19 => show(client.watched_map(one).await?.snapshot().keys()),
        _ => {
            let mut watching = client.watch(keys.clone()).await?;
            client.put(&one, value).await?;
            client.delete(&one).await?;
            let mut changed = Vec::new();
            while keys.contains(&one) && changed.len() < 2 {
                if let Some(Event::Put(KeyEntry { key, .. }) | Event::Delete { key, .. }) = watching.try_next().await? {
                    changed.push(key);
                }
            }
            show(changed)
        }
    })
}

/// Runs `calls` random calls under `prefix` in the empty store of `root`, and on a plain client in memory.
async fn compare(root: &Client, prefix: &[u8], seed: u64, calls: usize) -> Result<()> {
    // Surround the prefix with keys, and add some that a call would hit if it forgot the prefix.
    let before = [&prefix[..prefix.len() - 1], b"\0"].concat();
    let neighbours = [prefix.to_vec(), before, b"a".to_vec(), b"{x}".to_vec(), b"\0".to_vec()];
    let mut outside = BTreeMap::new();
    for key in neighbours.into_iter().map(Bytes::from).chain(KeyRange::prefix(prefix).to) {
        outside.insert(key.clone(), root.put(key, "1").await?.revision.unwrap());
    }

    let (prefixed, plain) = (root.prefixed(prefix)?, MemoryKv::new().client());
    let mut rng = Rng::with_seed(seed);
    for number in 0..calls {
        let call_seed = rng.u64(..);
        let run = async |client| {
            let result = call(client, &mut Rng::with_seed(call_seed), prefix).await;
            result.map_err(|error| (error.kind(), error.outcome(), error.key().map(Bytes::copy_from_slice)))
        };
        assert_eq!(run(&prefixed).await, run(&plain).await, "call {number} of seed {seed}");
    }

    let (mut inside, others): (Vec<_>, Vec<_>) =
        root.scan(..).await?.into_iter().partition(|entry| entry.key.starts_with(prefix) && entry.key != prefix);
    inside.iter_mut().for_each(|entry| entry.key = entry.key.slice(prefix.len()..));
    assert_eq!(listed(inside), listed(plain.scan(..).await?), "seed {seed}");
    assert_eq!(others.into_iter().map(|entry| (entry.key, entry.revision)).collect::<BTreeMap<_, _>>(), outside);
    Ok(())
}

#[tokio::test]
async fn a_prefixed_client_behaves_like_a_plain_one_in_memory() -> Result<()> {
    for (seed, prefix) in (0..50).zip(PREFIXES.iter().cycle()) {
        compare(&MemoryKv::new().client(), prefix, seed, 150).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_prefixed_client_behaves_like_a_plain_one_across_shards() -> Result<()> {
    let cluster = TestCluster::start_with(1, None, |config| config.shards = 3).await.unwrap();
    let client = Client::builder().url(&cluster.url())?.deadline(Duration::from_mins(1)).connect().await?;
    until(async || client.admin().layout().await.is_ok_and(|layout| layout.level == Level::NEWEST.0)).await;

    // Hash tags decide which shards a call goes to, so use a prefix with one and a prefix without.
    for (seed, prefix) in (100..).zip(&PREFIXES[..2]) {
        compare(&client, prefix, seed, 150).await?;
        client.delete_prefix("").allow_all_keys().await?;
    }

    let tenant = client.prefixed("tenant/7/")?;
    tenant.ready().await?;
    assert_invalid(tenant.status().await, "prefixed");
    Ok(())
}

#[track_caller]
fn assert_invalid<T: Debug>(result: Result<T>, says: &str) {
    let error = result.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Invalid, Outcome::NotApplied), "{error}");
    assert!(error.to_string().contains(says), "{error}");
}

#[tokio::test]
async fn bad_prefixes_and_keys_that_no_longer_fit_are_rejected() -> Result<()> {
    let client = MemoryKv::new().client();
    assert_invalid(client.prefixed(""), "is empty");
    assert_invalid(client.prefixed("a".repeat(4_096)), "too long");
    for prefix in ["{", "a}", "}{", "{}/", "{}{a}", "{a}{"] {
        assert_invalid(client.prefixed(prefix), "braces");
    }

    let nested = client.prefixed("a".repeat(4_000))?.prefixed("b".repeat(95))?;
    nested.put("k", "").await?;
    assert_invalid(nested.put("kk", "").await, "4097");
    assert_invalid(nested.transact(Transaction::new().put("kk", "")).await, "4097");
    assert_eq!(client.count(..).await?.key_bytes, 4_096);
    Ok(())
}

#[tokio::test]
async fn topics_and_blobs_need_an_unprefixed_client() -> Result<()> {
    let client = MemoryKv::new().client();
    let tenant = client.prefixed("tenant/7/")?;
    let outbox = client.topic("outbox");
    outbox.create(TopicOptions::default()).await?;
    let before = client.scan(..).await?;

    let order = |topic| tenant.transact(Transaction::new().put("order", "tea").publish(topic, "ordered"));
    let own = tenant.topic("outbox");
    assert_invalid(order(&own).await, "prefixed");
    assert_invalid(own.subscribe().await, "prefixed");
    assert_invalid(tenant.topic("new").create(TopicOptions::default()).await, "prefixed");
    assert_invalid(tenant.topics().await, "prefixed");
    assert_invalid(tenant.blobs("files").put("a", "text").await, "prefixed");
    assert_invalid(client.prefixed("topics/")?.delete("outbox/settings").await, "part of a topic");
    assert_eq!(client.scan(..).await?, before);

    assert!(order(&outbox).await?.published.is_some());
    assert!(client.get("tenant/7/order").await?.is_some());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_renewed_under_its_prefix_and_fences_the_writes_of_other_clients() -> Result<()> {
    let client = MemoryKv::new().client();
    let (seven, eight) = (client.prefixed("7/")?, client.prefixed("8/")?);
    let guard = seven.lock("job").ttl(HOUR).await?;
    tokio::time::sleep(2 * HOUR).await;

    eight.put("job", "done").fence(&guard).await?;
    assert_invalid(client.put("7/job", "done").fence(&guard).await, "its own lock");
    client.delete("7/job").await?;
    assert_eq!(eight.put("job", "late").fence(&guard).await.unwrap_err().key(), Some(&b"7/job"[..]));
    Ok(())
}
