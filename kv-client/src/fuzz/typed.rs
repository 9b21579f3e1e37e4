//! Fuzzes the parsers for values that users type or paste. Each input is fed to every parser.

use std::{
    fmt::{Debug, Display},
    str::FromStr,
};

use kv_common::text::{self, pasted};
use kv_core::snapshot::SnapshotId;
use kv_judge::fuzz::Target;

use crate::{
    api::{
        client::Client,
        topics::{DeliveryId, Position, Start},
    },
    model::{partition::Partition, watch_token::WatchToken},
    tools::{ticket, topic_text},
};

const SEEDS: [&str; 16] = [
    "1h 30m",
    "1.5s",
    "“1_000”",
    "1.5 GiB",
    "2027-01-31T03:00:07.5+01:00",
    "2027-01-31 03:00 UTC",
    "1s..2m",
    "none",
    "last:50",
    "ago:15m",
    "time:2020-01-31Z",
    "0000000000000007.12-00000000000000ff.0-0000000000000000",
    "3-17-0000000000000007000000000000000f",
    "000000000000000100000000000000020000000000000003",
    "kv://a:1,[::1]:2/?zone=b%20c&cluster=0000000000000000000000000000000f",
    "kv://a:1?tls=ca.pem&cert=app.pem&key=app.key",
];

#[test]
fn a_value() {
    let mut seeds = SEEDS.map(|seed| seed.as_bytes().to_vec()).to_vec();
    seeds.push("\u{feff}a\r\n🏔".encode_utf16().flat_map(u16::to_be_bytes).collect());

    Target { name: "typed", runs: 5_000, bytes_max: 256, seeds }.run_on_text(|input| {
        let typed = &*String::from_utf8_lossy(input);
        assert!(!text::shown(input).contains(char::is_control));
        let _ = (pasted::text(typed), pasted::word(typed));
        if let Ok(bytes) = text::size(typed) {
            assert_eq!(text::size(&text::exact_size(bytes)).ok(), Some(bytes));
        }

        let accepted = [
            text::decode(input).is_ok(),
            text::duration(typed).is_ok(),
            text::ttl(typed).is_ok(),
            text::past_time(typed).is_ok_and(|span| !span.is_empty()),
            text::number::<i64>(typed).is_ok(),
            text::whole_millis::<u32>(typed).is_ok(),
            text::whole_minutes(typed).is_ok(),
            topic_text::size_limit(typed).is_ok(),
            topic_text::age_limit(typed).is_ok(),
            topic_text::backoff(typed).is_ok(),
            ticket::key_of(typed).is_ok(),
            Client::builder().url(typed).is_ok(),
            typed.parse::<Start>().is_ok(),
            reads_back::<Position>(typed),
            reads_back::<DeliveryId>(typed),
            reads_back::<SnapshotId>(typed),
            reads_back::<WatchToken>(typed),
            reads_back::<Partition>(typed),
        ];
        format!("{accepted:?}")
    });
}

/// Returns whether `typed` parses as a `T`. If it does, asserts that formatting the value and parsing it again yields
/// the same value.
fn reads_back<T: FromStr + Display + Debug + PartialEq>(typed: &str) -> bool {
    let Ok(value) = typed.parse::<T>() else { return false };
    assert_eq!(value.to_string().parse().ok(), Some(value));
    true
}
