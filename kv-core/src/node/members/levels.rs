//! Raises the cluster's feature [`Level`] once all nodes' builds support it, and then raises each shard's level.
//!
//! Invariant: this node never sends data that requires a level to a peer whose build doesn't support that level. Before
//! the node proposes the first entry that requires the level, or leads a Raft group whose log contains one, it
//! instructs the shell to close the connections to such peers and to reject new ones ([`Output::RequireLevel`]).

use super::{meta, peers::Peers};
use crate::{
    model::{
        command::{ClusterCommand, Command},
        level::Level,
        shard_map::CheckedMap,
        types::{META_SHARD, ShardId},
    },
    node::{environment::view::NodeView, replicas::Replicas},
    replica::Replica,
    storage::log::record::Recovered,
    turn::{Context, batcher::Batcher, io::Output},
};

/// Tracks the feature level that this node requires of its peers, and any pending increase of the cluster's level.
#[derive(Debug)]
pub(crate) struct Levels {
    /// Whether the WAL was empty at startup, which means that no older build has run on this node.
    is_first_start: bool,
    /// The feature level recorded in the WAL when the node started.
    log_level: Level,
    /// The higher cluster feature level that this node proposed as the meta shard's leader, or `None` if no increase is
    /// pending.
    raising: Option<Level>,
    /// The minimum feature level required of peers, as last passed to the IO layer that manages the connections.
    required: Level,
    /// Whether this node is set to keep the cluster's feature level from rising. This local upgrade hold applies
    /// regardless of the cluster-wide one in the meta shard.
    is_held: bool,
}

impl Levels {
    /// Initializes feature level tracking from the WAL that was recovered at startup.
    pub(crate) fn new(log: &Recovered) -> Self {
        Self {
            is_first_start: log.shards.is_empty(),
            log_level: log.level,
            raising: None,
            required: Level::FIRST,
            is_held: false,
        }
    }

    pub(crate) fn hold(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    /// Checks whether this node knows of an upgrade hold, by which an operator keeps the cluster's level from rising.
    pub(crate) fn is_held(&self, replicas: &Replicas) -> bool {
        self.is_held || replicas.state(META_SHARD).is_some_and(|meta| meta.policy().holds_level)
    }

    /// Recomputes the minimum feature level that peers must support, and notifies the IO layer if it changed.
    #[inline]
    pub(crate) fn require(&mut self, map: &CheckedMap, batcher: &Batcher, outputs: &mut Vec<Output>) {
        // The shard map may lag behind the WAL. An entry with a higher level counts as soon as it is written or queued
        // for writing.
        let known = map.map().members.level.max(self.log_level).max(batcher.level());
        let required = known.max(self.raising.unwrap_or_default());
        if required != self.required {
            self.required = required;
            outputs.push(Output::RequireLevel(required));
        }
    }

    /// Proposes to raise the cluster's feature level, if this node leads the meta shard, all members run builds that
    /// support a higher level, and there is no upgrade hold.
    pub(crate) fn raise_cluster(&mut self, peers: &Peers, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let view = NodeView::of(cx);
        let present = view.level();
        let is_due = !self.is_held(replicas) && meta::is_led_here(replicas) && present < view.settings.level;

        // Keep proposing a pending increase until the shard map reflects it, without checking the peers again.
        let begun = self.raising.take().filter(|level| is_due && *level > present);
        let agreed = || peers.agreed_level(view).filter(|level| *level > present);
        let Some(level) = begun.or_else(|| is_due.then(agreed)?) else { return };
        debug_assert!(level <= view.settings.level, "a node proposes no level that its own build lacks");
        point!(LevelRaised if begun.is_none());

        // Disconnect peers with older builds first, because they could not decode the entry that raises the level.
        self.raising = Some(level);
        self.require(cx.map, &cx.outbox.batcher, cx.outputs);
        debug_assert!(self.required >= level, "older peers are shut out before the raise is proposed");

        let mut map = view.map.map().clone();
        // If an older build may have bootstrapped the cluster, its operator does not expect automatic changes, so they
        // must be accepted first.
        map.members.awaits_acceptance = peers.has_seen_older_build() || !self.is_first_start;
        meta::propose(ClusterCommand::RaiseLevel { level, map }, replicas);
    }
}

/// Proposes to raise each data shard that this node leads to the cluster's feature `level`, if the shard is behind.
pub(crate) fn raise_shards(level: Level, replicas: &mut Replicas) {
    if level == Level::FIRST {
        return;
    }
    let is_behind = |replica: &&Replica| replica.leads() && replica.state().is_some_and(|state| state.level() < level);
    let behind: Vec<ShardId> = replicas.iter().filter(is_behind).map(Replica::shard).collect();
    for shard in behind.into_iter().filter(|shard| *shard != META_SHARD) {
        replicas.queue(shard, Command::RaiseLevel(level));
    }
}
