//! Adapts the workloads to a long run: lowers their rate, keeps them out of some shards, and reports each call.

use std::{fmt, sync::Arc};

use kv_client::Error;
use kv_core::{ring, shard_map};

/// Options that change how the workloads run, but not what their checkers require. The snapshot and `publishes`
/// workloads don't support idle arcs.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// Factor by which the pauses between calls are lengthened.
    pub slowdown: u32,
    /// The parts of the hash ring that receive no writes.
    pub idle: IdleArcs,
    /// Receives the result of each call as soon as the call returns.
    pub observer: Option<Arc<dyn Observer>>,
}

impl Default for Tuning {
    fn default() -> Self {
        Self { slowdown: 1, idle: IdleArcs::default(), observer: None }
    }
}

/// Identifies one task of a workload. A task makes one call at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId {
    /// The name of the task's workload.
    pub workload: &'static str,
    /// A number that distinguishes the task from the other running tasks of its workload.
    pub number: usize,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} task {}", self.workload, self.number)
    }
}

/// Monitors the workloads' calls while they run.
pub trait Observer: fmt::Debug + Send + Sync {
    /// Reports that a call returned, with its error if it failed. The workloads expect `Conflict` errors.
    fn call_returned(&self, task: TaskId, error: Option<&Error>);

    /// Reports that a task will make no more calls.
    fn task_finished(&self, task: TaskId);
}

/// Arcs of the hash ring that a workload avoids, so that their shards stay idle. They must not cover the whole ring.
#[derive(Clone, Debug, Default)]
pub struct IdleArcs(pub Vec<shard_map::Arc>);

impl IdleArcs {
    /// The character that [`Self::place_key`] adds to a key to change its hash.
    pub(super) const PADDING: char = '~';

    /// Returns whether `key` belongs to an idle shard.
    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        let position = ring::position(key.as_bytes());
        self.0.iter().any(|arc| arc.contains(position))
    }

    /// Pads `key` until it is outside the idle arcs. If the key has a hash tag, pads the tag, so keys that shared a tag
    /// still do.
    #[must_use]
    pub fn place_key(&self, mut key: String) -> String {
        let has_tag = ring::hash_tag(key.as_bytes()).len() < key.len();
        let end = key.find('{').filter(|_| has_tag).and_then(|open| Some(open + key[open..].find('}')?));
        while self.contains(&key) {
            key.insert(end.unwrap_or(key.len()), Self::PADDING);
        }
        key
    }

    /// Returns a topic name that starts with `name`, and whose `partitions` are all outside the idle arcs.
    #[must_use]
    pub fn place_topic(&self, name: &str, partitions: usize) -> String {
        let mut placed = name.to_owned();
        let mut attempts = 0;
        // The hash tag of a partition's keys is `TOPIC/PARTITION`.
        while (0..partitions).any(|partition| self.contains(&format!("{placed}/{partition}"))) {
            attempts += 1;
            placed = format!("{name}-{attempts}");
        }
        placed
    }
}

#[cfg(test)]
mod tests {
    use kv_core::topic::{Name, Partition};

    use super::*;

    #[test]
    fn placed_keys_and_topics_avoid_the_idle_arcs() {
        let idle = IdleArcs(ring::arcs(2)[..1].to_vec());
        for number in 0..50 {
            assert!(!idle.contains(&idle.place_key(format!("plain/{number}"))));

            let [lock, data] = ["lock", "data"].map(|name| idle.place_key(format!("a/{{{number}}}/{name}")));
            assert!(!idle.contains(&lock));
            assert_eq!(ring::hash_tag(lock.as_bytes()), ring::hash_tag(data.as_bytes()));

            let topic = Name::new(idle.place_topic(&number.to_string(), 3)).unwrap();
            for partition in 0..3 {
                let partition = Partition::new(&topic, partition).unwrap();
                assert!(!idle.contains(str::from_utf8(partition.prefix()).unwrap()));
            }
        }
    }
}
