//! Creates, changes, lists and deletes topics.
//!
//! One transaction writes the settings and all heads. A deletion removes the heads first, which stops all commands, and
//! the settings last. So an interrupted one can be repeated, and no new topic meets the keys of an old one.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{
    TryStreamExt,
    future::{join_all, try_join_all},
};
use kv_core::{
    command::transaction::TRANSACTION_KEYS_MAX,
    topic::{Extra, GROUPS_MAX, Head, Name, PARTITIONS_MAX, Partition, TOPICS, TopicAction, Tuning},
};

use super::{Topic, TopicOptions, invalid, name_of, partial_failure};
use crate::{
    api::{
        client::Client,
        operations::{scan::Scan, transaction::Transaction},
    },
    model::{
        error::{Error, ErrorKind, Outcome, Result, shown},
        keys::Keys,
        operation::key_of,
        poison::lock,
        types::{Consistency, KeyEntry, Revision},
    },
};

pub(super) const SETTINGS: &str = "settings";
/// The beginning of the settings, with the version of their format.
const FORMAT: &str = "topic/1 id=";
/// A listing reads so many keys before it leaps to the next topic.
const LIST_PAGE_KEYS: u64 = 256;
const CONCURRENT_DELETIONS_MAX: usize = 8;
/// One transaction writes the settings, and then two keys for each partition.
const PARTITIONS_WITH_EXTRA_MAX: usize = (TRANSACTION_KEYS_MAX - 1) / 2;

/// The part of a topic that never changes.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) id: u64,
    pub(super) partitions: Vec<Partition>,
    /// That of the settings.
    pub(super) revision: Revision,
}

impl Client {
    /// The names of all topics, ascending. It needs the right to read `topics/`.
    ///
    /// # Errors
    /// Those of a scan.
    pub async fn topics(&self) -> Result<Vec<String>> {
        self.topics_with_prefix("").await
    }

    /// The same for the names that begin so. It needs the right to read `topics/PREFIX`.
    ///
    /// # Errors
    /// Those of a scan.
    pub async fn topics_with_prefix(&self, prefix: &str) -> Result<Vec<String>> {
        let mut names = BTreeSet::new();
        let mut after = Vec::new();
        loop {
            let found = self.keys_below([TOPICS, prefix].concat()).after(&after).limit(LIST_PAGE_KEYS).await?;
            for KeyEntry { key, .. } in &found {
                after = key.to_vec();
                let Some((name, rest)) = str::from_utf8(&key[TOPICS.len()..]).ok().and_then(|key| key.split_once('/'))
                else {
                    continue;
                };
                if rest >= SETTINGS && name_of(name).is_ok() {
                    names.extend((rest == SETTINGS).then(|| name.to_owned()));
                    after = [TOPICS.as_bytes(), name.as_bytes(), b"/\xff"].concat();
                }
            }
            if (found.len() as u64) < LIST_PAGE_KEYS {
                return Ok(names.into_iter().collect());
            }
        }
    }

    pub(super) fn keys_below(&self, prefix: impl AsRef<[u8]>) -> Scan {
        self.scan(Keys::prefix(prefix)).keys_only().consistency(Consistency::Linearizable)
    }
}

impl Topic {
    /// Creates the topic.
    ///
    /// # Errors
    /// `Conflict` if it exists; `Invalid` if an option is out of bounds, or other keys have its prefix.
    pub async fn create(&self, options: TopicOptions) -> Result<()> {
        let partitions = partitions_of(&name_of(self.name())?, options.partitions)?;
        let groups: BTreeSet<_> = options.groups.iter().map(|group| name_of(group)).collect::<Result<_>>()?;
        if groups.len() > GROUPS_MAX {
            return Err(invalid(format!("a topic has at most {GROUPS_MAX} groups")));
        }

        let topic_id = fastrand::u64(1..);
        let head =
            Head { topic_id, limits: options.limits()?, groups: groups.into_iter().collect(), ..Head::default() };
        let extra = Extra { topic_id, tuning: options.tuning()?, is_ordered: options.is_ordered, ..Extra::default() };
        let has_extra = extra.is_ordered || extra.tuning != Tuning::default();
        if has_extra && partitions.len() > PARTITIONS_WITH_EXTRA_MAX {
            return Err(invalid(format!(
                "a new topic that is ordered, or has a backoff or a window of its own, has at most {PARTITIONS_WITH_EXTRA_MAX} partitions"
            )));
        }
        self.check_name_is_free().await?;

        // Older nodes would take the transaction, and then refuse to use the topic or ignore its options. They refuse
        // these commands too. Each shard raises its level by itself.
        let (probed, probe) = if has_extra {
            (&partitions[..], TopicAction::Tune(extra.tuning))
        } else {
            (&partitions[..1], TopicAction::Sweep)
        };
        for probed in join_all(probed.iter().map(|partition| self.run(partition, topic_id, probe.clone()))).await {
            ignore_error(ErrorKind::NotFound, probed).map_err(|error| error.with_outcome(Outcome::NotApplied))?;
        }

        let settings = self.prefix() + SETTINGS;
        let text = format!("{FORMAT}{topic_id:016x} partitions={}", partitions.len());
        let mut transaction = Transaction::new().require_absent(&settings).put(&settings, text);
        for partition in &partitions {
            let key = partition.head().as_bytes();
            transaction = transaction.require_absent(key).put(key, head.encode());
            if has_extra {
                transaction = transaction.put(partition.extra().as_bytes(), extra.encode());
            }
        }

        let created = self.client().transact(transaction).await;
        *lock(&self.0.layout) = None;
        created
            .map(drop)
            .map_err(|error| if error.kind() == ErrorKind::Conflict { self.already_exists_error() } else { error })
    }

    fn already_exists_error(&self) -> Error {
        Error::not_applied(ErrorKind::Conflict, format!("the topic {} exists already", self.name()))
    }

    async fn check_name_is_free(&self) -> Result<()> {
        let Some(other) = self.client().keys_below(self.prefix()).limit(1).await?.pop() else { return Ok(()) };
        let Some(layout) = ignore_error(ErrorKind::NotFound, self.read_layout(None).await)? else {
            let key = shown(&other.key);
            return Err(invalid(format!("keys such as {key} are in the way; delete them, or choose another name")));
        };
        if ignore_error(ErrorKind::NotFound, self.head(&layout.partitions[0], layout.id).await)?.is_some() {
            return Err(self.already_exists_error());
        }

        // An interrupted deletion leaves the settings. But another caller may have created the topic anew meanwhile, and
        // nobody must be told to delete that one.
        match ignore_error(ErrorKind::NotFound, self.read_layout(None).await)? {
            None => Ok(()),
            Some(anew) if anew.id != layout.id => Err(self.already_exists_error()),
            Some(_) => {
                let message = format!("the deletion of the topic {} has not ended; delete it again", self.name());
                Err(Error::not_applied(ErrorKind::NotFound, message))
            }
        }
    }

    /// Creates the topic unless it exists, and returns whether it did. One that exists keeps its options.
    ///
    /// # Errors
    /// The others of [`Self::create`].
    pub async fn create_if_absent(&self, options: TopicOptions) -> Result<bool> {
        ignore_error(ErrorKind::Conflict, self.create(options).await).map(|created| created.is_some())
    }

    /// Sets all options but `partitions`, `groups` and `is_ordered`. Begin with those of [`Self::describe`]. Stored messages keep
    /// their time to live, and lower limits drop nothing before the next publish.
    ///
    /// # Errors
    /// `NotFound` without the topic. After an error with an unknown outcome, some partitions may have the old options.
    pub async fn configure(&self, options: &TopicOptions) -> Result<()> {
        let limits = options.limits()?;
        let tuning = options.tuning()?;
        let layout = self.read_layout(None).await?;

        // A cluster below level 4 refuses this step. So it comes first, and only if it changes something.
        let extras = try_join_all(layout.partitions.iter().map(|partition| self.extra(partition, layout.id))).await?;
        let is_tuned = extras.iter().any(|extra| extra.tuning != tuning);
        if is_tuned {
            self.run_on_all_partitions(TopicAction::Tune(tuning)).await?;
        }
        self.run_on_all_partitions(TopicAction::Configure(limits))
            .await
            .map(drop)
            .map_err(|error| partial_failure(error, is_tuned))
    }

    /// Deletes the topic with its messages and groups. Its consumers and subscribers end with `NotFound`.
    ///
    /// # Errors
    /// `NotFound` without the topic. After an error with an unknown outcome, call it again.
    pub async fn delete(&self) -> Result<()> {
        let layout = self.read_layout(None).await?;
        for (done, partition) in layout.partitions.iter().enumerate() {
            ignore_error(ErrorKind::NotFound, self.run(partition, layout.id, TopicAction::Close).await)
                .map_err(|error| partial_failure(error, done > 0))?;
        }
        self.delete_rest(&layout).await.map_err(|error| partial_failure(error, true))
    }

    async fn delete_rest(&self, layout: &Layout) -> Result<()> {
        let deletion = async {
            for partition in &layout.partitions {
                self.delete_keys(partition).await?;
            }
            self.client().delete(self.prefix() + SETTINGS).if_revision(layout.revision).await
        };
        // After a conflict another caller has finished it, unless the same settings are still there.
        if ignore_error(ErrorKind::Conflict, deletion.await)?.is_none()
            && ignore_error(ErrorKind::NotFound, self.read_layout(None).await)?.is_some_and(|left| left.id == layout.id)
        {
            return Err(invalid(format!(
                "keys of two topics are mixed, as after an import; delete the prefix {}",
                self.prefix()
            )));
        }
        Ok(())
    }

    /// Each step requires that the head is absent, so that a slow caller deletes nothing of a new topic.
    async fn delete_keys(&self, partition: &Partition) -> Result<()> {
        let keys = self.client().keys_below(partition.prefix()).stream().try_chunks(TRANSACTION_KEYS_MAX - 1);
        let delete = |keys: Vec<KeyEntry>| async move {
            let guarded = Transaction::new().require_absent(partition.head().as_bytes());
            self.client().transact(keys.into_iter().fold(guarded, |all, one| all.delete(one.key))).await.map(drop)
        };
        keys.map_err(|failed| failed.1).try_for_each_concurrent(CONCURRENT_DELETIONS_MAX, delete).await
    }

    /// Runs an action in all partitions, and returns the number of its changes.
    pub(super) async fn run_on_all_partitions(&self, action: TopicAction) -> Result<u64> {
        let layout = self.read_layout(None).await?;
        let runs = layout.partitions.iter().map(|partition| self.run_and_sweep(partition, layout.id, action.clone()));
        let results = join_all(runs).await;
        let has_changed =
            results.iter().any(|result| result.as_ref().err().is_none_or(|error| error.outcome() == Outcome::Unknown));
        results.into_iter().sum::<Result<u64>>().map_err(|error| partial_failure(error, has_changed))
    }

    pub(super) async fn read_layout(&self, deadline: Option<Duration>) -> Result<Arc<Layout>> {
        let name = name_of(self.name())?;
        let Some(entry) = self.read(&key_of((self.prefix() + SETTINGS).as_bytes())?, deadline).await? else {
            return Err(Error::not_applied(ErrorKind::NotFound, format!("there is no topic {name}; create it first")));
        };
        let foreign = || {
            invalid(format!(
                "the key {0}{SETTINGS} is not that of a topic; restore it, or delete the prefix {0}",
                self.prefix()
            ))
        };
        let (id, partitions) = parse_settings(&name, entry.value.as_bytes()).ok_or_else(foreign)?;
        Ok(lock(&self.0.layout).insert(Arc::new(Layout { id, partitions, revision: entry.revision })).clone())
    }
}

/// The id and the partitions that the settings of a topic name.
pub(super) fn parse_settings(topic: &Name, settings: &[u8]) -> Option<(u64, Vec<Partition>)> {
    let (id, count) = str::from_utf8(settings).ok()?.strip_prefix(FORMAT)?.split_once(" partitions=")?;
    Some((u64::from_str_radix(id, 16).ok()?, partitions_of(topic, count.parse().ok()?).ok()?))
}

pub(super) fn partitions_of(topic: &Name, count: u32) -> Result<Vec<Partition>> {
    if !(1..=PARTITIONS_MAX).contains(&count) {
        return Err(invalid(format!("a topic has 1 to {PARTITIONS_MAX} partitions")));
    }
    (0..count).map(|number| Ok(Partition::new(topic, number)?)).collect()
}

/// `None` for an error of this kind.
pub(super) fn ignore_error<T>(kind: ErrorKind, result: Result<T>) -> Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == kind { Ok(None) } else { Err(error) })
}
