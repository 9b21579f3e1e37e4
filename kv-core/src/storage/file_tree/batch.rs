//! Lookups of many keys, whose sections are read together. A disk serves many reads in about the time of one.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{FileTree, OpenFile};
use crate::storage::span::StoreError;

/// Bytes of sections after which a batch goes on only for its first key.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

impl<F: OpenFile> FileTree<F> {
    /// The values of some keys, in their order.
    ///
    /// # Errors
    /// If a file can't be read or has changed.
    pub fn get_many(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut values = Vec::with_capacity(keys.len());
        while values.len() < keys.len() {
            values.append(&mut self.get_first(&keys[values.len()..])?);
        }
        Ok(values)
    }

    /// The values of the first of these keys: at least one, and as many as some MiB hold.
    ///
    /// # Errors
    /// If a file can't be read or has changed.
    pub fn get_first(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let are_ascending = keys.is_sorted();
        let mut values: Vec<Option<Bytes>> = vec![None; keys.len()];
        // The position of each key that is not found yet, and the number of files that may still have it.
        let mut open: Vec<_> = (0..keys.len()).map(|at| (at, self.files.len())).collect();
        while !open.is_empty() {
            // Each round picks, for every open key, the newest file that may have it, and reads all those sections at
            // once.
            let mut bytes: usize = values.iter().flatten().map(Bytes::len).sum();
            let mut wanted = Vec::new();
            let mut slots = BTreeMap::new();
            let mut sections = Vec::new();
            for (at, files) in std::mem::take(&mut open) {
                // The keys from here on are left to the next call. The first key always goes on, so that each call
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

                // Keys in the same section share one read.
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

            // Ascending keys need only one pass over each section.
            let mut positions = vec![0; read.len()];
            for (at, file, slot) in wanted {
                let position = if are_ascending { &mut positions[slot] } else { &mut 0 };

                // A filter may admit a key that its file lacks. The next round looks for that key in the older files.
                match read[slot].find_from(position, keys[at])? {
                    Some(value) => values[at] = value,
                    None => open.push((at, file)),
                }
            }
        }
        Ok(values)
    }
}
