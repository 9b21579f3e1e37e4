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
    step::{Damaged, Slice},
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
            codec::{decode_record, listed_of_key},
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
    listed: BTreeSet<(Position, LockId)>,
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
        shard.read(files, |key, record| {
            if shard.own_key(SPACE_ENTRIES, &key).is_some() {
                self.keys += decode_record(record).map(|_| 1)?;
            } else if let Some(name) = shard.own_key(SPACE_LOCKS, &key) {
                // Copies, so that no lock keeps a whole buffer alive.
                self.locks.push(KeyLock::decode(Bytes::copy_from_slice(&name), Bytes::copy_from_slice(&record))?);
            } else if is_users_key(&key) {
                self.users = Users::decode(record)?;
            }

            // A parent's files may still have the commit list of a split child, which is out of date. Only the shard
            // that has the primary key is believed.
            self.listed.extend(listed_of_key(&key).filter(|(primary, _)| shard.has(*primary)));
            Ok(())
        })
    }

    /// Adds what another reader has collected from other shards.
    pub fn unite(&mut self, other: Self) {
        self.locks.extend(other.locks);
        self.listed.extend(other.listed);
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

    /// Gives each entry of a shard once. All shards must be verified first.
    ///
    /// # Errors
    /// The place of the damage, for people.
    pub fn entries(
        &self,
        files: &mut dyn FileSource,
        shard: &BackupShard,
        mut give: impl FnMut(BackupEntry),
    ) -> Result<(), String> {
        // A lock is committed exactly if the list of its primary shard has it. The keys of all other locks keep their
        // old values.
        let is_committed = |lock: &&KeyLock| self.listed.contains(&(lock.owner.primary, lock.id()));
        let committed = self.locks.iter().filter(|lock| shard.has(lock.id().position)).filter(is_committed);
        let mut committed: BTreeMap<_, _> = committed.map(|lock| (&lock.key, lock)).collect();

        shard.read(files, |key, record| {
            let Some(name) = shard.own_key(SPACE_ENTRIES, &key) else { return Ok(()) };
            let key = Key::new(name).map_err(|_| CodecError("a key"))?;
            let stored = decode_record(record)?;
            let ttl =
                stored.ttl_millis(shard.time).and_then(|left| Ttl::from_millis(left.clamp(1, Ttl::MILLIS_MAX)).ok());
            match committed.remove(&key) {
                Some(lock) => written_by(lock, ttl).into_iter().for_each(&mut give),
                None => give(BackupEntry { key, entry: stored.entry, ttl }),
            }
            Ok(())
        })?;

        // The committed locks that are left have met no entry: their transactions create these keys.
        committed.into_values().filter_map(|lock| written_by(lock, None)).for_each(give);
        Ok(())
    }
}

/// The entry that a listed lock leaves of a key with this time to live. Only locks that put or delete are listed.
fn written_by(lock: &KeyLock, old_ttl: Option<Ttl>) -> Option<BackupEntry> {
    let Intent::Put(value, lifetime) = &lock.intent else { return None };
    let ttl = if *lifetime == Lifetime::Kept { old_ttl } else { lifetime.ttl() };
    Some(BackupEntry { key: lock.key.clone(), entry: Entry { revision: lock.revision, value: value.clone() }, ttl })
}

impl BackupShard {
    /// Files also have records of split children, which have moved on since.
    fn has(&self, position: Position) -> bool {
        self.arc.is_some_and(|own| own.contains(position))
    }

    /// The user's key in a record's key, if that is of this space and in the arc.
    fn own_key(&self, space: u8, key: &Bytes) -> Option<Bytes> {
        (key.first() == Some(&space) && self.has(ring::position(&key[1..]))).then(|| key.slice(1..))
    }

    fn read(
        &self,
        files: &mut dyn FileSource,
        mut take: impl FnMut(Bytes, Bytes) -> Result<(), CodecError>,
    ) -> Result<(), String> {
        let mut read = || {
            let mut merged = MergedReader::open(files, BACKUP_DIRECTORY, &self.files)?;
            if merged.footer().map(|footer| (footer.digest, footer.header.arc)) != Some((self.digest, self.arc)) {
                return Err(Damaged("the files hold another checkpoint than the manifest names".to_owned()));
            }
            let mut records = Vec::new();
            let mut is_end = false;
            while !is_end {
                is_end = merged.slice(files, &mut Slice::default(), &mut records)?;
                let taken = records.drain(..).try_for_each(|(key, record)| take(key, record));
                taken.map_err(|error| Damaged(error.to_string()))?;
            }
            merged.prove()
        };
        read().map_err(|Damaged(reason)| reason)
    }
}

/// Checks a file while it is copied, since it may have rotted on its node.
pub struct FileCheck {
    hasher: XxHash3_128,
    /// Bytes that the hash covers and that are still to come.
    left: u64,
    end: Vec<u8>,
    hash: u128,
}

impl FileCheck {
    /// The check of a file of which nothing has come yet.
    #[must_use]
    pub fn new(file: &FileDescription) -> Self {
        Self {
            hasher: XxHash3_128::new(),
            left: file.bytes.saturating_sub(HASH_BYTES as u64),
            end: Vec::new(),
            hash: file.hash,
        }
    }

    /// Takes the next piece.
    pub fn take(&mut self, piece: &[u8]) {
        let (covered, end) = piece.split_at(self.left.min(piece.len() as u64) as usize);
        self.hasher.write(covered);
        self.left -= covered.len() as u64;
        self.end.extend_from_slice(end);
    }

    /// Whether the pieces are the file.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.hasher.finish_128() == self.hash && self.end == self.hash.to_le_bytes()
    }
}
