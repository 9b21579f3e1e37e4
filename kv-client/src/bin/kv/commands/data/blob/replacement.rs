//! Replaces a regular file by a new one that is written beside it, and keeps the rights of the old one.

use std::{
    fs::{File, Metadata, Permissions},
    io::{self, Seek},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};

use kv_client::text::shown_path;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
use tempfile::TempPath;

/// The attribute in which Linux keeps the access control list of a file.
const ACCESS_LIST: &str = "system.posix_acl_access";
/// The longest extended attribute that Linux allows.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

/// A temporary file that is to take the place of another. Dropping it removes the temporary file.
pub(super) struct Replacement {
    path: PathBuf,
    temporary: TempPath,
    /// `None` if there is no file yet.
    old: Option<Metadata>,
}

impl Replacement {
    /// Creates the temporary file, and returns it for writing.
    pub(super) fn begin(path: &Path, old: Option<Metadata>) -> io::Result<(File, Self)> {
        // Until it has the rights of the old file, nobody else may open it.
        let mode = if old.is_some() { 0o600 } else { 0o666 };
        let mut builder = tempfile::Builder::new();
        builder.prefix(".kv-blob-").permissions(Permissions::from_mode(mode));

        let (file, temporary) = builder.tempfile_in(path.parent().unwrap_or(path))?.into_parts();
        Ok((file, Self { path: path.to_owned(), temporary, old }))
    }

    /// Puts the written file in place.
    pub(super) fn finish(self, new: &File) -> io::Result<()> {
        if let Some(old) = &self.old {
            // Only root may give a file away. Other users keep the owner by writing into the old file, as `cp` does.
            let has_owner = copy_owner(new, old);
            if !has_owner && let Ok(target) = File::options().write(true).open(&self.path) {
                return overwrite(&target, new);
            }

            if !has_owner {
                let _if_this_user_is_in_the_group = fchown(new, None, Some(old.gid()));
                eprintln!("kv: {} gets another owner or group, since you can't write to it", shown_path(&self.path));
            }
            self.copy_permissions(new, old, has_owner)?;
        }

        new.sync_all()?;
        Ok(self.temporary.persist(&self.path)?)
    }

    fn copy_permissions(&self, new: &File, old: &Metadata, has_owner: bool) -> io::Result<()> {
        // With a list, the group bits of a mode are only its mask. Without the list they would give the group new rights.
        let mut list = vec![0; ATTRIBUTE_BYTES_MAX];
        match getxattr(&self.path, ACCESS_LIST, &mut list[..]) {
            Ok(length) => fsetxattr(new, ACCESS_LIST, &list[..length], XattrFlags::empty())?,
            Err(_) => {
                let _if_the_directory_gave_it_one = fremovexattr(new, ACCESS_LIST);
            }
        }

        // A set-user-id bit must not pass to another owner.
        let mode = old.mode() & if has_owner { 0o7777 } else { 0o777 };
        if let Err(error) = new.set_permissions(Permissions::from_mode(mode))
            && new.metadata()?.mode() & 0o7777 != mode
        {
            eprintln!("kv: {} can't keep its mode {mode:04o}: {error}", shown_path(&self.path));
        }
        Ok(())
    }
}

/// Returns whether the new file now has the owner and the group of the old one.
fn copy_owner(new: &File, old: &Metadata) -> bool {
    // Some file systems refuse even a change to the present owner.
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
