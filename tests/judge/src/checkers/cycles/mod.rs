//! Checks strict serializability across keys: there must be a total order of all transactions that is consistent with
//! real time and with every read.
//!
//! Puts, gets and snapshots all count as transactions here. The caller numbers the *versions* of each key in write
//! order, so no order has to be guessed. Each [`Dependency`] orders one transaction before another, and a total order
//! exists unless the dependencies form a cycle. Time and memory are roughly linear in the number of reads and writes.
//!
//! A history may be incomplete. A version that was read but not written by any recorded transaction is treated as
//! written at an unknown time.

mod weakest;

use std::{collections::BTreeMap, fmt};

/// An operation that must appear to take effect atomically at some point between its invocation and its response.
#[derive(Clone, Debug)]
pub struct Transaction<K> {
    /// The name by which reports refer to the transaction.
    pub name: String,
    /// The time at which the transaction was invoked.
    pub invoked: u64,
    /// The time of the transaction's response, or `None` if it may have taken effect at any time after its invocation.
    pub completed: Option<u64>,
    /// The keys that the transaction read, each with the version it observed. A read that found the key absent also
    /// needs a version number, which stands for the absent state.
    pub reads: Vec<(K, u64)>,
    /// The keys that the transaction wrote, each with the version it created. Version numbers may have gaps.
    pub writes: Vec<(K, u64)>,
}

/// A dependency cycle: each transaction must precede the next, and the last must precede the first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cycle {
    /// The name of each transaction in the cycle, with the reason it must precede the next.
    pub steps: Vec<(String, Dependency)>,
}

/// The reason one transaction must precede another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dependency {
    /// The first transaction completed before the second was invoked.
    RealTime,
    /// The second transaction read a value that the first wrote.
    WriteRead,
    /// The second transaction overwrote a value that the first wrote.
    WriteWrite,
    /// The second transaction overwrote a value that the first read (an anti-dependency).
    ReadWrite,
}

/// Checks that the transactions in `history` are strictly serializable.
///
/// # Errors
/// Returns a short dependency cycle if they are not.
pub fn check<K: Ord + fmt::Debug>(history: &[Transaction<K>]) -> Result<(), Cycle> {
    let mut graph = Graph::default();
    for transaction in history {
        graph.add_node(Some(transaction.name.clone()));
    }
    graph.add_real_time(history.iter().map(|transaction| (transaction.invoked, transaction.completed)));
    graph.add_versions(history);

    graph.node_on_a_cycle().map_or(Ok(()), |node| Err(graph.shortest_cycle_through(node)))
}

/// A dependency graph of transactions. The first nodes are the transactions in history order, followed by auxiliary
/// nodes.
#[derive(Default)]
pub(super) struct Graph {
    /// The name of each node, or `None` for an auxiliary node that only connects edges, such as a point in time.
    names: Vec<Option<String>>,
    edges: Vec<Vec<(usize, Dependency)>>,
}

/// The graph nodes that wrote or read one version of a key.
#[derive(Default)]
struct Version {
    /// The nodes that wrote this version. More than one writer is a violation.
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

    /// Adds an ordering from each transaction to all transactions that were invoked after it completed. `spans` yields
    /// each transaction's invocation and completion time.
    ///
    /// A direct edge for every such pair would take quadratic space. Instead, the edges go through a chain of auxiliary
    /// nodes, one for each completion time.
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

    /// Returns a node that lies on a cycle, if any. The depth-first search is iterative, because a path can be as long
    /// as the history.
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
