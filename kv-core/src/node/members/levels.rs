//! Raises the cluster's feature [`Level`] once all nodes' builds support it, and then raises each shard's level.
//!
//! Invariant: this node never sends data that requires a level to a peer whose build doesn't support that level. Before
//! the node proposes the first entry that requires the level, or leads a Raft group whose log contains one, it
//! instructs the shell to close the connections to such peers and to reject new ones ([`Output::RequireLevel`]).

use super::{meta, peers::Peers};
use crate::{
    model::{
        command::{ClusterCommand, Command},
        error::{Error, ErrorKind, RETRY_LATER_MS},
        level::Level,
        types::{META_SHARD, ShardId},
    },
    node::{environment::view::NodeView, replicas::Replicas},
    replica::Replica,
    state::ShardState,
    storage::log::record::Recovered,
    turn::{Context, io::Output},
};

/// Tracks the feature level that this node requires of its peers, and any pending increase of the cluster's level.
#[derive(Debug)]
pub(crate) struct Levels {
    /// The feature level recorded in the WAL when the node started.
    log_level: Level,
    /// The higher cluster feature level that this node proposed as the meta shard's leader, or `None` if no increase is
    /// pending.
    raising: Option<Level>,
    /// The minimum feature level required of peers, as last passed to the IO layer that manages the connections.
    required: Level,
}

impl Levels {
    /// Initializes feature level tracking from the WAL that was recovered at startup.
    pub(crate) fn new(log: &Recovered) -> Self {
        Self { log_level: log.level, raising: None, required: Level::FIRST }
    }

    /// Recomputes the minimum feature level that peers must support, and notifies the IO layer if it changed.
    #[inline]
    pub(crate) fn require(&mut self, cx: &mut Context<'_>) {
        // The shard map may lag behind the WAL. An entry with a higher level counts as soon as it is written or queued
        // for writing.
        let known = cx.map.map().members.level.max(self.log_level).max(cx.outbox.batcher.level());
        let required = known.max(self.raising.unwrap_or_default()).max(cx.settings.level_min());
        if required != self.required {
            self.required = required;
            cx.outputs.push(Output::RequireLevel(required));
        }
    }

    /// Proposes to raise the cluster's feature level, if this node leads the meta shard, all members run builds that
    /// support a higher level, and there is no upgrade hold.
    ///
    /// The raise to [`Level::SERVED_MIN`] waits for no member. Older builds are rejected anyway, and a dead member would
    /// otherwise keep the cluster from serving.
    pub(crate) fn raise_cluster(&mut self, peers: &Peers, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let view = NodeView::of(cx);
        let present = view.level();

        // The meta shard of a new cluster has yet to store the initial shard map, which already has the cluster's level.
        let meta_level = replicas.leading(META_SHARD).and_then(Replica::state).map(ShardState::level);
        if meta_level == Some(Level::FIRST) && present > Level::FIRST {
            return meta::propose(ClusterCommand::RaiseLevel { level: present, map: view.map.map().clone() }, replicas);
        }

        // A new leader may have a hold among the entries that it has not applied yet.
        let is_current = |replica: &Replica| replica.state().is_some_and(|state| state.applied().1 == replica.term());
        let is_due =
            !is_held(replicas) && replicas.leading(META_SHARD).is_some_and(is_current) && present < view.settings.level;

        // Keep proposing a pending increase until the shard map reflects it, without checking the peers again.
        let begun = self.raising.take().filter(|level| is_due && *level > present);
        let agreed = || peers.agreed_level(view).or(Some(view.settings.level_min())).filter(|level| *level > present);
        let Some(level) = begun.or_else(|| is_due.then(agreed)?) else { return };
        debug_assert!(level <= view.settings.level, "a node proposes no level that its own build lacks");
        point!(LevelRaised if begun.is_none());

        // Disconnect peers with older builds first, because they could not decode the entry that raises the level.
        self.raising = Some(level);
        self.require(cx);
        debug_assert!(self.required >= level, "older peers are shut out before the raise is proposed");

        let mut map = view.map.map().clone();
        // This only takes effect at the first level, that of release 0.1.0. The operator of such a cluster does not expect
        // automatic changes, so they must be accepted first.
        map.members.awaits_acceptance = true;
        meta::propose(ClusterCommand::RaiseLevel { level, map }, replicas);
    }
}

/// Checks whether this node knows of an upgrade hold, by which an operator keeps the cluster's level from rising.
fn is_held(replicas: &Replicas) -> bool {
    replicas.state(META_SHARD).is_some_and(|meta| meta.policy().holds_level)
}

/// Returns the error for a request that needs the feature level `needed`, which the cluster has not reached.
#[cold]
pub(crate) fn too_low(needed: Level, replicas: &Replicas, view: NodeView<'_>) -> Error {
    let problem = format!("this needs level {needed}, and the cluster is at level {}", view.level());
    // A hold at a level that serves clients can last for days, so retries would only delay the error.
    if view.level() >= view.settings.level_min() && is_held(replicas) {
        return Error::invalid(format!("{problem}; end the hold with `kv upgrade finish`"));
    }
    let message = format!("{problem}; upgrade all nodes, and end any hold with `kv upgrade finish`");
    Error::not_applied(ErrorKind::NoQuorum, message).with(|detail| detail.retry_after_ms = Some(RETRY_LATER_MS))
}

/// Proposes to raise each data shard that this node leads to the cluster's feature `level`, if the shard is behind.
pub(crate) fn raise_shards(level: Level, replicas: &mut Replicas) {
    let is_behind = |replica: &&Replica| replica.leads() && replica.state().is_some_and(|state| state.level() < level);
    let behind: Vec<ShardId> = replicas.iter().filter(is_behind).map(Replica::shard).collect();
    for shard in behind.into_iter().filter(|shard| *shard != META_SHARD) {
        replicas.queue(shard, Command::RaiseLevel(level));
    }
}
