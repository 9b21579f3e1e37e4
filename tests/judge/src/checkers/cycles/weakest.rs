//! Finds a short cycle that violates the weakest possible isolation level, since that says the most about the
//! underlying bug.
//!
//! Whether any cycle exists is always decided, in linear time. Only the search for a shorter cycle, or for one with a
//! single anti-dependency, has a work limit.

use std::{
    cmp::Reverse,
    collections::{HashMap, VecDeque, hash_map::Entry},
};

use super::{
    Dependency::{self, ReadWrite, RealTime, WriteRead, WriteWrite},
    Graph,
};

/// Maximum number of edges that a cycle search visits before it settles for the best cycle found so far.
const VISITS_MAX: usize = 2_000_000;
/// Maximum number of cycles that a search collects before it picks the shortest.
const CANDIDATES_MAX: usize = 200;

/// The dependency cycles that define Adya's anomaly classes G0, G1c, G-single and G2, in that order. Each pair holds
/// the kind of edge that the cycle must contain, and the kinds allowed for its other edges.
const CLASSES: [(Dependency, &[Dependency]); 4] = [
    (WriteWrite, &[WriteWrite]),
    (WriteRead, &[WriteWrite, WriteRead]),
    (ReadWrite, &[WriteWrite, WriteRead]),
    (ReadWrite, &[WriteWrite, WriteRead, ReadWrite]),
];

/// A path in the dependency graph: each node with the dependency that leads to the next.
type Path = Vec<(usize, Dependency)>;

impl Graph {
    /// Returns a short cycle of the weakest anomaly class in the graph, without auxiliary nodes, or `None` if the graph
    /// is acyclic.
    pub(crate) fn weakest_cycle(&self) -> Option<Path> {
        self.node_on_a_cycle()?;
        [&[][..], &[RealTime]].into_iter().find_map(|time| {
            CLASSES.iter().find_map(|&(first, others)| self.short_cycle(first, &[others, time].concat()))
        })
    }

    fn short_cycle(&self, first: Dependency, others: &[Dependency]) -> Option<Path> {
        let components = self.components(&[others, &[first]].concat());
        let edges = self.edges.iter().enumerate().flat_map(|(from, edges)| edges.iter().map(move |edge| (from, edge)));
        let on_cycles = edges.filter(|&(from, &(to, kind))| kind == first && components[from] == components[to]);
        let mut candidates: Vec<_> = on_cycles.map(|(from, &(to, _))| (from, to)).collect();
        if candidates.is_empty() {
            return None;
        }

        // A single stale read can put most of a history on cycles. The other edges never lead to a higher rank, so the
        // candidate edge that gains the most rank is the most likely to have a path back.
        let ranks = self.components(others);
        candidates.retain(|&(from, to)| ranks[to] >= ranks[from]);
        candidates.sort_by_key(|&(from, to)| Reverse(ranks[to] - ranks[from]));

        let mut cycles = Vec::new();
        let mut visits = 0;
        for (from, to) in candidates {
            let may_follow = |next: usize, dependency| {
                visits += 1;
                components[next] == components[from] && ranks[next] >= ranks[from] && others.contains(&dependency)
            };
            if let Some(mut cycle) = self.shortest_path(to, from, may_follow) {
                cycle.push((from, first));
                cycle.retain(|&(node, _)| self.names[node].is_some());
                cycles.push(cycle);
            }
            if visits > VISITS_MAX || cycles.len() == CANDIDATES_MAX {
                break;
            }
        }
        cycles.into_iter().min_by_key(Vec::len)
    }

    /// Finds a short path of at least one edge from `start` to `goal`, using only edges that `may_follow` accepts. The
    /// result omits the final node.
    pub(super) fn shortest_path(
        &self,
        start: usize,
        goal: usize,
        mut may_follow: impl FnMut(usize, Dependency) -> bool,
    ) -> Option<Path> {
        // Auxiliary nodes don't appear in the report, so they go to the front of the queue.
        let mut parents = HashMap::new();
        let mut queue = VecDeque::from([start]);
        while !parents.contains_key(&goal) {
            let node = queue.pop_front()?;
            for &(next, dependency) in &self.edges[node] {
                if may_follow(next, dependency)
                    && let Entry::Vacant(parent) = parents.entry(next)
                {
                    parent.insert((node, dependency));
                    if self.names[next].is_some() { queue.push_back(next) } else { queue.push_front(next) }
                }
            }
        }

        let backwards =
            std::iter::successors(Some(parents[&goal]), |(node, _)| (*node != start).then(|| parents[node]));
        let mut path: Path = backwards.collect();
        path.reverse();
        Some(path)
    }

    /// Returns the strongly connected component of each node, considering only edges of the given `kinds`. Uses an
    /// iterative version of Tarjan's algorithm. Components are numbered so that no such edge leads to a higher number.
    fn components(&self, kinds: &[Dependency]) -> Vec<usize> {
        let mut components = vec![None; self.edges.len()];
        let mut count = 0;
        // For each visited node, the lowest stack position known to be reachable from it.
        let mut lowest = vec![None; self.edges.len()];
        let mut stack = Vec::new();
        // The nodes on the current path, each with its stack position and the index of its next edge.
        let mut path = Vec::new();

        for root in 0..self.edges.len() {
            path.extend(lowest[root].is_none().then_some((root, 0, 0)));
            while let Some((node, place, edge)) = path.pop() {
                if lowest[node].is_none() {
                    lowest[node] = Some(place);
                    stack.push(node);
                }
                match self.edges[node].get(edge) {
                    // Revisit this edge once its target is finished.
                    Some(&(next, kind)) if kinds.contains(&kind) && lowest[next].is_none() => {
                        path.extend([(node, place, edge), (next, stack.len(), 0)]);
                    }
                    Some(&(next, kind)) => {
                        if kinds.contains(&kind) && components[next].is_none() {
                            lowest[node] = lowest[node].min(lowest[next]);
                        }
                        path.push((node, place, edge + 1));
                    }
                    None if lowest[node] == Some(place) => {
                        stack.drain(place..).for_each(|member| components[member] = Some(count));
                        count += 1;
                    }
                    None => {}
                }
            }
        }
        components.into_iter().flatten().collect()
    }
}
