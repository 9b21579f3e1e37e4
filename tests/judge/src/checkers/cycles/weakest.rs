//! Finds a short cycle that breaks the weakest level of isolation, which says most about the bug.
//!
//! Whether there is a cycle is always decided, in linear time. Only the search for a shorter one, or for one with a
//! single anti-dependency, has a budget.

use std::{
    cmp::Reverse,
    collections::{HashMap, VecDeque, hash_map::Entry},
};

use super::{
    Dependency::{self, ReadWrite, RealTime, WriteRead, WriteWrite},
    Graph,
};

/// After so many edges, a search takes the best cycle that it has.
const VISITS_MAX: usize = 2_000_000;
/// The number of cycles of which a search takes the shortest.
const CANDIDATES_MAX: usize = 200;

/// For G0, G1c, G-single and G2: one edge that the cycle must have, and what its other edges may be.
const CLASSES: [(Dependency, &[Dependency]); 4] = [
    (WriteWrite, &[WriteWrite]),
    (WriteRead, &[WriteWrite, WriteRead]),
    (ReadWrite, &[WriteWrite, WriteRead]),
    (ReadWrite, &[WriteWrite, WriteRead, ReadWrite]),
];

/// Nodes, each with the reason why it precedes the next.
type Path = Vec<(usize, Dependency)>;

impl Graph {
    /// The named nodes of a cycle, if there is any.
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

        // One stale read can put most of a history on cycles. The other edges never lead to a higher rank, so the
        // candidate that climbs most is the likeliest to have a way back.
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

    /// A path of at least one edge, without its last node.
    pub(super) fn shortest_path(
        &self,
        start: usize,
        goal: usize,
        mut may_follow: impl FnMut(usize, Dependency) -> bool,
    ) -> Option<Path> {
        // Nodes without a name don't lengthen the report, so they go to the front of the queue.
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

    /// The strongly connected component of each node along these kinds of edges: Tarjan's algorithm without recursion.
    /// No such edge leads to a component with a higher number.
    fn components(&self, kinds: &[Dependency]) -> Vec<usize> {
        let mut components = vec![None; self.edges.len()];
        let mut count = 0;
        // For each visited node, the lowest place on the stack that it is known to reach.
        let mut lowest = vec![None; self.edges.len()];
        let mut stack = Vec::new();
        // Each node of the current path, with its place on the stack and its next edge.
        let mut path = Vec::new();

        for root in 0..self.edges.len() {
            path.extend(lowest[root].is_none().then_some((root, 0, 0)));
            while let Some((node, place, edge)) = path.pop() {
                if lowest[node].is_none() {
                    lowest[node] = Some(place);
                    stack.push(node);
                }
                match self.edges[node].get(edge) {
                    // The edge is looked at again once its target is done.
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
