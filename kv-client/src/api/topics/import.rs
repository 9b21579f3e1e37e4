//! Writes the keys of a topic that come from an export or a backup, so that the topic appears whole or not at all.
//!
//! Heads, groups and messages of two moments don't fit together. So a topic that exists is never written to. All other
//! keys are written as they come, since no client finds them without the settings. One transaction writes settings and heads last.
//!
//! Before its first write to a partition, an import *claims* it: it writes a head of no topic, and deletes what another import
//! has left there. Each later write requires that head. So of two imports that overlap, the earlier one writes no more.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{TryStreamExt, future::try_join_all};
use kv_core::{
    command::transaction::TRANSACTION_KEYS_MAX,
    level::Level,
    topic::{Extra, Head, Index, KeyKind, Name, PARTITIONS_MAX, Partition, ReturnQueue, Slot, TOPICS},
    types::{Entry, Revision, Value},
};
use tokio::sync::OnceCell;

use super::{
    Topic,
    imported_delays::{Delay, preserve_order},
    invalid,
    lifecycle::{SETTINGS, ignore_error, parse_settings, partitions_of},
};
use crate::{
    api::{client::Client, operations::transaction::Transaction},
    model::{
        error::{ErrorKind, Result},
        operation::key_of,
        poison::lock,
    },
};

/// The role of a key in its topic.
pub(crate) enum TopicKey {
    Settings,
    OfPartition(Partition, KeyKind),
}

impl TopicKey {
    /// The topic of an entry, and its role there. Applications may have keys of their own below `topics/`.
    pub(crate) fn of(key: &[u8], value: &[u8]) -> Option<(Name, Self)> {
        // A deduplication id makes a key of any bytes.
        let mut parts = key.strip_prefix(TOPICS.as_bytes())?.splitn(2, |byte| *byte == b'/');
        let name = Name::new(Bytes::copy_from_slice(parts.next()?)).ok()?;
        if parts.next()? == SETTINGS.as_bytes() {
            return parse_settings(&name, value).map(|_| (name, Self::Settings));
        }

        let (partition, kind) = Partition::of_key(key)?;
        Some((name, Self::OfPartition(partition, kind)))
    }
}

/// The keys of one topic that have come so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicParts {
    settings: Option<Bytes>,
    heads: BTreeMap<Partition, Bytes>,
    /// The number of each partition's messages, and their highest offset.
    messages: BTreeMap<Partition, (u64, u64)>,
    extras: BTreeMap<Partition, Bytes>,
    /// The number of each partition's timers.
    timers: BTreeMap<Partition, u64>,
    indexes: BTreeMap<Partition, Bytes>,
    /// The number of each partition's pages.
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

    /// The first thing that the topic lacks. Count its messages only if the source can have lost a part of a partition:
    /// a head may also name messages that somebody has deleted.
    pub(crate) fn missing_part(&self, name: &Name, counts_messages: bool) -> Option<String> {
        let Some((id, partitions)) = self.settings.as_ref().and_then(|settings| parse_settings(name, settings)) else {
            return Some("its settings".to_owned());
        };
        for (number, partition) in partitions.iter().enumerate() {
            let head = self.heads.get(partition).and_then(decode_head).filter(|head| head.topic_id == id);
            let Some(head) = head else { return Some(format!("its partition {number}")) };

            // An export leaves out the messages that expire while it runs, which are the oldest.
            let (count, highest) = self.messages.get(partition).copied().unwrap_or_default();
            let lacks_newest = head.stored.count_from(if count == 0 { 0 } else { highest.saturating_add(1) }) > 0;
            let extra = self.extra(partition).unwrap_or_default();
            let lacks_others = head.limits.age_max.is_none() && count < head.stored.count() + extra.parked.count;
            let index = Index::of_topic(id, self.indexes.get(partition).and_then(entry_of)).unwrap_or_default();
            let lacks_pages = self.pages.get(partition).copied().unwrap_or(0) != index.pages.len();
            if counts_messages && (lacks_newest || lacks_others || lacks_pages) {
                return Some(format!("messages of its partition {number}"));
            }

            // An export also misses a timer that fires while it runs.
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

/// The level that an entry needs, if that is above the level of topics. Below level 4, timers would vanish, and an ordered
/// topic would lose its order. Below level 5, no group would get the messages that pages list.
pub fn needed_level(key: &[u8], value: &Bytes) -> Option<Level> {
    match Partition::of_key(key)?.1 {
        KeyKind::Index | KeyKind::Page(_) => Some(Level::LISTED_RETRIES),
        KeyKind::Slot(_) => Some(Level::TOPIC_TIMERS),
        KeyKind::Extra => {
            let extra = Extra::decode(entry_of(value)?).ok()?;
            (extra.is_ordered || extra.delayed.count + extra.retries > 0).then_some(Level::TOPIC_TIMERS)
        }
        _ => None,
    }
}

/// No topic has the id 0.
fn is_claim(head: &Entry) -> bool {
    Head::decode(head.clone()).is_ok_and(|head| head.topic_id == 0)
}

/// The end of a topic's import.
pub(crate) enum TopicImportOutcome {
    /// So many keys were written.
    Written(u64),
    /// The cluster has this topic, with the same heads.
    Same,
    /// The cluster has another topic of this name, or the same one at another moment. Or another import has taken over.
    Exists,
    /// The source lacks this part.
    Incomplete(String),
}

/// The import of one topic.
#[derive(Debug)]
pub(crate) struct TopicImport {
    name: Name,
    topic: Topic,
    counts_messages: bool,
    is_free: OnceCell<bool>,
    /// The revision of each claim; `None` if a topic or another import was quicker.
    claims: Mutex<BTreeMap<Partition, Arc<OnceCell<Option<Revision>>>>>,
    parts: Mutex<TopicParts>,
    /// The level that the shard of each partition is known to have.
    levels: Mutex<BTreeMap<Partition, Level>>,
    delays: Mutex<BTreeMap<Partition, Vec<Delay>>>,
}

impl TopicImport {
    pub(crate) fn new(client: &Client, name: Name, counts_messages: bool) -> Self {
        let topic = client.topic(name.as_str());
        Self {
            name,
            topic,
            counts_messages,
            is_free: OnceCell::new(),
            claims: Mutex::default(),
            parts: Mutex::default(),
            levels: Mutex::default(),
            delays: Mutex::default(),
        }
    }

    /// Whether the cluster has the topic, or so much of it that it may be in use.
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

    /// Writes a key, or keeps it for [`Self::finish`].
    pub(crate) async fn put(&self, role: TopicKey, key: &[u8], value: Bytes, mut ttl: Option<Duration>) -> Result<()> {
        lock(&self.parts).record(&role, &value);
        let (partition, kind) = match role {
            TopicKey::Settings | TopicKey::OfPartition(_, KeyKind::Head) => return Ok(()),
            TopicKey::OfPartition(partition, kind) => (partition, kind),
        };
        if let Some(level) = needed_level(key, &value) {
            self.check_level(&partition, level).await?;
        }
        let Some(claim) = self.own_claim(&partition).await? else { return Ok(()) };

        if let (KeyKind::Slot(slot), Some(left), Some(entry)) = (kind, ttl, entry_of(&value))
            && let Some(delay) = Delay::of(slot, entry, left)
        {
            ttl = Some(delay.initial_ttl());
            lock(&self.delays).entry(partition.clone()).or_default().push(delay);
        }

        // If the claim is gone, the last transaction fails too.
        let guarded = Transaction::new().require(partition.head().as_bytes(), claim);
        let put = match ttl {
            Some(ttl) => guarded.put_with_ttl(key, value, ttl),
            None => guarded.put(key, value),
        };
        self.commit(put).await.map(drop)
    }

    async fn check_level(&self, partition: &Partition, level: Level) -> Result<()> {
        if lock(&self.levels).get(partition) >= Some(&level) {
            return Ok(());
        }
        match self.topic.check_level(partition, level).await {
            Err(error) if error.kind() == ErrorKind::Invalid => Err(invalid(format!(
                "the topic {} is ordered, or has delayed messages or retries: {}",
                self.name,
                error.message()
            ))),
            Err(error) => Err(error),
            Ok(()) => {
                lock(&self.levels).insert(partition.clone(), level);
                Ok(())
            }
        }
    }

    /// Makes the topic exist, if all of it has come.
    pub(crate) async fn finish(&self) -> Result<TopicImportOutcome> {
        let parts = lock(&self.parts).clone();
        let end = match parts.missing_part(&self.name, self.counts_messages) {
            Some(lack) => TopicImportOutcome::Incomplete(lack),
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
            // Only a backup has all timers of a partition at one moment.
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
        if !*self.is_free.get_or_try_init(|| self.free_the_name()).await? {
            return Ok(None);
        }
        let claim = Arc::clone(lock(&self.claims).entry(partition.clone()).or_default());
        claim.get_or_try_init(|| self.claim(partition)).await.copied()
    }

    /// Returns false if a topic has the name. An interrupted import may have left more partitions than this one has.
    async fn free_the_name(&self) -> Result<bool> {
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

    /// Takes a partition from any other import, and empties it.
    async fn claim(&self, partition: &Partition) -> Result<Option<Revision>> {
        let present = self.topic.read(partition.head(), None).await?;
        if !present.iter().all(is_claim) {
            return Ok(None);
        }
        let key = partition.head().as_bytes();
        let unchanged = present.map_or(Revision(0), |present| present.revision);
        let claiming = Transaction::new().require(key, unchanged).put(key, Head::default().encode());
        let Some(claim) = self.commit(claiming).await? else { return Ok(None) };
        self.empty(partition, claim).await.map(|()| Some(claim))
    }

    async fn release_claim(&self, partition: &Partition, claim: Revision) -> Result<()> {
        self.empty(partition, claim).await?;
        let key = partition.head().as_bytes();
        self.commit(Transaction::new().require(key, claim).delete(key)).await.map(drop)
    }

    /// Deletes all keys of a partition but its head, as long as the claim holds.
    async fn empty(&self, partition: &Partition, claim: Revision) -> Result<()> {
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

    /// Returns the revision of the first write; `None` if a requirement did not hold.
    async fn commit(&self, transaction: Transaction) -> Result<Option<Revision>> {
        let committed = ignore_error(ErrorKind::Conflict, self.topic.client().transact(transaction).await)?;
        Ok(committed.map(|committed| committed.revisions.first().copied().unwrap_or_default()))
    }

    async fn has_keys(&self) -> Result<bool> {
        Ok(!self.topic.client().keys_below(self.topic.prefix() + "{").limit(1).await?.is_empty())
    }

    /// Whether the cluster has these very settings and heads.
    async fn is_stored(&self, parts: &TopicParts) -> Result<bool> {
        for (partition, head) in &parts.heads {
            if self.stored(partition.head().as_bytes()).await?.as_ref() != Some(head) {
                return Ok(false);
            }
        }
        Ok(self.stored(self.settings_key().as_bytes()).await? == parts.settings)
    }

    async fn stored(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.topic.read(&key_of(key)?, None).await?.map(|entry| entry.value.as_bytes().clone()))
    }

    fn settings_key(&self) -> String {
        self.topic.prefix() + SETTINGS
    }
}
