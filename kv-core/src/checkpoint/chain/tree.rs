//! The key index of one replica: its mark, and a scan over its content.

use bytes::Bytes;

use crate::{
    checkpoint::{
        chain::known::ReplicaFiles,
        step::{SLICE_BYTES_MAX, SLICE_RECORDS_MAX, Slice},
    },
    model::{
        codec::{Reader, put_varint},
        types::{Digest, LogIndex, ReplicaId, SessionId},
    },
    state::record::{StateHeader, TREE_MARK, codec::session_of_key, data_bytes, digest::RecordSum, is_resident},
    storage::disk::{Change, StateStore, StoreError},
};

/// Marks that the tree has all records up to this index.
pub(crate) fn mark_tree<S: StateStore>(store: &S, replica: ReplicaId, index: LogIndex) -> Result<(), StoreError> {
    let mut value = Vec::new();
    put_varint(&mut value, index.0);
    store.write(replica, &[(TREE_MARK, Some(&value))])
}

/// The index up to which the tree has all records; `None` if it has no valid mark.
pub(crate) fn read_mark<S: StateStore>(store: &S, replica: ReplicaId) -> Result<Option<LogIndex>, StoreError> {
    let Some(value) = store.get(replica, TREE_MARK)? else { return Ok(None) };
    let mut reader = Reader::new(value);
    let index = reader.varint().ok().map(LogIndex);
    Ok(index.filter(|_| reader.remaining() == 0))
}

/// A scan over the whole tree. It computes the digest, and collects the records that are kept in memory.
pub(crate) struct TreeScan {
    from: Vec<u8>,
    count_max: usize,
    sum: RecordSum,
    pub(crate) data_bytes: u64,
    pub(crate) sessions: Vec<(SessionId, Bytes)>,
    pub(crate) resident: Vec<(Bytes, Bytes)>,
}

/// Number of records in the first read. Values may have 1 MiB each, and are all returned at once.
const SCAN_RECORDS_FIRST: usize = 16;

impl TreeScan {
    pub(crate) fn new() -> Self {
        Self {
            from: Vec::new(),
            count_max: SCAN_RECORDS_FIRST,
            sum: RecordSum::default(),
            data_bytes: 0,
            sessions: Vec::new(),
            resident: Vec::new(),
        }
    }

    /// Reads the next records. Returns `true` at the end.
    pub(crate) fn slice<S: StateStore>(
        &mut self,
        store: &S,
        replica: ReplicaId,
        slice: &mut Slice,
    ) -> Result<bool, StoreError> {
        self.read(store, replica, slice, self.count_max, |_| ())
    }

    /// Reads at most so many records, and shows each key to `visit`. Returns `true` at the end.
    pub(crate) fn read<S: StateStore>(
        &mut self,
        store: &S,
        replica: ReplicaId,
        slice: &mut Slice,
        count_max: usize,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<bool, StoreError> {
        let count = count_max.min(slice.records_left());
        let records = store.range(replica, &self.from, count)?;
        let is_end = records.len() < count;
        for (key, value) in records {
            if key[..] < self.from[..] {
                return Err(StoreError("keys come out of order".to_owned()));
            }
            slice.count(&key, Some(&value));
            // The least key above this one.
            self.from.clear();
            self.from.extend_from_slice(&key);
            self.from.push(0);
            if key == TREE_MARK {
                continue;
            }
            visit(&key);
            self.sum.add(&key, &value);
            self.data_bytes += data_bytes(&key, &value);
            if let Some(session) = session_of_key(&key) {
                self.sessions.push((session, value));
            } else if is_resident(&key) {
                self.resident.push((key, value));
            }
        }
        if slice.bytes > SLICE_BYTES_MAX {
            self.count_max = (self.count_max / 2).max(1);
        } else if slice.bytes < SLICE_BYTES_MAX / 4 {
            self.count_max = (self.count_max * 2).min(SLICE_RECORDS_MAX);
        }
        Ok(is_end)
    }

    /// The key from which on the scan reads next.
    pub(crate) fn position(&self) -> &[u8] {
        &self.from
    }

    /// Updates the sum before these records are written: for keys that were read already, the new record replaces the
    /// old one.
    pub(crate) fn before_write<S: StateStore>(
        &mut self,
        store: &S,
        replica: ReplicaId,
        changes: &[Change<'_>],
    ) -> Result<(), StoreError> {
        for (key, value) in changes.iter().filter(|(key, _)| **key < self.from[..]) {
            if let Some(old) = store.get(replica, key)? {
                self.sum.subtract(key, &old);
            }
            if let Some(new) = value {
                self.sum.add(key, new);
            }
        }
        Ok(())
    }

    /// Compares a scan that is at its end with the newest checkpoint. Returns `false` while the records of a checkpoint
    /// are being inserted: the tree matches no footer then.
    pub(crate) fn prove(&self, known: &ReplicaFiles) -> Result<bool, StoreError> {
        if known.inserted != known.footer.header.index {
            return Ok(false);
        }
        if self.digest(&known.footer.header) != known.footer.digest {
            return Err(StoreError("a record has changed since it was written".to_owned()));
        }
        Ok(true)
    }

    /// The digest of all records read so far, with this header.
    pub(crate) fn digest(&self, header: &StateHeader) -> Digest {
        self.sum.digest(header)
    }
}
