//! A deliberately simple reference model of what WAL recovery must return after a sequence of batches.

use kv_core::log::record::{Boundary, LogBatch, Record, Recovered, RecoveredShard};

/// Applies a WAL batch to `recovered`, a reference model of the state that WAL recovery should return.
///
/// # Panics
/// Panics if a record refers to a shard that was not created yet.
pub fn add(recovered: &mut Recovered, batch: &LogBatch) {
    recovered.level = recovered.level.max(batch.level);
    for record in &batch.records {
        let shard = record.shard();
        if let Record::Create { replica, hard_state, boundary, .. } = record {
            let replica = *replica;
            let hard_state = *hard_state;
            let boundary = boundary.clone();
            let created = RecoveredShard { replica, hard_state, boundary, ..RecoveredShard::default() };
            recovered.shards.insert(shard, created);
            continue;
        }

        let found = recovered.shards.get_mut(&shard).expect("a record follows its shard's creation");
        match record {
            Record::Entry { entry, .. } => {
                found.entries.retain(|other| other.index < entry.index);
                found.entries.push(entry.clone());
            }
            Record::EntryCopy { .. } => {}
            Record::HardState { hard_state, .. } => found.hard_state = *hard_state,
            Record::Boundary { boundary, .. } => {
                found.entries.retain(|entry| entry.index > boundary.index);
                found.boundary = boundary.clone();
                found.install = found.install.take().filter(|install| install.index >= boundary.index);
            }
            Record::Install { install, .. } => {
                found.entries.clear();
                found.boundary =
                    Boundary { index: install.index, term: install.term, configuration: install.configuration.clone() };
                found.install = Some(install.clone());
            }
            Record::Tombstone { replica, .. } => {
                recovered.shards.remove(&shard);
                recovered.tombstones.insert(*replica, shard);
            }
            Record::Create { .. } => unreachable!("handled above"),
        }
    }
}
