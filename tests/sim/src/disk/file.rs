//! The contents of a simulated file, both on disk and in the page cache.
//!
//! Clones share their contents until one is modified (copy-on-write), so thousands of images of a disk are cheap.

use std::{collections::BTreeSet, sync::Arc};

/// Size of a simulated disk sector, in bytes. Each sector is written atomically.
pub const SECTOR_BYTES: usize = 512;

/// A simulated file with a page cache. Writes go to the cache, and a sync copies the dirty sectors to disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct SimFile {
    durable: Arc<Vec<u8>>,
    cached: Arc<Vec<u8>>,
    /// Sectors that were written since the last sync.
    dirty: BTreeSet<u64>,
    /// Sectors that a failed sync marked clean. They stay readable from the cache, but no later sync writes them to
    /// disk.
    falsely_clean: BTreeSet<u64>,
}

impl SimFile {
    pub(crate) fn content(&self) -> &[u8] {
        &self.cached
    }

    pub(crate) fn write(&mut self, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len();
        let cached = Arc::make_mut(&mut self.cached);
        if cached.len() < end {
            cached.resize(end, 0);
        }
        cached[offset..end].copy_from_slice(bytes);
        for sector in offset / SECTOR_BYTES..=(end - 1) / SECTOR_BYTES {
            self.dirty.insert(sector as u64);
            self.falsely_clean.remove(&(sector as u64));
        }
    }

    pub(crate) fn sync(&mut self) {
        for sector in std::mem::take(&mut self.dirty) {
            self.persist_sector(sector);
        }
        // A sync also makes the file's length durable. The length only ever grows, through writes.
        if self.durable.len() != self.cached.len() {
            Arc::make_mut(&mut self.durable).resize(self.cached.len(), 0);
        }
    }

    /// Simulates a failed fsync on Linux: the error is reported once, and the dirty pages are marked clean without
    /// being written.
    pub(crate) fn fail_sync(&mut self) {
        self.falsely_clean.append(&mut self.dirty);
    }

    /// Returns the sectors that were written but are not guaranteed to be on disk.
    pub(crate) fn unsynced(&self) -> impl Iterator<Item = u64> {
        self.dirty.union(&self.falsely_clean).copied()
    }

    /// Returns the unsynced sectors whose cached contents differ from those on disk, so that losing them would be
    /// observable.
    pub(crate) fn unsynced_and_changed(&self) -> impl Iterator<Item = u64> {
        self.unsynced().filter(|sector| {
            let part = |bytes: &[u8]| {
                let start = (*sector as usize * SECTOR_BYTES).min(bytes.len());
                bytes[start..(start + SECTOR_BYTES).min(bytes.len())].to_vec()
            };
            part(&self.durable) != part(&self.cached)
        })
    }

    /// Simulates a power loss. An unsynced sector survives only if `keep` returns `true` for it.
    pub(crate) fn crash(&mut self, mut keep: impl FnMut(u64) -> bool) {
        let unsynced: Vec<u64> = self.unsynced().collect();
        for sector in unsynced {
            if keep(sector) {
                self.persist_sector(sector);
            }
        }
        self.dirty.clear();
        self.falsely_clean.clear();
        self.cached.clone_from(&self.durable);
    }

    /// Replaces the file's contents both on disk and in the cache, as if it had always had these bytes.
    pub(crate) fn replace(&mut self, bytes: Vec<u8>) {
        let bytes = Arc::new(bytes);
        *self = Self { durable: bytes.clone(), cached: bytes, ..Self::default() };
    }

    /// Corrupts one byte by XORing it with `mask`, both on disk and in the cache.
    pub(crate) fn flip(&mut self, offset: usize, mask: u8) {
        for layer in [&mut self.durable, &mut self.cached] {
            if let Some(byte) = Arc::make_mut(layer).get_mut(offset) {
                *byte ^= mask;
            }
        }
    }

    /// Overwrites one sector with `bytes`, both on disk and in the cache.
    pub(crate) fn misplace(&mut self, sector: u64, bytes: &[u8]) {
        let start = usize::try_from(sector).unwrap_or(usize::MAX).saturating_mul(SECTOR_BYTES);
        for layer in [&mut self.durable, &mut self.cached] {
            let end = start.saturating_add(SECTOR_BYTES.min(bytes.len())).min(layer.len());
            if start < end {
                Arc::make_mut(layer)[start..end].copy_from_slice(&bytes[..end - start]);
            }
        }
    }

    fn persist_sector(&mut self, sector: u64) {
        let start = sector as usize * SECTOR_BYTES;
        let end = (start + SECTOR_BYTES).min(self.cached.len());
        let durable = Arc::make_mut(&mut self.durable);
        if durable.len() < end {
            durable.resize(end, 0);
        }
        durable[start..end].copy_from_slice(&self.cached[start..end]);
    }
}
