//! Golden tests of the on-disk encoding. Any change to these bytes is a change to the data format.

use super::*;
use crate::{
    model::{
        codec::hex,
        command::{Previous, RejectedWrite, Transacted, decode_batch, encode_batch},
        counter::IncrementError,
        level::Level,
        shard_map::{ReplicaPlace, Split},
        types::{Generation, LogTime, NodeId, Position, ShardId, UserId},
    },
    state::{
        record::{
            Footer, SplitChild, TERMS_MAX,
            codec::{
                StoredEntry, decode_footer, deletion_key, encode_entry, encode_footer, peek_record, place_of,
                session_key,
            },
            deletions::{DeletionRow, Deletions, Slice},
        },
        sessions::{CachedOutcome, decode_session, encode_session, sequences::SequenceMap},
    },
};

fn footer() -> Footer {
    let configuration = Configuration {
        voters: vec![ReplicaId(1), ReplicaId(2)],
        nodes: [(ReplicaId(1), NodeId(1)), (ReplicaId(2), NodeId(2))].into(),
        ..Configuration::default()
    };
    let header = StateHeader {
        index: LogIndex(300),
        term: Term(4),
        arc: Some(Arc { first: Position(1), last: Position(u64::MAX) }),
        epoch: Epoch(2),
        revision: Revision(250),
        last_session: SessionId(7),
        terms: vec![(Term(1), LogIndex(1)), (Term(4), LogIndex(200))],
        configurations: vec![(LogIndex(1), configuration)],
        ..StateHeader::default()
    };
    Footer { header, digest: Digest(0x0102) }
}

#[test]
fn keys_and_entries() {
    assert_eq!(&entry_key(&key(0))[..], b"ka");
    assert_eq!(hex(&session_key(SessionId(258))), "730000000000000102");
    assert_eq!(hex(&node_key(NodeId(3))), "6d0000000000000003");
    assert_eq!(hex(&encode_entry(Revision(300), &value(b"xy"))), "ac027879");
    assert_eq!(session_of_key(&session_key(SessionId(258))), Some(SessionId(258)));
    assert_eq!(session_of_key(&node_key(NodeId(3))), None);
}

#[test]
fn an_entry_with_a_place() {
    let entry = Entry { revision: Revision(300), value: value(b"xy") };
    for (place, deadline, golden) in [
        (300, None, "ac027879"),
        (300, Some(LogTime(5)), "0005ac027879"),
        (302, None, "000002ac027879"),
        (302, Some(LogTime(5)), "0000020005ac027879"),
    ] {
        let stored = StoredEntry { entry: entry.clone(), deadline, place: Revision(place) };
        let encoded = stored.encode();
        assert_eq!(hex(&encoded), golden);
        assert_eq!(peek_record(&encoded), Some((Revision(place), &b"xy"[..])));
        assert_eq!(decode_record(encoded), Ok(stored));
    }
    assert!(decode_record(Bytes::from_static(&[0, 0, 0, 7])).is_err(), "a distance of 0 has a shorter encoding");
}

#[test]
fn a_deletion_row() {
    let row = DeletionRow { place: Revision(302), revision: Revision(300), is_expiry: true };
    assert_eq!(&deletion_key(&key(0))[..], b"xa");
    assert_eq!(hex(&row.encode()), "ae020201");
    assert_eq!(place_of(b"xa", &row.encode()), Revision(302));
    assert_eq!(DeletionRow::decode(Bytes::copy_from_slice(&row.encode())), Ok(row));
}

#[test]
fn a_trim_of_deletions() {
    let commands = [Command::TrimDeletions { horizon: Revision(300), is_off: true }];
    let encoded = encode_batch(&commands);
    assert!(hex(&encoded).ends_with("16ac0201"), "{}", hex(&encoded));
    assert_eq!(decode_batch(&encoded).unwrap(), commands);
}

#[test]
fn a_footer_with_deletions_and_a_split_child() {
    let mut footer = footer();
    let header = &mut footer.header;
    header.level = Level::CATCH_UPS;
    header.arc = Some(HALF);
    header.generations = vec![(Generation(3), Revision(0)), (Generation(4), Revision(10))];
    header.deletions = Deletions {
        horizon: Revision(200),
        horizon_time: LogTime(5),
        unrecorded: Revision(6),
        slices: vec![Slice { last: Revision(210), bytes: 9, time: LogTime(8) }],
        open_bytes: 7,
        trimmed_at: LogTime(8),
        is_off: false,
    };
    let replicas = vec![ReplicaPlace { replica: ReplicaId(9), node: NodeId(1) }];
    let split = Split { child: ShardId(7), cut: Position(1 << 63), epoch: Epoch(2), replicas, ready: Vec::new() };
    header.offshoots = vec![SplitChild::of(&split, Position(u64::MAX), header)];

    // Level 7 appends the shard's deletions, and then the child's generations and deletions. The digest comes last.
    let mut encoded = Vec::new();
    encode_footer(&footer, &mut encoded);
    let golden = "c801050607080001d2010908020300040ac801050607080001d201090802010000000000000000000000000000";
    assert!(hex(&encoded).ends_with(golden), "{}", hex(&encoded));
    assert_eq!(decode_footer(&mut Reader::new(encoded.into())), Ok(footer));
}

#[test]
fn a_session() {
    let entry = Entry { revision: Revision(6), value: value(b"v") };
    let outcomes = [
        CachedOutcome::Written { revision: Revision(7), previous: Previous::Entry(entry) },
        CachedOutcome::Written { revision: Revision(8), previous: Previous::NotAsked },
        CachedOutcome::Written { revision: Revision(9), previous: Previous::Absent },
        CachedOutcome::Written { revision: Revision(0), previous: Previous::Unavailable },
        CachedOutcome::Conflict { current: Revision(5) },
    ];
    let mut cached = SequenceMap::default();
    (3..)
        .map(Sequence)
        .zip(outcomes)
        .for_each(|(sequence, outcome)| assert!(cached.insert(sequence, outcome).is_none()));
    let session = Session::restore(UserId::NOBODY, (LogIndex(9), 2), Sequence(3), cached);

    let encoded = encode_session(&session);
    assert_eq!(
        hex(&encoded),
        "090000000000000002000000030000000000000005000000\
         03000000000000000307000000000000000600000000000000010000007604000000000000000108000000000000000500000000000000\
         02090000000000000006000000000000000400000000000000000700000000000000050500000000000000"
    );

    assert_eq!(decode_session(encoded.clone()), Ok(session));
    for cut in 0..encoded.len() {
        assert!(decode_session(encoded.slice(..cut)).is_err());
    }
}

#[test]
fn a_session_with_violated_bounds() {
    let error = IncrementError::OutOfBounds { value: -2 };
    let rejected = Transacted::Rejected(RejectedWrite::Increment(1, error));
    let mut cached = SequenceMap::default();
    cached.insert(Sequence(3), CachedOutcome::NotCounted(error));
    cached.insert(Sequence(4), CachedOutcome::Transacted(Box::new(rejected)));
    let session = Session::restore(UserId::NOBODY, (LogIndex(9), 2), Sequence(3), cached);

    let encoded = encode_session(&session);
    assert_eq!(
        hex(&encoded),
        "090000000000000002000000030000000000000002000000\
         03000000000000000ffeffffffffffffff\
         04000000000000001000000000000000000b01000000feffffffffffffff"
    );
    assert_eq!(decode_session(encoded), Ok(session));
}

#[test]
fn a_footer_and_its_digest() {
    let mut encoded = Vec::new();
    encode_footer(&footer(), &mut encoded);
    assert_eq!(
        hex(&encoded),
        "01ac0204010100000000000000ffffffffffffffff02fa01070201010\
         4c8010101020102000000000201010202\
         02010000000000000000000000000000"
    );
    let mut reader = Reader::new(encoded.into());
    assert_eq!(decode_footer(&mut reader), Ok(footer()));
    let mut sum = RecordSum::default();
    assert_eq!(sum.digest(&footer().header).to_string(), "72318746ee3a6b6486f7b7321b6481b3");
    sum.add(b"ka", b"v");
    assert_eq!(sum.digest(&footer().header).to_string(), "50a23797da5e26b91622cc6829b967cf");
}

#[test]
fn a_footer_with_too_many_or_decreasing_terms_is_rejected() {
    let mut long = footer();
    long.header.terms = (1..=TERMS_MAX as u64 + 1).map(|number| (Term(number), LogIndex(number))).collect();
    let mut falling = footer();
    falling.header.terms.reverse();
    for bad in [long, falling] {
        let mut encoded = Vec::new();
        encode_footer(&bad, &mut encoded);
        assert!(decode_footer(&mut Reader::new(encoded.into())).is_err());
    }
}

proptest! {
    #[test]
    fn any_bytes_are_decoded_without_a_panic(bytes: Vec<u8>) {
        let bytes = Bytes::from(bytes);
        let _ = decode_session(bytes.clone());
        let _ = decode_footer(&mut Reader::new(bytes.clone()));
        let _ = DeletionRow::decode(bytes.clone());
        let _ = peek_record(&bytes);
        let _ = decode_record(bytes);
    }
}
