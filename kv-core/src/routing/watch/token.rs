//! Watch tokens, which record a watch's position, and their encoding. Clients store tokens, so the format is versioned.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{Event, EventKind};
use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_u8, put_u32, put_u64, put_varint},
    error::Error,
    level::Level,
    range::{KeyRange, successor},
    ring,
    shard_map::Arc,
    types::{ClusterId, Generation, KEY_BYTES_MAX, Position, Revision, ShardId},
};

const FORMAT: u8 = 1;
/// The format version of watch tokens that include generation ids. These random ids let a shard detect that the token's
/// revisions were lost when the cluster was restored from disk copies.
const FORMAT_WITH_GENERATIONS: u8 = 2;
/// The format version of watch tokens that are in the middle of a catch-up.
const FORMAT_WITH_CATCH_UP: u8 = 3;
/// Maximum number of hash ranges in a watch token. It is twice the maximum number of shards, because a token may also
/// hold the ranges of shards that were merged during a recovery from quorum loss.
const POSITIONS_MAX: usize = 2 * Level::NEWEST.shards_max();

/// A position in a watch's stream of events. A watch that resumes from the token receives exactly the events that came
/// after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchToken {
    /// A hash of the cluster id, used to reject tokens from another cluster.
    pub(super) cluster: u32,
    /// A hash of the watched key range, used to reject tokens from another watch.
    pub(super) range: u32,
    /// Whether the initial listing is still in progress, meaning that `News::Synced` has not been delivered yet.
    pub(super) is_listing: bool,
    /// Whether `News::CatchingUp` has been delivered without its `News::CaughtUp`. Never set together with `is_listing`.
    pub(super) is_catching_up: bool,
    /// The watch's position in each hash ring arc. Never empty, and the arcs are adjacent and in ascending order.
    pub(super) positions: Vec<ArcPosition>,
}

/// A watch's position in one arc of the hash ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ArcPosition {
    pub(super) arc: Arc,
    /// The shard to query for the next changes in this hash range, or 0 if the shard must be looked up in the shard
    /// map.
    pub(super) shard: ShardId,
    pub(super) after: Option<Revision>,
    pub(super) generation: Option<Generation>,
    pub(super) unlisted: Option<Bytes>,
    /// Set during a catch-up. The keys from `unlisted` on have only been delivered up to this revision.
    pub(super) since: Option<Revision>,
    /// Set if a catch-up needs another pass. The keys before `unlisted` have only been delivered up to this revision.
    pub(super) next_since: Option<Revision>,
}

impl WatchToken {
    /// Creates a watch token that resumes after revision `after` for all keys in `range`, as if they were in a single
    /// shard. Used by the client's in-memory store for tests.
    #[must_use]
    pub fn at(cluster: ClusterId, range: &KeyRange, after: Revision, unlisted: Option<Bytes>) -> Self {
        let is_listing = unlisted.is_some();
        let place = ArcPosition {
            arc: range.arc(),
            shard: ShardId(0),
            after: Some(after),
            generation: None,
            unlisted,
            since: None,
            next_since: None,
        };
        Self {
            cluster: cluster_hash(cluster),
            range: range_hash(range),
            is_listing,
            is_catching_up: false,
            positions: vec![place],
        }
    }

    /// Returns this token as it is during a catch-up from `since`, whose listing continues at the key `unlisted`. Used by
    /// the client's in-memory store for tests.
    #[must_use]
    pub fn catching_up(mut self, since: Revision, unlisted: Bytes) -> Self {
        self.is_catching_up = true;
        self.positions[0].since = Some(since);
        self.positions[0].unlisted = Some(unlisted);
        self
    }

    /// Returns the revision from which the token's first hash range is catching up, if it is. Used by the client's
    /// in-memory store for tests.
    #[must_use]
    pub fn first_since(&self) -> Option<Revision> {
        self.positions[0].since
    }

    /// Returns whether the token is between the two markers of a catch-up.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up
    }

    /// Returns whether a catch-up has yet to deliver changed keys in any hash range.
    pub(super) fn has_missed_changes(&self) -> bool {
        self.positions.iter().any(|place| place.since.is_some())
    }

    /// Returns the watch's position in the token's first hash range: the last delivered revision, and the key at which
    /// the initial listing continues. Used by the client's in-memory store for tests.
    #[must_use]
    pub fn first_place(&self) -> (Option<Revision>, Option<&Bytes>) {
        (self.positions[0].after, self.positions[0].unlisted.as_ref())
    }

    /// Returns the number of hash ranges (arcs) for which the token holds a position. A watch keeps one request in
    /// flight for each range.
    #[must_use]
    pub fn arcs(&self) -> usize {
        self.positions.len()
    }

    /// Checks that a watch on `range` in `cluster` can resume from this token.
    ///
    /// # Errors
    /// Returns `Invalid` if the token belongs to a different range or cluster.
    pub fn check(&self, cluster: ClusterId, range: &KeyRange) -> Result<(), Error> {
        let covered = self.positions.last().map(|last| Arc { first: self.positions[0].arc.first, last: last.arc.last });
        if self.range != range_hash(range) || covered != Some(range.arc()) {
            return Err(Error::invalid(
                "the token belongs to a watch on other keys; watch the same keys, or start without it",
            ));
        }
        if self.cluster != cluster_hash(cluster) {
            return Err(Error::invalid("the token is of another cluster; check the addresses, or begin without it"));
        }
        Ok(())
    }

    /// Advances the token past `event`. Start with the token of the preceding notification, and call this for each
    /// event in order.
    pub fn pass(&mut self, event: &Event) {
        let position = ring::position(event.key.as_bytes());
        let at = self.positions.partition_point(|place| place.arc.last < position);
        // A catch-up lists its keys as puts and deletes. Live changes only come for the keys before its cursor.
        let is_listed = |place: &ArcPosition| {
            event.kind == EventKind::Exists
                || (place.since.is_some() && place.unlisted.as_ref() <= Some(event.key.as_bytes()))
        };
        match self.positions.get_mut(at) {
            Some(place) if is_listed(place) => place.unlisted = Some(successor(event.key.as_bytes())),
            Some(place) => place.after = Some(event.place),
            None => {}
        }
    }

    fn format(&self) -> u8 {
        if self.is_catching_up {
            return FORMAT_WITH_CATCH_UP;
        }
        if self.positions.iter().any(|place| place.generation.is_some()) { FORMAT_WITH_GENERATIONS } else { FORMAT }
    }

    /// Encodes the token as bytes, with a checksum.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(32 + 24 * self.positions.len());
        put_u8(&mut out, self.format());
        put_u32(&mut out, self.cluster);
        put_u32(&mut out, self.range);
        put_u8(&mut out, u8::from(self.is_listing));
        put_varint(&mut out, self.positions[0].arc.first.0);
        put_varint(&mut out, self.positions.len() as u64);

        for ArcPosition { arc, shard, after, generation, unlisted, since, next_since } in &self.positions {
            put_u64(&mut out, arc.last.0);
            put_varint(&mut out, shard.0);
            let flags =
                [after.is_some(), unlisted.is_some(), generation.is_some(), since.is_some(), next_since.is_some()];
            put_u8(&mut out, flags.iter().rev().fold(0, |byte, flag| byte << 1 | u8::from(*flag)));
            after.iter().for_each(|after| put_varint(&mut out, after.0));
            generation.iter().for_each(|generation| put_varint(&mut out, generation.0));
            unlisted.iter().for_each(|unlisted| put_bytes(&mut out, unlisted));
            since.iter().chain(next_since).for_each(|revision| put_varint(&mut out, revision.0));
        }

        let checksum = hash(&out);
        put_u32(&mut out, checksum);
        out.into()
    }

    /// Decodes a token produced by [`Self::encode`].
    ///
    /// # Errors
    /// Returns `Invalid` if the bytes are not a valid token.
    pub fn decode(bytes: &Bytes) -> Result<Self, Error> {
        let body = bytes.split_last_chunk().filter(|(body, checksum)| hash(body).to_le_bytes() == **checksum);
        let token = body.and_then(|(body, _)| Self::read(Reader::new(bytes.slice(..body.len()))).ok());
        token.ok_or_else(|| Error::invalid("this is not a watch token, or it was truncated or changed; copy it whole"))
    }

    fn read(mut reader: Reader) -> Result<Self, CodecError> {
        const NO_TOKEN: CodecError = CodecError("the token of a watch");
        let format = reader.u8()?;
        let cluster = reader.u32()?;
        let range = reader.u32()?;
        let is_listing = reader.bool()?;
        let is_catching_up = format == FORMAT_WITH_CATCH_UP && !is_listing;
        let mut first = Some(reader.varint()?);
        let count = reader.count(10)?;
        if !(1..=POSITIONS_MAX).contains(&count) {
            return Err(NO_TOKEN);
        }

        let mut positions = Vec::with_capacity(count);
        for _ in 0..count {
            // The arcs are adjacent, so the token only stores the end of each one.
            let arc = Arc { first: Position(first.ok_or(NO_TOKEN)?), last: Position(reader.u64()?) };
            let shard = ShardId(reader.varint()?);
            let flags = reader.u8()?;
            let after = if flags & 1 == 0 { None } else { Some(Revision(reader.varint()?)) };
            let generation =
                if flags & 4 == 0 { None } else { Some(Generation::of(reader.varint()?).ok_or(NO_TOKEN)?) };
            let unlisted = if flags & 2 == 0 { None } else { Some(reader.bytes()?) };
            let since = if flags & 8 == 0 { None } else { Some(Revision(reader.varint()?)) };
            let next_since = if flags & 16 == 0 { None } else { Some(Revision(reader.varint()?)) };
            let is_consistent = since.map_or(next_since.is_none(), |_| {
                is_catching_up && unlisted.is_some() && since.max(next_since) <= after
            });
            if flags > 31
                || !is_consistent
                || arc.last < arc.first
                || unlisted.as_ref().is_some_and(|key| key.len() > KEY_BYTES_MAX + 1)
            {
                return Err(NO_TOKEN);
            }
            first = arc.last.0.checked_add(1);
            positions.push(ArcPosition { arc, shard, after, generation, unlisted, since, next_since });
        }

        reader.finish()?;

        // The format version is determined by the content, so this comparison also rejects versions that this release
        // doesn't know.
        Some(Self { cluster, range, is_listing, is_catching_up, positions })
            .filter(|token| token.format() == format)
            .ok_or(NO_TOKEN)
    }
}

pub(super) fn cluster_hash(cluster: ClusterId) -> u32 {
    hash(&cluster.0.to_le_bytes())
}

pub(super) fn range_hash(range: &KeyRange) -> u32 {
    let mut bytes = Vec::new();
    put_bytes(&mut bytes, &range.from);
    range.to.iter().for_each(|to| put_bytes(&mut bytes, to));
    hash(&bytes)
}

fn hash(bytes: &[u8]) -> u32 {
    xxh3_64(bytes) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catching_up_token() -> WatchToken {
        WatchToken::at(ClusterId(7), &KeyRange::prefix(b"a/"), Revision(300), None)
            .catching_up(Revision(7), "a/5".into())
    }

    #[test]
    fn a_token_in_a_catch_up_has_format_3() {
        let mut token = catching_up_token();
        token.positions[0].next_since = Some(Revision(9));
        let bytes = token.encode();
        assert_eq!(bytes[0], 3);
        // The hashes of the cluster and the range come before this part, and the checksum comes after it.
        assert_eq!(crate::model::codec::hex(&bytes[9..bytes.len() - 4]), "000001ffffffffffffffff001bac0203612f350709");
        assert_eq!(WatchToken::decode(&bytes), Ok(token));
    }

    #[test]
    fn a_token_with_an_impossible_catch_up_is_rejected() {
        let edits: [fn(&mut WatchToken); 5] = [
            |token| token.is_catching_up = false,
            |token| token.is_listing = true,
            |token| token.positions[0].unlisted = None,
            |token| token.positions[0].since = Some(Revision(301)),
            |token| token.positions[0].next_since = token.positions[0].since.take(),
        ];
        for edit in edits {
            let mut token = catching_up_token();
            edit(&mut token);
            assert!(WatchToken::decode(&token.encode()).is_err(), "{token:?}");
        }
    }

    #[test]
    fn an_event_of_a_catch_up_moves_the_cursor_and_a_live_change_moves_the_revision() {
        use crate::model::types::{Key, Value};

        let delete = |name: &'static str, place| Event {
            kind: EventKind::Delete,
            key: Key::new(name).unwrap(),
            revision: Revision(place),
            place: Revision(place),
            value: Value::default(),
        };
        let mut token = catching_up_token();
        token.pass(&delete("a/5", 8));
        assert_eq!(token.first_place().0, Some(Revision(300)));
        token.pass(&delete("a/5", 301));
        assert_eq!(token.first_place().0, Some(Revision(301)));
        assert_eq!(token.positions[0].unlisted, Some(successor(b"a/5")));
    }

    #[test]
    fn a_token_is_accepted_only_if_intact_and_for_the_same_watch() {
        let cluster = ClusterId(7);
        let range = KeyRange::prefix(b"a/");
        let released = WatchToken::at(cluster, &range, Revision(300), Some("a/5".into()));
        let mut token = released.clone();
        token.positions[0].generation = Some(Generation(9));
        assert_eq!(released.encode()[0], FORMAT);
        assert_eq!(WatchToken::decode(&released.encode()), Ok(released));
        let bytes = token.encode();
        assert_eq!(WatchToken::decode(&bytes), Ok(token.clone()));
        for at in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[at] ^= 1;
            assert!(WatchToken::decode(&changed.into()).is_err());
            assert!(WatchToken::decode(&bytes.slice(..at)).is_err());
        }
        assert_eq!(token.check(cluster, &range), Ok(()));
        assert!(token.check(ClusterId(8), &range).is_err());
        assert!(token.check(cluster, &KeyRange::prefix(b"a")).is_err());
    }
}
