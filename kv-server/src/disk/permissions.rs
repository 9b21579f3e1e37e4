//! Keeps other accounts from reading a node's data.
//!
//! Files are created with mode 0600 and directories with 0700. Existing ones may be more permissive, for example after
//! an upgrade or a copy, and are restricted at startup. The data directory, `log` and `checkpoints` themselves keep
//! their modes, since they may be mount points that the node doesn't own or that it shares with other programs.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    path::Path,
};

use kv_common::text::shown_path;
use kv_core::{bootstrap::IDENTITY_PATH, identity::MAP_PATH, users::USERS_PATH};

use super::{DataPath, directory::PARTS, if_present, set_aside::SET_ASIDE};

/// Creates a directory and any missing parents, all accessible only to this user. Existing directories keep their mode.
pub(super) fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Removes the access of the group and of others to everything in the data directory `data` that holds keys, values or
/// credentials.
///
/// A failure is only logged. The node may be using another user's files through their group, or a file system without
/// modes, and in both cases the operator decides who has access.
pub(super) fn restrict(data: &Path) {
    // WAL segments are named `NUMBER.log` or `NUMBER.log.old`, and the directories of replicas `rNUMBER`.
    let is_numbered = |name: &str| name.split(".log").any(|stem| stem.trim_start_matches('r').parse::<u64>().is_ok());
    let mut paths = [IDENTITY_PATH, MAP_PATH, USERS_PATH, "index", SET_ASIDE].map(|name| data.join(name)).to_vec();
    for part in PARTS.map(|part| data.join(part)) {
        let names = DataPath::from(&part).list_text().unwrap_or_default();
        paths.extend(names.iter().filter(|name| is_numbered(name) || *name == SET_ASIDE).map(|name| part.join(name)));
    }

    for path in paths {
        let set_mode = |mode| fs::set_permissions(&path, Permissions::from_mode(mode));
        if let Err(error) = if_present(path.metadata().and_then(|found| set_mode(found.mode() & !0o077))) {
            tracing::warn!(path = shown_path(path), %error, "can't make this data private; the node's user must own it");
        }
    }
}
