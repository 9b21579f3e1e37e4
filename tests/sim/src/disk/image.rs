//! Images of a simulated disk, taken before each mutating operation, and the states that a power loss can leave each
//! image in.
//!
//! An image has two kinds of unsynced changes: directory entry changes that were not followed by a directory sync, and
//! unsynced sectors whose contents differ from those on disk. Any subset of these changes can survive. Images are
//! cheap, because files share their contents until they are modified.

use super::{SimDisk, tree::Tree};

/// A point-in-time copy of a simulated disk, including its caches.
#[derive(Clone, Debug)]
pub struct Image {
    tree: Tree,
}

/// The unsynced changes on a disk, each of which may or may not survive a power loss.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unsynced {
    /// Number of unsynced directory entry changes. When unsynced changes are referred to by index, these come first
    /// (oldest first), followed by the sectors.
    pub names: usize,
    /// The unsynced sectors, as (file path, sector number).
    pub sectors: Vec<(String, u64)>,
}

impl Unsynced {
    /// Returns the total number of unsynced changes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.names + self.sectors.len()
    }
}

impl Image {
    pub(super) fn new(tree: &Tree) -> Self {
        Self { tree: tree.clone() }
    }

    /// Returns the changes in this image that a power loss could discard.
    #[must_use]
    pub fn unsynced(&self) -> Unsynced {
        let (names, sectors) = self.tree.at_risk();
        Unsynced { names, sectors }
    }

    /// Simulates a power loss on this disk image, and returns the resulting disk. `keep` is called with the index of
    /// each change in [`Unsynced`], and returns whether that change survives. Directory entry changes are numbered
    /// first, followed by sectors.
    #[must_use]
    pub fn after_power_loss(&self, unsynced: &Unsynced, keep: impl Fn(usize) -> bool) -> SimDisk {
        let disk = self.disk();
        let mut name = 0;
        let keep_name = || {
            name += 1;
            keep(name - 1)
        };

        let mut at = 0;
        let keep_sector = |path: &str, sector: u64| {
            // Sectors are visited file by file, but the files can come in a different order than in `unsynced`. Sectors
            // whose loss would be unobservable are not listed there.
            let found = |(p, s): &(String, u64)| p == path && *s == sector;
            if !unsynced.sectors.get(at).is_some_and(found) {
                match unsynced.sectors.iter().position(found) {
                    Some(position) => at = position,
                    None => return true,
                }
            }
            at += 1;
            keep(unsynced.names + at - 1)
        };

        disk.crash_keeping(keep_name, keep_sector);
        disk
    }

    /// Returns a disk in the state of this image, as if only the process had been killed. The caches keep their
    /// contents.
    #[must_use]
    pub fn disk(&self) -> SimDisk {
        let disk = SimDisk::new();
        disk.inner.borrow_mut().tree = self.tree.clone();
        disk
    }
}

impl SimDisk {
    /// Starts recording an image of the disk before each mutating operation.
    pub fn record_images(&self) {
        self.inner.borrow_mut().images.get_or_insert_default();
    }

    /// Returns the number of disk images recorded so far.
    #[must_use]
    pub fn images_taken(&self) -> usize {
        self.inner.borrow().images.as_ref().map_or(0, Vec::len)
    }

    /// Stops recording and returns the disk images in order, followed by an image of the current state.
    #[must_use]
    pub fn take_images(&self) -> Vec<Image> {
        let mut inner = self.inner.borrow_mut();
        let mut images = inner.images.take().unwrap_or_default();
        images.push(Image::new(&inner.tree));
        images
    }

    /// Schedules a power loss just before the mutating operation with index `step`, counted from the creation of the
    /// disk.
    pub fn power_off_at(&self, step: u64) {
        self.inner.borrow_mut().power_off_step = Some(step);
    }
}
