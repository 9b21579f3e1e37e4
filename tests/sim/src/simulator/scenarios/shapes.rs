//! Random shapes of cross-shard transactions, whose shared keys are forced into different shards.

use std::fmt;

use fastrand::Rng;
use kv_core::{
    command::{Increment, Lifetime, Mutation, Transaction},
    counter::Bounds,
    ring,
    topic::{Partition, Publishing, TopicAction, TopicCommand},
    types::{Key, Revision, ShardId},
};

use crate::simulator::world::{
    World,
    data::{KEYS, key},
};

/// The first hash tag to use. The data workload has the lower ones, and may have left their keys locked by a
/// transaction whose primary shard lost its quorum.
const FIRST_TAG: usize = KEYS.0;
/// The first key number that is never written. Lower numbers are for the shared keys and the callers' own keys.
const FIRST_UNWRITTEN: usize = 100;

/// The way in which a transaction uses a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyUse {
    Read,
    Put,
    Increment,
    /// A put that requires the revision that the key has when the transaction is sent.
    Swap,
    /// A publish to the topic partition whose head is the key.
    Publish,
}

/// The keys of the transaction that a caller repeats.
#[derive(Clone, Debug)]
pub(super) struct Shape {
    /// The keys in the order in which the transaction names them, which determines its primary shard.
    pub(super) keys: Vec<(KeyUse, Key)>,
    /// The hash tag of one of the keys.
    pub(super) tag: usize,
}

impl Shape {
    /// Builds the next transaction. To be unique, it also reads a key that is never written.
    pub(super) fn transaction(&self, world: &mut World) -> Transaction {
        world.data.last += 1;
        let put = Some((world.data.value(0), Lifetime::Forever));
        let mut transaction = Transaction::default();
        for (key_use, key) in self.keys.iter().cloned() {
            if key_use == KeyUse::Swap {
                let current = world.data.cross_shard.versions().of(&key).last();
                transaction.requirements.push((key.clone(), current.map_or(Revision(0), |last| last.change.revision)));
            }
            match key_use {
                KeyUse::Read => transaction.reads.push(key),
                KeyUse::Put | KeyUse::Swap => transaction.mutations.push(Mutation { key, put: put.clone() }),
                KeyUse::Publish => {
                    let partition = Partition::of_head(key.as_bytes().clone()).expect("the key is a head");
                    let publishing = Publishing { messages: vec![world.data.value(0)], delay: None, id: None };
                    let command = TopicCommand { partition, topic_id: 0, action: TopicAction::Publish(publishing) };
                    world.data.topic_checker.called(&command, world.now);
                    transaction.topic = Some(Box::new(command));
                }
                KeyUse::Increment => {
                    transaction.increments.push(Increment { key, by: 1, bounds: Bounds::NONE, ttl: None })
                }
            }
        }
        transaction.reads.push(key(self.tag, FIRST_UNWRITTEN + world.data.last as usize));
        transaction
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a transaction")?;
        self.keys.iter().try_for_each(|(key_use, key)| write!(f, " {key_use:?}({})", key.as_bytes().escape_ascii()))
    }
}

/// Returns `count` hash tags in random shards. Their shards differ for as long as `shards` has enough of them.
pub(super) fn draw_tags(world: &World, shards: &[ShardId], count: usize, rng: &mut Rng) -> Vec<usize> {
    let mut shards = shards.to_vec();
    rng.shuffle(&mut shards);
    let mut tags: Vec<usize> = Vec::new();
    for shard in shards.iter().cycle().take(count) {
        tags.push(tag_in(world, *shard, tags.last().map_or(FIRST_TAG, |last| last + 1)));
    }
    tags
}

/// Returns the first hash tag from `first` onwards whose keys belong to `shard`.
fn tag_in(world: &World, shard: ShardId, first: usize) -> usize {
    let arc = world.membership.map.row(shard).and_then(|row| row.arc).expect("a data shard has an arc");
    (first..).find(|tag| arc.contains(ring::position(key(*tag, 0).as_bytes()))).expect("hash tags cover the ring")
}
