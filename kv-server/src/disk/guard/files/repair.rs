//! Detects the loss of files that the node needs at its next start, and restores them.

use std::{io, sync::Arc};

use super::{
    Files,
    names::{Area, child, is_needed},
};
use crate::disk::{Probe, Stat, copies::Source, guard::inventory::OwnFile};

/// Maximum number of files that one periodic check examines, unless it finds a loss. Larger sets of files are checked
/// in rotation, so that an idle node stays idle.
const FILES_PER_CHECK: usize = 2_000;
/// Disk space that must remain free after a deleted checkpoint file is written back. It is enough for two WAL segments,
/// because the node would have to exit if it could not create its next segment.
const LOG_HEADROOM_BYTES: u64 = 32 << 20;

impl Files {
    pub(super) fn check(&mut self) {
        let due = self.inventory.page(std::mem::take(&mut self.next_check), FILES_PER_CHECK);
        self.next_check = due.get(FILES_PER_CHECK - 1).cloned().unwrap_or_default();

        // If a probe failed, `repair` probes again and logs the error.
        if self.guard.has_missing_files() || !matches!(self.is_any_missing(&due), Ok(false)) {
            self.repair();
        }
    }

    /// Checks whether any of the given files that the node needs at its next start was deleted, replaced or truncated.
    pub(super) fn is_any_missing(&self, paths: &[impl AsRef<str>]) -> io::Result<bool> {
        for path in paths.iter().map(AsRef::as_ref).filter(|path| is_needed(path)) {
            if let Some(own) = self.inventory.get(path)
                && own.probe(&self.data_path(path))? != Probe::Own
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks all files that the node needs at its next start, and restores any that were deleted or replaced. A file
    /// that can't be checked because of an I/O error is left for the next periodic check.
    pub(super) fn repair(&mut self) {
        // First take a handle to every lost file, because the key index may close them while a large one is being
        // copied.
        let mut lost = Vec::new();
        for path in self.inventory.below("").into_iter().filter(|path| is_needed(path)) {
            let Some(own) = self.inventory.get(&path) else { continue };
            match self.probe_and_hold(&path, &own) {
                Ok(Probe::Own) => {}
                Ok(_) => lost.push((path, own)),
                Err(error) => self.guard.log_failure(&self.data_path(&path), &error),
            }
        }

        let mut has_copied = false;
        for (path, own) in lost {
            match self.write_back(&path, own) {
                Ok(is_copied) => has_copied |= is_copied,
                Err(error) => self.guard.log_failure(&self.data_path(&path), &error),
            }
        }
        if has_copied && self.area == Area::Checkpoints {
            self.set_foreign_files_aside("");
            self.guard.mark(&self.inventory.root);
        }
    }

    /// Checks whether the file at `path` was deleted, replaced or truncated, and records the result. If it was, any
    /// open handle to it is kept until the file is restored.
    fn probe_and_hold(&mut self, path: &str, own: &OwnFile) -> io::Result<Probe> {
        let place = self.data_path(path);
        let probe = own.probe(&place)?;
        if probe == Probe::Own {
            self.pending_restore.remove(path);
        } else {
            self.pending_restore.extend(own.handle.upgrade().map(|file| (path.to_owned(), file)));
        }
        self.guard.record(&place, probe);
        Ok(probe)
    }

    /// Restores a lost file, or marks it as unrecoverable if its contents are gone. Returns whether a copy was written.
    fn write_back(&mut self, path: &str, own: OwnFile) -> io::Result<bool> {
        // Never give up on a file behind a broken symbolic link. If the link works again by now, the file may be back.
        let place = self.data_path(path);
        self.guard.make_directory(&place.parent())?;
        if self.probe_and_hold(path, &own)? == Probe::Own {
            return Ok(false);
        }

        let copy = match (&own.content, own.intact_handle()?) {
            (Some(content), _) => self.guard.write_back(&place, Source::Memory(content), content.len() as u64, 0)?,
            (None, Some(file)) => {
                self.guard.write_back(&place, Source::Open(&file), own.stat.bytes, LOG_HEADROOM_BYTES)?
            }
            (None, None) => {
                // A replica that needs the file will stop serving automatically, until it has recovered its state.
                self.forget(path);
                self.unrecoverable.insert(path.to_owned());
                self.destroyed.push(path.to_owned());
                return Ok(false);
            }
        };

        let stat = Stat { bytes: own.stat.bytes, ..Stat::of(&copy)? };
        self.keep(path, OwnFile { stat, ..own }, Arc::new(copy));
        self.pending_restore.remove(path);
        self.unsynced.remove(path);
        if let Some(index) = &self.index {
            index.reopen(path);
        }
        Ok(true)
    }

    /// Moves checkpoint files that the node did not write from under `directory` to the `set-aside` directory. Another
    /// program may have put them in place of the node's own files, and the node would load or delete them at its next
    /// start.
    fn set_foreign_files_aside(&self, directory: &str) {
        for name in self.data_path(directory).list_text().unwrap_or_default() {
            let path = child(directory, &name);
            let is_known = self.inventory.get(&path).is_some() || self.unrecoverable.contains(&path);
            if self.area.has_directory(&path) {
                self.set_foreign_files_aside(&path);
            } else if self.area.has_file(&path) && !is_known {
                self.guard.set_aside(&self.data_path(&path));
            }
        }

        // At startup, the node loads the checkpoint set with the highest number, even if it is empty.
        let is_set = directory.contains("/set-");
        if is_set
            && self.inventory.below(directory).is_empty()
            && self.guard.make_directory(&self.data_path(directory)).is_ok()
        {
            let _not_empty = self.data_path(directory).remove_empty_directory();
        }
    }
}
