//! Discards the records that a parent has left of a half that it gave up below level 3, or in a recovery.
//!
//! Records are ordered by key, not by position on the ring, so that half is no range that could be dropped. The leader
//! has the checkpoint thread search the key index slice by slice, and proposes the keys that it finds. Since they go by
//! entries of the log, all replicas keep the same digest.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        command::Command,
        types::{LogIndex, ReplicaId, ShardId, Term},
    },
    node::replicas::Replicas,
    state::record::StateHeader,
    turn::io::Output,
};

/// The searches for leftover records in the shards that this node leads.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    searches: BTreeMap<ShardId, Search>,
    /// Replicas in which the checkpoint thread reads a slice. A new search must not take the answer for its own.
    reading: BTreeSet<ReplicaId>,
}

#[derive(Debug)]
struct Search {
    /// The splits whose records are searched were settled up to this index.
    since: LogIndex,
    /// The leader's term. Commands of an earlier one may be lost.
    term: Term,
    /// The first key of the next slice; `None` while the checkpoint thread reads one.
    next: Option<Bytes>,
}

impl Leftovers {
    /// Begins a search if the shard has leftover records, once the key index has all of them.
    pub(super) fn begin_search(&mut self, shard: ShardId, replicas: &Replicas) {
        let Some(leader) = replicas.leading(shard) else { return };
        let since = leader.state().map_or(LogIndex(0), |state| state.header().strays_since);
        let is_begun = self.searches.get(&shard).is_some_and(|search| search.since == since);
        if since > LogIndex(0) && !is_begun && !self.reading.contains(&leader.id()) && leader.has_inserted(since) {
            self.searches.insert(shard, Search { since, term: leader.term(), next: Some(Bytes::new()) });
        }
    }

    /// Has the next slice of each search read: one a tick, so that callers don't notice.
    pub(super) fn tick(&mut self, replicas: &Replicas, outputs: &mut Vec<Output>) {
        self.reading.retain(|reading| replicas.shard_of(*reading).is_some());
        self.searches.retain(|shard, search| {
            let Some(leader) = replicas.leading(*shard).filter(|leader| leader.term() == search.term) else {
                return false;
            };
            let Some(state) = leader.state() else { return false };

            if let Some(from) = search.next.take() {
                // The records of children that are not settled yet are no leftovers: a node may still copy them.
                let StateHeader { arc, offshoots, dropped, .. } = state.header();
                let header = StateHeader {
                    arc: *arc,
                    offshoots: offshoots.clone(),
                    dropped: dropped.clone(),
                    ..StateHeader::default()
                };
                let replica = leader.id();

                let is_only_slice = self.reading.insert(replica);
                debug_assert!(is_only_slice, "one slice of a replica is read at a time");
                let job = CheckpointJob::FindLeftovers { shard: *shard, replica, header: Box::new(header), from };
                outputs.push(Output::Checkpoint(Box::new(job)));
            }
            true
        });
    }

    /// The checkpoint thread has found these keys in a slice. The next slice begins at `next`; `None` after the last.
    pub(super) fn handle_search_result(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        keys: Vec<Bytes>,
        next: Option<Bytes>,
        replicas: &mut Replicas,
    ) {
        self.reading.remove(&replica);
        // The leadership may have ended, or the replica been replaced, while the slice was read.
        if replicas.leading(shard).is_none_or(|leader| leader.id() != replica) {
            return;
        }
        let Some(search) = self.searches.get_mut(&shard) else { return };
        debug_assert!(search.next.is_none(), "a search takes only the slice that it waits for");
        let since = search.since;
        let is_last = next.is_none();
        search.next = next;
        point!(LeftoversDiscarded if !keys.is_empty());
        if !keys.is_empty() && !replicas.queue(shard, Command::Discard(keys)) {
            // Too many commands wait. The next search begins anew, and finds these keys again.
            self.searches.remove(&shard);
        } else if is_last {
            self.searches.remove(&shard);
            replicas.queue(shard, Command::Swept(since));
        }
    }
}
