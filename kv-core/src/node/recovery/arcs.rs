//! Divides the ring among the replicas that are kept.
//!
//! The stored map and the kept replicas may each be from before or after a split. The replicas decide, since they have
//! the data. The first position of a shard never changes, so each kept shard begins where it always did.
//!
//! - A shard that was split off goes on if a replica of it is left, whether or not the map names it.
//! - Otherwise the shard before it takes the arc back, if it still has those records.
//! - Otherwise the arc begins anew, empty.
//!
//! Invariant: the arcs cover the ring exactly once, and no shard gets a position whose records it may have discarded.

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

/// The positions whose records a replica has at the end of its log.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    /// Its own arc.
    pub(super) arc: Arc,
    /// The arcs of shards that were split off, and whose records it still keeps.
    kept: BTreeMap<ShardId, Arc>,
    /// All splits that it knows.
    pub(super) splits: Vec<Split>,
}

/// The data of an entry, without the commands that concern neither arcs nor leaps of revisions.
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

/// An entry that does not decode changes no arc: it takes its replica out of service.
pub(super) fn commands(entry: &LogEntry) -> Vec<Command> {
    if entry.kind == EntryKind::Commands { decode_batch(&entry.data).unwrap_or_default() } else { Vec::new() }
}

impl Extent {
    /// The extent of a state after further entries.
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
                // A split that was proposed twice cuts only once: the second time its position is outside the arc.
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

    /// The last position up to which it has all records.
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

/// The arcs of all shards after the recovery. A lost shard that the map does not name gets a number above `highest`.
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
            // No kept replica begins here, so this part of the ring begins anew. It keeps the number of its shard on
            // the map only if it begins where that shard did.
            let (_, (shard, arc)) = mapped.range(first..).next().expect("the arcs of a checked map cover the ring");
            if arc.first == first {
                return (*shard, arc.last);
            }
            highest = highest.next();
            (highest, arc.last)
        });

        // A shard that still has the records of a kept child gives way to that child.
        let other = kept.range(first..=reach).map(|(begin, _)| *begin).find(|begin| *begin > first);
        let last = other.map_or(reach, |begin| Position(begin.0 - 1));
        arcs.insert(shard, Arc { first, last });
        next = last.0.checked_add(1).map(Position);
    }
    arcs
}
