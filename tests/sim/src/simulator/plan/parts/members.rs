//! Plan parameters for membership changes and upgrades, generated from a separate random stream. See
//! [`crate::simulator::world::members`].

use fastrand::Rng;
use kv_core::{level::Level, settings::Settings};

use crate::simulator::plan::{FaultSelection, Plan, mix};

/// A generous upper bound on the number of shard splits per run that are abandoned in favour of a replica move. Each
/// abandoned split uses up a shard id.
const ABANDONED_SPLITS_MAX: u64 = 64;

/// The feature level of the older build, which nodes run before they are upgraded or after they are downgraded.
pub(crate) const OLDER_BUILD: Level = Level::SERVED_MIN;

/// Parameters for the builds that nodes run, and for how nodes and replicas are added and removed during a run.
#[derive(Clone, Debug)]
pub struct Members {
    /// Number of initial members that start with an older build. If 0, no node is ever downgraded.
    pub older: u64,
    /// Average number of node upgrades and downgrades per simulated minute.
    pub upgrades: f64,
    /// Probability, in percent, that a node whose binary is replaced gets an older release instead of the newest one.
    /// Has no effect if [`Self::older`] is 0.
    pub back_percent: u32,
    /// Number of machines that join the cluster during the run.
    pub joins: u64,
    /// Number of joining nodes that run in the same server process as an initial member. They are assigned in pairs,
    /// two to each such process.
    pub hosted: u64,
    /// Average number of replica moves that an operator requests per simulated minute.
    pub moves: f64,
    /// Average number of times per simulated minute that an operator drains, removes or reactivates a node.
    pub stands: f64,
    /// Number of shard splits that an operator requests.
    pub splits: u64,
    /// Number of shards that the cluster may add through automatic splits, beyond its shard count at bootstrap.
    pub own_splits: u64,
    /// Average number of changes that an operator makes to the user table per simulated minute.
    pub users: f64,
    /// Average number of changes that an operator makes to the cluster settings per simulated minute.
    pub settings: f64,
    /// Whether the initial members are assigned to zones, one of which the operator can select to hold the leaders. If
    /// so, each client is also assigned a random zone.
    pub has_zones: bool,
    /// Number of consecutively numbered nodes that share a zone.
    pub zone_nodes: u64,
    /// Which of the generated operator commands are actually issued. When a failing run is minimized, only the commands
    /// needed to reproduce it are kept.
    pub kept: FaultSelection,
}

impl Default for Members {
    /// Returns parameters in which all nodes run the newest build and membership never changes.
    fn default() -> Self {
        Self {
            older: 0,
            upgrades: 0.0,
            back_percent: 0,
            joins: 0,
            hosted: 0,
            moves: 0.0,
            stands: 0.0,
            splits: 0,
            own_splits: 0,
            users: 0.0,
            settings: 0.0,
            has_zones: false,
            zone_nodes: 1,
            kept: FaultSelection::All,
        }
    }
}

impl Members {
    /// Generates the membership parameters for a seed. In a third of all seeds, nodes run a mix of older and newer
    /// builds. Most other seeds add and remove nodes and replicas from the start of the run.
    pub(crate) fn draw(seed: u64, nodes: u64) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "members"));
        let is_mixed = rng.u32(..3) == 0;
        let is_calm = rng.u32(..4) == 0;
        let joins = if rng.bool() { rng.u64(1..=3) } else { 0 };
        let moves = 4.0 + 26.0 * rng.f64();
        let stands = 4.0 * rng.f64();
        let older = rng.u64(1..=nodes);
        let upgrades = 6.0 + 30.0 * rng.f64();
        let back_percent = [0, 20, 60][rng.usize(..3)];

        let joins = if is_calm { 0 } else { joins };
        let others = nodes + joins > 1 && !is_calm;
        let splits = Rng::with_seed(mix(seed, "splits")).u64(..7);
        let own_splits = Rng::with_seed(mix(seed, "own splits")).u64(..9);
        let has_settings = others && Rng::with_seed(mix(seed, "has settings")).u32(..5) < 2;

        Self {
            older: if is_mixed { older } else { 0 },
            upgrades: if is_mixed { upgrades } else { 0.0 },
            back_percent: if is_mixed { back_percent } else { 0 },
            joins,
            hosted: if Rng::with_seed(mix(seed, "has hosts")).u32(..3) == 0 { joins } else { 0 },
            moves: if others { moves } else { 0.0 },
            stands: if others && rng.bool() { stands } else { 0.0 },
            splits: if is_calm || splits > 3 { 0 } else { splits },
            own_splits: if is_calm || own_splits > 3 { 0 } else { own_splits },
            users: [0.0, 0.0, 0.0, 60.0][Rng::with_seed(mix(seed, "has users")).usize(..4)],
            settings: if has_settings { 12.0 } else { 0.0 },
            has_zones: has_settings,
            ..Self::default()
        }
    }

    /// Returns whether this run has joins, moves, splits or other operations that change the membership of Raft groups.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        self.joins > 0 || self.moves + self.stands + self.settings > 0.0 || self.splits > 0 || self.own_splits > 0
    }
}

impl Plan {
    /// Returns the total number of machines in the run, both initial members and nodes that join later.
    #[must_use]
    pub fn machines(&self) -> u64 {
        self.nodes + self.members.joins
    }

    /// Returns the feature level at which the cluster is bootstrapped. The simulator's checkers need to know the initial
    /// map in advance, so the level must be the same whether or not nodes are upgraded before bootstrap.
    pub(crate) fn bootstrap_level(&self) -> Level {
        if self.members.older > 0 { OLDER_BUILD } else { Level::NEWEST }
    }

    /// Returns the highest shard id that can occur in this run.
    #[must_use]
    pub fn shards_max(&self) -> u64 {
        let abandoned = if self.members.own_splits > 0 { ABANDONED_SPLITS_MAX } else { 0 };
        // Requested splits count twice, because a recovery assigns a new id to a lost shard that no shard map has
        // listed.
        self.shards + 2 * self.members.splits + self.members.own_splits + abandoned
    }

    /// Returns the settings for a node whose build has the given feature level.
    #[must_use]
    pub fn node_settings(&self, level: Level) -> Settings {
        let shards_max = (self.shards + self.members.own_splits) as usize;
        Settings { level, shards_max, ..self.settings.clone() }
    }

    /// Generates the thresholds for automatic splits (shard size and shards per node), and the rate limit for replica
    /// moves.
    pub(crate) fn draw_growth(&mut self) {
        let mut rng = self.stream("growth");
        let bytes_of_a_shard = self.workload.keys * (10 + self.workload.value_bytes_max as u64 / 2) / self.shards;
        self.settings.split_bytes = bytes_of_a_shard * rng.u64(..4) / 4;
        self.settings.shards_per_node = [0, 0, 1, 4][rng.usize(..4)];
        self.settings.move_bytes_per_second = [0, 64 << 10, 32 << 20][rng.usize(..3)];
    }
}

/// Generates two durations, in ticks. The first is how long all nodes must run a new build before the cluster's feature
/// level is raised. The second is the failure detection interval, which is a minute in production. Both are usually
/// much shorter than in production.
pub(crate) fn draw_membership_timeouts(seed: u64) -> (u64, u64) {
    let mut rng = Rng::with_seed(mix(seed, "patience"));
    ([2, 40, 200][rng.usize(..3)], [20, 100, 1_200][rng.usize(..3)])
}
