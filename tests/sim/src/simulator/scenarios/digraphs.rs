//! Enumerates all five-node networks as directed graphs, up to isomorphism.
//!
//! A link is a directed edge between two nodes. Five nodes have 20 possible links, giving 2^20 networks. Networks that
//! differ only in the labelling of their nodes form one isomorphism class, or *kind*, represented by the network with
//! the smallest link bitmask. There are 9,608 kinds, the number of unlabelled digraphs on five vertices. They are
//! numbered from 0 in the order of their representatives: kind 0 has no links, and the last kind has all of them.

use std::fmt;

/// Number of nodes in each enumerated network.
pub const NODES: usize = 5;

/// Number of possible directed links between the nodes.
const LINKS: usize = NODES * (NODES - 1);

/// A five-node network, stored as a bitmask of the directed links that deliver messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digraph(u32);

/// Returns the bit index of the directed link from node `from` to node `to`.
const fn link(from: usize, to: usize) -> usize {
    from * (NODES - 1) + if to < from { to } else { to - 1 }
}

impl Digraph {
    /// The fully connected network.
    pub const COMPLETE: Self = Self((1 << LINKS) - 1);

    /// Returns whether node `from` can send messages to node `to`. A node can always reach itself.
    #[must_use]
    pub fn has(self, from: usize, to: usize) -> bool {
        from == to || self.0 >> link(from, to) & 1 == 1
    }

    /// Returns whether two nodes can exchange messages in both directions.
    #[must_use]
    pub fn joins(self, one: usize, other: usize) -> bool {
        self.has(one, other) && self.has(other, one)
    }

    /// Returns whether `node` has bidirectional links to a quorum, counting itself.
    #[must_use]
    pub fn reaches_quorum(self, node: usize) -> bool {
        (0..NODES).filter(|other| self.joins(node, *other)).count() > NODES / 2
    }

    /// Returns whether any node has bidirectional links to a quorum, which is required to elect a leader.
    #[must_use]
    pub fn can_elect_leader(self) -> bool {
        (0..NODES).any(|node| self.reaches_quorum(node))
    }

    /// Finds a node that can block all elections if it is the leader when the network's links are cut.
    ///
    /// Such a leader can't reach a quorum, but its last log entries still reach some voters. Every node that does reach
    /// a quorum misses those entries, and needs a vote from one of those voters. The voters can't rule out that their
    /// newer entries are committed, so Raft makes them reject such a candidate. They can't become leader themselves,
    /// and no node can forward the entries to the candidates.
    #[must_use]
    pub fn trap(self) -> Option<usize> {
        let candidates = || (0..NODES).filter(|node| self.reaches_quorum(*node));
        let traps = |leader: usize| {
            candidates().all(|node| {
                let voters = (0..NODES).filter(|other| self.joins(node, *other) && (!self.has(leader, *other)));
                !self.has(leader, node) && voters.count() <= NODES / 2
            })
        };
        (0..NODES).filter(|node| !self.reaches_quorum(*node)).find(|leader| self.can_elect_leader() && traps(*leader))
    }

    /// Returns the same network with its nodes relabelled, so that node `n` becomes `names[n]`.
    #[must_use]
    pub fn renamed(self, names: [usize; NODES]) -> Self {
        let mut links = 0;
        for (from, to) in self.links() {
            links |= 1 << link(names[from], names[to]);
        }
        Self(links)
    }

    /// Returns the network's working links as `(from, to)` pairs.
    pub fn links(self) -> impl Iterator<Item = (usize, usize)> {
        let pairs = (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to)));
        pairs.filter(move |(from, to)| from != to && self.has(*from, *to))
    }

    /// Returns the links that are missing from the network, as `(from, to)` pairs.
    pub fn cuts(self) -> impl Iterator<Item = (usize, usize)> {
        Self(!self.0 & Self::COMPLETE.0).links()
    }
}

impl fmt::Display for Digraph {
    /// Formats the network with the nodes named a to e. `ab` is a bidirectional link, and `a>b` is a one-way link from
    /// a to b.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node: usize| char::from(b'a' + node as u8);
        let mut words = Vec::new();
        for (from, to) in self.links() {
            match self.has(to, from) {
                true if from < to => words.push(format!("{}{}", name(from), name(to))),
                true => {}
                false => words.push(format!("{}>{}", name(from), name(to))),
            }
        }
        f.write_str(if words.is_empty() { "none".to_owned() } else { words.join(" ") }.as_str())
    }
}

/// Returns one representative of each isomorphism class of five-node networks, in ascending order of link bitmask.
#[must_use]
pub fn all() -> Vec<Digraph> {
    // For each permutation of the nodes, the link that each link maps to.
    let renamings: Vec<[u8; LINKS]> = permutations().into_iter().map(links_renamed).collect();

    let mut seen = vec![false; 1 << LINKS];
    let mut kinds = Vec::new();
    for number in 0..1_u32 << LINKS {
        if seen[number as usize] {
            continue;
        }

        kinds.push(Digraph(number));
        for renaming in &renamings {
            let mut same = 0;
            let mut rest = number;
            while rest != 0 {
                same |= 1_u32 << renaming[rest.trailing_zeros() as usize];
                rest &= rest - 1;
            }
            seen[same as usize] = true;
        }
    }
    kinds
}

fn links_renamed(names: [usize; NODES]) -> [u8; LINKS] {
    let mut renamed = [0; LINKS];
    for (from, to) in Digraph::COMPLETE.links() {
        renamed[link(from, to)] = link(names[from], names[to]) as u8;
    }
    renamed
}

/// Returns all permutations of the five nodes.
fn permutations() -> Vec<[usize; NODES]> {
    let mut orders: Vec<Vec<usize>> = vec![Vec::new()];
    for _ in 0..NODES {
        let longer = orders.iter().flat_map(|order| {
            let left = (0..NODES).filter(|node| !order.contains(node));
            left.map(|node| [order.as_slice(), &[node]].concat()).collect::<Vec<_>>()
        });
        orders = longer.collect();
    }
    orders.into_iter().map(|order| order.try_into().expect("each order has all nodes")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn there_are_9608_networks_and_no_two_are_isomorphic() {
        let kinds = all();
        assert_eq!(kinds.len(), 9_608);
        assert_eq!((kinds[0], kinds[9_607]), (Digraph(0), Digraph::COMPLETE));
        for kind in kinds.iter().step_by(97) {
            for names in permutations() {
                assert!(kind.renamed(names) >= *kind, "{kind} has a lesser name");
            }
        }
        // By the orbit-stabilizer theorem, each orbit's size divides 120. Together, the orbits must cover all labelled
        // networks.
        let labelled: usize = kinds
            .iter()
            .map(|kind| 120 / permutations().into_iter().filter(|names| kind.renamed(*names) == *kind).count())
            .sum();
        assert_eq!(labelled, 1 << LINKS);
    }

    #[test]
    fn a_star_and_a_ring_can_elect_a_leader_and_a_one_way_ring_cannot() {
        let of = |links: &[(usize, usize)]| Digraph(links.iter().map(|(from, to)| 1 << link(*from, *to)).sum());
        let star = of(&[(0, 1), (1, 0), (0, 2), (2, 0)]);
        assert!(star.can_elect_leader());
        assert!(star.reaches_quorum(0));
        assert!(!star.reaches_quorum(1));
        assert_eq!(star.to_string(), "ab ac");
        let one_way = of(&[(0, 1), (1, 2), (2, 3), (3, 4), (4, 0)]);
        assert!(!one_way.can_elect_leader());
        assert_eq!(one_way.to_string(), "a>b b>c c>d d>e e>a");
        assert_eq!(one_way.cuts().count(), 15);
        assert_eq!(star.renamed([4, 3, 2, 1, 0]).to_string(), "ce de");
    }
}
