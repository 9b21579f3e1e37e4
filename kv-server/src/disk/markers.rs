//! Records which node the `log` and `checkpoints` directories belong to.
//!
//! Either directory may be on a disk of its own, and WAL segments and checkpoints don't name their cluster or node. So
//! each directory gets a *marker*, an empty file named `owner-CLUSTER-NODE`. Having no contents, a marker can't be torn
//! or corrupted.
//!
//! A directory without a marker is accepted, and [marked](super::FileGuard::claim) once the node has started from it.

use std::io;

use kv_common::text::shown_path;
use kv_core::types::{ClusterId, NodeId};

use super::{DataPath, DirectoryError, directory::PARTS, if_present};

const PREFIX: &str = "owner-";

/// Returns the file name of a node's marker.
pub(super) fn name(cluster: ClusterId, node: NodeId) -> String {
    format!("{PREFIX}{cluster}-{node}")
}

/// Returns the names of the markers in `directory`.
pub(super) fn list(directory: &DataPath) -> io::Result<Vec<String>> {
    let are_ids = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    let names = if_present(directory.list_text())?.unwrap_or_default();
    Ok(names.into_iter().filter(|name| name.strip_prefix(PREFIX).is_some_and(are_ids)).collect())
}

/// Fails if `log` or `checkpoints` in the data directory `root` has a marker other than `own`, which is `None` for a
/// node that is not a member of a cluster yet.
pub(super) fn check(root: &DataPath, own: Option<&str>) -> Result<(), DirectoryError> {
    for directory in PARTS.map(|part| root.join(part)) {
        let markers = list(&directory).map_err(|error| directory.error("list", &error))?;
        if let Some(foreign) = markers.iter().find(|marker| Some(marker.as_str()) != own) {
            return Err(DirectoryError::Foreign(format!(
                "{} belongs to another node or cluster, as its file {foreign} shows. Nothing was changed. Move it away, \
                 and mount or link this node's own directory there if that still exists",
                shown_path(directory.display_path())
            )));
        }
    }
    Ok(())
}
