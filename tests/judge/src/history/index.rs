//! Indexes a history's operations by key, and groups the keys that are known to share a shard.
//!
//! A history doesn't record which shard a key belongs to. Write tokens and session stamps reveal it, and the program
//! that produced the run may know it. A key whose shard is unknown is checked as if it were alone in its shard. That
//! check is weaker, but never demands more than the store guarantees.

use std::collections::HashMap;

use kv_core::types::{ShardId, Token};

use super::{Answer, Call, History, Name, Operation};

/// An index of a history's operations by key, and of its keys by shard. Operations are identified by their index in the
/// history.
#[derive(Debug, Default)]
pub struct Index {
    /// The keys, in order of first use.
    pub keys: Vec<Name>,
    /// For each key, the operations that concern it: its gets and writes, and the `wait_durable` calls for the tokens
    /// of those writes.
    pub by_key: Vec<Vec<usize>>,
    /// For each operation, the index of its key in `keys`, or `None` for a `wait_durable`.
    pub key_of: Vec<Option<usize>>,
    /// For each key, its group number. Keys in the same shard share a group, and a key with an unknown shard has a
    /// group of its own.
    pub group_of: Vec<usize>,
    /// Number of key groups, where a group is a known shard or a single key with an unknown shard.
    pub groups: usize,
}

impl Index {
    /// Builds the index of a history, inferring the shards of keys from the responses where possible.
    #[must_use]
    pub fn of(history: &History) -> Self {
        Self::with_known_shards(history, |_| None)
    }

    /// Builds the index of a history, using `shard_of` to determine each key's shard.
    #[must_use]
    pub fn with_shards(history: &History, shard_of: impl Fn(&Name) -> ShardId) -> Self {
        Self::with_known_shards(history, |key| Some(shard_of(key)))
    }

    /// Discards the shard information, so that each key is treated as if it were alone in its shard.
    #[must_use]
    pub fn without_shards(self) -> Self {
        Self { group_of: (0..self.keys.len()).collect(), groups: self.keys.len(), ..self }
    }

    fn with_known_shards(history: &History, known: impl Fn(&Name) -> Option<ShardId>) -> Self {
        let mut index = Self::default();
        let mut numbers: HashMap<&Name, usize> = HashMap::new();
        let mut shards: Vec<Option<ShardId>> = Vec::new();
        let mut keys_of_token: HashMap<Token, Vec<usize>> = HashMap::new();

        for (op_index, operation) in history.operations().iter().enumerate() {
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
            index.by_key[key].push(op_index);
            shards[key] = shards[key].or_else(|| reported_shard(operation));
            if let Some(token) = token_of(operation) {
                let keys = keys_of_token.entry(token).or_default();
                if !keys.contains(&key) {
                    keys.push(key);
                }
            }
        }

        // A `wait_durable` has no key, so list it under each key that has a write with its token.
        for (op_index, operation) in history.operations().iter().enumerate() {
            let Call::WaitDurable { token } = &operation.call else { continue };
            for key in keys_of_token.get(token).into_iter().flatten() {
                index.by_key[*key].push(op_index);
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

/// Returns the durability token in a write's response, if any.
#[must_use]
pub fn token_of(operation: &Operation) -> Option<Token> {
    match operation.answer() {
        Some(Answer::Accepted { token } | Answer::Written { token: Some(token), .. }) => Some(*token),
        _ => None,
    }
}

/// Returns the shard that responded to an operation, if known.
#[must_use]
pub fn reported_shard(operation: &Operation) -> Option<ShardId> {
    // The last shard that a write was sent to is the one that responded.
    let stamped = || operation.stamps.last().map(|stamp| stamp.shard).filter(|_| is_committed(operation));
    token_of(operation).map(|token| token.shard).or_else(stamped)
}

fn is_committed(operation: &Operation) -> bool {
    matches!(operation.answer(), Some(Answer::Written { .. } | Answer::Accepted { .. }))
}
