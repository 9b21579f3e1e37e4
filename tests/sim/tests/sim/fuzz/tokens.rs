//! Fuzzes the decoders of watch tokens and scan partitions, which applications store and later pass back to kv.

use bytes::Bytes;
use kv_core::{
    parallel::Partition,
    range::KeyRange,
    types::{ClusterId, Revision},
    watch::WatchToken,
};
use kv_judge::fuzz::Target;
use xxhash_rust::xxh3::xxh3_64;

use super::{bounded, mode, samples, sized, with_mode};

/// Memory limit for decoding a watch token or scan partition, as a multiple of the input size. The smallest stream
/// position in a watch token is encoded in 10 bytes, and takes about 120 bytes in memory.
const MEMORY_FACTOR: u64 = 13;

/// Fuzzes the watch token and scan partition decoders. The first input byte selects the decoder, and the target appends
/// a valid checksum.
#[test]
fn a_token_or_a_partition() {
    let range = KeyRange { from: "a".into(), to: Some("b".into()) };
    let token = WatchToken::at(ClusterId(7), &range, Revision(300), Some("ab".into())).encode();
    let catching_up =
        WatchToken::at(ClusterId(7), &range, Revision(300), None).catching_up(Revision(7), "ab".into()).encode();
    let partition = Partition::all(&range, &samples::changed_map())[0].encode();
    let seeds = vec![
        with_mode(0, &token[..token.len() - 4]),
        with_mode(1, &partition[..partition.len() - 4]),
        with_mode(0, &catching_up[..catching_up.len() - 4]),
    ];

    Target { name: "tokens", runs: sized(50_000), bytes_max: 512, seeds }.run(|input| {
        let (mode, body) = mode(input);
        let bytes = Bytes::from([body, &(xxh3_64(body) as u32).to_le_bytes()].concat());
        let again = match mode % 2 {
            0 => bounded(MEMORY_FACTOR, bytes.len(), || WatchToken::decode(&bytes)).map(|token| {
                let _ = token.check(ClusterId(7), &range);
                token.encode()
            }),
            _ => bounded(MEMORY_FACTOR, bytes.len(), || Partition::decode(&bytes))
                .map(|partition| partition.encode().into()),
        };

        match again {
            Ok(again) => assert_eq!(again, bytes, "it has two encodings"),
            Err(error) => return error.message().to_owned(),
        }
        "accepted".to_owned()
    });
}
