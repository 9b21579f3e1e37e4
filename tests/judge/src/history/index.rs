//! The operations of each key, and the keys that are known to belong to one shard.
//!
//! A history does not say where a key lies. Tokens and session numbers do, and the program that made the run may know.
//! A key of unknown shard is judged as if it were alone in one. That check is weaker, and never demands more than is
//! promised.

use std::collections::HashMap;

use kv_core::types::{ShardId, Token};

use super::{Answer, Call, History, Name, Operation};

/// The operations of a history by key and by shard; operations are named by their place in the history.
#[derive(Debug, Default)]
pub struct Index {
    /// The keys in the order in which they were first asked for.
    pub keys: Vec<Name>,
    /// For each key the operations that concern it: its gets and writes, and the `wait_durable`s of a token of such a write.
    pub by_key: Vec<Vec<usize>>,
    /// For each operation its key; `None` for `wait_durable`.
    pub key_of: Vec<Option<usize>>,
    /// For each key its group: keys of one shard have the same, a key of unknown shard has one of its own.
    pub group_of: Vec<usize>,
    /// How many groups there are.
    pub groups: usize,
}

impl Index {
    /// The index of a history, with shards only as far as the answers tell them.
    #[must_use]
    pub fn of(history: &History) -> Self {
        Self::with_known_shards(history, |_| None)
    }

    /// The index of a run, with the shard of each key from the caller.
    #[must_use]
    pub fn with_shards(history: &History, shard_of: impl Fn(&Name) -> ShardId) -> Self {
        Self::with_known_shards(history, |key| Some(shard_of(key)))
    }

    /// The same index with each key as if it were alone in a shard.
    #[must_use]
    pub fn without_shards(self) -> Self {
        Self { group_of: (0..self.keys.len()).collect(), groups: self.keys.len(), ..self }
    }

    fn with_known_shards(history: &History, known: impl Fn(&Name) -> Option<ShardId>) -> Self {
        let mut index = Self::default();
        let mut numbers: HashMap<&Name, usize> = HashMap::new();
        let mut shards: Vec<Option<ShardId>> = Vec::new();
        let mut keys_of_token: HashMap<Token, Vec<usize>> = HashMap::new();

        for (place, operation) in history.operations().iter().enumerate() {
            let Some(name) = operation.call.key() else {
                index.key_of.push(None);
                continue;
            };
            let key = *numbers.entry(name).or_insert_with(|| {
                index.keys.push(name.clone());
                index.by_key.push(Vec::new());
                shards.push(known(name));
                index.keys.len() - 1
            });

            index.key_of.push(Some(key));
            index.by_key[key].push(place);
            shards[key] = shards[key].or_else(|| reported_shard(operation));
            if let Some(token) = token_of(operation) {
                let keys = keys_of_token.entry(token).or_default();
                if !keys.contains(&key) {
                    keys.push(key);
                }
            }
        }

        // A `wait_durable` names no key, so it is listed with each key whose write has its token.
        for (place, operation) in history.operations().iter().enumerate() {
            let Call::WaitDurable { token } = &operation.call else { continue };
            for key in keys_of_token.get(token).into_iter().flatten() {
                index.by_key[*key].push(place);
            }
        }

        index.group(&shards);
        index
    }

    fn group(&mut self, shards: &[Option<ShardId>]) {
        let mut groups: HashMap<ShardId, usize> = HashMap::new();
        for shard in shards {
            let next = self.groups;
            let group = shard.map_or(next, |shard| *groups.entry(shard).or_insert(next));
            self.groups += usize::from(group == next);
            self.group_of.push(group);
        }
    }
}

/// The token in the answer to a write.
#[must_use]
pub fn token_of(operation: &Operation) -> Option<Token> {
    match operation.answer() {
        Some(Answer::Accepted { token } | Answer::Written { token: Some(token), .. }) => Some(*token),
        _ => None,
    }
}

/// The shard that answered an operation, if that is known.
#[must_use]
pub fn reported_shard(operation: &Operation) -> Option<ShardId> {
    // The last shard that a write was sent to is the one that answered it.
    let stamped = || operation.stamps.last().map(|stamp| stamp.shard).filter(|_| is_committed(operation));
    token_of(operation).map(|token| token.shard).or_else(stamped)
}

fn is_committed(operation: &Operation) -> bool {
    matches!(operation.answer(), Some(Answer::Written { .. } | Answer::Accepted { .. }))
}
