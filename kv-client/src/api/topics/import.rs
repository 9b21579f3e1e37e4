//! Imports a topic's keys from an export or a backup, so that the topic appears atomically.
//!
//! Head records, groups and messages from different points in time are inconsistent with each other, so an import never
//! writes to an existing topic. Most keys are written as they arrive, since clients can't find them without the topic's
//! settings. The settings and the heads are written last, in a single transaction.
//!
//! Before its first write to a partition, an import *claims* the partition: it writes a placeholder head that belongs
//! to no topic, and deletes any keys left there by another import. Every later write is conditional on that head's
//! revision. So if two imports overlap, the earlier one is fenced off.
//!
//! The topic gets a [new id](with_new_topic_id), because it will reuse the offsets of any messages that were published
//! after the export or backup. Subscribers' saved positions carry the id, and are then rejected.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{TryStreamExt, future::try_join_all};
use kv_core::{
    command::transaction::TRANSACTION_KEYS_MAX,
    topic::{Extra, Head, Index, KeyKind, Name, PARTITIONS_MAX, Partition, ReturnQueue, Slot},
    types::{Entry, Revision, Value},
};
use tokio::sync::OnceCell;

use super::{
    Topic,
    imported_delays::{Delay, preserve_order},
    lifecycle::{SETTINGS, format_settings, ignore_error, parse_settings, partitions_of},
    record_key::TopicKey,
};
use crate::{
    api::{client::Client, operations::transaction::Transaction},
    model::{
        error::{ErrorKind, Result},
        operation::key_of,
        poison::lock,
    },
};

/// A summary of the keys that an import has received so far for one topic, used to check that none are missing.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicParts {
    settings: Option<Bytes>,
    heads: BTreeMap<Partition, Bytes>,
    /// For each partition, the number of messages that the import has received, and the highest offset among them.
    messages: BTreeMap<Partition, (u64, u64)>,
    extras: BTreeMap<Partition, Bytes>,
    /// For each partition, the number of timer keys that the import has received. A timer key holds a delayed message
    /// or a scheduled retry.
    timers: BTreeMap<Partition, u64>,
    indexes: BTreeMap<Partition, Bytes>,
    /// For each partition, the number of overflow pages that the import has received. An overflow page is a record that
    /// lists message offsets which don't fit in the partition's metadata record.
    pages: BTreeMap<Partition, usize>,
    pub(crate) keys: u64,
}

impl TopicParts {
    pub(crate) fn record(&mut self, role: &TopicKey, value: &Bytes) {
        self.keys += 1;
        match role {
            TopicKey::Settings => self.settings = Some(value.clone()),
            TopicKey::OfPartition(partition, KeyKind::Head) => _ = self.heads.insert(partition.clone(), value.clone()),
            TopicKey::OfPartition(partition, KeyKind::Extra) => {
                _ = self.extras.insert(partition.clone(), value.clone())
            }
            TopicKey::OfPartition(partition, KeyKind::Slot(Slot::Timer { .. })) => {
                *self.timers.entry(partition.clone()).or_default() += 1;
            }
            TopicKey::OfPartition(partition, KeyKind::Message(offset)) => {
                let (count, highest) = self.messages.entry(partition.clone()).or_default();
                *count += 1;
                *highest = (*offset).max(*highest);
            }
            TopicKey::OfPartition(partition, KeyKind::Index) => {
                _ = self.indexes.insert(partition.clone(), value.clone())
            }
            TopicKey::OfPartition(partition, KeyKind::Page(_)) => {
                *self.pages.entry(partition.clone()).or_default() += 1
            }
            TopicKey::OfPartition(..) => {}
        }
    }

    /// Checks that the import received all of the topic's keys. Returns a description of the first missing part, or
    /// `None` if the topic is complete.
    ///
    /// If `counts_messages` is set, also checks that each partition has all the messages that its metadata lists. Only
    /// set it if the data being imported may contain incomplete partitions: the check also rejects a complete copy of a
    /// topic from which someone had deleted message keys.
    pub(crate) fn missing_part(&self, name: &Name, counts_messages: bool) -> Option<String> {
        let Some((id, partitions)) = self.settings.as_ref().and_then(|settings| parse_settings(name, settings)) else {
            return Some("its settings".to_owned());
        };
        for (number, partition) in partitions.iter().enumerate() {
            let head = self.heads.get(partition).and_then(decode_head).filter(|head| head.topic_id == id);
            let Some(head) = head else { return Some(format!("its partition {number}")) };

            // An export omits messages that expire while it runs, and those are always the oldest.
            let (count, highest) = self.messages.get(partition).copied().unwrap_or_default();
            let is_newest_missing = head.stored.count_from(if count == 0 { 0 } else { highest.saturating_add(1) }) > 0;
            let extra = self.extra(partition).unwrap_or_default();
            let are_others_missing = head.limits.age_max.is_none() && count < head.stored.count() + extra.parked.count;
            let index = Index::of_topic(id, self.indexes.get(partition).and_then(entry_of)).unwrap_or_default();
            let are_pages_missing = self.pages.get(partition).copied().unwrap_or(0) != index.pages.len();
            if counts_messages && (is_newest_missing || are_others_missing || are_pages_missing) {
                return Some(format!("messages of its partition {number}"));
            }

            // An export also misses timers that fire while it runs.
            let queues = extra.groups.iter().map(|group| &group.returns).chain(&extra.retired);
            let returns = queues.map(ReturnQueue::count).fold(0, u64::saturating_add);
            let timers = self.timers.get(partition).copied().unwrap_or(0);
            if counts_messages && timers < extra.delayed.count + extra.retries.saturating_sub(returns) {
                return Some(format!("delayed messages or retries of its partition {number}"));
            }
        }
        None
    }

    fn extra(&self, partition: &Partition) -> Option<Extra> {
        Extra::decode(entry_of(self.extras.get(partition)?)?).ok()
    }
}

fn entry_of(value: &Bytes) -> Option<Entry> {
    Some(Entry { revision: Revision(0), value: Value::new(value.clone()).ok()? })
}

fn decode_head(value: &Bytes) -> Option<Head> {
    Head::decode(entry_of(value)?).ok()
}

/// Returns the value of an entry with the topic id in it XORed with `salt`. Entries that don't contain a topic id are
/// returned unchanged. All keys of a topic must get the same salt.
///
/// The upper half of the id stays the same, so a repeated import can tell an earlier copy of its topic from an
/// unrelated topic with the same name.
pub(crate) fn with_new_topic_id(key: &[u8], value: Bytes, salt: u32) -> Bytes {
    let kind = match TopicKey::of(key, &value) {
        Some((_, TopicKey::OfPartition(_, kind))) => kind,
        Some((name, TopicKey::Settings)) => {
            let (id, partitions) = parse_settings(&name, &value).expect("the settings were just recognized");
            return format_settings(id ^ u64::from(salt), partitions.len()).into();
        }
        None => return value,
    };

    // All other records start with a format tag of four bytes, followed by the id. The id 0 marks an import's claim.
    let has_id = !matches!(kind, KeyKind::Message(_) | KeyKind::Group | KeyKind::Clock);
    let id = value.get(4..).and_then(<[u8]>::first_chunk).map_or(0, |id| u64::from_le_bytes(*id));
    if !has_id || id == 0 {
        return value;
    }
    [&value[..4], &(id ^ u64::from(salt)).to_le_bytes(), &value[12..]].concat().into()
}

/// Returns whether a partition's metadata record (`head`) is only a placeholder, which an import writes to reserve the
/// partition. The placeholder has topic id 0, which no real topic uses.
fn is_claim(head: &Entry) -> bool {
    Head::decode(head.clone()).is_ok_and(|head| head.topic_id == 0)
}

/// The outcome of importing one topic.
pub(crate) enum TopicImportOutcome {
    /// The topic was created. Contains the number of keys written.
    Written(u64),
    /// The cluster already has this topic, or an imported copy of it, with identical settings and partition metadata.
    Same,
    /// The topic was not imported because its name is taken: by a different topic, by the same topic in a different
    /// state, or by a concurrent import.
    Exists,
    /// The data being imported doesn't contain the whole topic. Contains a description of the missing part.
    Incomplete(String),
}

/// The state of one topic's import while it is in progress.
#[derive(Debug)]
pub(crate) struct TopicImport {
    name: Name,
    topic: Topic,
    counts_messages: bool,
    /// The salt that [gives the topic its new id](with_new_topic_id).
    salt: u32,
    is_free: OnceCell<bool>,
    /// For each partition, the revision of the placeholder record that this import wrote to reserve the partition.
    /// `None` if the partition already belonged to an existing topic, or another import reserved it first.
    claims: Mutex<BTreeMap<Partition, Arc<OnceCell<Option<Revision>>>>>,
    parts: Mutex<TopicParts>,
    delays: Mutex<BTreeMap<Partition, Vec<Delay>>>,
}

impl TopicImport {
    pub(crate) fn new(client: &Client, name: Name, counts_messages: bool) -> Self {
        let topic = client.topic(name.as_str());
        Self {
            name,
            topic,
            counts_messages,
            salt: fastrand::u32(1..),
            is_free: OnceCell::new(),
            claims: Mutex::default(),
            parts: Mutex::default(),
            delays: Mutex::default(),
        }
    }

    /// Returns whether the topic exists in the cluster, even partially, and so may be in use. That is the case if its
    /// settings key exists, or if any partition has a metadata record other than an import's placeholder.
    pub(crate) async fn exists(&self) -> Result<bool> {
        if self.stored(self.settings_key().as_bytes()).await?.is_some() {
            return Ok(true);
        }
        if !self.has_keys().await? {
            return Ok(false);
        }
        let partitions = partitions_of(&self.name, PARTITIONS_MAX)?;
        let heads: Vec<_> = partitions.iter().map(|partition| self.topic.read(partition.head(), None)).collect();
        Ok(!try_join_all(heads).await?.iter().flatten().all(is_claim))
    }

    /// Imports one of the topic's keys. The topic's settings and each partition's main metadata record are buffered
    /// until [`Self::finish`]. All other keys are written immediately.
    pub(crate) async fn put(&self, role: TopicKey, key: &[u8], value: Bytes, mut ttl: Option<Duration>) -> Result<()> {
        let value = with_new_topic_id(key, value, self.salt);
        lock(&self.parts).record(&role, &value);
        let (partition, kind) = match role {
            TopicKey::Settings | TopicKey::OfPartition(_, KeyKind::Head) => return Ok(()),
            TopicKey::OfPartition(partition, kind) => (partition, kind),
        };
        let Some(claim) = self.own_claim(&partition).await? else { return Ok(()) };

        if let (KeyKind::Slot(slot), Some(left), Some(entry)) = (kind, ttl, entry_of(&value))
            && let Some(delay) = Delay::of(slot, entry, left)
        {
            ttl = Some(delay.initial_ttl());
            lock(&self.delays).entry(partition.clone()).or_default().push(delay);
        }

        // A conflict can be ignored here: if the claim was lost, the final transaction fails too.
        let guarded = Transaction::new().require(partition.head().as_bytes(), claim);
        let put = match ttl {
            Some(ttl) => guarded.put_with_ttl(key, value, ttl),
            None => guarded.put(key, value),
        };
        self.commit(put).await.map(drop)
    }

    /// Completes the import by creating the topic, provided that all its parts were received. If the topic isn't
    /// created, deletes the keys written so far.
    pub(crate) async fn finish(&self) -> Result<TopicImportOutcome> {
        let parts = lock(&self.parts).clone();
        let end = match parts.missing_part(&self.name, self.counts_messages) {
            Some(missing) => TopicImportOutcome::Incomplete(missing),
            None if self.create(&parts).await? => {
                self.start_delays().await?;
                return Ok(TopicImportOutcome::Written(parts.keys));
            }
            None if self.is_stored(&parts).await? => TopicImportOutcome::Same,
            None => TopicImportOutcome::Exists,
        };

        let claims = std::mem::take(&mut *lock(&self.claims));
        for (partition, claim) in claims {
            if let Some(&Some(claim)) = claim.get() {
                self.release_claim(&partition, claim).await?;
            }
        }
        Ok(end)
    }

    async fn start_delays(&self) -> Result<()> {
        let delays = std::mem::take(&mut *lock(&self.delays));
        for (partition, mut delays) in delays {
            // Unlike a backup, an export doesn't capture all of a partition's timers at the same moment, so correct for
            // the skew.
            if self.counts_messages {
                preserve_order(&mut delays);
            }
            self.topic.start_delays(&partition, delays).await?;
        }
        Ok(())
    }

    async fn create(&self, parts: &TopicParts) -> Result<bool> {
        let settings = parts.settings.clone().expect("the topic lacks nothing");
        let mut creation = Transaction::new().require_absent(self.settings_key()).put(self.settings_key(), settings);
        for (partition, head) in &parts.heads {
            let Some(claim) = self.own_claim(partition).await? else { return Ok(false) };
            creation =
                creation.require(partition.head().as_bytes(), claim).put(partition.head().as_bytes(), head.clone());
        }
        Ok(self.commit(creation).await?.is_some())
    }

    async fn own_claim(&self, partition: &Partition) -> Result<Option<Revision>> {
        if !*self.is_free.get_or_try_init(|| self.clear_leftover_partitions()).await? {
            return Ok(None);
        }
        let claim = Arc::clone(lock(&self.claims).entry(partition.clone()).or_default());
        claim.get_or_try_init(|| self.claim(partition)).await.copied()
    }

    /// Deletes any keys that an interrupted earlier import left under this topic's name. All possible partitions are
    /// checked, because the earlier topic may have had more of them. Returns `false` if the name is taken by an
    /// existing topic.
    async fn clear_leftover_partitions(&self) -> Result<bool> {
        if self.exists().await? {
            return Ok(false);
        }
        if self.has_keys().await? {
            for partition in partitions_of(&self.name, PARTITIONS_MAX)? {
                let Some(claim) = self.claim(&partition).await? else { return Ok(false) };
                self.release_claim(&partition, claim).await?;
            }
        }
        Ok(true)
    }

    /// Reserves a partition for this import, taking it over from any other import, and then deletes any keys left in
    /// it. The reservation is a placeholder metadata record, and writing it makes the other import's later writes fail.
    ///
    /// Returns the placeholder's revision, or `None` if the partition belongs to an existing topic or was reserved
    /// concurrently.
    async fn claim(&self, partition: &Partition) -> Result<Option<Revision>> {
        let present = self.topic.read(partition.head(), None).await?;
        if !present.iter().all(is_claim) {
            return Ok(None);
        }
        let key = partition.head().as_bytes();
        let unchanged = present.map_or(Revision(0), |present| present.revision);
        let claiming = Transaction::new().require(key, unchanged).put(key, Head::default().encode());
        let Some(claim) = self.commit(claiming).await? else { return Ok(None) };
        self.clear_partition(partition, claim).await.map(|()| Some(claim))
    }

    async fn release_claim(&self, partition: &Partition, claim: Revision) -> Result<()> {
        self.clear_partition(partition, claim).await?;
        let key = partition.head().as_bytes();
        self.commit(Transaction::new().require(key, claim).delete(key)).await.map(drop)
    }

    /// Deletes all of a partition's keys, except the placeholder record that reserves the partition for this import.
    /// `claim` is the placeholder's revision. Stops early if that revision changes, for example because another import
    /// took over.
    async fn clear_partition(&self, partition: &Partition, claim: Revision) -> Result<()> {
        let head = partition.head().as_bytes();
        let mut batches =
            self.topic.client().keys_below(partition.prefix()).stream().try_chunks(TRANSACTION_KEYS_MAX - 1);
        while let Some(mut batch) = batches.try_next().await.map_err(|failed| failed.1)? {
            batch.retain(|entry| entry.key != head);
            let guarded = Transaction::new().require(head, claim);
            if !batch.is_empty()
                && self.commit(batch.into_iter().fold(guarded, |all, one| all.delete(one.key))).await?.is_none()
            {
                break;
            }
        }
        Ok(())
    }

    /// Commits a transaction and returns the revision of its first write, or `None` if one of its requirements failed.
    async fn commit(&self, transaction: Transaction) -> Result<Option<Revision>> {
        let committed = ignore_error(ErrorKind::Conflict, self.topic.client().transact(transaction).await)?;
        Ok(committed.map(|committed| committed.revisions.first().copied().unwrap_or_default()))
    }

    async fn has_keys(&self) -> Result<bool> {
        Ok(!self.topic.client().keys_below(self.topic.prefix() + "{").limit(1).await?.is_empty())
    }

    /// Returns whether the topic's settings and partition metadata in the cluster are identical to the imported ones in
    /// `parts`, apart from the half of the id that each import changes.
    async fn is_stored(&self, parts: &TopicParts) -> Result<bool> {
        let key = self.settings_key();
        let id_in = |settings: Option<&Bytes>| Some(parse_settings(&self.name, settings?)?.0);
        let ids = id_in(self.stored(key.as_bytes()).await?.as_ref()).zip(id_in(parts.settings.as_ref()));
        let Some(salt) = ids.map(|(stored, imported)| (stored ^ imported) as u32) else { return Ok(false) };

        let heads = parts.heads.iter().map(|(partition, head)| (&partition.head().as_bytes()[..], head));
        let records: Vec<_> = heads.chain(parts.settings.iter().map(|settings| (key.as_bytes(), settings))).collect();
        for (key, value) in records {
            if self.stored(key).await? != Some(with_new_topic_id(key, value.clone(), salt)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn stored(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.topic.read(&key_of(key)?, None).await?.map(|entry| entry.value.as_bytes().clone()))
    }

    fn settings_key(&self) -> String {
        self.topic.prefix() + SETTINGS
    }
}
