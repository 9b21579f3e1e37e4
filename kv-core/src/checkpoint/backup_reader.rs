//! Reads the entries of a backup from its checkpoint files, without a node.
//!
//! A committed write may still be in its lock, and only the list of another shard says that it is committed. So a first
//! pass [verifies](BackupReader::verify_shard) all shards, and collects their locks. A second one gives the
//! [entries](BackupReader::entries).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use twox_hash::XxHash3_128;

use super::{
    format::{HASH_BYTES, merged_reader::MergedReader},
    step::{CorruptFile, Slice},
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
            codec::{decode_record, parse_commit_list_key},
        },
        transactions::locks::{Intent, KeyLock},
    },
    storage::disk::FileSource,
};

/// The directory in which the reader looks for files.
pub const BACKUP_DIRECTORY: &str = "files";

/// One shard of a backup.
#[derive(Clone, Debug)]
pub struct BackupShard {
    /// Its arc; `None` for the meta shard.
    pub arc: Option<Arc>,
    /// Its time at the mark.
    pub time: LogTime,
    /// The digest of its state.
    pub digest: Digest,
    /// The names of its files, the oldest first.
    pub files: Vec<String>,
}

/// An entry of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupEntry {
    /// The key.
    pub key: Key,
    /// Its value, and its revision in the cluster that was backed up.
    pub entry: Entry,
    /// The time that it had left; a millisecond if it was due.
    pub ttl: Option<Ttl>,
}

/// The result of the first pass. It holds the locks of all shards in memory: at most 16 MiB for each.
#[derive(Debug, Default)]
pub struct BackupReader {
    locks: Vec<KeyLock>,
    commit_list: BTreeSet<(Position, LockId)>,
    /// The users of the cluster.
    pub users: Users,
    /// The number of keys, without those that transactions were just creating or deleting.
    pub keys: u64,
}

impl BackupReader {
    /// Reads all files of a shard, and proves their hashes and the digest.
    ///
    /// # Errors
    /// The place of the damage, for people.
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
        } else if let Some(name) = shard.own_key(SPACE_LOCKS, key) {
            // Copies, so that no lock keeps a whole buffer alive.
            self.locks.push(KeyLock::decode(Bytes::copy_from_slice(&name), Bytes::copy_from_slice(&record))?);
        } else if is_users_key(key) {
            self.users = Users::decode(record)?;
        }

        // A parent's files may still have the commit list of a split child, which is out of date. Only the shard
        // that has the primary key is believed.
        self.commit_list.extend(parse_commit_list_key(key).filter(|(primary, _)| shard.has(*primary)));
        Ok(())
    }

    /// Adds what another reader has collected from other shards.
    pub fn absorb(&mut self, other: Self) {
        self.locks.extend(other.locks);
        self.commit_list.extend(other.commit_list);
        self.keys += other.keys;
        if other.users != Users::default() {
            self.users = other.users;
        }
    }

    /// The keys that transactions were writing whose primary shard is this one. Whether they have committed is
    /// known only once that shard is verified. Until then, [`Self::entries`] gives the values of before.
    pub fn keys_decided_by(&self, primary: &BackupShard) -> impl Iterator<Item = &Key> {
        let writes = self.locks.iter().filter(|lock| matches!(lock.intent, Intent::Put(..) | Intent::Delete));
        writes.filter(|lock| primary.has(lock.owner.primary)).map(|lock| &lock.key)
    }

    /// Gives each entry of a shard once, ascending by key. All shards must be verified first.
    ///
    /// # Errors
    /// The place of the damage, for people.
    pub fn entries(
        &self,
        files: &mut dyn FileSource,
        shard: &BackupShard,
        mut give: impl FnMut(BackupEntry),
    ) -> Result<(), String> {
        let mut entries = Entries::open(self, files, shard, &[])?;
        while let Some(entry) = entries.next(files)? {
            give(entry);
        }
        Ok(())
    }

    /// The committed locks in a shard's arc whose keys have a prefix.
    pub(super) fn committed_locks(&self, shard: &BackupShard, prefix: &[u8]) -> BTreeMap<&Key, &KeyLock> {
        // A lock is committed exactly if the list of its primary shard has it. The keys of all other locks keep their
        // old values.
        let is_committed = |lock: &&KeyLock| self.commit_list.contains(&(lock.owner.primary, lock.id()));
        let is_wanted = |lock: &&KeyLock| shard.has(lock.id().position) && lock.key.as_bytes().starts_with(prefix);
        self.locks.iter().filter(is_wanted).filter(is_committed).map(|lock| (&lock.key, lock)).collect()
    }
}

/// A shard's entries with a prefix, ascending by key, as they are after the writes of the committed locks.
pub(super) struct Entries<'a> {
    shard: &'a BackupShard,
    prefix: &'a [u8],
    records: Records,
    committed: BTreeMap<&'a Key, &'a KeyLock>,
    /// A stored entry that waits for the locks of lower keys.
    stored: Option<BackupEntry>,
    /// The locks and the commit list among the records so far.
    pub(super) seen_locks: BackupReader,
}

impl<'a> Entries<'a> {
    pub(super) fn open(
        reader: &'a BackupReader,
        files: &mut dyn FileSource,
        shard: &'a BackupShard,
        prefix: &'a [u8],
    ) -> Result<Self, String> {
        let records = Records::open(files, shard)?;
        let committed = reader.committed_locks(shard, prefix);
        Ok(Self { shard, prefix, records, committed, stored: None, seen_locks: BackupReader::default() })
    }

    /// `None` means that the whole shard is read and proven.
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
            if let Some(written) = entry_written_by(lock, replaced.and_then(|replaced| replaced.ttl)) {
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

/// The entry that a listed lock leaves of a key with this time to live. Only locks that put or delete are listed.
fn entry_written_by(lock: &KeyLock, old_ttl: Option<Ttl>) -> Option<BackupEntry> {
    let Intent::Put(value, lifetime) = &lock.intent else { return None };
    let ttl = if *lifetime == Lifetime::Kept { old_ttl } else { lifetime.ttl() };
    Some(BackupEntry { key: lock.key.clone(), entry: Entry { revision: lock.revision, value: value.clone() }, ttl })
}

impl BackupShard {
    /// Whether a shard of a later backup is this one, or has split off it.
    #[must_use]
    pub fn contains(&self, later: &Self) -> bool {
        later.arc.map_or(self.arc.is_none(), |arc| self.has(arc.first) && self.has(arc.last))
    }

    /// Files also have records of split children, which have moved on since.
    pub(super) fn has(&self, position: Position) -> bool {
        self.arc.is_some_and(|own| own.contains(position))
    }

    /// The user's key in a record's key, if that is of this space and in the arc.
    fn own_key(&self, space: u8, key: &Bytes) -> Option<Bytes> {
        (key.first() == Some(&space) && self.has(ring::position(&key[1..]))).then(|| key.slice(1..))
    }
}

/// The live records of a shard's files, ascending.
struct Records {
    merged: MergedReader,
    /// The rest of the last slice, with the next record at its end.
    slice: Vec<(Bytes, Bytes)>,
    is_verified: bool,
}

impl Records {
    fn open(files: &mut dyn FileSource, shard: &BackupShard) -> Result<Self, String> {
        let merged = MergedReader::open(files, BACKUP_DIRECTORY, &shard.files).map_err(|CorruptFile(reason)| reason)?;
        if merged.footer().map(|footer| (footer.digest, footer.header.arc)) != Some((shard.digest, shard.arc)) {
            return Err("the files hold another checkpoint than the manifest names".to_owned());
        }
        Ok(Self { merged, slice: Vec::new(), is_verified: false })
    }

    fn next(&mut self, files: &mut dyn FileSource) -> Result<Option<(Bytes, Bytes)>, String> {
        while self.slice.is_empty() && !self.is_verified {
            self.read_slice(files).map_err(|CorruptFile(reason)| reason)?;
        }
        Ok(self.slice.pop())
    }

    fn read_slice(&mut self, files: &mut dyn FileSource) -> Result<(), CorruptFile> {
        if self.merged.slice(files, &mut Slice::default(), &mut self.slice)? {
            self.merged.verify()?;
            self.is_verified = true;
        }
        self.slice.reverse();
        Ok(())
    }
}

/// Checks a file while it is copied, since it may have rotted on its node.
pub struct FileHashVerifier {
    hasher: XxHash3_128,
    /// Bytes that the hash covers and that are still to come.
    remaining_bytes: u64,
    end: Vec<u8>,
    hash: u128,
}

impl FileHashVerifier {
    /// The check of a file of which nothing has come yet.
    #[must_use]
    pub fn new(file: &FileDescription) -> Self {
        Self {
            hasher: XxHash3_128::new(),
            remaining_bytes: file.bytes.saturating_sub(HASH_BYTES as u64),
            end: Vec::new(),
            hash: file.hash,
        }
    }

    /// Takes the next piece.
    pub fn update(&mut self, piece: &[u8]) {
        let (covered, end) = piece.split_at(self.remaining_bytes.min(piece.len() as u64) as usize);
        self.hasher.write(covered);
        self.remaining_bytes -= covered.len() as u64;
        self.end.extend_from_slice(end);
    }

    /// Whether the pieces are the file.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.hasher.finish_128() == self.hash && self.end == self.hash.to_le_bytes()
    }
}
