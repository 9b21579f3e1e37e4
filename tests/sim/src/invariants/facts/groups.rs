//! Tracks the committed Raft configurations of each shard. This is not a property itself, but several checkers need it.

use std::collections::BTreeMap;

use kv_core::{
    bootstrap,
    configuration::Configuration,
    shard_map::ShardMap,
    types::{LogIndex, ShardId},
};

use super::Fact;

/// The log index of a shard's initial state after bootstrap.
const BOOTSTRAP_INDEX: LogIndex = LogIndex(1);

/// The committed Raft configurations of all shards, each with the log index at which it took effect.
#[derive(Clone, Debug, Default)]
pub struct ConfigurationHistory {
    shards: BTreeMap<ShardId, Vec<(LogIndex, Configuration)>>,
}

impl ConfigurationHistory {
    /// Creates the configuration history of a cluster that is bootstrapped with the given shard map.
    #[must_use]
    pub fn new(layout: &ShardMap) -> Self {
        Self::beginning_at(layout, |_| BOOTSTRAP_INDEX)
    }

    /// Creates a history in which each shard starts with the replicas listed in `map`, at the log index that `index`
    /// returns for it.
    #[must_use]
    pub fn beginning_at(map: &ShardMap, index: impl Fn(ShardId) -> LogIndex) -> Self {
        let groups = map.shards.iter().map(|row| (row.shard, vec![(index(row.shard), bootstrap::configuration(row))]));
        Self { shards: groups.collect() }
    }

    /// Records the new configuration if `fact` is a committed configuration change.
    pub fn observe(&mut self, fact: &Fact) {
        if let Fact::Configured { shard, index, configuration } = fact {
            self.shards.entry(*shard).or_default().push((*index, configuration.clone()));
        }
    }

    /// Returns the ids of all known shards in ascending order.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.shards.keys().copied()
    }

    /// Returns a shard's latest committed configuration.
    #[must_use]
    pub fn newest(&self, shard: ShardId) -> Option<&Configuration> {
        self.shards.get(&shard)?.last().map(|(_, configuration)| configuration)
    }

    /// Returns the Raft configurations whose quorum may commit the entry at `index`: the one in effect just before that
    /// entry, and the previous one. The previous configuration counts because a leader can commit an entry before it
    /// learns that the latest configuration change is committed.
    #[must_use]
    pub fn deciding(&self, shard: ShardId, index: LogIndex) -> &[(LogIndex, Configuration)] {
        let all = self.all(shard);
        let before = all.partition_point(|(from, _)| *from < index);
        &all[before.saturating_sub(2)..before]
    }

    /// Returns a shard's configuration at `index`, followed by all later configurations.
    #[must_use]
    pub fn since(&self, shard: ShardId, index: LogIndex) -> &[(LogIndex, Configuration)] {
        let all = self.all(shard);
        &all[all.partition_point(|(from, _)| *from <= index).saturating_sub(1)..]
    }

    fn all(&self, shard: ShardId) -> &[(LogIndex, Configuration)] {
        self.shards.get(&shard).map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::configured, *};

    #[test]
    fn each_index_has_its_configurations() {
        let mut groups = ConfigurationHistory::default();
        for (index, voters) in [(1, &[1][..]), (5, &[2]), (9, &[3])] {
            groups.observe(&configured(index, voters));
        }
        let from = |some: &[(LogIndex, Configuration)]| some.iter().map(|(from, _)| from.0).collect::<Vec<_>>();
        let deciding = |index| from(groups.deciding(ShardId(1), LogIndex(index)));
        let since = |index| from(groups.since(ShardId(1), LogIndex(index)));
        assert_eq!([deciding(2), deciding(5), deciding(6), deciding(20)], [vec![1], vec![1], vec![1, 5], vec![5, 9]]);
        assert_eq!([since(4), since(5), since(9)], [vec![1, 5, 9], vec![5, 9], vec![9]]);
        assert!(groups.since(ShardId(7), LogIndex(1)).is_empty());
        assert!(groups.newest(ShardId(7)).is_none());
    }
}
