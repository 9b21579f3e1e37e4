//! A common interface to the kv and etcd operations that the benchmarks use.

use std::time::Duration;

use bytes::Bytes;
use kv_client::{Client, Durability, ErrorKind, Revision, Transaction};
use tonic::transport::Channel;

use super::text;
use crate::etcd::wire::{
    Compare, KeyValue, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest, compare,
    kv_client::KvClient, lease_client::LeaseClient,
};

/// Maximum number of entries in a kv scan page. etcd is read with the same page size.
const PAGE_ENTRIES: i64 = kv_core::scan::PAGE_ENTRIES_MAX as i64;

/// A client for either a kv or an etcd cluster. Requests go directly to the leaders, except for etcd in the failover
/// benchmark.
#[derive(Clone)]
pub(super) enum Store {
    /// A kv cluster, accessed through kv-client.
    Kv(Client),
    /// A gRPC channel to an etcd member: a follower in the failover benchmark, and the leader in all other benchmarks.
    Etcd(Channel),
}

/// One write of a transaction.
pub(super) struct Write<'a> {
    pub(super) key: &'a str,
    /// The revision that the key must have for the transaction to commit, or `None` for an unconditional write.
    pub(super) revision: Option<u64>,
    pub(super) value: Bytes,
}

impl Store {
    /// Durably writes a key, and returns its new revision.
    pub(super) async fn put(&self, key: &str, value: Bytes) -> Result<u64, String> {
        match self {
            Self::Kv(client) => {
                let receipt = client.put(key, value).durability(Durability::Sync).await.map_err(text)?;
                Ok(receipt.revision.ok_or("a sync put has no revision")?.0)
            }
            Self::Etcd(channel) => {
                let answer = KvClient::new(channel.clone()).put(PutRequest { key: bytes(key), value, lease: 0 }).await;
                revision(answer.map_err(text)?.into_inner().header)
            }
        }
    }

    /// Writes several keys: sequentially for kv, and in a single transaction for etcd.
    pub(super) async fn put_all(&self, entries: Vec<(String, Bytes)>) -> Result<(), String> {
        if let Self::Etcd(channel) = self {
            let puts = entries.iter().map(|(key, value)| (key.as_str(), value.clone()));
            return etcd_txn(channel, Vec::new(), puts.collect()).await.map(drop);
        }
        for (key, value) in entries {
            self.put(&key, value).await?;
        }
        Ok(())
    }

    /// Writes a key with a TTL of `secs` seconds. For etcd this takes two requests: a lease grant and the put.
    pub(super) async fn put_with_ttl(&self, key: &str, value: Bytes, secs: u64) -> Result<(), String> {
        match self {
            Self::Kv(client) => {
                let put = client.put(key, value).ttl(Duration::from_secs(secs)).durability(Durability::Sync);
                put.await.map(drop).map_err(text)
            }
            Self::Etcd(channel) => {
                let lease = LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { ttl: secs as i64 }).await;
                let lease = lease.map_err(text)?.into_inner();
                if lease.ttl != secs as i64 {
                    return Err(format!("a lease of {secs} s was granted for {} s", lease.ttl));
                }
                let request = PutRequest { key: bytes(key), value, lease: lease.id };
                KvClient::new(channel.clone()).put(request).await.map(drop).map_err(text)
            }
        }
    }

    /// Reads a key, and returns its revision and value, or `None` if it does not exist.
    pub(super) async fn get(&self, key: &str) -> Result<Option<(u64, Bytes)>, String> {
        match self {
            Self::Kv(client) => Ok(client.get(key).await.map_err(text)?.map(|entry| (entry.revision.0, entry.value))),
            Self::Etcd(channel) => {
                Ok(etcd_get(channel, key).await?.map(|entry| (entry.mod_revision as u64, entry.value)))
            }
        }
    }

    /// Atomically sets all `keys` to `value`, provided that each key is still at its given revision. Returns the new
    /// revisions, or `None` on a conflict.
    pub(super) async fn transact(&self, keys: &[(String, u64)], value: &Bytes) -> Result<Option<Vec<u64>>, String> {
        let writes = keys.iter().map(|(key, revision)| Write { key, revision: Some(*revision), value: value.clone() });
        self.commit(writes.collect()).await
    }

    /// Atomically applies all `writes`, provided that their conditions hold. Returns the new revisions, or `None` on a
    /// conflict.
    pub(super) async fn commit(&self, writes: Vec<Write<'_>>) -> Result<Option<Vec<u64>>, String> {
        match self {
            Self::Kv(client) => {
                let mut transaction = Transaction::new();
                for Write { key, revision, value } in writes {
                    if let Some(revision) = revision {
                        transaction = transaction.require(key, Revision(revision));
                    }
                    transaction = transaction.put(key, value);
                }
                match client.transact(transaction).await {
                    Ok(committed) => Ok(Some(committed.revisions.iter().map(|revision| revision.0).collect())),
                    Err(error) if error.kind() == ErrorKind::Conflict => Ok(None),
                    Err(error) => Err(text(error)),
                }
            }
            Self::Etcd(channel) => {
                let compare = writes.iter().filter_map(|write| Some(has_revision(write.key, write.revision?)));
                let puts = writes.iter().map(|write| (write.key, write.value.clone()));
                let revision = etcd_txn(channel, compare.collect(), puts.collect()).await?;
                Ok(revision.map(|revision| vec![revision; writes.len()]))
            }
        }
    }

    /// Calls `visit` for each entry whose key starts with `prefix`, fetching pages of [`PAGE_ENTRIES`] entries.
    pub(super) async fn scan(&self, prefix: &str, visit: &mut impl Visit) -> Result<(), String> {
        match self {
            Self::Kv(client) => {
                let mut entries = client.scan_prefix(prefix).stream();
                while let Some(entry) = entries.next().await {
                    let entry = entry.map_err(text)?;
                    visit.visit(&entry.key, &entry.value)?;
                }
                Ok(())
            }
            Self::Etcd(channel) => ranges(channel, prefix, PAGE_ENTRIES, visit).await,
        }
    }
}

/// Reads a key from etcd linearizably, with its metadata.
pub(super) async fn etcd_get(channel: &Channel, key: &str) -> Result<Option<KeyValue>, String> {
    let request = RangeRequest { key: bytes(key), ..Default::default() };
    Ok(KvClient::new(channel.clone()).range(request).await.map_err(text)?.into_inner().kvs.pop())
}

/// Atomically applies `puts` on etcd if all conditions in `compare` hold. Returns the revision of the commit, or `None`
/// if a condition failed.
pub(super) async fn etcd_txn(
    channel: &Channel,
    compare: Vec<Compare>,
    puts: Vec<(&str, Bytes)>,
) -> Result<Option<u64>, String> {
    let puts = puts.into_iter().map(|(key, value)| PutRequest { key: bytes(key), value, lease: 0 });
    let success = puts.map(|put| RequestOp { request_put: Some(put) }).collect();
    let answer = KvClient::new(channel.clone()).txn(TxnRequest { compare, success }).await.map_err(text)?.into_inner();
    let revision = revision(answer.header)?;
    Ok(answer.succeeded.then_some(revision))
}

/// Returns the etcd condition that `key` was last written at `revision`.
pub(super) fn has_revision(key: &str, revision: u64) -> Compare {
    let target = compare::Target::Mod.into();
    Compare { target, key: bytes(key), mod_revision: Some(revision as i64), ..Compare::default() }
}

/// Returns the etcd condition that `key` was written fewer than `limit` times.
pub(super) fn has_version_below(key: &str, limit: i64) -> Compare {
    Compare {
        result: compare::Operator::Less.into(),
        target: compare::Target::Version.into(),
        key: bytes(key),
        version: Some(limit),
        mod_revision: None,
    }
}

/// A visitor for the entries that a scan returns.
pub(super) trait Visit {
    /// Handles the next entry of a scan. Returning an error aborts the scan.
    fn visit(&mut self, key: &[u8], value: &[u8]) -> Result<(), String>;
}

/// Reads all keys with the given prefix from etcd, in pages of `limit` entries. A `limit` of 0 fetches everything in a
/// single response.
pub(super) async fn ranges(channel: &Channel, prefix: &str, limit: i64, visit: &mut impl Visit) -> Result<(), String> {
    let mut client = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut key = bytes(prefix);
    loop {
        let request = RangeRequest { key, range_end: end_of(prefix), limit, serializable: false };
        let page = client.range(request).await.map_err(text)?.into_inner();
        page.kvs.iter().try_for_each(|entry| visit.visit(&entry.key, &entry.value))?;
        match page.kvs.last().filter(|_| page.more) {
            Some(last) => key = [&last.key[..], &[0]].concat().into(),
            None => return Ok(()),
        }
    }
}

/// Returns the exclusive upper bound of the keys that start with `prefix`. UTF-8 never contains the byte 255, so
/// incrementing the last byte cannot overflow.
pub(super) fn end_of(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// Copies a key into the `Bytes` type that protobuf messages use.
pub(super) fn bytes(key: &str) -> Bytes {
    Bytes::copy_from_slice(key.as_bytes())
}

fn revision(header: Option<ResponseHeader>) -> Result<u64, String> {
    Ok(header.ok_or("an answer has no header")?.revision as u64)
}
