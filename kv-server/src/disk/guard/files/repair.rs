//! Finds the lost files among those that the next start needs, and writes them back.

use std::sync::Arc;

use super::{
    Files,
    names::{Area, child, is_needed},
};
use crate::disk::{Stat, copies::Source, guard::inventory::OwnFile};

/// Most files that one check looks at, unless it finds a loss. More files take turns, so that an idle node stays idle.
const FILES_PER_CHECK: usize = 2_000;
/// The copy of a checkpoint leaves room for two segments. Without a next segment the node would have to exit.
const LOG_ROOM_BYTES: u64 = 32 << 20;

impl Files {
    pub(super) fn check(&mut self) {
        let due = self.inventory.page(std::mem::take(&mut self.next_check), FILES_PER_CHECK);
        self.next_check = due.get(FILES_PER_CHECK - 1).cloned().unwrap_or_default();

        if self.guard.lacks_files() || due.iter().any(|path| self.lacks(path)) {
            self.repair();
        }
    }

    pub(super) fn lacks(&self, path: &str) -> bool {
        is_needed(path) && self.inventory.loss(path).is_some()
    }

    pub(super) fn repair(&mut self) {
        // All lost files are held first, because the key index may close them while a large one is copied.
        let mut lost = Vec::new();
        for path in self.inventory.below("").into_iter().filter(|path| is_needed(path)) {
            let Some(own) = self.inventory.get(&path) else { continue };
            let place = self.at(&path);
            if let Some(loss) = own.loss(&place) {
                self.rescued.extend(own.handle.upgrade().map(|file| (path.clone(), file)));
                self.guard.found(&place, loss);
                lost.push((path, own));
            } else {
                self.rescued.remove(&path);
                self.guard.settled(&place);
            }
        }

        let copies = lost.into_iter().filter_map(|(path, own)| self.write_back(path, own)).count();
        if copies > 0 && self.area == Area::Checkpoints {
            self.set_strangers_aside("");
        }
    }

    /// Returns `None` unless it has made a copy.
    fn write_back(&mut self, path: String, own: OwnFile) -> Option<()> {
        // A link to a directory may be all that was lost.
        let place = self.at(&path);
        if self.guard.make_directory(&place.parent()).is_ok() && own.loss(&place).is_none() {
            self.rescued.remove(&path);
            self.guard.settled(&place);
            return None;
        }

        let original = own.intact_handle();
        let copy = match (&own.content, &original) {
            (Some(content), _) => self.guard.write_back(&place, Source::Memory(content), content.len() as u64, 0)?,
            (None, Some(file)) => self.guard.write_back(&place, Source::Open(file), own.stat.bytes, LOG_ROOM_BYTES)?,
            (None, None) => {
                // A replica that needs the file now stops serving by itself, until it has its state again.
                self.forget(&path);
                self.given_up.insert(path.clone());
                self.destroyed.push(path);
                return None;
            }
        };

        let stat = Stat { bytes: own.stat.bytes, ..Stat::of(&copy).ok()? };
        self.keep(&path, OwnFile { stat, ..own }, Arc::new(copy));
        self.rescued.remove(&path);
        self.unsynced.remove(&path);
        if let Some(index) = &self.index {
            index.reopen(&path);
        }
        Some(())
    }

    /// Foreign checkpoints may have come in place of the lost ones. The next start would load or delete them.
    fn set_strangers_aside(&self, directory: &str) {
        for name in self.at(directory).list_text().unwrap_or_default() {
            let path = child(directory, &name);
            let is_known = self.inventory.get(&path).is_some() || self.given_up.contains(&path);
            if self.area.has_directory(&path) {
                self.set_strangers_aside(&path);
            } else if self.area.has_file(&path) && !is_known {
                self.guard.set_aside(&self.at(&path));
            }
        }

        // A start loads the set with the highest number, even if that is empty.
        let is_set = directory.contains("/set-");
        if is_set
            && self.inventory.below(directory).is_empty()
            && self.guard.make_directory(&self.at(directory)).is_ok()
        {
            let _not_empty = self.at(directory).remove_empty_directory();
        }
    }
}
