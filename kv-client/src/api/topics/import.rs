//! Writes the keys of a topic that come from an export or a backup, so that the topic appears whole or not at all.
//!
//! Heads, groups and messages of two moments don't fit together. So a topic that exists is never written to. Messages and
//! groups are written as they come, since nothing reads them without a head. One transaction writes settings and heads last.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_core::{
    topic::{Head, Name, PARTITIONS_MAX, Partition, TOPICS},
    types::{Entry, Revision, Value},
};
use tokio::sync::OnceCell;

use super::{
    Topic,
    lifecycle::{SETTINGS, parse_settings, partitions_of, unless},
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
    Head(Partition),
    Group(Partition),
    Message(Partition),
}

impl TopicKey {
    /// The topic of an entry, and its role there. Applications may have keys of their own below `topics/`.
    pub(crate) fn of(key: &[u8], value: &[u8]) -> Option<(Name, Self)> {
        let (name, rest) = str::from_utf8(key.strip_prefix(TOPICS.as_bytes())?).ok()?.split_once('/')?;
        let name = Name::new(name.to_owned()).ok()?;
        if rest == SETTINGS {
            return parse_settings(&name, value).map(|_| (name, Self::Settings));
        }

        let tag_end = key.iter().position(|byte| *byte == b'}')?;
        let partition = Partition::of_head([&key[..=tag_end], b"head"].concat().into())?;
        let role = match () {
            () if partition.head().as_bytes() == key => Self::Head(partition),
            () if Partition::is_group(key) => Self::Group(partition),
            () => Self::Message(Partition::of_message(key)?.0),
        };
        Some((name, role))
    }
}

/// The keys of one topic that have come so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicParts {
    settings: Option<Bytes>,
    heads: BTreeMap<Partition, Bytes>,
    messages: BTreeMap<Partition, u64>,
    pub(crate) keys: u64,
}

impl TopicParts {
    pub(crate) fn note(&mut self, role: &TopicKey, value: &Bytes) {
        self.keys += 1;
        match role {
            TopicKey::Settings => self.settings = Some(value.clone()),
            TopicKey::Head(partition) => _ = self.heads.insert(partition.clone(), value.clone()),
            TopicKey::Message(partition) => *self.messages.entry(partition.clone()).or_default() += 1,
            TopicKey::Group(_) => {}
        }
    }

    /// The first thing that the topic lacks. Count its messages only if the source can have lost a part of a partition:
    /// a head may also name messages that somebody has deleted.
    pub(crate) fn lack(&self, name: &Name, counts_messages: bool) -> Option<String> {
        let Some((id, partitions)) = self.settings.as_ref().and_then(|settings| parse_settings(name, settings)) else {
            return Some("its settings".to_owned());
        };
        for (number, partition) in partitions.iter().enumerate() {
            let head = self.heads.get(partition).and_then(decode_head).filter(|head| head.topic_id == id);
            let Some(head) = head else { return Some(format!("its partition {number}")) };

            // An export leaves out the messages that expire while it runs.
            let is_countable = counts_messages && head.limits.age_max.is_none();
            if is_countable && self.messages.get(partition).copied().unwrap_or(0) < head.stored.count() {
                return Some(format!("messages of its partition {number}"));
            }
        }
        None
    }
}

fn decode_head(value: &Bytes) -> Option<Head> {
    Head::decode(Entry { revision: Revision(0), value: Value::new(value.clone()).ok()? }).ok()
}

/// The end of a topic's import.
pub(crate) enum TopicEnd {
    /// So many keys were written.
    Written(u64),
    /// The cluster has this topic, with the same heads.
    Same,
    /// The cluster has another topic of this name, or the same one at another moment.
    Exists,
    /// The source lacks this part.
    Lacks(String),
}

/// The import of one topic.
#[derive(Debug)]
pub(crate) struct TopicImport {
    name: Name,
    topic: Topic,
    counts_messages: bool,
    is_free: OnceCell<bool>,
    parts: Mutex<TopicParts>,
}

impl TopicImport {
    pub(crate) fn new(client: &Client, name: Name, counts_messages: bool) -> Self {
        let topic = client.topic(name.as_str());
        Self { name, topic, counts_messages, is_free: OnceCell::new(), parts: Mutex::default() }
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
        Ok(try_join_all(heads).await?.iter().any(Option::is_some))
    }

    /// Writes a key, or keeps it for [`Self::finish`].
    pub(crate) async fn put(&self, role: TopicKey, key: &[u8], value: Bytes, ttl: Option<Duration>) -> Result<()> {
        lock(&self.parts).note(&role, &value);
        let (TopicKey::Group(partition) | TopicKey::Message(partition)) = role else { return Ok(()) };
        if !self.is_free().await? {
            return Ok(());
        }

        // An application may create the topic meanwhile. Then the last transaction fails too.
        let guarded = Transaction::new().require_absent(partition.head().as_bytes());
        let put = match ttl {
            Some(ttl) => guarded.put_with_ttl(key, value, ttl),
            None => guarded.put(key, value),
        };
        unless(ErrorKind::Conflict, self.topic.client().transact(put).await).map(drop)
    }

    /// Makes the topic exist, if all of it has come.
    pub(crate) async fn finish(&self) -> Result<TopicEnd> {
        let parts = lock(&self.parts).clone();
        let mut last_keys = Vec::from_iter(parts.settings.clone().map(|value| (self.settings_key().into(), value)));
        last_keys
            .extend(parts.heads.iter().map(|(partition, head)| (partition.head().as_bytes().clone(), head.clone())));

        let is_free = self.is_free().await?;
        if let Some(lack) = parts.lack(&self.name, self.counts_messages) {
            if is_free {
                unless(ErrorKind::Conflict, self.delete_leftovers().await)?;
            }
            return Ok(TopicEnd::Lacks(lack));
        }
        if !is_free {
            return Ok(if self.are_stored(&last_keys).await? { TopicEnd::Same } else { TopicEnd::Exists });
        }

        let mut creation = Transaction::new();
        for (key, value) in last_keys {
            creation = creation.require_absent(&key).put(&key, value);
        }
        let created = unless(ErrorKind::Conflict, self.topic.client().transact(creation).await)?;
        Ok(if created.is_some() { TopicEnd::Written(parts.keys) } else { TopicEnd::Exists })
    }

    /// Whether the name is free. The first call deletes what an interrupted import has left under it.
    async fn is_free(&self) -> Result<bool> {
        let look = || async {
            Ok(!self.exists().await? && unless(ErrorKind::Conflict, self.delete_leftovers().await)?.is_some())
        };
        self.is_free.get_or_try_init(look).await.copied()
    }

    async fn delete_leftovers(&self) -> Result<()> {
        if self.has_keys().await? {
            for partition in partitions_of(&self.name, PARTITIONS_MAX)? {
                self.topic.delete_keys(&partition).await?;
            }
        }
        Ok(())
    }

    async fn has_keys(&self) -> Result<bool> {
        Ok(!self.topic.client().keys_below(self.topic.prefix() + "{").limit(1).await?.is_empty())
    }

    async fn are_stored(&self, entries: &[(Bytes, Bytes)]) -> Result<bool> {
        for (key, value) in entries {
            if self.stored(key).await?.as_ref() != Some(value) {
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
