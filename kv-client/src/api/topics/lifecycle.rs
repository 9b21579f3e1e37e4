//! Creating, configuring, listing and deleting topics.
//!
//! A topic is created by one transaction that writes its settings and all head records. Deletion removes the heads
//! first, which stops all commands, and the settings last. So an interrupted deletion can be retried, and a new topic
//! never encounters an old topic's keys.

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
/// The prefix of a topic's settings value, which includes the format version.
const FORMAT: &str = "topic/1 id=";
/// Number of keys fetched per scan when listing topics. If a scan ends partway through a topic's keys, the next scan
/// can skip the rest of them.
const LIST_PAGE_KEYS: u64 = 256;
const CONCURRENT_DELETIONS_MAX: usize = 8;
/// Maximum number of partitions in a new topic whose options require two metadata records per partition (the second is
/// `Extra`). The limit exists because all of these records, plus the topic's settings key, must fit in the single
/// transaction that creates the topic.
const PARTITIONS_WITH_EXTRA_MAX: usize = (TRANSACTION_KEYS_MAX - 1) / 2;

/// The immutable properties of a topic: its id and its partitions.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) id: u64,
    pub(super) partitions: Vec<Partition>,
    /// The revision of the topic's settings key.
    pub(super) revision: Revision,
}

impl Client {
    /// Returns the names of all topics in ascending order. Requires read permission for `topics/`.
    ///
    /// # Errors
    /// Fails with the same errors as a scan.
    pub async fn topics(&self) -> Result<Vec<String>> {
        self.topics_with_prefix("").await
    }

    /// Returns the names of the topics that start with `prefix`, in ascending order. Requires read permission for
    /// `topics/PREFIX`.
    ///
    /// # Errors
    /// Fails with the same errors as a scan.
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
        self.with_record_access().scan(Keys::prefix(prefix)).keys_only().consistency(Consistency::Linearizable)
    }
}

impl Topic {
    /// Creates the topic with the given options.
    ///
    /// # Errors
    /// Fails with `Conflict` if the topic already exists, or `Invalid` if an option is out of range or other keys exist
    /// under the topic's prefix.
    pub async fn create(&self, options: TopicOptions) -> Result<()> {
        let partitions = partitions_of(&name_of(self.name())?, options.partitions)?;
        let groups: BTreeSet<_> = options.groups.iter().map(|group| name_of(group)).collect::<Result<_>>()?;
        if groups.len() > GROUPS_MAX {
            return Err(invalid(format!("a topic can have at most {GROUPS_MAX} groups")));
        }

        let topic_id = fastrand::u64(1..);
        let head =
            Head { topic_id, limits: options.limits()?, groups: groups.into_iter().collect(), ..Head::default() };
        let extra = Extra { topic_id, tuning: options.tuning()?, is_ordered: options.is_ordered, ..Extra::default() };
        let has_extra = extra.is_ordered || extra.tuning != Tuning::default();
        if has_extra && partitions.len() > PARTITIONS_WITH_EXTRA_MAX {
            return Err(invalid(format!(
                "a new topic that is ordered, or has a backoff or its own deduplication window, can have at most \
                 {PARTITIONS_WITH_EXTRA_MAX} partitions"
            )));
        }
        self.check_name_is_free().await?;

        let settings = self.prefix() + SETTINGS;
        let text = format_settings(topic_id, partitions.len());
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

        // An interrupted deletion leaves the settings behind. But another client may have recreated the topic in the
        // meantime, and the error must not advise deleting that new topic.
        match ignore_error(ErrorKind::NotFound, self.read_layout(None).await)? {
            None => Ok(()),
            Some(anew) if anew.id != layout.id => Err(self.already_exists_error()),
            Some(_) => {
                let message = format!("the deletion of the topic {} has not finished; delete it again", self.name());
                Err(Error::not_applied(ErrorKind::NotFound, message))
            }
        }
    }

    /// Creates the topic if it doesn't exist, and returns whether it was created. An existing topic keeps its options,
    /// but gets those groups in `options.groups` that it doesn't have yet.
    ///
    /// # Errors
    /// Same as [`Self::create`], except for `Conflict`, and as [`Group::add`](super::Group::add).
    pub async fn create_if_absent(&self, options: TopicOptions) -> Result<bool> {
        if ignore_error(ErrorKind::Conflict, self.create(options.clone()).await)?.is_some() {
            return Ok(true);
        }

        let mut has_changed = false;
        for group in &options.groups {
            has_changed |= self.group(group).add().await.map_err(|error| partial_failure(error, has_changed))?;
        }
        Ok(false)
    }

    /// Replaces all of the topic's options except `partitions`, `groups` and `is_ordered`. To change only some options,
    /// start from those returned by [`Self::describe`].
    ///
    /// Lowering a size limit doesn't drop any messages until the next publish.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist. Fails with `Invalid` if `max_age` would change while the topic
    /// stores messages, because their expiry times are fixed; see [`Self::configure_for_new_messages`]. After an error
    /// with an unknown outcome, some partitions may still have the old options.
    pub async fn configure(&self, options: &TopicOptions) -> Result<()> {
        let age_max = options.limits()?.age_max;
        let layout = self.read_layout(None).await?;
        for partition in &layout.partitions {
            // A missing partition has no messages, and the change itself reports it.
            if let Some(head) = ignore_error(ErrorKind::NotFound, self.head(partition, layout.id).await)?
                && head.limits.age_max != age_max
                && (head.stored.count() > 0 || self.extra(partition, layout.id).await?.parked.count > 0)
            {
                return Err(invalid(format!(
                    "the messages stored in {} would keep their old maximum age, so nothing was changed; wait until \
                     the topic is empty, or change the age only for new messages: with --only-new-messages, \
                     `only_new_messages=True` in Python, or `configure_for_new_messages` in Rust",
                    self.name()
                )));
            }
        }
        self.configure_for_new_messages(options).await
    }

    /// Replaces the topic's options like [`Self::configure`], but accepts a different `max_age` while the topic stores
    /// messages. Those messages keep their expiry times. All other options apply to the whole topic.
    ///
    /// # Errors
    /// Same as [`Self::configure`], except that `max_age` can always change.
    pub async fn configure_for_new_messages(&self, options: &TopicOptions) -> Result<()> {
        let limits = options.limits()?;
        let tuning = options.tuning()?;
        let layout = self.read_layout(None).await?;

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

    /// Deletes the topic, including its messages and consumer groups. Its consumers and subscribers terminate with
    /// `NotFound`.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist. If the outcome is unknown, retry the call.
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
        // A conflict means that another client finished the deletion, unless the same settings still exist.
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

    /// Deletes the keys that remain in a partition after topic deletion has removed its metadata record. Each batch of
    /// deletes is conditional on that record being absent, so that a slow caller can't delete keys of a recreated
    /// topic.
    async fn delete_keys(&self, partition: &Partition) -> Result<()> {
        let keys = self.client().keys_below(partition.prefix()).stream().try_chunks(TRANSACTION_KEYS_MAX - 1);
        let delete = |keys: Vec<KeyEntry>| async move {
            let guarded = Transaction::new().require_absent(partition.head().as_bytes());
            self.client().transact(keys.into_iter().fold(guarded, |all, one| all.delete(one.key))).await.map(drop)
        };
        keys.map_err(|failed| failed.1).try_for_each_concurrent(CONCURRENT_DELETIONS_MAX, delete).await
    }

    /// Runs an action on all partitions concurrently, and returns the total number of changes.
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
                "the key {0}{SETTINGS} does not hold topic settings; restore it, or delete the prefix {0}",
                self.prefix()
            ))
        };
        let (id, partitions) = parse_settings(&name, entry.value.as_bytes()).ok_or_else(foreign)?;
        Ok(lock(&self.0.layout).insert(Arc::new(Layout { id, partitions, revision: entry.revision })).clone())
    }
}

/// Returns the value of a topic's settings key.
pub(super) fn format_settings(topic_id: u64, partitions: usize) -> String {
    format!("{FORMAT}{topic_id:016x} partitions={partitions}")
}

/// Parses a topic's settings value into the topic's id and partitions. Returns `None` if the value is malformed.
pub(super) fn parse_settings(topic: &Name, settings: &[u8]) -> Option<(u64, Vec<Partition>)> {
    let (id, count) = str::from_utf8(settings).ok()?.strip_prefix(FORMAT)?.split_once(" partitions=")?;
    Some((u64::from_str_radix(id, 16).ok()?, partitions_of(topic, count.parse().ok()?).ok()?))
}

pub(super) fn partitions_of(topic: &Name, count: u32) -> Result<Vec<Partition>> {
    if !(1..=PARTITIONS_MAX).contains(&count) {
        return Err(invalid(format!("a topic must have 1 to {PARTITIONS_MAX} partitions")));
    }
    (0..count).map(|number| Ok(Partition::new(topic, number)?)).collect()
}

/// Converts an error of the given `kind` into `Ok(None)`. A successful result is wrapped in `Some`, and other errors
/// are passed through.
pub(super) fn ignore_error<T>(kind: ErrorKind, result: Result<T>) -> Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == kind { Ok(None) } else { Err(error) })
}
