//! Computes a shard's digest from scratch, by reading every record in the memtables and the key index.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    ShardState, Tree,
    record::{RecordKey, digest::RecordSum},
};
use crate::{model::types::Digest, storage::disk::StoreError};

/// Number of records to read from the key index per call when computing a full digest.
const RANGE_RECORDS: usize = 256;

impl ShardState {
    /// Computes the state's digest at the applied index from all of its records. This takes time proportional to the
    /// size of the state.
    ///
    /// # Errors
    /// Fails if the key index fails.
    pub fn digest_of_all(&self, tree: &Tree<'_>) -> Result<Digest, StoreError> {
        // Newer changes override older ones. Sessions are only written to the memtable when it is frozen, so take their
        // changes from a clone.
        let mut changed: BTreeMap<RecordKey, Option<Bytes>> = BTreeMap::new();
        if let Some((_, frozen)) = &self.memtables.frozen {
            changed.extend(frozen.sorted().map(copied));
        }
        changed.extend(self.memtables.active.sorted().map(copied));
        changed.extend(self.sessions.clone().take_changes());

        let mut sum = RecordSum::default();
        let mut from = Bytes::new();
        loop {
            let records = tree.range(&from, RANGE_RECORDS)?;
            for (key, value) in
                records.iter().filter(|(key, _)| !changed.contains_key(&key[..]) && !self.header.is_dropped(key))
            {
                sum.add(key, value);
            }
            match records.last() {
                Some((last, _)) if records.len() == RANGE_RECORDS => from = [&last[..], &[0]].concat().into(),
                _ => break,
            }
        }

        for (key, value) in changed {
            if let Some(value) = value.filter(|_| !self.header.is_dropped(&key)) {
                sum.add(&key, &value);
            }
        }
        Ok(sum.digest(self.header()))
    }
}

fn copied((key, value): (&[u8], Option<&[u8]>)) -> (RecordKey, Option<Bytes>) {
    (key.into(), value.map(Bytes::copy_from_slice))
}
