//! Tests the read pattern for a backup's files. Repeated reads matter because a backup store downloads a byte range
//! again every time it is requested.

use bytes::Bytes;
use kv_core::{
    backup::{BackupReader, BackupShard, FileSource},
    disk::DiskError,
};

use crate::checkpoint::{bench::Bench, history::History, install::offer, offers::read_all};

/// Upper bound on the size in bytes of the metadata at the end of a checkpoint file: the footer and the bytes that
/// follow it. This part is read twice, once to open the file and once to hash it.
const END_BYTES_MAX: usize = 4 * 1024;

/// A file source that serves the same file for every path, and counts the reads of each byte.
struct CountedFile {
    bytes: Bytes,
    /// The number of times that each byte of the file was read.
    reads: Vec<u32>,
}

impl FileSource for CountedFile {
    fn size_of(&mut self, _: &str) -> Result<Option<u64>, DiskError> {
        Ok(Some(self.bytes.len() as u64))
    }

    fn read_at(&mut self, _: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError> {
        let start = offset as usize;
        let end = self.bytes.len().min(start + bytes_max);
        for count in &mut self.reads[start..end] {
            *count += 1;
        }
        Ok(self.bytes.slice(start..end))
    }
}

#[test]
fn a_pass_over_a_backup_reads_no_byte_twice_but_the_end_of_a_file() {
    // Random values keep the file large even when it is compressed. Their lengths vary, so blocks span read boundaries.
    let history = History::new(21, 1, 600, 9_000);
    let mut bench = Bench::bootstrap(&history);
    bench.write(&history, [1]);

    let manifest = offer(&mut bench, 1).unwrap();
    let mut contents = read_all(&mut bench, 1, &manifest);
    assert_eq!(contents.len(), 1);
    let bytes = Bytes::from(contents.remove(0));
    assert!(bytes.len() > 1024 * 1024, "{} bytes take too few reads", bytes.len());

    let header = &history.points[1].footer.header;
    let files = vec![manifest.files[0].name.clone()];
    let shard = BackupShard { arc: header.arc, time: header.time, digest: manifest.digest, files };
    let mut file = CountedFile { reads: vec![0; bytes.len()], bytes };
    BackupReader::default().verify_shard(&mut file, &shard).unwrap();

    let (blocks, end) = file.reads.split_at(file.reads.len() - END_BYTES_MAX);
    assert_eq!(blocks.iter().position(|count| *count != 1), None, "the first byte that was not read exactly once");
    assert_eq!(end.iter().position(|count| *count > 2), None, "the first byte of the end that was read three times");
}
