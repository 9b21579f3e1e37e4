//! The configurations that each shard's group has had, as they were committed. This is no property itself, but some
//! properties need it.

use std::collections::BTreeMap;

use kv_core::{
    bootstrap,
    configuration::Configuration,
    shard_map::ShardMap,
    types::{LogIndex, ShardId},
};

use super::Fact;

/// The index of the first state of a founded shard.
const BOOTSTRAP_INDEX: LogIndex = LogIndex(1);

/// The configurations of all groups, each with the index from which on it is in force.
#[derive(Clone, Debug, Default)]
pub struct ConfigurationHistory {
    shards: BTreeMap<ShardId, Vec<(LogIndex, Configuration)>>,
}

impl ConfigurationHistory {
    /// The groups of a cluster that is founded with this layout.
    #[must_use]
    pub fn new(layout: &ShardMap) -> Self {
        Self::beginning_at(layout, |_| BOOTSTRAP_INDEX)
    }

    /// Groups that have the replicas of a map, each from an index on.
    #[must_use]
    pub fn beginning_at(map: &ShardMap, index: impl Fn(ShardId) -> LogIndex) -> Self {
        let groups = map.shards.iter().map(|row| (row.shard, vec![(index(row.shard), bootstrap::configuration(row))]));
        Self { shards: groups.collect() }
    }

    /// Takes a change from a fact.
    pub fn observe(&mut self, fact: &Fact) {
        if let Fact::Configured { shard, index, configuration } = fact {
            self.shards.entry(*shard).or_default().push((*index, configuration.clone()));
        }
    }

    /// All shards that there are, ascending.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.shards.keys().copied()
    }

    /// The newest configuration of a shard.
    #[must_use]
    pub fn newest(&self, shard: ShardId) -> Option<&Configuration> {
        self.shards.get(&shard)?.last().map(|(_, configuration)| configuration)
    }

    /// The configurations by which an entry may be committed: the one in force before it, and the one before that. A leader
    /// may decide an entry before it knows that the change behind it is committed.
    #[must_use]
    pub fn deciding(&self, shard: ShardId, index: LogIndex) -> &[(LogIndex, Configuration)] {
        let all = self.all(shard);
        let before = all.partition_point(|(from, _)| *from < index);
        &all[before.saturating_sub(2)..before]
    }

    /// The configuration in force at an index, and all later ones.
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
