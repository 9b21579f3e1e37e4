//! Verifies that the archives from release 0.1.3 and later contain compressed checkpoint files, so the other tests that
//! open them cover decompression.

use std::{fs, path::Path};

use super::data::unpack;

/// The magic bytes and version that start a format 2 checkpoint file.
const HEAD: &[u8] = b"kvckpt\x02";
/// Number of bytes that follow the footer in a checkpoint file.
const TAIL_BYTES: usize = 32;

/// Checks whether a checkpoint file contains compressed data. The file's footer ends with the number of bytes saved by
/// compression, as a varint. The varint's last byte is 0 only if nothing was saved.
fn is_compressed(file: &[u8]) -> bool {
    file.starts_with(HEAD) && file[file.len() - TAIL_BYTES - 1] != 0
}

fn has_compressed_file(path: &Path) -> bool {
    if path.is_dir() {
        fs::read_dir(path).unwrap().any(|entry| has_compressed_file(&entry.unwrap().path()))
    } else {
        is_compressed(&fs::read(path).unwrap())
    }
}

#[test]
#[ignore = "slow"]
fn each_archive_from_0_1_3_on_has_compressed_files() {
    for (archive, files) in [("files-cluster", "1/checkpoints"), ("hosts", "3/checkpoints"), ("backups", "store/files")]
    {
        for release in ["0.1.3", "0.1.4", "0.1.5", "0.1.6"] {
            let folder = unpack(&format!("{release}/{archive}"));
            assert!(has_compressed_file(&folder.path().join(files)), "{release}/{archive}");
        }
    }
}
