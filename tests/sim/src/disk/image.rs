//! Images of a disk, one before each step that changes it, and the states in which a loss of power can leave each.
//!
//! Two kinds of changes are unsynced in an image: changes of names without a later sync of their directory, and
//! sectors that were written and not synced and whose loss would show. Any subset of them may survive. An image is
//! cheap, since files share their bytes until one of them is written.

use super::{SimDisk, tree::Tree};

/// A disk at one moment, with its caches.
#[derive(Clone, Debug)]
pub struct Image {
    tree: Tree,
}

/// The changes whose fate a loss of power decides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unsynced {
    /// The number of changes of names, in their order.
    pub names: usize,
    /// Sectors, with the paths of their files.
    pub sectors: Vec<(String, u64)>,
}

impl Unsynced {
    /// The number of unsynced changes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.names + self.sectors.len()
    }
}

impl Image {
    pub(super) fn new(tree: &Tree) -> Self {
        Self { tree: tree.clone() }
    }

    /// The changes that a loss of power at this moment would decide.
    #[must_use]
    pub fn unsynced(&self) -> Unsynced {
        let (names, sectors) = self.tree.at_risk();
        Unsynced { names, sectors }
    }

    /// The disk after a loss of power at this moment. `keep` decides which changes survive, by their place in the order
    /// of [`Unsynced`].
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
            // Sectors come file by file, but the files may come in another order. Sectors whose loss would not show are
            // not listed.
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

    /// The disk after a kill of the process only: the caches show the same data as before.
    #[must_use]
    pub fn disk(&self) -> SimDisk {
        let disk = SimDisk::new();
        disk.inner.borrow_mut().tree = self.tree.clone();
        disk
    }
}

impl SimDisk {
    /// Takes an image before each changing step from now on.
    pub fn record_images(&self) {
        self.inner.borrow_mut().images.get_or_insert_default();
    }

    /// The number of images taken.
    #[must_use]
    pub fn images_taken(&self) -> usize {
        self.inner.borrow().images.as_ref().map_or(0, Vec::len)
    }

    /// Ends the recording, and returns the images in their order, with the present state as the last.
    #[must_use]
    pub fn take_images(&self) -> Vec<Image> {
        let mut inner = self.inner.borrow_mut();
        let mut images = inner.images.take().unwrap_or_default();
        images.push(Image::new(&inner.tree));
        images
    }

    /// Switches the power off before the step with this number, counted from the disk's first one ever.
    pub fn power_off_at(&self, step: u64) {
        self.inner.borrow_mut().power_off_step = Some(step);
    }
}
