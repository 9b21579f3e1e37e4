//! Implements the core's file operations on guarded files. The operations act on the node's own files, even if another
//! program has renamed, deleted or replaced them.
//!
//! If another program interferes with an operation, it fails as if the disk were full. The core then discards the
//! unfinished file and retries later. Any other error would stop the node and close the file handles that are needed to
//! restore the files.
//!
//! Invariant: after a rename, syncing the directory succeeds only if the renamed file is at its new path or has been
//! reported as destroyed. Any other directory sync requires the same of all needed files in that directory. The core
//! relies on this when it then deletes compacted files and truncates the log.

use std::{fs::File, io, os::unix::fs::FileExt, sync::Arc};

use bytes::Bytes;
use kv_core::disk::{DiskError, DiskErrorKind, FileDisk};
use rustix::fs::{OFlags, fcntl_setfl};

use super::{
    Files, GuardedFiles,
    names::{Area, child, is_unfinished},
};
use crate::{
    disk::{
        Probe, Stat,
        copies::unshare,
        files::{cache_windows, drop_page_cache, join_within_root, read_at},
        guard::{interference_error, inventory::OwnFile},
        if_present, removal,
    },
    support::locks::lock,
};

impl GuardedFiles {
    /// Runs a read-only file operation. Returns `None` if the file does not exist.
    pub(super) fn run_read<T>(
        &self,
        what: &str,
        path: &str,
        call: impl Fn(&Files) -> io::Result<T>,
    ) -> Result<Option<T>, DiskError> {
        let mut files = lock(&self.0);
        let place = join_within_root(&files.inventory.root, path)?;
        let read = |files: &Files| if_present(call(files)).map_err(|error| place.error(what, &error));
        loop {
            let found = read(&files)?;
            if found.is_some() || files.inventory.get(path).is_none() {
                return Ok(found);
            }

            // A closed file behind a broken symbolic link is not lost, so wait for the link's disk to come back. If the
            // link works now, the disk may have come back after the read.
            if files.guard.make_directory(&place.parent()).is_ok() || !files.guard.wait_before_retry() {
                return read(&files);
            }
            files.repair();
        }
    }

    fn run_write<T>(
        &self,
        what: &str,
        path: &str,
        call: impl FnOnce(&mut Files) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        let mut files = lock(&self.0);
        let place = join_within_root(&files.inventory.root, path)?;
        call(&mut files).map_err(|error| {
            // The node's directory may have been replaced by one that another user owns.
            if error.kind() == io::ErrorKind::PermissionDenied {
                files.repair();
            }
            files.guard.error(what, &place, &error)
        })
    }

    fn not_found(&self, what: &str, path: &str) -> DiskError {
        lock(&self.0).data_path(path).error(what, &rustix::io::Errno::NOENT.into())
    }
}

impl FileDisk for GuardedFiles {
    fn list(&mut self, directory: &str) -> Result<Vec<String>, DiskError> {
        let mut names =
            self.run_read("list", directory, |files| files.data_path(directory).list_text())?.unwrap_or_default();
        names.extend(self.inventory().names(directory));
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    fn create_directory(&mut self, directory: &str) -> Result<(), DiskError> {
        self.run_write("make", directory, |files| files.create_directory(directory))
    }

    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.run_write("write", path, |files| files.write(path, offset, bytes))
    }

    fn sync(&mut self, path: &str) -> Result<(), DiskError> {
        // If a received file is reported as not found, the core fetches it again.
        if !is_unfinished(path) && self.size(path)?.is_none() {
            return Err(self.not_found("sync", path));
        }
        self.run_write("sync", path, |files| files.sync(path))
    }

    fn forget_cached(&mut self, path: &str) -> Result<(), DiskError> {
        self.run_read("open", path, |files| files.reader(path).map(|file| drop_page_cache(&file, 0, None))).map(drop)
    }

    fn forget_cached_part(&mut self, path: &str, offset: u64, bytes: u64) -> Result<(), DiskError> {
        let Some((from, bytes)) = cache_windows(offset, bytes) else { return Ok(()) };
        self.run_read("open", path, |files| files.reader(path).map(|file| drop_page_cache(&file, from, Some(bytes))))
            .map(drop)
    }

    fn sync_directory(&mut self, directory: &str) -> Result<(), DiskError> {
        self.run_write("sync", directory, |files| files.sync_directory(directory))
    }

    fn read(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError> {
        let read = self.run_read("read", path, |files| {
            let Some(content) = files.content(path) else { return read_at(&*files.reader(path)?, offset, bytes_max) };
            let rest = content.slice(offset.min(content.len() as u64) as usize..);
            Ok(rest.slice(..bytes_max.min(rest.len())))
        });
        read?.ok_or_else(|| self.not_found("open", path))
    }

    fn size(&mut self, path: &str) -> Result<Option<u64>, DiskError> {
        self.run_read("look at", path, |files| match files.content(path) {
            Some(content) => Ok(content.len() as u64),
            None => Ok(Stat::of(files.reader(path)?)?.bytes),
        })
    }

    fn is_disturbed(&mut self, path: &str) -> bool {
        let files = lock(&self.0);
        let Some(own) = files.inventory.get(path) else { return true };
        let place = files.data_path(path);
        // A failed probe returns false, so the core reports a disk failure and the node stops.
        own.probe(&place).is_ok_and(|probe| probe != Probe::Own)
            || place.stat().is_ok_and(|now| now.modified_nanos != own.stat.modified_nanos)
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        join_within_root(&self.inventory().root, to)?;

        // If a received file is reported as not found, the core fetches it again.
        let exists =
            |files: &Files| Ok(files.inventory.probe(from)? == Probe::Own || files.data_path(from).is_directory()?);
        if !is_unfinished(from) && self.run_read("rename", from, exists)? != Some(true) {
            return Err(self.not_found("rename", from));
        }
        self.run_write("rename", from, |files| files.rename(from, to))
    }

    fn link(&mut self, from: &str, to: &str) -> Result<bool, DiskError> {
        self.run_write("link", to, |files| {
            let source = files.data_path(from);
            let target = files.data_path(to);
            let Some(own) = files.inventory.get(from) else { return Ok(false) };
            if own.probe(&source)? != Probe::Own {
                return Ok(false);
            }

            // File systems reject hard links with many different errors. If the disk is full or failing, the fallback
            // copy fails too.
            let is_linked = files.guard.free_name(&target).and_then(|()| source.hard_link(&target)).is_ok();
            if is_linked {
                files.inventory.insert(to, own);
            }
            Ok(is_linked)
        })
    }

    fn remove(&mut self, path: &str) -> Result<(), DiskError> {
        match self.run_write("remove", path, |files| files.remove(path)) {
            // The core doesn't accept a "disk full" error from a removal. Any leftover file is set aside when the node
            // needs its name.
            Err(error) if error.kind == DiskErrorKind::Full => Ok(()),
            removed => removed,
        }
    }
}

impl Files {
    fn content(&self, path: &str) -> Option<Bytes> {
        self.inventory.get(path)?.content
    }

    /// Opens a file for sequential reads. Falls back to the key index's existing handle only if the file can't be
    /// opened at `path`, because read-ahead is disabled on that handle.
    fn reader(&self, path: &str) -> io::Result<Arc<File>> {
        let opened = self.data_path(path).open(OFlags::RDONLY).map(Arc::new);
        let Some(own) = self.inventory.get(path) else { return opened };
        match opened {
            Ok(file) if own.identify(Stat::of(&file)?)? == Probe::Own => Ok(file),
            Ok(_foreign) => own.handle.upgrade().ok_or_else(|| io::ErrorKind::NotFound.into()),
            Err(error) => own.handle.upgrade().ok_or(error),
        }
    }

    fn create_directory(&mut self, directory: &str) -> io::Result<()> {
        self.guard.make_directory(&self.data_path(directory))?;

        let parents = directory.match_indices('/').map(|(end, _)| &directory[..end]);
        for path in parents.chain([directory]) {
            if self.unsynced_directories.contains(path) {
                self.data_path(path).parent().sync()?;
                self.unsynced_directories.remove(path);
            }
        }
        Ok(())
    }

    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if !self.unsynced.contains_key(path) {
            self.open_to_write(path)?;
        }
        let mut own = self.inventory.get(path).ok_or_else(interference_error)?;
        // Writing past the end of a truncated file would hide the truncation.
        let file = own.intact_handle()?.ok_or_else(interference_error)?;

        if let Some(written_bytes) = &self.written_bytes {
            written_bytes.inc_by(bytes.len() as u64);
        }
        let written = write_at(&file, offset, bytes);

        // Compute the expected length, since another program may have changed the actual length by now.
        let length = own.stat.bytes.max(offset + bytes.len() as u64);
        // Record the write even if `fstat` fails, or the next check would attribute it to another program.
        let refreshed = Stat::of(&file).map(|stat| own.stat = stat);
        if written.is_ok() {
            own.stat.bytes = length;
            own.content = own.content.map(|content| patched(&content, offset as usize, bytes));
        }
        self.inventory.insert(path, own);
        written.and(refreshed)
    }

    fn open_to_write(&mut self, path: &str) -> io::Result<()> {
        let place = self.data_path(path);
        self.guard.make_directory(&place.parent())?;
        if self.is_any_missing(&[path])? {
            self.repair();
        }

        let (file, bytes, content) = match self.inventory.get(path) {
            Some(own) => {
                let file = place.open(OFlags::RDWR)?;
                if own.probe(&place)? != Probe::Own || place.probe(&file)? != Probe::Own {
                    return Err(interference_error());
                }
                (unshare(&place, &file)?.unwrap_or(file), own.stat.bytes, own.content)
            }
            None => {
                self.guard.directories.clear(&place)?;
                (place.create_new()?, 0, self.area.is_small(path).then(Bytes::new))
            }
        };

        // A new checkpoint file only grows. In append mode, a write right after a truncation leaves no hole, so the
        // length still reveals the truncation.
        if self.area == Area::Checkpoints && is_unfinished(path) {
            fcntl_setfl(&file, OFlags::APPEND)?;
        }

        let file = Arc::new(file);
        let stat = Stat { bytes, ..Stat::of(&file)? };
        self.inventory.insert(path, OwnFile { stat, handle: Arc::downgrade(&file), content });
        self.unsynced.insert(path.to_owned(), file);
        Ok(())
    }

    fn sync(&mut self, path: &str) -> io::Result<()> {
        let written = self.unsynced.remove(path);
        let file = written.clone().map_or_else(|| self.reader(path), Ok)?;
        file.sync_all()?;
        // Evict the cached pages, so that a later verification of the file reads from the disk.
        drop_page_cache(&file, 0, None);

        if let (Some(own), Some(file)) = (self.inventory.get(path), written) {
            self.keep(path, own, file);
        }
        Ok(())
    }

    fn sync_directory(&mut self, directory: &str) -> io::Result<()> {
        if_present(self.data_path(directory).sync())?;

        // The directories above the checkpoint set directories contain no files.
        if self.area == Area::Checkpoints && !directory.contains('/') {
            return Ok(());
        }
        let paths: Vec<_> = self.inventory.names(directory).iter().map(|name| child(directory, name)).collect();
        if self.is_any_missing(&paths)? {
            self.repair();
        }

        let Some(renamed) = self.renamed.take_if(|renamed| paths.contains(renamed)) else {
            return if self.guard.has_missing_files() && self.is_any_missing(&paths)? {
                Err(interference_error())
            } else {
                Ok(())
            };
        };
        // A compaction can't be abandoned after its rename, so the checkpoint thread waits until this file is restored.
        while self.is_any_missing(&[&renamed])? {
            if !self.guard.wait_before_retry() {
                return Err(interference_error());
            }
            self.repair();
        }
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let source = self.data_path(from);
        let target = self.data_path(to);
        self.guard.make_directory(&target.parent())?;

        if self.area.has_directory(from) {
            self.guard.make_directory(&source)?;
        } else if self.inventory.probe(from)? != Probe::Own {
            return Err(interference_error());
        }

        if self.inventory.probe(to)? == Probe::Own {
            source.rename_over(&target)?;
        } else {
            self.guard.directories.clear(&target)?;
            source.rename(&target)?;
        }

        self.renamed = (self.area == Area::Checkpoints).then(|| to.to_owned());
        self.inventory.below(to).iter().for_each(|path| self.forget(path));
        for old in self.inventory.below(from) {
            self.relist(&old, &format!("{to}{}", &old[from.len()..]));
        }
        Ok(())
    }

    /// Moves a renamed file's inventory entry and open handle from path `old` to path `new`.
    fn relist(&mut self, old: &str, new: &str) {
        let Some(own) = self.inventory.get(old) else { return };
        let handle = own.handle.upgrade();
        if let Some(file) = self.unsynced.remove(old) {
            self.unsynced.insert(new.to_owned(), file);
        }

        self.forget(old);
        match handle {
            Some(file) => self.keep(new, own, file),
            None => self.inventory.insert(new, own),
        }
    }

    fn remove(&mut self, path: &str) -> io::Result<()> {
        let removed = self.remove_present(path);
        self.inventory.below(path).iter().for_each(|lost| self.forget(lost));
        removed
    }

    /// Deletes the node's own files at or under `path`. Files that other programs put there are moved to the
    /// `set-aside` directory instead.
    fn remove_present(&mut self, path: &str) -> io::Result<()> {
        let place = self.data_path(path);
        let Some(found) = if_present(place.lstat())? else { return Ok(()) };
        self.guard.make_directory(&place.parent())?;

        if self.inventory.probe(path)? == Probe::Own {
            // Unlinking a file frees no blocks while the file is open.
            let file = self.inventory.open(path);
            place.remove_file()?;
            self.forget(path);
            file.into_iter().for_each(removal::free);
            return Ok(());
        }

        if self.area.has_directory(path) && found.kind.is_dir() {
            place.list_text()?.iter().try_for_each(|name| self.remove_present(&child(path, name)))?;
            match place.remove_empty_directory() {
                Err(error) if self.guard.is_interference(&error) => {}
                removed => return removed,
            }
        }
        self.guard.set_aside(&place);
        Ok(())
    }
}

/// Writes all of `bytes` at `offset`. If the disk fills up and space is then freed, resumes after the partial write,
/// because repeating an append would duplicate data.
fn write_at(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let mut done = 0;
    removal::with_freed_space(|| {
        while done < bytes.len() {
            match file.write_at(&bytes[done..], offset + done as u64) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    })
}

/// Returns the contents of a small file after writing `bytes` at `offset`.
fn patched(content: &[u8], offset: usize, bytes: &[u8]) -> Bytes {
    let end = offset + bytes.len();
    let mut content = content.to_vec();
    content.resize(content.len().max(end), 0);
    content[offset..end].copy_from_slice(bytes);
    content.into()
}
