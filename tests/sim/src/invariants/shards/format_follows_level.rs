//! The file format follows the cluster level (specific to kv): no checkpoint file uses format 2 while the cluster is
//! below level 4, and an older build never runs on such a file. Otherwise a node could not be downgraded to its
//! previous release.

use kv_core::level::Level;

use crate::disk::{COMPRESSED_FORMAT, CheckpointFile};

/// The property name that failure reports use when a checkpoint file's format is too new for the feature level.
pub const NAME: &str = "the format of files follows the level";

/// Checks that the formats of a node's checkpoint files are allowed by the feature levels of both the cluster and the
/// node's build.
///
/// # Errors
/// Returns a description of the first file whose format is not allowed.
pub fn check(files: &[CheckpointFile], cluster: Level, build: Level) -> Result<(), String> {
    for CheckpointFile { path, .. } in files.iter().filter(|file| file.format == COMPRESSED_FORMAT) {
        if cluster < Level::COMPRESSION {
            return Err(format!("{path} has format 2 in a cluster of level {cluster}"));
        }

        // A newer build may have staged snapshot files before the level reached its log. Staged files are never read
        // unless they are installed.
        if build < Level::COMPRESSION && !path.contains("/staging-") {
            return Err(format!("{path} has format 2 under a build of level {build}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(path: &str, format: u8, cluster: u32, build: u32) -> bool {
        let file = CheckpointFile { path: path.to_owned(), format, bytes: 100 };
        check(&[file], Level(cluster), Level(build)).is_ok()
    }

    #[test]
    fn a_file_of_format_2_needs_the_level_of_both_cluster_and_build() {
        let path = "files/r7/set-1/base-5";
        assert!(holds(path, 1, 3, 3));
        assert!(holds(path, 2, 4, 4));
        assert!(!holds(path, 2, 3, 4));
        assert!(!holds(path, 2, 4, 3));
    }

    #[test]
    fn a_gathered_file_needs_only_the_level_of_the_cluster() {
        let path = "files/r7/staging-9/base-5";
        assert!(holds(path, 2, 4, 3));
        assert!(!holds(path, 2, 3, 4));
    }
}
