//! The storage encoding of a shard's state: record keys, the records that hold user entries, and the state header.
//!
//! The encoding is canonical (every value has exactly one encoding), because state digests are computed from it.

use bytes::Bytes;
use smallvec::SmallVec;

use super::{
    deletions::Deletions,
    generations::GENERATIONS_MAX,
    header::{DROPPED_MAX, Footer, SplitChild, StateHeader, TERMS_MAX},
    keys::{
        RecordKey, SPACE_ADDITIONAL_LOCKS, SPACE_CHILD_SESSIONS, SPACE_COMMIT_LIST, SPACE_DEADLINES, SPACE_DELETIONS,
        SPACE_ENTRIES, SPACE_NODES, SPACE_SESSIONS,
    },
};
use crate::model::{
    backup::{BackupNotes, Restore},
    codec::{CodecError, Reader, put_list, put_option, put_u8, put_u64, put_u128, put_varint},
    command::two_phase::LockId,
    configuration::Configuration,
    level::Level,
    shard_map::{self, DroppedChild, Split},
    types::{
        Digest, Entry, Epoch, Generation, Key, LogIndex, LogTime, NodeId, Position, Revision, SessionId, ShardId, Term,
        Value,
    },
};

const HEADER_FORMAT: u8 = 1;
/// Format byte of a state header whose feature level is above `Level::FIRST`. The level follows this byte.
const HEADER_FORMAT_WITH_LEVEL: u8 = 2;
/// Format byte of a state header that stores both a feature level and a nonzero time on the shard's replicated clock.
/// That time is encoded after the `strays_since` field, followed by the time of each pending shard split.
const HEADER_FORMAT_WITH_TIME: u8 = 3;
/// Flag in a state header's format byte. If it is set, the header ends with the shard's backup and restore status,
/// followed by the restore status of each pending shard split.
///
/// The flag requires feature level 3 or higher, and can be combined with header formats 2 and 3.
const HEADER_WITH_NOTES: u8 = 0x80;

/// Returns the record key under which a user key's entry is stored.
#[must_use]
pub fn entry_key(key: &Key) -> RecordKey {
    key_in(SPACE_ENTRIES, key)
}

/// Returns the record key of the row that records a user key's last delete.
#[must_use]
pub fn deletion_key(key: &Key) -> RecordKey {
    key_in(SPACE_DELETIONS, key)
}

#[inline]
fn key_in(space: u8, key: &Key) -> RecordKey {
    let name = key.as_bytes();
    let mut short = [space; 24];
    match short.get_mut(1..=name.len()) {
        Some(rest) => {
            rest.copy_from_slice(name);
            first_bytes(short, 1 + name.len())
        }
        None => RecordKey::from([&[space], &name[..]].concat()),
    }
}

/// Copying the whole array is faster than copying a slice of variable length.
#[inline]
fn first_bytes(bytes: [u8; 24], count: usize) -> SmallVec<u8, 24> {
    let mut first = SmallVec::from(bytes);
    first.truncate(count);
    first
}

/// Returns the record key under which a session is stored.
#[must_use]
pub fn session_key(session: SessionId) -> RecordKey {
    numbered_key(SPACE_SESSIONS, session.0)
}

/// Returns the record key under which a node's description is stored.
#[must_use]
pub fn node_key(node: NodeId) -> RecordKey {
    numbered_key(SPACE_NODES, node.0)
}

/// Extracts the session id from a record key, or returns `None` if the key is not a session key.
#[must_use]
pub fn session_of_key(key: &[u8]) -> Option<SessionId> {
    let (space, number) = key.split_first()?;
    let number = <[u8; 8]>::try_from(number).ok()?;
    (*space == SPACE_SESSIONS).then(|| SessionId(u64::from_be_bytes(number)))
}

fn numbered_key(space: u8, number: u64) -> RecordKey {
    let mut out = RecordKey::new();
    out.push(space);
    out.extend_from_slice_copy(&number.to_be_bytes());
    out
}

/// Returns the record key that lists a user key in the expiry index. These record keys sort by deadline.
#[must_use]
pub fn deadline_key(deadline: LogTime, key: &Key) -> RecordKey {
    let mut out = numbered_key(SPACE_DEADLINES, deadline.0);
    out.extend_from_slice_copy(key.as_bytes());
    out
}

/// Parses a record key built by `deadline_key` into the deadline and the user key. Returns `None` for any other kind of
/// record key.
#[must_use]
pub fn deadline_of_key(key: &[u8]) -> Option<(LogTime, &[u8])> {
    let (deadline, name) = key.strip_prefix(&[SPACE_DEADLINES])?.split_first_chunk()?;
    Some((LogTime(u64::from_be_bytes(*deadline)), name))
}

/// Returns the record key for an entry in the commit list. A transaction's primary shard uses this list to record which
/// of the transaction's locks in other shards are committed.
///
/// `primary` is the hash ring position of the transaction's primary key.
#[must_use]
pub fn commit_list_key(primary: Position, lock: LockId) -> RecordKey {
    let numbers = [primary.0, lock.position.0, lock.revision.0];
    [SPACE_COMMIT_LIST].into_iter().chain(numbers.into_iter().flat_map(u64::to_be_bytes)).collect()
}

/// Parses a record key built by `commit_list_key`, and returns the hash ring position of the transaction's primary key
/// and the lock id. Returns `None` for any other kind of record key.
#[must_use]
pub fn parse_commit_list_key(key: &[u8]) -> Option<(Position, LockId)> {
    let ([primary, position, revision], []) = key.strip_prefix(&[SPACE_COMMIT_LIST])?.as_chunks() else { return None };
    let [primary, position, revision] = [*primary, *position, *revision].map(u64::from_be_bytes);
    Some((Position(primary), LockId { position: Position(position), revision: Revision(revision) }))
}

/// Parses the record key of an additional reader's lock, and returns the lock's revision and the locked key. Returns
/// `None` for any other kind of record key.
pub(crate) fn parse_additional_lock_key(key: &[u8]) -> Option<(Revision, &[u8])> {
    let (revision, name) = key.strip_prefix(&[SPACE_ADDITIONAL_LOCKS])?.split_first_chunk()?;
    Some((Revision(u64::from_be_bytes(*revision)), name))
}

/// Returns the record key under which a shard that is being split stores a copy of `session` for the new child shard
/// `to`.
pub(crate) fn child_session_key(to: ShardId, session: SessionId) -> RecordKey {
    let mut key = RecordKey::new();
    key.push(SPACE_CHILD_SESSIONS);
    key.extend_from_slice_copy(&to.0.to_be_bytes());
    key.extend_from_slice_copy(&session.0.to_be_bytes());
    key
}

/// The stored record of a user key: its entry and an optional expiry deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEntry {
    /// The key's value and revision.
    pub entry: Entry,
    /// The time at which the key expires, on the shard's replicated clock, or `None` if it never expires.
    pub deadline: Option<LogTime>,
    /// The shard's revision after the write was applied. It is above the entry's revision only for the write of a
    /// cross-shard transaction, from level 7 on.
    pub place: Revision,
}

impl StoredEntry {
    /// Returns the key's remaining time to live at `now` in milliseconds, rounded up, or `None` if the key never
    /// expires.
    #[must_use]
    pub fn ttl_millis(&self, now: LogTime) -> Option<u64> {
        self.deadline.map(|deadline| deadline.0.saturating_sub(now.0).div_ceil(1_000))
    }

    /// Encodes the place, deadline, revision and value as a record value.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        [&record_head(self.entry.revision, self.place, self.deadline)[..], self.entry.value.as_bytes()].concat().into()
    }
}

/// Encodes the revision and value of a key that has no expiry deadline as a record value.
#[must_use]
pub fn encode_entry(revision: Revision, value: &Value) -> Bytes {
    [&record_head(revision, revision, None)[..], value.as_bytes()].concat().into()
}

/// Encodes the prefix that precedes the user value in a record. For a key with a deadline, this is a zero byte, the
/// deadline and the revision. For any other key, it is just the revision. The two forms can't be confused, because an
/// encoded revision never starts with a zero byte. If `place` is above `revision`, two zero bytes and their difference
/// come first. That can't be confused with a deadline either, which is never 0.
#[inline]
pub(crate) fn record_head(revision: Revision, place: Revision, deadline: Option<LogTime>) -> SmallVec<u8, 24> {
    /// A fixed-size buffer for a record's prefix, with the number of bytes used. It avoids pushing single bytes onto a
    /// `SmallVec`, which is slow and would happen on every write.
    struct Head([u8; 24], usize);
    impl Extend<u8> for Head {
        #[inline]
        fn extend<I: IntoIterator<Item = u8>>(&mut self, bytes: I) {
            for byte in bytes {
                self.0[self.1] = byte;
                self.1 += 1;
            }
        }
    }
    let mut head = Head([0; 24], 0);
    if let Some(deadline) = deadline {
        head.extend([0]);
        put_varint(&mut head, deadline.0);
    }
    put_varint(&mut head, revision.0);
    if place <= revision {
        return first_bytes(head.0, head.1);
    }

    let mut placed = SmallVec::from([0, 0]);
    put_varint(&mut placed, place.0 - revision.0);
    placed.extend_from_slice_copy(&head.0[..head.1]);
    placed
}

/// Decodes a record written by [`StoredEntry::encode`]. The returned value shares the input buffer.
///
/// # Errors
/// Fails if the bytes are corrupt.
#[inline]
pub fn decode_record(bytes: Bytes) -> Result<StoredEntry, CodecError> {
    if bytes.first() != Some(&0) {
        let entry = decode_entry(bytes)?;
        return Ok(StoredEntry { place: entry.revision, entry, deadline: None });
    }

    let is_placed = bytes.get(1) == Some(&0);
    let mut reader = Reader::at(bytes, if is_placed { 2 } else { 0 });
    let distance = if is_placed { reader.varint()? } else { 0 };
    let mut rest = reader.rest();
    let mut deadline = None;
    if rest.first() == Some(&0) {
        let mut reader = Reader::at(rest, 1);
        deadline = Some(LogTime(reader.varint()?));
        rest = reader.rest();
    }

    let entry = decode_entry(rest)?;
    let is_canonical = is_placed == (distance > 0) && deadline != Some(LogTime(0));
    let place = entry.revision.0.checked_add(distance).filter(|_| is_canonical);
    Ok(StoredEntry { place: Revision(place.ok_or(CodecError("a place and a deadline above 0"))?), entry, deadline })
}

/// Returns the place and the user value of an encoded record, like [`decode_record`], but without checking them or
/// counting references. Returns `None` if a varint is unterminated.
#[inline]
pub(crate) fn peek_record(record: &[u8]) -> Option<(Revision, &[u8])> {
    let (distance, rest) = if let [0, 0, placed @ ..] = record { peek_varint(placed)? } else { (0, record) };
    let rest = if let [0, timed @ ..] = rest { peek_varint(timed)?.1 } else { rest };
    let (revision, value) = peek_varint(rest)?;
    Some((Revision(revision.saturating_add(distance)), value))
}

/// Returns the varint at the start of `bytes`, and the bytes after it.
#[inline]
fn peek_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (varint, rest) = bytes.split_at(bytes.iter().position(|byte| byte & 0x80 == 0)? + 1);
    Some((varint.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)), rest))
}

/// Returns the place of the change that an entry or a deletion row records, and 0 for any other record. A corrupt record
/// gets the highest place, so that a catch-up reads it and reports the corruption.
#[inline]
#[must_use]
pub fn place_of(key: &[u8], record: &[u8]) -> Revision {
    let place = match key.first() {
        Some(&SPACE_ENTRIES) => peek_record(record).map(|(place, _)| place),
        Some(&SPACE_DELETIONS) => peek_varint(record).map(|(place, _)| Revision(place)),
        _ => Some(Revision(0)),
    };
    place.unwrap_or(Revision(u64::MAX))
}

/// Decodes a record written by [`encode_entry`]. The returned value shares the input buffer.
///
/// # Errors
/// Fails if the bytes are corrupt.
pub fn decode_entry(bytes: Bytes) -> Result<Entry, CodecError> {
    let mut reader = Reader::new(bytes);
    let revision = Revision(reader.varint()?);
    let value = Value::new(reader.rest()).map_err(|_| CodecError("a value within bounds"))?;
    Ok(Entry { revision, value })
}

/// Encodes a checkpoint footer and appends it to `out`.
pub fn encode_footer(footer: &Footer, out: &mut Vec<u8>) {
    encode_header(&footer.header, &footer.header.configurations, out);
    put_u128(out, footer.digest.0);
}

/// Decodes a checkpoint footer written by [`encode_footer`].
///
/// # Errors
/// Fails if the bytes are corrupt.
pub fn decode_footer(reader: &mut Reader) -> Result<Footer, CodecError> {
    Ok(Footer { header: decode_header(reader)?, digest: Digest(reader.u128()?) })
}

/// Encodes the part of a state header that the digest covers: everything except the superseded Raft configurations.
pub(crate) fn encode_header_for_digest(header: &StateHeader) -> Vec<u8> {
    let mut out = Vec::with_capacity(128 + 8 * header.terms.len());
    let newest = header.configurations.len().saturating_sub(1);
    encode_header(header, &header.configurations[newest..], &mut out);
    out
}

fn encode_header(header: &StateHeader, configurations: &[(LogIndex, Configuration)], out: &mut Vec<u8>) {
    let has_time = header.time > LogTime(0);
    let has_notes = header.notes != BackupNotes::default();
    if header.level == Level::FIRST {
        put_u8(out, HEADER_FORMAT);
    } else {
        let format = if has_time { HEADER_FORMAT_WITH_TIME } else { HEADER_FORMAT_WITH_LEVEL };
        put_u8(out, if has_notes { format | HEADER_WITH_NOTES } else { format });
        put_varint(out, u64::from(header.level.0));
    }

    put_varint(out, header.index.0);
    put_varint(out, header.term.0);
    put_option(out, header.arc, |out, arc| arc.encode(out));
    put_varint(out, header.epoch.0);
    put_varint(out, header.revision.0);
    put_varint(out, header.last_session.0);

    put_list(out, &header.terms, |out, (term, first)| {
        put_varint(out, term.0);
        put_varint(out, first.0);
    });

    put_list(out, configurations, |out, (index, configuration)| {
        put_varint(out, index.0);
        configuration.encode(out);
    });

    // Fields that were added to split children later are stored in the later sections, so that the earlier sections
    // keep their format.
    if header.level > Level::FIRST {
        put_list(out, &header.offshoots, |out, split_child| split_child.encode(out));
        put_varint(out, header.strays_since.0);
        if has_time {
            put_varint(out, header.time.0);
            header.offshoots.iter().for_each(|split_child| put_varint(out, split_child.time.0));
        }
    }

    if header.level >= Level::GENERATIONS {
        encode_generations(&header.generations, out);
        for split_child in &header.offshoots {
            put_varint(out, Generation::number(split_child.generations.last().map(|(newest, _)| *newest)));
        }
        put_list(out, &header.dropped, |out, child| child.encode(out));
    }

    if header.level >= Level::CATCH_UPS {
        header.deletions.encode(out);
        for split_child in header.offshoots.iter().filter(|split_child| split_child.level >= Level::CATCH_UPS) {
            encode_generations(&split_child.generations, out);
            split_child.deletions.encode(out);
        }
    }

    if has_notes {
        header.notes.encode(out);
        header.offshoots.iter().for_each(|split_child| split_child.restore.encode(out));
    }
}

fn encode_generations(generations: &[(Generation, Revision)], out: &mut Vec<u8>) {
    put_list(out, generations, |out, (generation, begins_after)| {
        put_varint(out, generation.0);
        put_varint(out, begins_after.0);
    });
}

fn decode_header(reader: &mut Reader) -> Result<StateHeader, CodecError> {
    let first_byte = reader.u8()?;
    let format = first_byte & !HEADER_WITH_NOTES;
    let has_notes = first_byte & HEADER_WITH_NOTES != 0;
    let level = match format {
        HEADER_FORMAT => Level::FIRST,
        HEADER_FORMAT_WITH_LEVEL | HEADER_FORMAT_WITH_TIME => match Level::decode(reader)? {
            Level::FIRST => return Err(CodecError("a level above the first, or format 1")),
            level => level,
        },
        _ => return Err(CodecError("a state header of a known format")),
    };

    let index = LogIndex(reader.varint()?);
    let term = Term(reader.varint()?);
    let arc = reader.option(shard_map::Arc::decode)?;
    let epoch = Epoch(reader.varint()?);
    let revision = Revision(reader.varint()?);
    let last_session = SessionId(reader.varint()?);

    let count = reader.count_at_most(2, TERMS_MAX, CodecError("at most 4,096 terms"))?;
    let mut terms = Vec::with_capacity(count);
    for _ in 0..count {
        terms.push((Term(reader.varint()?), LogIndex(reader.varint()?)));
    }
    if !terms.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1) {
        return Err(CodecError("terms that rise"));
    }

    let configurations =
        reader.unbounded_list(8, |reader| Ok((LogIndex(reader.varint()?), Configuration::decode(reader)?)))?;
    if !configurations.is_sorted_by(|a, b| a.0 < b.0) {
        return Err(CodecError("configurations that rise"));
    }

    let mut split_children = Vec::new();
    let mut strays_since = LogIndex(0);
    if level > Level::FIRST {
        split_children = (0..reader.count(24)?).map(|_| SplitChild::decode(reader)).collect::<Result<_, _>>()?;
        strays_since = LogIndex(reader.varint()?);
    }
    let time = if format == HEADER_FORMAT_WITH_TIME { decode_times(reader, &mut split_children)? } else { LogTime(0) };
    let generations =
        if level >= Level::GENERATIONS { decode_generations(reader, &mut split_children)? } else { Vec::new() };
    let dropped = if level >= Level::DROPPED_CHILDREN { decode_dropped(reader)? } else { Vec::new() };
    let deletions =
        if level >= Level::CATCH_UPS { decode_deletions(reader, &mut split_children)? } else { Deletions::default() };
    let notes = if has_notes { decode_notes(reader, level, &mut split_children)? } else { BackupNotes::default() };

    Ok(StateHeader {
        index,
        term,
        arc,
        epoch,
        revision,
        last_session,
        terms,
        configurations,
        level,
        offshoots: split_children,
        strays_since,
        time,
        generations,
        dropped,
        notes,
        deletions,
    })
}

/// Decodes a shard's deletion horizon and slices from its state header. Also fills in those of each child shard in
/// `split_children`, and all of the generations that the child inherits.
fn decode_deletions(reader: &mut Reader, split_children: &mut [SplitChild]) -> Result<Deletions, CodecError> {
    let deletions = Deletions::decode(reader)?;
    for split_child in split_children.iter_mut().filter(|split_child| split_child.level >= Level::CATCH_UPS) {
        let generations = decode_generations(reader, &mut [])?;
        if generations.last().map(|(newest, _)| newest) != split_child.generations.last().map(|(newest, _)| newest) {
            return Err(CodecError("generations that end with the child's newest"));
        }
        split_child.generations = generations;
        split_child.deletions = Deletions::decode(reader)?;
    }
    Ok(deletions)
}

/// Decodes a shard's backup and restore status from its state header. Also fills in the restore status of each child
/// shard in `split_children`.
fn decode_notes(
    reader: &mut Reader,
    level: Level,
    split_children: &mut [SplitChild],
) -> Result<BackupNotes, CodecError> {
    let notes = BackupNotes::decode(reader)?;
    for split_child in split_children {
        split_child.restore = Restore::decode(reader)?;
    }
    let is_valid = level >= Level::BACKUP_NOTES && notes != BackupNotes::default();
    if is_valid { Ok(notes) } else { Err(CodecError("notes at level 3, or no flag for them")) }
}

fn decode_dropped(reader: &mut Reader) -> Result<Vec<DroppedChild>, CodecError> {
    let count = reader.count_at_most(36, DROPPED_MAX, CodecError("at most 64 dropped children"))?;
    (0..count).map(|_| DroppedChild::decode(reader)).collect()
}

/// Decodes a shard's list of generations from its state header. Also fills in the generation of each child shard in
/// `split_children`.
///
/// A generation is a period of the shard's history with a random id. It lets clients detect that the shard was restored
/// from an older copy of its disks.
fn decode_generations(
    reader: &mut Reader,
    split_children: &mut [SplitChild],
) -> Result<Vec<(Generation, Revision)>, CodecError> {
    let count = reader.count_at_most(2, GENERATIONS_MAX, CodecError("at most 64 generations"))?;
    let mut generations = Vec::with_capacity(count);
    for _ in 0..count {
        let generation = Generation::of(reader.varint()?).ok_or(CodecError("a generation above 0"))?;
        generations.push((generation, Revision(reader.varint()?)));
    }
    for split_child in split_children {
        split_child.generations = SplitChild::only(Generation::of(reader.varint()?));
    }
    Ok(generations)
}

/// Decodes the current time on a shard's replicated clock from the shard's state header. Also fills in the time at
/// which each child shard in `split_children` was split off.
fn decode_times(reader: &mut Reader, split_children: &mut [SplitChild]) -> Result<LogTime, CodecError> {
    let time = LogTime(reader.varint()?);
    for split_child in split_children {
        split_child.time = LogTime(reader.varint()?);
    }
    if time == LogTime(0) { Err(CodecError("a time above 0, or format 2")) } else { Ok(time) }
}

impl SplitChild {
    fn encode(&self, out: &mut Vec<u8>) {
        self.split.encode(out);
        put_u64(out, self.last.0);
        for number in [self.index.0, self.term.0, self.revision.0, u64::from(self.level.0)] {
            put_varint(out, number);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let split = Split::decode(reader)?;
        let last = Position(reader.u64()?);
        let index = LogIndex(reader.varint()?);
        let term = Term(reader.varint()?);
        let revision = Revision(reader.varint()?);
        Ok(Self {
            split,
            last,
            index,
            term,
            revision,
            level: Level::decode(reader)?,
            time: LogTime(0),
            generations: Vec::new(),
            deletions: Deletions::default(),
            restore: Restore::default(),
        })
    }
}
