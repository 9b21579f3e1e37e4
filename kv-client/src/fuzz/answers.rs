//! Fuzzes the decoding of node responses. Each input is decoded as the response to every kind of request, and as a
//! shard map.

use bytes::Bytes;
use kv_core::{
    command::transaction::Transaction,
    error::{Error, ErrorKind},
    range::KeyRange,
    shard_map::CheckedMap,
    types::{ClusterId, Key, Revision},
    watch::WatchToken,
};
use kv_judge::fuzz::Target;
use kv_proto::{
    convert::{error_to_wire, map_from_wire},
    v1::{self, result::Result as Wire, transact_response::Outcome},
};
use prost::Message;

use crate::{
    model::{
        operation::{KeyRead, Operation},
        types::Consistency,
    },
    net::convert,
};

#[test]
fn an_answer() {
    let key = Key::new("k").unwrap();
    let get = |read| Operation::Get { key: key.clone(), consistency: Consistency::Linearizable, read };
    let transaction = Transaction { reads: vec![key.clone()], ..Transaction::default() };
    let operations = [get(KeyRead::Entry), get(KeyRead::Ttl), Operation::Transact(Box::new(transaction))];

    let entry = Some(v1::Entry { value: "v".into(), revision: 7 });
    let results = [
        Wire::Get(v1::GetResponse { entry: entry.clone(), revision: 7, age_ms: Some(9) }),
        Wire::GetTtl(v1::GetTtlResponse { entry, ttl_ms: Some(9) }),
        Wire::Transact(v1::TransactResponse {
            outcome: Some(Outcome::Committed(Default::default())),
            refused_write: None,
        }),
        Wire::Error(error_to_wire(&Error::not_applied(ErrorKind::NotLeader, "ask another node"))),
    ];
    let mut seeds =
        results.map(|result| v1::Result { id: 1, result: Some(result), ..Default::default() }.encode_to_vec()).to_vec();
    let token = WatchToken::at(ClusterId(7), &KeyRange::default(), Revision(3), None).encode();
    seeds.push(v1::WatchResponse { token, events: vec![Default::default()], ..Default::default() }.encode_to_vec());
    seeds.push(v1::ShardMap { shards: vec![Default::default()], ..Default::default() }.encode_to_vec());

    Target { name: "answer", runs: 10_000, bytes_max: 1_024, seeds }.run(|input| {
        let result = v1::Result::decode(input).ok().and_then(|result| result.result);
        let mut accepted: Vec<_> =
            operations.iter().map(|asked| convert::answer(asked, result.clone()).is_ok()).collect();
        accepted.push(convert::snapshot(result).is_ok());
        accepted.push(v1::WatchResponse::decode(input).is_ok_and(|response| convert::news(response).is_ok()));
        accepted.push(v1::ShardMap::decode(input).is_ok_and(|map| CheckedMap::new(map_from_wire(map)).is_ok()));

        let status = tonic::Status::with_details(tonic::Code::Unavailable, "", Bytes::copy_from_slice(input));
        format!("{accepted:?} {:?}", convert::status(&status).kind())
    });
}
