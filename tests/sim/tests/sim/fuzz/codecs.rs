//! Fuzzes the decoders that take their whole input in one buffer: commands, shard maps, bootstrap records and messages,
//! and the parts of a shard's state.
//!
//! Each decoder must accept only bytes that its encoder would produce. If a decoder ignores a checksum, a limit or
//! trailing bytes, it accepts an input that doesn't round-trip.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    backup::{BackupNotes, Restore},
    bootstrap::{Announcement, BootstrapMessage, BootstrapRecord, BootstrapRefusal, ConfigurationDigest, IdentityFile},
    codec::{Reader, put_bytes},
    command::{
        BATCH_COMMANDS_MAX, Command, Lifetime, decode_batch, encode_batch,
        two_phase::{Resolution, Step, TransactionId},
    },
    configuration::Configuration,
    level::Level,
    shard_map::{Arc, CheckedMap, ShardMap, ShardRow},
    state::{
        ShardState, Tree,
        record::{
            Footer, SplitChild, StateHeader,
            codec::{StoredEntry, decode_footer, decode_record, encode_entry, encode_footer, node_key},
            deletions::{Deletions, Slice},
        },
        transactions::locks::{Intent, KeyLock},
    },
    types::{
        ClusterId, Digest, Entry, Epoch, Incarnation, Key, LogIndex, LogTime, MapVersion, NodeId, Position, ReplicaId,
        Revision, Sequence, SessionId, Term, UserId, Value,
    },
};
use kv_judge::fuzz::Target;
use kv_sim::disk::MemoryStore;

use crate::fuzz::{
    bounded, mode,
    samples::{
        DROPPED, changed_map, cluster_commands, commands, description, leader_commands, record, split, user_commands,
    },
    seal, sized, with_mode,
};

const BYTES_MAX: usize = 4 * 1024;
/// Maximum size of a fuzzed command batch, in bytes. It slightly exceeds a full batch of the smallest commands, so that
/// batches with too many commands are tested too.
const BATCH_BYTES_MAX: usize = BATCH_COMMANDS_MAX + 4 * 1024;
/// Memory limit for decoding a command batch, as a multiple of the input size. The smallest command is encoded in one
/// byte, and a growing vector temporarily needs 1.5 times its size. A batch has at most 16,384 commands, so it never
/// needs more than about 4 MiB.
pub(crate) const COMMAND_MEMORY_FACTOR: u64 = 2 * size_of::<Command>() as u64;
/// Memory limit for decoding a shard map, as a multiple of the input size. The smallest shard row is encoded in 4
/// bytes.
pub(crate) const MAP_MEMORY_FACTOR: u64 = size_of::<ShardRow>() as u64 / 4;
/// Memory limit for decoding a checkpoint footer, as a multiple of the input size. The worst case is a list of the
/// smallest Raft configurations, each encoded in 8 bytes. The footer's list of Raft terms needs less memory: each term
/// expands from 2 bytes to 16, and there are at most 4,096.
pub(crate) const FOOTER_MEMORY_FACTOR: u64 = size_of::<(LogIndex, Configuration)>() as u64 / 8;
/// Memory limit for decoding a session, as a multiple of the input size. The smallest stored outcome is encoded in 17
/// bytes and takes about 64 in memory, or three times that while its vector grows. A session written by a real shard
/// has at most 1,024 outcomes.
pub(crate) const SESSION_MEMORY_FACTOR: u64 = 3 * 64 / 17 + 1;

/// Size of a session's record key in bytes, which counts towards the session's size.
const SESSION_KEY_BYTES: usize = 9;

#[test]
fn command() {
    let all = encode_batch(&commands()).to_vec();
    let many = encode_batch(&vec![Command::OpenSession(UserId::NOBODY); 1_000]).to_vec();
    let most = encode_batch(&vec![Command::OpenSession(UserId::NOBODY); BATCH_COMMANDS_MAX]).to_vec();
    let cluster = encode_batch(&cluster_commands()).to_vec();
    let users = encode_batch(&user_commands()).to_vec();
    let leaders = encode_batch(&leader_commands()).to_vec();

    let seeds = vec![all, many, most, cluster, users, leaders];
    let target = Target { name: "command", runs: sized(100_000), bytes_max: BATCH_BYTES_MAX, seeds };
    target.run(|input| {
        let data = Bytes::copy_from_slice(input);
        match bounded(COMMAND_MEMORY_FACTOR, input.len(), || decode_batch(&data).map(|commands| commands.len())) {
            Ok(count) => {
                let commands = decode_batch(&data).unwrap();
                assert!(count <= BATCH_COMMANDS_MAX, "a batch of {count} commands is taken");
                assert!(input.is_empty() || encode_batch(&commands) == data, "one batch has two encodings");
                format!("commands {:?}", "x".repeat(count.ilog2_or_zero()))
            }
            Err(error) => error.to_string(),
        }
    });
}

#[test]
fn shard_map() {
    let map = record(5, 8).layout();
    let mut next = map.clone();
    next.version = MapVersion(9);
    let few = ShardMap { nodes: vec![description(1)], ..ShardMap::default() };
    let seeds =
        [map.encode(), next.encode(), few.encode(), changed_map().encode()].map(|bytes| bytes.to_vec()).to_vec();

    let target = Target { name: "shard_map", runs: sized(80_000), bytes_max: BYTES_MAX, seeds };
    let known = CheckedMap::new(map).unwrap();
    target.run(|input| {
        let bytes = Bytes::copy_from_slice(input);
        let map = match bounded(MAP_MEMORY_FACTOR, input.len(), || ShardMap::decode(bytes.clone())) {
            Ok(map) => map,
            Err(error) => return error.to_string(),
        };
        assert_eq!(map.encode(), bytes, "one map has two encodings");

        let mut known = known.clone();
        let taken = format!("{:?}", known.take_map(&map));
        for row in &map.shards {
            let _ = known.take_row(row);
            let _ = row.arc.map(|arc| (known.row_at(arc.first).is_some(), known.row_at(arc.last).is_some()));
        }

        match CheckedMap::new(map) {
            Ok(map) => {
                assert!(map.row_at(Position(0)).is_some());
                assert!(map.row_at(Position(u64::MAX)).is_some());
                taken
            }
            Err(error) => error.to_string() + &taken,
        }
    });
}

/// Fuzzes the decoders of bootstrap records, identity files and bootstrap messages. The low two bits of the first input
/// byte select the decoder. If bit 4 (value 16) is set, the input's trailing hash is corrected before decoding.
#[test]
fn bootstrap() {
    let record = record(3, 4);
    let unbootstrapped = Announcement {
        incarnation: Incarnation(1),
        digest: ConfigurationDigest(2),
        lowest: Some(Incarnation(3)),
        bind: true,
        zone: "z".to_owned(),
        weight: 4,
    };
    let reason = BootstrapRefusal::OtherConfiguration { cluster: ClusterId(6) };
    let identity = IdentityFile {
        node: NodeId(2),
        incarnation: Incarnation(14),
        lowest: Some(Incarnation(7)),
        record: Some(record.clone()),
    };
    let messages = [
        BootstrapMessage::Offer(record.clone()),
        BootstrapMessage::Announcement(unbootstrapped),
        BootstrapMessage::Init(Incarnation(7)),
        BootstrapMessage::Refusal { incarnation: Incarnation(9), reason },
    ];

    let mut seeds = vec![with_mode(16, &record.encode()), with_mode(17, &identity.encode())];
    seeds.extend(messages.iter().map(|message| with_mode(2, &message.encode())));

    let target = Target { name: "founding", runs: sized(150_000), bytes_max: BYTES_MAX, seeds };
    target.run(|input| {
        let (mode, rest) = mode(input);
        let mut rest = rest.to_vec();
        if mode & 16 != 0 {
            // In a message, the record starts after its length prefix.
            let start = if mode % 4 == 2 { rest.len().min(3) } else { 0 };
            seal(&mut rest[start..]);
        }

        let bytes = Bytes::from(rest);
        let length = input.len();
        let decoded = match mode % 4 {
            0 => bounded(2, length, || BootstrapRecord::decode(&bytes)).map(DecodedBootstrap::Record),
            1 => bounded(2, length, || IdentityFile::decode(&bytes)).map(DecodedBootstrap::Identity),
            _ => bounded(2, length, || BootstrapMessage::decode(bytes.clone())).map(DecodedBootstrap::Message),
        };
        decoded.map_or_else(|error| error.to_string(), |decoded| decoded.check(&bytes))
    });
}

/// A successfully decoded bootstrap record, identity file or bootstrap message.
enum DecodedBootstrap {
    Record(BootstrapRecord),
    Identity(IdentityFile),
    Message(BootstrapMessage),
}

impl DecodedBootstrap {
    /// Asserts that re-encoding this value yields exactly `bytes`. A mismatch means that the decoder ignored part of
    /// its input, such as a checksum, some flag bits, or trailing bytes.
    fn check(self, bytes: &Bytes) -> String {
        let (again, record, summary) = match self {
            Self::Record(record) => (record.encode(), Some(record), "a record".to_owned()),
            Self::Identity(file) => (file.encode(), file.record, format!("a file, {:?}", file.lowest.is_some())),
            Self::Message(message) => {
                let again = message.encode();
                match message {
                    BootstrapMessage::Offer(record) => (again, Some(record), "an offer".to_owned()),
                    BootstrapMessage::Announcement(unbootstrapped) => {
                        (again, None, format!("unfounded {}", unbootstrapped.bind))
                    }
                    BootstrapMessage::Init(_) => (again, None, "init".to_owned()),
                    BootstrapMessage::Refusal { reason, .. } => {
                        let summary = format!("{reason:?}");
                        (again, None, summary.split(' ').next().unwrap_or_default().to_owned())
                    }
                }
            }
        };
        assert_eq!(again, bytes, "{summary} has two encodings, or a hash that is wrong is taken for right");
        // Computing the placement of many shards is slow.
        if let Some(record) = record.filter(|record| record.shards <= 8) {
            CheckedMap::new(record.layout()).unwrap();
        }
        summary
    }
}

/// Fuzzes the decoders of a checkpoint's footer and of its session, node and entry records. The first input byte
/// selects the decoder.
#[test]
fn state() {
    let configuration = Configuration {
        voters: vec![ReplicaId(1), ReplicaId(2)],
        nodes: [(ReplicaId(1), NodeId(1)), (ReplicaId(2), NodeId(2))].into(),
        ..Configuration::default()
    };
    let split_child = SplitChild {
        split: split(),
        last: Position(u64::MAX),
        index: LogIndex(39),
        term: Term(3),
        revision: Revision(7),
        level: Level::MEMBERS,
        time: LogTime(5),
        generations: Vec::new(),
        deletions: Deletions::default(),
        restore: Restore::default(),
    };
    let header = StateHeader {
        generations: Vec::new(),
        dropped: Vec::new(),
        notes: BackupNotes::default(),
        deletions: Deletions::default(),
        index: LogIndex(40),
        term: Term(3),
        arc: Some(Arc { first: Position(0), last: Position(u64::MAX) }),
        epoch: Epoch(1),
        revision: Revision(7),
        last_session: SessionId(u64::MAX),
        terms: vec![(Term(1), LogIndex(1)), (Term(3), LogIndex(9))],
        configurations: vec![(LogIndex(1), configuration.clone()), (LogIndex(2), configuration)],
        level: Level::MEMBERS,
        offshoots: vec![split_child],
        strays_since: LogIndex(33),
        time: LogTime(9),
    };

    let mut footer = Vec::new();
    encode_footer(&Footer { header: header.clone(), digest: Digest(5) }, &mut footer);
    let mut with_dropped = Vec::new();
    let notes = BackupNotes { backup_seconds: 9, restore: Restore { number: 1, backup: 7, progress: 2 } };
    let slices = vec![Slice { last: Revision(6), bytes: 40, time: LogTime(8) }];
    let deletions = Deletions { horizon: Revision(2), slices, ..Deletions::default() };
    let generations = vec![(kv_core::types::Generation(3), Revision(0)), (kv_core::types::Generation(4), Revision(5))];
    let mut newest =
        StateHeader { level: Level::NEWEST, dropped: vec![DROPPED], notes, deletions, generations, ..header.clone() };
    newest.offshoots = vec![SplitChild::of(&split(), Position(u64::MAX), &newest)];
    encode_footer(&Footer { header: newest, digest: Digest(5) }, &mut with_dropped);

    let mut node = Vec::new();
    description(2).encode(&mut node);

    let mut session = Vec::new();
    session.extend_from_slice(&[9, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0]);
    for (sequence, tag) in [(2_u64, 1_u8), (3, 3), (9, 5), (10, 6), (11, 12)] {
        session.extend_from_slice(&sequence.to_le_bytes());
        session.push(tag);
        session.extend_from_slice(&7_u64.to_le_bytes());
        match tag {
            6 => session.extend_from_slice(&[1; 8]),
            12 => session.extend([&[1; 7 * 8][..], &1_u32.to_le_bytes(), &[0; 12]].concat()),
            _ => {}
        }
        if tag == 3 {
            session.extend_from_slice(&6_u64.to_le_bytes());
            session.extend_from_slice(&4_u32.to_le_bytes());
            session.extend_from_slice(b"past");
        }
    }

    // A session with two topic outcomes: a rejection, and a commit with an append result.
    let mut of_topic = [&session[..20], &2_u32.to_le_bytes()].concat();
    for (sequence, tag, number) in [(2_u64, 14, 5_u64), (3, 11 + 128, 0)] {
        of_topic.extend([&sequence.to_le_bytes()[..], &[tag], &number.to_le_bytes()].concat());
    }
    of_topic.extend([1; 9]);

    let seeds = vec![
        with_mode(0, &footer),
        with_mode(1, &of_topic),
        with_mode(0, &with_dropped),
        with_mode(1, &session),
        with_mode(2, &node),
        with_mode(
            3,
            &StoredEntry {
                entry: Entry { revision: Revision(3), value: Value::default() },
                deadline: Some(LogTime(900)),
                place: Revision(5),
            }
            .encode(),
        ),
        with_mode(3, &encode_entry(Revision(300), &Value::new("value").unwrap())),
    ];

    let target = Target { name: "state", runs: sized(150_000), bytes_max: BYTES_MAX, seeds };
    target.run(|input| {
        let (mode, rest) = mode(input);
        let bytes = Bytes::copy_from_slice(rest);
        let length = input.len();
        let summary = match mode % 4 {
            0 => {
                let mut reader = Reader::new(bytes.clone());
                bounded(FOOTER_MEMORY_FACTOR, length, || decode_footer(&mut reader)).map(|footer| {
                    let mut again = Vec::new();
                    encode_footer(&footer, &mut again);
                    assert_eq!(again, bytes[..bytes.len() - reader.remaining()], "one footer has two encodings");
                    let restored = ShardState::from_header(footer.header.clone(), Vec::new(), Vec::new());
                    format!("a footer of {} terms, {}", "x".repeat(footer.header.terms.len().min(5)), restored.is_ok())
                })
            }
            1 => bounded(SESSION_MEMORY_FACTOR, length, || {
                ShardState::from_header(header.clone(), vec![(SessionId(1), bytes.clone())], Vec::new())
            })
            .map(|state| {
                let session = state.session(SessionId(1)).expect("it was restored");
                assert_eq!(
                    session.bytes(),
                    SESSION_KEY_BYTES + bytes.len(),
                    "a session is of other bytes than were read"
                );
                "a session".to_owned()
            }),
            2 => bounded(2, length, || {
                let nodes = vec![(Bytes::copy_from_slice(&node_key(NodeId(2))), bytes.clone())];
                ShardState::from_header(header.clone(), Vec::new(), nodes)
            })
            .map(|state| {
                let mut again = Vec::new();
                state.nodes()[&NodeId(2)].encode(&mut again);
                assert_eq!(again, bytes, "one node's description has two encodings");
                "a node".to_owned()
            }),
            _ => bounded(2, length, || decode_record(bytes.clone())).map(|stored| {
                assert_eq!(stored.encode(), bytes, "one entry has two encodings");
                "an entry".to_owned()
            }),
        };
        summary.unwrap_or_else(|error| error.to_string())
    });
}

/// Fuzzes the decoder of lock records. The input is a sequence of record keys and values. Every lock that is accepted
/// must have one encoding, and releasing all of them must not trip an assertion.
#[test]
fn lock_records() {
    let lock = |sequence, intent, is_additional| {
        let owner = TransactionId {
            primary: Position(1),
            session: SessionId(2),
            sequence: Sequence(sequence),
            user: UserId::NOBODY,
            digest: 3,
        };
        let key = Key::new("key").unwrap();
        let (key, record) =
            KeyLock { key, owner, revision: Revision(sequence), intent, is_additional, range_end: None }.record();
        let mut out = Vec::new();
        put_bytes(&mut out, &key);
        put_bytes(&mut out, &record);
        out
    };
    let group = kv_core::state::transactions::groups::CounterGroup {
        terms: kv_core::command::transaction::Addition { by: -1, bounds: Default::default(), ttl: None },
        is_new: false,
        is_closed: true,
        value: 7,
        reserved: 6,
        commits: 2,
        revision: Revision(3),
    };
    let seeds = vec![
        lock(1, Intent::Put(Value::new("value").unwrap(), Lifetime::Kept), false),
        [lock(1, Intent::Keep, false), lock(2, Intent::Keep, true), lock(3, Intent::Keep, true)].concat(),
        [lock(1, Intent::Group(Box::new(group)), false), lock(2, Intent::Add(-1), true)].concat(),
    ];

    let target = Target { name: "lock_records", runs: sized(50_000), bytes_max: BYTES_MAX, seeds };
    target.run(|input| {
        // A checkpoint has each record key once.
        let mut reader = Reader::new(Bytes::copy_from_slice(input));
        let records: BTreeMap<_, _> = std::iter::from_fn(|| reader.bytes().ok().zip(reader.bytes().ok())).collect();
        let header = StateHeader { arc: Some(Arc::RING), level: Level::SHARED_LOCKS, ..StateHeader::default() };
        let mut state = match ShardState::from_header(header, Vec::new(), records.clone().into_iter().collect()) {
            Ok(state) => state,
            Err(error) => return error.to_string(),
        };
        for (key, record) in state.locks().map(KeyLock::record) {
            assert_eq!(records.get(&key), Some(&record), "one lock has two encodings");
        }

        let locks: Vec<_> = state.locks().map(|lock| (lock.id(), Resolution::Abort)).collect();
        let summary = format!("locks: {}", "x".repeat(locks.len().min(4)));
        let finish = [Command::Step(Box::new(Step::Finish(locks)))];
        let store = MemoryStore::default();
        kv_core::disk::StateStore::reset(&store, ReplicaId(1)).unwrap();
        state.apply(&Tree::new(&store, ReplicaId(1)), LogIndex(1), Term(1), &finish, &mut Vec::new()).unwrap();
        summary
    });
}

trait Log2 {
    fn ilog2_or_zero(self) -> usize;
}

impl Log2 for usize {
    /// Returns the number of significant bits, so that the fuzzer treats similar sizes as the same result.
    fn ilog2_or_zero(self) -> usize {
        self.checked_ilog2().map_or(0, |log| log as usize + 1)
    }
}
