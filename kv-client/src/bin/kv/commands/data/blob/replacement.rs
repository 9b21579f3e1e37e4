//! Replaces a regular file with a new one written to the same directory, preserving the old file's owner and
//! permissions.

use std::{
    fs::{File, Metadata, Permissions},
    io::{self, Seek},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};

use kv_common::text::shown_path;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
use tempfile::TempPath;

/// The extended attribute in which Linux stores a file's access control list (ACL).
const ACCESS_LIST: &str = "system.posix_acl_access";
/// Maximum size of an extended attribute on Linux, in bytes.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

/// A temporary file that will replace a target file once it is complete. Dropping this value deletes the temporary
/// file.
pub(super) struct Replacement {
    path: PathBuf,
    temporary: TempPath,
    /// Metadata of the file being replaced, or `None` if the target does not exist yet.
    old: Option<Metadata>,
}

impl Replacement {
    /// Creates a temporary file next to `path`. Returns the file to write to, and the handle that later moves it into
    /// place.
    pub(super) fn begin(path: &Path, old: Option<Metadata>) -> io::Result<(File, Self)> {
        // Keep the file private until it gets the old file's permissions.
        let mode = if old.is_some() { 0o600 } else { 0o666 };
        let mut builder = tempfile::Builder::new();
        builder.prefix(".kv-blob-").permissions(Permissions::from_mode(mode));

        let (file, temporary) = builder.tempfile_in(path.parent().unwrap_or(path))?.into_parts();
        Ok((file, Self { path: path.to_owned(), temporary, old }))
    }

    /// Replaces the target with the fully written temporary file, preserving the target's owner and permissions. Fails
    /// if the owner can't be preserved.
    pub(super) fn finish(self, new: &File) -> io::Result<()> {
        if let Some(old) = &self.old {
            // Only root can change a file's owner. Other users preserve the owner by overwriting the old file in place,
            // as `cp` does.
            if !copy_owner(new, old) {
                let advice = "it is unchanged, so remove it first or choose another file";
                let refused = |error: io::Error| io::Error::new(error.kind(), format!("{error}; {advice}"));
                return overwrite(&File::options().write(true).open(&self.path).map_err(refused)?, new);
            }
            self.copy_permissions(new, old)?;
        }

        new.sync_all()?;
        Ok(self.temporary.persist(&self.path)?)
    }

    fn copy_permissions(&self, new: &File, old: &Metadata) -> io::Result<()> {
        // Copy the ACL first. With an ACL, the mode's group bits are only a mask; without the ACL, they would grant the
        // group new permissions.
        let mut list = vec![0; ATTRIBUTE_BYTES_MAX];
        match getxattr(&self.path, ACCESS_LIST, &mut list[..]) {
            Ok(length) => fsetxattr(new, ACCESS_LIST, &list[..length], XattrFlags::empty())?,
            Err(_) => {
                let _if_the_directory_gave_it_one = fremovexattr(new, ACCESS_LIST);
            }
        }

        let mode = old.mode() & 0o7777;
        if let Err(error) = new.set_permissions(Permissions::from_mode(mode))
            && new.metadata()?.mode() & 0o7777 != mode
        {
            eprintln!("kv: {} can't keep its mode {mode:04o}: {error}", shown_path(&self.path));
        }
        Ok(())
    }
}

/// Tries to give the new file the old file's owner and group. Returns whether it has them now.
fn copy_owner(new: &File, old: &Metadata) -> bool {
    // Some file systems reject `fchown` even if the owner would not change.
    let has_it = new.metadata().is_ok_and(|new| new.uid() == old.uid() && new.gid() == old.gid());
    has_it || fchown(new, Some(old.uid()), Some(old.gid())).is_ok()
}

fn overwrite(mut target: &File, mut new: &File) -> io::Result<()> {
    new.rewind()?;
    let copied = io::copy(&mut new, &mut target).and_then(|length| target.set_len(length));
    copied
        .and_then(|()| target.sync_all())
        .map_err(|error| io::Error::new(error.kind(), format!("{error}; it is partly overwritten, so fetch it again")))
}
