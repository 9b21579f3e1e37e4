//! Reads a backup's entries directly from its checkpoint files, without a running node.
//!
//! A committed transactional write may still be stored in its lock, and only another shard's commit list shows that it
//! committed. Reading therefore takes two passes. The first [verifies](BackupReader::verify_shard) all shards and
//! collects their locks. The second yields the [entries](BackupReader::entries).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use twox_hash::XxHash3_128;

use super::{
    format::{HASH_BYTES, merged_reader::MergedReader},
    step::{CorruptFile, StepBudget},
};
use crate::{
    model::{
        backup::FileDescription,
        codec::CodecError,
        command::{Lifetime, two_phase::LockId},
        ring,
        shard_map::Arc,
        types::{Digest, Entry, Key, LogTime, Position, Ttl},
        users::Users,
    },
    state::{
        meta::is_users_key,
        record::{
            SPACE_ENTRIES, SPACE_LOCKS,
            codec::{decode_record, parse_additional_lock_key, parse_commit_list_key},
        },
        transactions::{
            groups::committed_writes,
            locks::{Intent, KeyLock},
        },
    },
    storage::disk::FileSource,
};

/// The directory in which the backup reader looks for checkpoint files.
pub const BACKUP_DIRECTORY: &str = "files";

/// Describes one shard's checkpoint in a backup.
#[derive(Clone, Debug)]
pub struct BackupShard {
    /// The shard's arc (hash range), or `None` for the meta shard.
    pub arc: Option<Arc>,
    /// The time on the shard's replicated clock when the backed-up checkpoint was taken.
    pub time: LogTime,
    /// The digest of the shard's state.
    pub digest: Digest,
    /// The names of the shard's checkpoint files, oldest first.
    pub files: Vec<String>,
}

/// A key-value entry read from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupEntry {
    /// The entry's key.
    pub key: Key,
    /// The key's value, and its revision in the cluster that was backed up.
    pub entry: Entry,
    /// The key's remaining TTL at the time of the backup, if it had one. One millisecond if the key was already due to
    /// expire.
    pub ttl: Option<Ttl>,
}

/// Reads the entries of a backup, using the transaction locks collected in a first pass over all shards. The locks are
/// held in memory, up to 16 MiB per shard.
#[derive(Debug, Default)]
pub struct BackupReader {
    locks: Vec<KeyLock>,
    commit_list: BTreeSet<(Position, LockId)>,
    /// The users of the backed-up cluster.
    pub users: Users,
    /// Number of keys stored in the verified shards. Keys that in-flight transactions were creating or deleting are
    /// counted as they were before those transactions.
    pub keys: u64,
}

impl BackupReader {
    /// Reads all of a shard's files, verifies their hashes and the shard's digest, and collects the shard's transaction
    /// locks.
    ///
    /// # Errors
    /// Returns a human-readable description of where the backup is corrupt.
    pub fn verify_shard(&mut self, files: &mut dyn FileSource, shard: &BackupShard) -> Result<(), String> {
        let mut records = Records::open(files, shard)?;
        while let Some((key, record)) = records.next(files)? {
            self.collect_record(shard, &key, record).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn collect_record(&mut self, shard: &BackupShard, key: &Bytes, record: Bytes) -> Result<(), CodecError> {
        if shard.own_key(SPACE_ENTRIES, key).is_some() {
            self.keys += decode_record(record).map(|_| 1)?;
        } else if shard.own_key(SPACE_LOCKS, key).is_some()
            || parse_additional_lock_key(key).is_some_and(|(_, name)| shard.owns_position(ring::position(name)))
        {
            // Copy the bytes so that a lock doesn't keep a whole read buffer alive.
            let lock = KeyLock::decode(&Bytes::copy_from_slice(key), Bytes::copy_from_slice(&record))?;
            self.locks.extend(Some(lock).filter(|lock| lock.intent != Intent::Keep));
        } else if is_users_key(key) {
            self.users = Users::decode(record)?;
        }

        // After a split, the parent's files may still contain a stale copy of the child's commit list. Trust only the
        // shard that owns the transaction's primary key.
        self.commit_list.extend(parse_commit_list_key(key).filter(|(primary, _)| shard.owns_position(*primary)));
        Ok(())
    }

    /// Merges in what another reader collected from other shards: the transaction locks, which of those locks are
    /// committed, the key count and the users.
    pub fn absorb(&mut self, other: Self) {
        self.locks.extend(other.locks);
        self.commit_list.extend(other.commit_list);
        self.keys += other.keys;
        if other.users != Users::default() {
            self.users = other.users;
        }
    }

    /// Returns the keys that have a pending write from a transaction whose commit decision is stored in the shard
    /// `primary`.
    ///
    /// The reader learns those decisions when it verifies `primary`. Until then, [`Self::entries`] yields the old
    /// values of these keys.
    pub fn keys_decided_by(&self, primary: &BackupShard) -> impl Iterator<Item = &Key> {
        // Each member of a counter group has its own primary shard, and the group itself has none.
        let writes = self.locks.iter().filter(|lock| !matches!(lock.intent, Intent::Group(_)));
        let decided = writes.filter(|lock| primary.owns_position(lock.owner.primary));
        decided.map(|lock| &lock.key).collect::<BTreeSet<_>>().into_iter()
    }

    /// Calls `on_entry` once for each entry of a shard, in key order. All shards must have been verified first.
    ///
    /// # Errors
    /// Returns a human-readable description of where the backup is corrupt.
    pub fn entries(
        &self,
        files: &mut dyn FileSource,
        shard: &BackupShard,
        mut on_entry: impl FnMut(BackupEntry),
    ) -> Result<(), String> {
        let mut entries = Entries::open(self, files, shard, &[])?;
        while let Some(entry) = entries.next(files)? {
            on_entry(entry);
        }
        Ok(())
    }

    /// Returns the locks that committed transactions hold on keys that start with `prefix` and lie in the shard's hash
    /// range.
    pub(super) fn committed_locks(&self, shard: &BackupShard, prefix: &[u8]) -> BTreeMap<Key, KeyLock> {
        // A lock is committed if and only if it is in its primary shard's commit list. Keys under any other lock keep
        // their old values.
        let is_committed = |lock: &KeyLock| self.commit_list.contains(&(lock.owner.primary, lock.id()));
        let is_wanted =
            |lock: &&KeyLock| shard.owns_position(lock.id().position) && lock.key.as_bytes().starts_with(prefix);
        let writes = committed_writes(self.locks.iter().filter(is_wanted), is_committed);
        writes.into_iter().map(|lock| (lock.key.clone(), lock)).collect()
    }
}

/// Iterates over a shard's entries under a prefix, in key order, with the writes from committed transaction locks
/// applied.
pub(super) struct Entries<'a> {
    shard: &'a BackupShard,
    prefix: &'a [u8],
    records: Records,
    committed: BTreeMap<Key, KeyLock>,
    /// The next entry read from the checkpoint files. It is buffered here while committed transaction writes to smaller
    /// keys are returned first, which keeps the output in key order.
    stored: Option<BackupEntry>,
    /// Collects the transaction locks and commit records that the iterator has read so far. A commit record shows that
    /// a lock's transaction committed.
    pub(super) seen_locks: BackupReader,
}

impl<'a> Entries<'a> {
    pub(super) fn open(
        reader: &BackupReader,
        files: &mut dyn FileSource,
        shard: &'a BackupShard,
        prefix: &'a [u8],
    ) -> Result<Self, String> {
        let records = Records::open(files, shard)?;
        let committed = reader.committed_locks(shard, prefix);
        Ok(Self { shard, prefix, records, committed, stored: None, seen_locks: BackupReader::default() })
    }

    /// Returns the next entry, or `None` once the whole shard has been read and verified.
    pub(super) fn next(&mut self, files: &mut dyn FileSource) -> Result<Option<BackupEntry>, String> {
        loop {
            while self.stored.is_none()
                && let Some((key, record)) = self.records.next(files)?
            {
                self.stored = self.decode(&key, record).map_err(|error| error.to_string())?;
            }

            let is_due = |locked: &Key| self.stored.as_ref().is_none_or(|stored| *locked <= stored.key);
            let Some(due) = self.committed.first_entry().filter(|first| is_due(first.key())) else {
                return Ok(self.stored.take());
            };
            let lock = due.remove();
            let replaced = self.stored.take_if(|stored| stored.key == lock.key);
            if let Some(written) = entry_written_by(&lock, replaced.and_then(|replaced| replaced.ttl)) {
                return Ok(Some(written));
            }
        }
    }

    fn decode(&mut self, key: &Bytes, record: Bytes) -> Result<Option<BackupEntry>, CodecError> {
        if key.first() != Some(&SPACE_ENTRIES) {
            return self.seen_locks.collect_record(self.shard, key, record).map(|()| None);
        }
        let name = self.shard.own_key(SPACE_ENTRIES, key);
        let Some(name) = name.filter(|name| name.starts_with(self.prefix)) else { return Ok(None) };

        let key = Key::new(name).map_err(|_| CodecError("a key"))?;
        let stored = decode_record(record)?;
        let left_millis = stored.ttl_millis(self.shard.time);
        let ttl = left_millis.and_then(|left| Ttl::from_millis(left.clamp(1, Ttl::MILLIS_MAX)).ok());
        Ok(Some(BackupEntry { key, entry: stored.entry, ttl }))
    }
}

/// Returns the entry written by a committed transaction lock, or `None` if the lock deletes its key. `old_ttl` is the
/// key's previous TTL. Only locks that put or delete are ever recorded as committed.
fn entry_written_by(lock: &KeyLock, old_ttl: Option<Ttl>) -> Option<BackupEntry> {
    let Intent::Put(value, lifetime) = &lock.intent else { return None };
    let ttl = if *lifetime == Lifetime::Kept { old_ttl } else { lifetime.ttl() };
    Some(BackupEntry { key: lock.key.clone(), entry: Entry { revision: lock.revision, value: value.clone() }, ttl })
}

impl BackupShard {
    /// Returns whether `later`, a shard of a later backup, is this shard or was split off from it.
    #[must_use]
    pub fn contains(&self, later: &Self) -> bool {
        later.arc.map_or(self.arc.is_none(), |arc| self.owns_position(arc.first) && self.owns_position(arc.last))
    }

    /// Returns whether the shard owns a hash ring position. Being in a shard's files doesn't imply ownership, since the
    /// files may contain stale records of shards that were split off.
    pub(super) fn owns_position(&self, position: Position) -> bool {
        self.arc.is_some_and(|own| own.contains(position))
    }

    /// Returns a record key without its first byte, which identifies the kind of record. Returns `None` if that byte is
    /// not `space`, or if the key is outside this shard's hash range.
    fn own_key(&self, space: u8, key: &Bytes) -> Option<Bytes> {
        (key.first() == Some(&space) && self.owns_position(ring::position(&key[1..]))).then(|| key.slice(1..))
    }
}

/// Iterates over the live records in a shard's checkpoint files, in key order.
struct Records {
    merged: MergedReader,
    /// The unconsumed records of the last batch, reversed so that the next record is at the end.
    batch: Vec<(Bytes, Bytes)>,
    is_verified: bool,
}

impl Records {
    fn open(files: &mut dyn FileSource, shard: &BackupShard) -> Result<Self, String> {
        let merged = MergedReader::open(files, BACKUP_DIRECTORY, &shard.files).map_err(|CorruptFile(reason)| reason)?;
        if merged.footer().map(|footer| (footer.digest, footer.header.arc)) != Some((shard.digest, shard.arc)) {
            return Err("the files hold another checkpoint than the manifest names".to_owned());
        }
        Ok(Self { merged, batch: Vec::new(), is_verified: false })
    }

    fn next(&mut self, files: &mut dyn FileSource) -> Result<Option<(Bytes, Bytes)>, String> {
        while self.batch.is_empty() && !self.is_verified {
            self.read_batch(files).map_err(|CorruptFile(reason)| reason)?;
        }
        Ok(self.batch.pop())
    }

    fn read_batch(&mut self, files: &mut dyn FileSource) -> Result<(), CorruptFile> {
        if self.merged.read_batch(files, &mut StepBudget::default(), &mut self.batch)? {
            self.merged.verify()?;
            self.is_verified = true;
        }
        self.batch.reverse();
        Ok(())
    }
}

/// Verifies a checkpoint file's hash while the file is being copied, since it may have been corrupted on the source
/// node.
pub struct FileHashVerifier {
    hasher: XxHash3_128,
    /// Number of bytes covered by the hash that have not arrived yet.
    remaining_bytes: u64,
    end: Vec<u8>,
    hash: u128,
}

impl FileHashVerifier {
    /// Creates a verifier for `file`, whose bytes must then be passed in from the start.
    #[must_use]
    pub fn new(file: &FileDescription) -> Self {
        Self {
            hasher: XxHash3_128::new(),
            remaining_bytes: file.bytes.saturating_sub(HASH_BYTES as u64),
            end: Vec::new(),
            hash: file.hash,
        }
    }

    /// Feeds the next chunk of the file into the verifier.
    pub fn update(&mut self, piece: &[u8]) {
        let (covered, end) = piece.split_at(self.remaining_bytes.min(piece.len() as u64) as usize);
        self.hasher.write(covered);
        self.remaining_bytes -= covered.len() as u64;
        self.end.extend_from_slice(end);
    }

    /// Returns whether the chunks received so far form the complete, uncorrupted file.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.hasher.finish_128() == self.hash && self.end == self.hash.to_le_bytes()
    }
}
