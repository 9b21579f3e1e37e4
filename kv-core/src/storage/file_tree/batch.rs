//! Batched lookups, which read the file sections for many keys concurrently. A disk can serve many concurrent reads in
//! about the time of one.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{FileTree, OpenFile};
use crate::{model::types::LogIndex, storage::span::StoreError};

/// Memory budget of a batched lookup in bytes, covering the values found and the file sections to be read. Once the
/// budget is used up, the remaining keys are left to the next batch. The first key's lookup always completes.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

impl<F: OpenFile> FileTree<F> {
    /// Looks up several keys, and returns their values in the same order.
    ///
    /// # Errors
    /// Fails if a file can't be read or is corrupt.
    pub fn get_many(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut values = Vec::with_capacity(keys.len());
        while values.len() < keys.len() {
            values.append(&mut self.get_first(&keys[values.len()..])?);
        }
        Ok(values)
    }

    /// Checks whether each key had a value in the checkpoint at log index `checkpoint`, ignoring all newer files. Like
    /// [`FileTree::get_first`], this covers only a prefix of `keys`, but at least one key.
    ///
    /// # Errors
    /// Fails if no file ends at that checkpoint, or if a file can't be read or is corrupt.
    pub fn existed_at(&self, checkpoint: LogIndex, keys: &[&[u8]]) -> Result<Vec<bool>, StoreError> {
        let newest = self.files.iter().position(|file| file.index.state == checkpoint);
        let newest = newest.ok_or_else(|| StoreError(format!("the tree has no file of checkpoint {checkpoint}")))?;
        let older = Self { files: self.files[..=newest].to_vec() };
        Ok(older.get_first(keys)?.iter().map(Option::is_some).collect())
    }

    /// Looks up a prefix of `keys` in one batch, and returns the values in the same order. The batch covers at least
    /// one key, and as many more as fit in a few MiB.
    ///
    /// # Errors
    /// Fails if a file can't be read or is corrupt.
    pub fn get_first(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let are_ascending = keys.is_sorted();
        let mut values: Vec<Option<Bytes>> = vec![None; keys.len()];
        // For each unresolved key: its position in `keys`, and the number of files that are still to be searched.
        let mut open: Vec<_> = (0..keys.len()).map(|at| (at, self.files.len())).collect();
        while !open.is_empty() {
            // Each round picks the newest remaining file that may contain each unresolved key, and reads all of those
            // sections concurrently.
            let mut bytes: usize = values.iter().flatten().map(Bytes::len).sum();
            let mut wanted = Vec::new();
            let mut slots = BTreeMap::new();
            let mut sections = Vec::new();
            for (at, files) in std::mem::take(&mut open) {
                // Leave the remaining keys to the next call. The first key is always processed, so that every call
                // makes progress.
                if bytes >= BATCH_BYTES_MAX && at > 0 {
                    values.truncate(at);
                    break;
                }

                let section_in = |file: usize| Some((file, self.files[file].index.section_for(keys[at])?));
                let Some((file, number)) = (0..files).rev().find_map(section_in) else {
                    self.count_absent_key(files < self.files.len());
                    continue;
                };

                // Keys in the same section share a single read.
                let slot = *slots.entry((file, number)).or_insert_with(|| {
                    bytes += self.files[file].extent(number).record_bytes;
                    sections.push((&self.files[file], number));
                    sections.len() - 1
                });
                wanted.push((at, file, slot));
            }

            let extents: Vec<_> = sections.iter().map(|(file, number)| (&file.file, file.extent(*number))).collect();
            let read = sections.into_iter().zip(F::read_all(&extents)?);
            let read: Vec<_> =
                read.map(|((file, number), bytes)| file.check(number, bytes)).collect::<Result<_, _>>()?;

            // If the keys are sorted, a single pass over each section is enough.
            let mut positions = vec![0; read.len()];
            for (at, file, slot) in wanted {
                let position = if are_ascending { &mut positions[slot] } else { &mut 0 };

                // The Bloom filter may have given a false positive. In that case, the next round searches the older
                // files.
                match read[slot].find_from(position, keys[at])? {
                    Some(value) => values[at] = value,
                    None => open.push((at, file)),
                }
            }
        }
        Ok(values)
    }
}
