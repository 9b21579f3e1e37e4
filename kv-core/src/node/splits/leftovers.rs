//! Deletes the records that remain in a parent shard after it gave up half of its arc, either below cluster level 3 or
//! during a recovery.
//!
//! Records are sorted by key rather than by hash ring position, so that half isn't a contiguous range that could be
//! dropped. Instead, the checkpoint thread on the leader scans the key index one slice at a time, and the leader
//! proposes discarding the keys that it finds. The deletions go through the Raft log, so all replicas keep the same
//! digest.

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

/// Tracks the scans for records left over from splits, in the shards that this node leads.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    searches: BTreeMap<ShardId, LeftoverScan>,
    /// The replicas for which the checkpoint thread is scanning a batch of keys for records left over from a split. A
    /// new search waits for that scan to finish, so that it doesn't mistake the result for its own.
    reading: BTreeSet<ReplicaId>,
}

#[derive(Debug)]
struct LeftoverScan {
    /// The log index at which the parent shard last settled a split, or recovered from quorum loss. This scan looks for
    /// the records left over from all splits up to that index.
    since: LogIndex,
    /// The leader's term when the search for leftover records started. The search restarts in a new term, because the
    /// deletions that it proposed may have been lost.
    term: Term,
    /// The key at which the search for leftover records continues, or `None` while the checkpoint thread is scanning a
    /// batch of keys.
    next: Option<Bytes>,
}

impl Leftovers {
    /// Starts searching a shard for records left over from a split, if it has any. The search only starts once all of
    /// those records are in the on-disk key index.
    pub(super) fn begin_search(&mut self, shard: ShardId, replicas: &Replicas) {
        let Some(leader) = replicas.leading(shard) else { return };
        let since = leader.state().map_or(LogIndex(0), |state| state.header().strays_since);
        let is_begun = self.searches.get(&shard).is_some_and(|search| search.since == since);
        if since > LogIndex(0) && !is_begun && !self.reading.contains(&leader.id()) && leader.has_inserted(since) {
            self.searches.insert(shard, LeftoverScan { since, term: leader.term(), next: Some(Bytes::new()) });
        }
    }

    /// Schedules the next batch of keys to scan in each search for records left over from a split. Scanning only one
    /// batch per tick keeps clients from noticing.
    pub(super) fn tick(&mut self, replicas: &Replicas, outputs: &mut Vec<Output>) {
        self.reading.retain(|reading| replicas.shard_of(*reading).is_some());
        self.searches.retain(|shard, search| {
            let Some(leader) = replicas.leading(*shard).filter(|leader| leader.term() == search.term) else {
                return false;
            };
            let Some(state) = leader.state() else { return false };

            if let Some(from) = search.next.take() {
                // Records of unsettled child shards aren't leftovers, because a node may still need to copy them.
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

    /// Proposes deleting `keys`, the records left over from a split that the checkpoint thread found in one batch of
    /// its scan. `next` is the key at which the scan continues, or `None` if it is complete.
    pub(super) fn handle_search_result(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        keys: Vec<Bytes>,
        next: Option<Bytes>,
        replicas: &mut Replicas,
    ) {
        self.reading.remove(&replica);
        // The replica may have lost leadership or been replaced while the slice was being read.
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
            // The command queue is full. The next search starts from the beginning and finds these keys again.
            self.searches.remove(&shard);
        } else if is_last {
            self.searches.remove(&shard);
            replicas.queue(shard, Command::Swept(since));
        }
    }
}
