//! Tests how fast keys expire. Commits are instantaneous here, so only ticks could slow expiry down.

use super::*;
use crate::{
    model::{
        command::{Lifetime, Mutation, Transaction},
        types::Ttl,
    },
    points::{self, Point},
};

const SHARD: ShardId = ShardId(1);

#[test]
fn four_batches_of_keys_expire_within_one_tick() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    cluster.raise_level();
    cluster.run_ticks(20);
    let leader = cluster.leader(SHARD);

    // All transactions share one log entry, so their keys have the same expiry time.
    let lifetime = Lifetime::For(Ttl::from_millis(1_000).unwrap());
    for tag in 0..8 {
        let timed = |number: usize| Mutation {
            key: key(&format!("{{{tag}}}{number}")),
            put: Some((Value::default(), lifetime)),
        };
        let transaction = Transaction { mutations: (0..128).map(timed).collect(), ..Transaction::default() };
        cluster.ask(leader, SHARD, Operation::Transact(Box::new(transaction)));
    }
    cluster.settle();

    let _before = points::take();
    let mut revisions = Vec::new();
    for _ in 0..30 {
        cluster.run_ticks(1);
        revisions.push(cluster.nodes[&leader].shard_status(SHARD).unwrap().revision);
    }
    revisions.dedup();
    assert_eq!(revisions, [Revision(1_024), Revision(2_048)]);
    assert!(points::take().of(Point::ExpiryContinued) >= 3);
}
