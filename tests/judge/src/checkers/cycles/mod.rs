//! Strict serializability over several keys: one order of all transactions agrees with real time and with every read.
//!
//! A put, a get and a snapshot are all transactions here. The caller numbers the *versions* of each key in the order of
//! their writes, so no order has to be guessed. Each [`Dependency`] puts one transaction before another, and an order
//! exists unless the dependencies form a cycle. Time and memory grow about linearly with the reads and writes.
//!
//! A history may be incomplete. A version that was read, but that no transaction wrote, counts as written at an unknown time.

mod weakest;

use std::{collections::BTreeMap, fmt};

/// An operation that claims to take effect at one moment between its call and its answer.
#[derive(Clone, Debug)]
pub struct Transaction<K> {
    /// Its name in a report.
    pub name: String,
    /// The time of its call.
    pub invoked: u64,
    /// The time of its answer, or `None` if it may have taken effect at any later time.
    pub completed: Option<u64>,
    /// The keys that it read, each with the version that it saw. Absence needs a version too.
    pub reads: Vec<(K, u64)>,
    /// The keys that it wrote, each with the version that it made. Versions may have gaps.
    pub writes: Vec<(K, u64)>,
}

/// Transactions of which each must precede the next, and the last the first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cycle {
    /// The name of each, and why it precedes the next.
    pub steps: Vec<(String, Dependency)>,
}

/// The reason why a transaction precedes another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dependency {
    /// It was answered before the other was called.
    RealTime,
    /// The other read its write.
    WriteRead,
    /// The other overwrote its write.
    WriteWrite,
    /// The other overwrote what it read.
    ReadWrite,
}

/// Checks that one order explains all transactions.
///
/// # Errors
/// A short cycle, if there is no such order.
pub fn check<K: Ord + fmt::Debug>(history: &[Transaction<K>]) -> Result<(), Cycle> {
    let mut graph = Graph::default();
    for transaction in history {
        graph.add_node(Some(transaction.name.clone()));
    }
    graph.add_real_time(history.iter().map(|transaction| (transaction.invoked, transaction.completed)));
    graph.add_versions(history);

    graph.node_on_a_cycle().map_or(Ok(()), |node| Err(graph.shortest_cycle_through(node)))
}

/// The first nodes are the transactions, in the order of the history.
#[derive(Default)]
pub(super) struct Graph {
    /// A node without a name only joins edges, as a point in time does.
    names: Vec<Option<String>>,
    edges: Vec<Vec<(usize, Dependency)>>,
}

/// The nodes that have used one version of a key.
#[derive(Default)]
struct Version {
    /// More than one is a violation.
    writers: Vec<usize>,
    readers: Vec<usize>,
}

impl Graph {
    pub(super) fn add_node(&mut self, name: Option<String>) -> usize {
        self.names.push(name);
        self.edges.push(Vec::new());
        self.edges.len() - 1
    }

    pub(super) fn add_edges(&mut self, earlier: &[usize], later: &[usize], dependency: Dependency) {
        for &from in earlier {
            self.edges[from].extend(later.iter().filter(|&&to| to != from).map(|&to| (to, dependency)));
        }
    }

    /// An edge for each pair would take quadratic room, so the edges lead through a chain of the answers' times.
    pub(super) fn add_real_time(&mut self, spans: impl Iterator<Item = (u64, Option<u64>)> + Clone) {
        let mut times = BTreeMap::new();
        for (node, (_, completed)) in spans.clone().enumerate() {
            if let Some(completed) = completed {
                let time = *times.entry(completed).or_insert_with(|| self.add_node(None));
                self.add_edges(&[node], &[time], Dependency::RealTime);
            }
        }

        for (&earlier, &later) in times.values().zip(times.values().skip(1)) {
            self.add_edges(&[earlier], &[later], Dependency::RealTime);
        }

        for (node, (invoked, _)) in spans.enumerate() {
            if let Some((_, &time)) = times.range(..invoked).next_back() {
                self.add_edges(&[time], &[node], Dependency::RealTime);
            }
        }
    }

    fn add_versions<K: Ord + fmt::Debug>(&mut self, history: &[Transaction<K>]) {
        let mut keys: BTreeMap<&K, BTreeMap<u64, Version>> = BTreeMap::new();
        for (node, transaction) in history.iter().enumerate() {
            for (key, number) in &transaction.writes {
                keys.entry(key).or_default().entry(*number).or_default().writers.push(node);
            }
            for (key, number) in &transaction.reads {
                keys.entry(key).or_default().entry(*number).or_default().readers.push(node);
            }
        }

        for (key, versions) in keys {
            let mut previous = Version::default();
            for (number, mut version) in versions {
                if version.writers.is_empty() {
                    version.writers.push(self.add_node(Some(format!("the write of version {number} of {key:?}"))));
                }
                self.add_edges(&previous.writers, &version.writers, Dependency::WriteWrite);
                self.add_edges(&previous.readers, &version.writers, Dependency::ReadWrite);
                self.add_edges(&version.writers, &version.writers, Dependency::WriteWrite);
                self.add_edges(&version.writers, &version.readers, Dependency::WriteRead);
                previous = version;
            }
        }
    }

    /// Searches depth first, without recursion: a path may be as long as the history.
    fn node_on_a_cycle(&self) -> Option<usize> {
        let mut unvisited: Vec<_> = self.edges.iter().map(|edges| edges.iter()).collect();
        let mut is_on_path = vec![false; self.edges.len()];
        let mut path = Vec::new();

        for root in 0..self.edges.len() {
            path.push(root);
            while let Some(&node) = path.last() {
                is_on_path[node] = true;
                match unvisited[node].next() {
                    Some(&(next, _)) if is_on_path[next] => return Some(next),
                    Some(&(next, _)) => path.push(next),
                    None => {
                        is_on_path[node] = false;
                        path.pop();
                    }
                }
            }
        }
        None
    }

    fn shortest_cycle_through(&self, start: usize) -> Cycle {
        let path = self.shortest_path(start, start, |_, _| true).expect("the node is on a cycle");
        let named = path.into_iter().filter_map(|(node, dependency)| Some((self.names[node].clone()?, dependency)));
        Cycle { steps: named.collect() }
    }
}

impl fmt::Display for Cycle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no order explains this:")?;
        for ((name, dependency), (next, _)) in self.steps.iter().zip(self.steps.iter().cycle().skip(1)) {
            match dependency {
                Dependency::RealTime => write!(f, " [{name}] ended before [{next}] began.")?,
                Dependency::WriteRead => write!(f, " [{name}] was seen by [{next}].")?,
                Dependency::WriteWrite => write!(f, " [{name}] was overwritten by [{next}].")?,
                Dependency::ReadWrite => write!(f, " [{name}] did not see [{next}].")?,
            }
        }
        Ok(())
    }
}

impl std::error::Error for Cycle {}
