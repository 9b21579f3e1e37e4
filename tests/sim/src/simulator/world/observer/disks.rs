//! Derives facts for the checkers from disk activity: the records that were submitted to the WAL, those that were
//! synced, and those recovered at startup.

use std::collections::BTreeMap;

use kv_core::{
    configuration::ConfigurationChange,
    log::record::{EntryKind, HardState, LogBatch, LogEntry, Record, Recovered},
    types::{NodeId, ReplicaId, ShardId},
};

use super::{ObservedReplica, Observer, World};
use crate::invariants::facts::{EntryFingerprint, Fact, ReplicaLocation, SyncedRecord, hash_entry};

impl World {
    /// Reports the records of a WAL batch to the checkers when a node submits the batch.
    ///
    /// Some records are instead reported once the batch is synced. These are the records of single-replica Raft groups,
    /// and those of a group whose only voter starts a new term in this batch.
    pub(crate) fn observe_batch(&mut self, node: usize, batch: &LogBatch, facts: &mut Vec<Fact>) {
        let mut unreported = std::mem::take(&mut self.observer.unreported[node]);
        unreported.clear();
        for record in &batch.records {
            if self.observer.has_single_replica(record.shard())
                || self.observer.elects_itself(node, record.shard(), batch)
            {
                unreported.push(record.shard());
            } else {
                self.observe_record(node, record, facts);
            }
        }
        self.observer.unreported[node] = unreported;
    }

    /// Reports to the checkers that a node synced a WAL batch. First reports any of the batch's records that weren't
    /// already reported when the batch was submitted.
    pub(crate) fn observe_synced(&mut self, node: usize, batch: &LogBatch) {
        if self.is_rolled_back(node) {
            return;
        }

        let mut facts = std::mem::take(&mut self.facts);
        let unreported = std::mem::take(&mut self.observer.unreported[node]);
        for record in batch.records.iter().filter(|record| unreported.contains(&record.shard())) {
            self.observe_record(node, record, &mut facts);
        }

        let mut synced: BTreeMap<ReplicaLocation, Vec<SyncedRecord>> = BTreeMap::new();
        for record in &batch.records {
            let (_, logged) = self.observer.logged(node, record.shard());
            if let Record::Create { replica, .. } = record {
                *logged = *replica;
            }
            let place = place_of(node, record.shard(), *logged);
            synced.entry(place).or_default().extend(synced_records(record).into_iter().flatten());
            if let Record::Tombstone { .. } = record {
                facts.push(Fact::Removed { place });
            }
        }

        facts.extend(synced.into_iter().map(|(place, records)| Fact::Synced { place, records }));
        self.report_facts(&mut facts);
        self.facts = facts;
    }

    /// Reports the WAL contents that a node recovered from its disk at startup.
    pub(crate) fn observe_start(&mut self, node: usize, recovered: &Recovered) {
        if self.is_rolled_back(node) {
            return;
        }

        let mut facts = std::mem::take(&mut self.facts);
        let start = self.machines[node].start;
        let mut unreported = std::mem::take(&mut self.observer.unreported[node]);
        let mut is_back = Vec::new();
        for shard in (0..self.observer.shards as u64).map(ShardId) {
            let place = self.observer.place(node, shard);
            let found = recovered.shards.get(&shard).map(|found| found.replica);
            if place != ReplicaLocation::default() && found != Some(place.replica) {
                *self.observer.known(node, shard) = ObservedReplica::default();
                // The unreported records belonged to the lost replica. All records of any earlier replica were already
                // reported.
                unreported.retain(|other| *other != shard);
                is_back.push(shard);
                let is_removed = recovered.tombstones.contains_key(&place.replica);
                facts.push(if is_removed { Fact::Removed { place } } else { Fact::NotFound { place } });
            }
        }

        for (shard, found) in &recovered.shards {
            let last_index = found.entries.last().map_or(found.boundary.index, |entry| entry.index);
            let place = place_of(node, *shard, found.replica);
            // In a group that has grown, any entries beyond the reported ones are old entries whose overwrite was
            // undone by the crash.
            let has_grown = self.observer.groups.newest(*shard).is_some_and(|group| group.nodes.len() > 1);
            if unreported.contains(shard) || (self.plan.nodes == 1 && !has_grown && !is_back.contains(shard)) {
                // A write interrupted by the crash may be complete on disk even though its records were never reported.
                if self.observer.logged(node, *shard).0 != found.replica {
                    let replica = found.replica;
                    let boundary = found.boundary.clone();
                    let hard_state = HardState { commit: boundary.index, ..found.hard_state };
                    self.observe_record(
                        node,
                        &Record::Create { shard: *shard, replica, hard_state, boundary },
                        &mut facts,
                    );
                }
                let last_reported = self.observer.known(node, *shard).appended;
                for entry in found.entries.iter().filter(|entry| entry.index > last_reported) {
                    self.observer.record_change(*shard, entry);
                    facts.push(Fact::Appended { place, entry: fingerprint(entry) });
                }
            }

            let known = self.observer.known(node, *shard);
            *known = ObservedReplica {
                appended: last_index,
                committed: found.hard_state.commit,
                ..ObservedReplica::default()
            };
            known.view.place = place;
            *self.observer.logged(node, *shard) = (found.replica, found.replica);
            facts.push(Fact::Started {
                place,
                start,
                term: found.hard_state.term,
                vote: voted(found.hard_state.vote),
                commit: found.hard_state.commit,
                boundary: (found.boundary.index, found.boundary.term),
                entries: found.entries.iter().map(fingerprint).collect(),
            });
        }

        self.report_facts(&mut facts);
        self.facts = facts;
    }

    pub(crate) fn observe_record(&mut self, node: usize, record: &Record, facts: &mut Vec<Fact>) {
        if let Record::Entry { shard, entry } = record {
            self.observer.record_change(*shard, entry);
        }

        let (logged, _) = self.observer.logged(node, record.shard());
        if let Record::Create { replica, .. } = record {
            *logged = *replica;
        }
        let logged = *logged;
        let known = self.observer.known(node, record.shard());
        if known.view.place.replica != logged && !matches!(record, Record::Create { .. }) {
            // The replica was removed, and another replica of the shard already replaced it.
            return;
        }

        match record {
            Record::Create { shard, replica, boundary, hard_state } => {
                let place = place_of(node, *shard, *replica);
                let known = self.observer.known_as(place);
                known.appended = boundary.index;
                facts.push(Fact::Started {
                    place,
                    start: self.machines[node].start,
                    term: hard_state.term,
                    vote: voted(hard_state.vote),
                    commit: hard_state.commit,
                    boundary: (boundary.index, boundary.term),
                    entries: Vec::new(),
                });
            }
            Record::Entry { entry, .. } => {
                known.appended = entry.index;
                facts.push(Fact::Appended { place: known.view.place, entry: fingerprint(entry) });
            }
            Record::Install { install, .. } => {
                known.appended = install.index;
                known.committed = known.committed.max(install.index);
                let place = known.view.place;
                let index = install.index;
                let term = install.term;
                let digest = install.digest;
                facts.push(Fact::Installed { place, index, term, digest });
                self.counts.installs += 1;
                let shard = place.shard;
                self.trace.mark(self.now, Some(node), || format!("s{shard} installed at {index}"));
                self.observe_digest(node, place.shard, index, digest);
            }
            Record::EntryCopy { .. }
            | Record::HardState { .. }
            | Record::Boundary { .. }
            | Record::Tombstone { .. } => {}
        }
    }
}

impl Observer {
    /// Returns whether `node` is the only voter of the shard's Raft group, and elects itself leader in this WAL batch.
    /// Such a voter sends nothing to its learners until the batch is synced. If it crashes before then, it may
    /// therefore reuse the same term with different entries.
    fn elects_itself(&mut self, node: usize, shard: ShardId, batch: &LogBatch) -> bool {
        let own = self.place(node, shard).replica;
        let records = || batch.records.iter().filter(|record| record.shard() == shard);
        let is_first = |entry: &LogEntry| entry.kind == EntryKind::Commands && entry.data.is_empty();
        self.groups.newest(shard).is_some_and(|group| group.voters == [own] && !group.is_joint())
            && records().any(|record| matches!(record, Record::HardState { hard_state, .. } if hard_state.vote == own))
            && records().any(|record| matches!(record, Record::Entry { entry, .. } if is_first(entry)))
    }

    /// Records the configuration change that a log entry proposes, if any.
    fn record_change(&mut self, shard: ShardId, entry: &LogEntry) {
        if entry.kind == EntryKind::ConfigurationV2
            && let Ok(change) = ConfigurationChange::decode(entry.context.clone())
        {
            self.changes.insert((shard, entry.index, entry.term), change);
        }
    }
}

fn place_of(node: usize, shard: ShardId, replica: ReplicaId) -> ReplicaLocation {
    ReplicaLocation { node: NodeId(node as u64 + 1), shard, replica }
}

fn voted(vote: ReplicaId) -> Option<ReplicaId> {
    (vote != ReplicaId(0)).then_some(vote)
}

/// Returns the Raft state that becomes durable when a WAL record is synced, and that other replicas may then rely on.
/// The result has up to two items. Each is a hard state, a log entry or the log's truncation point.
fn synced_records(record: &Record) -> [Option<SyncedRecord>; 2] {
    let hard = |state: &HardState| SyncedRecord::HardState { term: state.term, vote: voted(state.vote) };
    match record {
        Record::Create { hard_state, boundary, .. } => {
            [Some(hard(hard_state)), Some(SyncedRecord::Boundary { index: boundary.index })]
        }
        Record::Entry { entry, .. } => [Some(SyncedRecord::Entry { index: entry.index, term: entry.term }), None],
        Record::HardState { hard_state, .. } => [Some(hard(hard_state)), None],
        Record::Install { install, .. } => [Some(SyncedRecord::Boundary { index: install.index }), None],
        // These records only copy or remove entries that were already on disk. The log's last index doesn't change.
        Record::EntryCopy { .. } | Record::Boundary { .. } | Record::Tombstone { .. } => [None, None],
    }
}

fn fingerprint(entry: &LogEntry) -> EntryFingerprint {
    // A configuration change is stored in the entry's context, in the core's own encoding.
    let hash = hash_entry(entry.kind as u8, &entry.data)
        ^ hash_entry(0, &entry.context).wrapping_mul(u64::from(!entry.context.is_empty()));
    EntryFingerprint { index: entry.index, term: entry.term, hash }
}
