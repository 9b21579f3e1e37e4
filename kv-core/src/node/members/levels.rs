//! Raises the [`Level`] of the cluster once all builds have it, then that of each shard.
//!
//! Invariant: this node sends nothing that needs a level to a peer whose build does not have it. Before it proposes the
//! first entry that needs the level, or leads a group whose log has one, it has the shell close the connections with
//! such peers and refuse new ones ([`Output::RequireLevel`]).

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

/// The levels that this node has to keep to.
#[derive(Debug)]
pub(crate) struct Levels {
    /// The log was empty at this start, so no older build has run here.
    is_first_start: bool,
    /// The level of the log when it was opened.
    log_level: Level,
    /// This node leads the meta shard and has proposed to raise the cluster to this level.
    raising: Option<Level>,
    /// The level that the shell was told to require.
    required: Level,
    /// This node was told to keep the level, whatever the meta shard has stored.
    is_held: bool,
}

impl Levels {
    /// Begins with the log as the start has found it.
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

    /// Whether an operator keeps the cluster at its level, as far as this node knows.
    pub(crate) fn is_held(&self, replicas: &Replicas) -> bool {
        self.is_held || replicas.state(META_SHARD).is_some_and(|meta| meta.policy().holds_level)
    }

    /// Tells the shell if connections need a higher level than before, or no longer do.
    #[inline]
    pub(crate) fn require(&mut self, map: &CheckedMap, batcher: &Batcher, outputs: &mut Vec<Output>) {
        // The map may lag behind the log. An entry of a higher level counts as soon as it is written, or about to be.
        let known = map.map().members.level.max(self.log_level).max(batcher.level());
        let required = known.max(self.raising.unwrap_or_default());
        if required != self.required {
            self.required = required;
            outputs.push(Output::RequireLevel(required));
        }
    }

    /// The leader of the meta shard raises the cluster's level, once all members run a build of a higher one.
    pub(crate) fn raise_cluster(&mut self, peers: &Peers, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let view = NodeView::of(cx);
        let present = view.level();
        let is_due = !self.is_held(replicas) && meta::is_led_here(replicas) && present < view.settings.level;

        // A raise that was begun is proposed again until the map shows it, without a new look at the peers.
        let begun = self.raising.take().filter(|level| is_due && *level > present);
        let agreed = || peers.agreed_level(view).filter(|level| *level > present);
        let Some(level) = begun.or_else(|| is_due.then(agreed)?) else { return };
        debug_assert!(level <= view.settings.level, "a node proposes no level that its own build lacks");
        point!(LevelRaised if begun.is_none());

        // Peers with older builds are shut out first, since they could not read the entry of the raise.
        self.raising = Some(level);
        self.require(cx.map, &cx.outbox.batcher, cx.outputs);
        debug_assert!(self.required >= level, "older peers are shut out before the raise is proposed");

        let mut map = view.map.map().clone();
        // The operator of a cluster that an older build may have founded does not expect it to change by itself.
        map.members.awaits_acceptance = peers.has_seen_older_build() || !self.is_first_start;
        meta::propose(ClusterCommand::RaiseLevel { level, map }, replicas);
    }
}

/// The leader of each shard raises the level of its state to that of the cluster.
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
