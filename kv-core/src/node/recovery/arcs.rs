//! Divides the hash ring among the replicas that a cluster recovery keeps.
//!
//! The stored shard map and the kept replicas may each predate or postdate a split. The replicas take precedence,
//! because they have the data. A shard's first ring position never changes, so each kept shard starts where it always
//! did.
//!
//! - A shard that was split off continues to exist if one of its replicas survives, whether or not it is in the map.
//! - Otherwise, the preceding shard takes the arc back if it still has the arc's records.
//! - Otherwise, the arc becomes an empty shard.
//!
//! Invariant: the arcs cover the ring exactly once, and no shard is assigned a position whose records it may have
//! discarded.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    model::{
        command::{Command, decode_batch, encode_batch},
        shard_map::{Arc, ShardMap, Split},
        types::{Position, ShardId},
    },
    state::record::SplitChild,
    storage::log::record::{EntryKind, LogEntry},
};

/// The ranges of the hash ring for which a replica will hold the data once it has applied its whole Raft log.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    /// The range of the hash ring that the replica's shard owns.
    pub(super) arc: Arc,
    /// The hash ranges of the child shards that were split off from this shard, and whose records the replica still
    /// holds.
    kept: BTreeMap<ShardId, Arc>,
    /// All splits of this shard that appear in the replica's state or Raft log.
    pub(super) splits: Vec<Split>,
}

/// Re-encodes a Raft entry's data with only the commands that are needed to plan a cluster recovery: those that change
/// a shard's hash range or bump its revision.
pub(super) fn commands_for_plan(entry: &LogEntry) -> Bytes {
    let mut commands = commands(entry);
    commands.retain(|command| {
        matches!(
            command,
            Command::Split(_) | Command::Settle(_) | Command::Drop(_) | Command::Recover { .. } | Command::Note(_)
        )
    });
    if commands.is_empty() { Bytes::new() } else { encode_batch(&commands) }
}

/// Returns the commands in a Raft entry, or an empty list if the entry can't be decoded. Recovery planning can ignore
/// such an entry: a replica that reaches it goes out of service instead of applying it.
pub(super) fn commands(entry: &LogEntry) -> Vec<Command> {
    if entry.kind == EntryKind::Commands { decode_batch(&entry.data).unwrap_or_default() } else { Vec::new() }
}

impl Extent {
    /// Computes the hash ranges for which a replica has records after it applies `entries`. The replica starts out
    /// owning the range `arc`, and still holding the records of `split_children`.
    pub(super) fn new<'a>(
        mut arc: Arc,
        split_children: &[SplitChild],
        entries: impl Iterator<Item = &'a LogEntry>,
    ) -> Self {
        let mut kept: BTreeMap<_, _> =
            split_children.iter().map(|split_child| (split_child.shard(), split_child.arc())).collect();
        let mut splits: Vec<_> = split_children.iter().map(|split_child| split_child.split.clone()).collect();
        for command in entries.flat_map(commands) {
            match command {
                // A split that was proposed twice only takes effect once, because the second time its split point is
                // outside the arc.
                Command::Split(split) if arc.first < split.cut && split.cut <= arc.last => {
                    kept.insert(split.child, Arc { first: split.cut, ..arc });
                    arc.last = Position(split.cut.0 - 1);
                    splits.push(*split);
                }
                Command::Settle(shard) => drop(kept.remove(&shard)),
                Command::Drop(child) => drop(kept.remove(&child.shard)),
                Command::Recover { last, .. } => {
                    arc.last = last.max(arc.first);
                    kept.clear();
                }
                _ => {}
            }
        }
        Self { arc, kept, splits }
    }

    /// Returns the end of the contiguous hash range for which the replica holds data. The range starts with the shard's
    /// own, and extends over adjacent shards that were split off from it, if the replica still has their data.
    pub(super) fn last_complete_position(&self) -> Position {
        let mut last = self.arc.last;
        while let Some(next) =
            self.kept.values().find(|arc| last.0.checked_add(1) == Some(arc.first.0) && arc.last > last)
        {
            last = next.last;
        }
        last
    }
}

/// Computes the hash range of every shard after a cluster recovery. A range that no surviving replica covers becomes an
/// empty shard. That shard gets a new id above `highest`, unless `map` has a shard that starts at the same position.
pub(super) fn divide_ring<'a>(
    map: &ShardMap,
    kept: impl Iterator<Item = (ShardId, &'a Extent)>,
    mut highest: ShardId,
) -> BTreeMap<ShardId, Arc> {
    let kept: BTreeMap<Position, _> =
        kept.map(|(shard, extent)| (extent.arc.first, (shard, extent.last_complete_position()))).collect();
    let mapped: BTreeMap<Position, _> =
        map.shards.iter().filter_map(|row| row.arc.map(|arc| (arc.last, (row.shard, arc)))).collect();
    let mut arcs = BTreeMap::new();
    let mut next = Some(Position(0));
    while let Some(first) = next {
        let (shard, reach) = kept.get(&first).copied().unwrap_or_else(|| {
            // No kept replica starts here, so this part of the ring becomes an empty shard. It only reuses the shard id
            // from the map if it starts at the same position as that shard.
            let (_, (shard, arc)) = mapped.range(first..).next().expect("the arcs of a checked map cover the ring");
            if arc.first == first {
                return (*shard, arc.last);
            }
            highest = highest.next();
            (highest, arc.last)
        });

        // A kept child shard takes precedence over a parent that still has the child's records.
        let other = kept.range(first..=reach).map(|(begin, _)| *begin).find(|begin| *begin > first);
        let last = other.map_or(reach, |begin| Position(begin.0 - 1));
        arcs.insert(shard, Arc { first, last });
        next = last.0.checked_add(1).map(Position);
    }
    arcs
}
