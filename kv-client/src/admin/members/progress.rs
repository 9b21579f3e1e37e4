//! Tracks the progress of an admin operation by polling the cluster until the operation completes.

use std::{fmt, ops::RangeInclusive};

use kv_core::types::{NodeId, ShardId};

use crate::{
    admin::{
        format::{node_names, shard_names},
        status::{
            layout::{Layout, Shard, Standing},
            reason::{Reason, Step, percent, sentences},
        },
    },
    model::error::{Error, ErrorKind, Result},
};

/// The progress of an admin operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Number of shards for which the operation has finished.
    pub done: usize,
    /// Total number of shards that the operation changes.
    pub total: usize,
    /// The operation's steps that are in progress or blocked.
    pub steps: Vec<Step>,
    is_done: bool,
}

impl Progress {
    /// Returns whether the operation has completed.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the operation's progress as a percentage, including partial data transfers to new replicas.
    #[must_use]
    pub fn percent(&self) -> u8 {
        if self.is_done {
            return 100;
        }
        let sent = self.steps.iter().map(|step| match step.reason {
            Reason::Sending { percent: Some(percent), .. } => usize::from(percent),
            Reason::SendingFiles { sent_bytes, bytes, .. } => usize::from(percent(sent_bytes, bytes)),
            Reason::Joining { .. } | Reason::Removing { .. } => 99,
            _ => 0,
        });
        let percent = (100 * self.done + sent.sum::<usize>()) / self.total.max(1);
        u8::try_from(percent).unwrap_or(99).min(99)
    }

    /// Returns a progress report that says that the cluster has not accepted the admin operation yet, with `error` as
    /// the reason.
    pub(crate) fn not_accepted(error: &Error) -> Self {
        let step = Step { shard: None, reason: Reason::NotTaken(error.message().to_owned()) };
        Self { steps: vec![step], ..Self::default() }
    }
}

/// Formats the progress, for example as "3 of 13 shards done; shard 7: 62 % sent to node 4".
impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = (self.total > 1).then(|| format!("{} of {} shards done", self.done, self.total));
        let parts: Vec<_> = count.into_iter().chain(sentences(&self.steps)).collect();
        match (parts.is_empty(), self.is_done) {
            (false, _) => f.write_str(&parts.join("; ")),
            (true, true) => f.write_str("done"),
            (true, false) => f.write_str("the operation is accepted"),
        }
    }
}

/// The cluster state in which an admin operation is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The cluster no longer waits for `accept_plan`, the operator's permission to replace nodes and split shards
    /// automatically.
    Accepted,
    /// The node is active and accepts replicas.
    Active(NodeId),
    /// The node is marked as draining and no longer holds any replicas.
    Drained(NodeId),
    /// The nodes are no longer members of the cluster.
    Removed(Vec<NodeId>),
    /// The shard's replicas are on exactly these nodes.
    Placed(ShardId, Vec<NodeId>),
    /// The shard has been split. The other two fields record the shard's state at submission, in order to detect
    /// completion: the child shard of any split that was already in progress, and the shard's hash ring range.
    Split(ShardId, Option<ShardId>, Option<RangeInclusive<u64>>),
    /// The node is the shard's leader.
    Led(ShardId, NodeId),
}

/// Tracks an admin operation's progress towards its goal across successive cluster layouts.
#[derive(Debug)]
pub(crate) struct ProgressTracker {
    goal: Goal,
    total: usize,
    /// Whether the admin operation has appeared in any of the shard maps polled so far. Until it has, its absence from
    /// a map may only mean that the map is older than the operation.
    has_begun: bool,
}

impl ProgressTracker {
    pub(crate) fn new(goal: Goal) -> Self {
        Self { goal, total: 0, has_begun: false }
    }

    /// Returns the operation's progress according to `layout`.
    ///
    /// # Errors
    /// Fails with `Conflict` if a later operation superseded this one.
    pub(crate) fn check(&mut self, layout: &Layout) -> Result<Progress> {
        let (is_done, steps) = match self.goal.clone() {
            Goal::Active(node) => {
                let members = layout.members_of(node);
                let named = layout.shards.iter().filter(|shard| members.iter().any(|member| shard.involves(*member)));
                let is_active = |member: &NodeId| layout.node(*member).is_none_or(|it| it.standing == Standing::Active);
                (members.iter().all(is_active), named.filter_map(Shard::step).collect())
            }
            Goal::Accepted => (!layout.awaits_acceptance, Vec::new()),
            Goal::Drained(node) => self.drain_progress(&layout.members_of(node), layout)?,
            Goal::Removed(nodes) => {
                let members: Vec<_> = nodes.into_iter().filter(|node| layout.node(*node).is_some()).collect();
                let (is_empty, mut steps) = self.drain_progress(&members, layout)?;
                if is_empty && !members.is_empty() {
                    steps.push(Step { shard: None, reason: Reason::Leaving { nodes: members.clone() } });
                }
                (members.is_empty(), steps)
            }
            Goal::Placed(shard, nodes) => self.placement_progress(layout.known_shard(shard)?, &nodes)?,
            Goal::Split(shard, into, arc) => {
                let shard = layout.known_shard(shard)?;
                let is_cut = shard.arc != arc || into.is_some_and(|into| layout.shard(into).is_some());
                if !is_cut && shard.splits_into.is_none() && (self.has_begun || shard.plan.is_some()) {
                    return Err(superseded_error("to move the shard's replicas; split it afterwards"));
                }
                self.has_begun |= shard.splits_into.is_some();
                let is_done = is_cut && shard.splits_into.is_none();
                (is_done, if is_done { Vec::new() } else { vec![step(shard)] })
            }
            Goal::Led(shard, to) => leader_transfer_progress(layout.known_shard(shard)?, to),
        };

        // The total only grows, so `done` can't underflow when more shards get a pending step.
        let left = steps.iter().filter(|step| step.shard.is_some()).count();
        self.total = self.total.max(left);
        Ok(Progress { done: self.total - left, total: self.total, steps, is_done })
    }

    /// Returns whether `nodes` hold no more replicas, together with the status of each shard that still involves one of
    /// them.
    fn drain_progress(&mut self, nodes: &[NodeId], layout: &Layout) -> Result<(bool, Vec<Step>)> {
        let is_active = |node: &&NodeId| layout.node(**node).is_some_and(|node| node.standing.takes_replicas());
        let kept: Vec<_> = nodes.iter().filter(is_active).copied().collect();
        if self.has_begun && !kept.is_empty() {
            return Err(superseded_error(&format!("{} to take replicas", node_names(&kept))));
        }
        self.has_begun |= kept.is_empty();
        let named = layout.shards.iter().filter(|shard| nodes.iter().any(|node| shard.involves(*node)));
        let steps: Vec<_> = named.map(step).collect();
        Ok((self.has_begun && steps.is_empty(), steps))
    }

    fn placement_progress(&mut self, shard: &Shard, nodes: &[NodeId]) -> Result<(bool, Vec<Step>)> {
        let is_same = |others: &[NodeId]| others.len() == nodes.len() && others.iter().all(|node| nodes.contains(node));
        let is_planned = is_same(&shard.planned_nodes());
        if self.has_begun && !is_planned {
            let name = shard_names(&[shard.shard]);
            return Err(superseded_error(&format!("replicas of {name} on {}", node_names(&shard.planned_nodes()))));
        }
        self.has_begun |= is_planned;
        let is_done = is_planned && shard.plan.is_none();
        Ok((is_done, if is_done { Vec::new() } else { vec![step(shard)] }))
    }
}

fn leader_transfer_progress(shard: &Shard, to: NodeId) -> (bool, Vec<Step>) {
    let reason = match shard.leader {
        Some(leader) if leader == to => return (true, Vec::new()),
        Some(from) => Reason::HandingOver { from, to },
        None => Reason::NoLeader { silent: Vec::new() },
    };
    (false, vec![Step { shard: Some(shard.shard), reason }])
}

fn step(shard: &Shard) -> Step {
    shard.step().unwrap_or(Step { shard: Some(shard.shard), reason: Reason::Queued })
}

fn superseded_error(by: &str) -> Error {
    let message = format!("a later operation has replaced this one: it wants {by}");
    Error::not_applied(ErrorKind::Conflict, message)
}
