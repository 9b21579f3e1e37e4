//! Lends unused index memory to the section and row caches, and reclaims it when the indexes grow.

use super::{IndexUsage, SharedIndexState};
use crate::support::locks::lock;

impl SharedIndexState {
    /// Resizes the row cache and the section (file block) cache to fit in the memory that the file indexes leave
    /// unused. Both caches are within their new limits when this returns.
    pub(super) fn resize_caches(&self, used: IndexUsage) {
        let (section_bytes, row_bytes) = divide(self.limits.memory_bytes_max, used);
        self.sections.set_extra_bytes(section_bytes);
        self.index_metrics.rows_max.set(row_bytes as f64);

        // Evict in steps and free the rows outside the lock, so that the event loop can take the lock in between.
        loop {
            let mut rows = lock(&self.rows);
            let evicted = rows.shrink(usize::try_from(row_bytes).unwrap_or(usize::MAX));
            self.index_metrics.rows.set(rows.bytes() as f64);
            drop(rows);
            if evicted.is_empty() {
                return;
            }
        }
    }

    pub(super) fn evict_rows(&self, file: u64) {
        let mut rows = lock(&self.rows);
        let _freed_without_the_lock = rows.remove_file(file);
        self.index_metrics.rows.set(rows.bytes() as f64);
        drop(rows);
    }
}

/// Divides the memory that the file indexes leave unused between the section (file block) cache and the row cache.
/// Returns their sizes in bytes, in that order.
fn divide(memory_bytes_max: u64, used: IndexUsage) -> (u64, u64) {
    // The other half is reserved for the indexes of files that are being written, and for the hash cache.
    let lent_bytes = memory_bytes_max.saturating_sub(used.memory_bytes) / 2;

    // Sections store many records more compactly than rows do. But if only a small share of the sections fits, rows
    // cover more of the hot keys.
    let do_few_fit = used.decompressed_bytes / 4 > lent_bytes;
    let section_bytes = if do_few_fit { lent_bytes / 2 } else { used.decompressed_bytes.min(lent_bytes / 8 * 7) };
    (section_bytes, lent_bytes - section_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caches_share_half_of_the_unused_memory() {
        let cases = [(0, (0, 800)), (300, (300, 500)), (1_000, (700, 100)), (9_000, (400, 400))];
        for (decompressed_bytes, expected) in cases {
            let used = IndexUsage { memory_bytes: 400, decompressed_bytes, ..IndexUsage::default() };
            assert_eq!(divide(2_000, used), expected);
            assert_eq!(divide(300, used), (0, 0));
        }
    }
}
