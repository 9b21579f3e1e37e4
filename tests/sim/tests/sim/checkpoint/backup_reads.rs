//! The reads by which a backup's files are fetched. A store downloads each range as often as it is asked for it.

use bytes::Bytes;
use kv_core::{
    backup::{BackupReader, BackupShard, FileSource},
    disk::DiskError,
};

use crate::checkpoint::{bench::Bench, history::History, install::offer, offers::read_all};

/// Footer and tail lie within so many bytes of the end. They are read once to open the file, and again for its hash.
const END_BYTES_MAX: usize = 4 * 1024;

/// One file, which answers to any path.
struct CountedFile {
    bytes: Bytes,
    /// How often each byte was read.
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
    // The values are random, so the file stays large if it is compressed. Their lengths vary, so blocks span two reads.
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
