//! The format of files follows the level (ours): no checkpoint file has format 2 while the cluster is below level 4,
//! and an older build never runs on one. Otherwise a node could not go back to the release that it came from.

use kv_core::level::Level;

use crate::disk::{COMPRESSED_FORMAT, CheckpointFile};

/// The name of the property.
pub const NAME: &str = "the format of files follows the level";

/// Checks the files of a node that runs this build, in a cluster of this level.
///
/// # Errors
/// The first file that should not be there.
pub fn check(files: &[CheckpointFile], cluster: Level, build: Level) -> Result<(), String> {
    for CheckpointFile { path, .. } in files.iter().filter(|file| file.format == COMPRESSED_FORMAT) {
        if cluster < Level::COMPRESSION {
            return Err(format!("{path} has format 2 in a cluster of level {cluster}"));
        }

        // A newer build may have gathered files before its log had the level. Nothing reads those without an install.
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
