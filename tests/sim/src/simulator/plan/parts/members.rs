//! How the members of the cluster change in a run, drawn from a random stream of its own; see [`crate::simulator::world::members`].

use fastrand::Rng;
use kv_core::{level::Level, settings::Settings};

use crate::simulator::plan::{FaultSelection, Plan, mix};

/// More splits than give way to plans in any run. Each has used up the number of a shard.
const ABANDONED_SPLITS_MAX: u64 = 64;

/// The choices about builds, and about nodes and replicas that come and go.
#[derive(Clone, Debug)]
pub struct Members {
    /// The level of the newest build. At level 1, that of release 0.1.0, members never change.
    pub level: u32,
    /// How many founding nodes begin with an older build. If none does, none goes back to one.
    pub older: u64,
    /// How many of those, and of the nodes that go back, have release 0.1.1. The others have 0.1.0.
    pub second: u64,
    /// How many of them have release 0.1.2 instead: none, or all.
    pub third: u64,
    /// How many of those have release 0.1.3 in place of 0.1.2.
    pub fourth: u64,
    /// How many nodes get another build in a simulated minute, on average.
    pub upgrades: f64,
    /// Percentage of them that go back to the older build, among those that could.
    pub back_percent: u32,
    /// How many machines join.
    pub joins: u64,
    /// How many of them are further members on the host of a founder, two for each host.
    pub hosted: u64,
    /// How often in a simulated minute an operator asks for other replicas for a shard, on average.
    pub moves: f64,
    /// How often in a simulated minute an operator drains or removes a node, or takes it back, on average.
    pub stands: f64,
    /// How many shards are split off.
    pub splits: u64,
    /// The cluster splits shards by itself until it has so many more than at its founding.
    pub own_splits: u64,
    /// How often in a simulated minute an operator changes the users, on average.
    pub users: f64,
    /// How often in a simulated minute an operator changes a setting of the cluster, on average.
    pub settings: f64,
    /// Whether each founder names a zone, which the operator may choose for the leaders. Clients then draw one too.
    pub has_zones: bool,
    /// How many nodes in a row share such a zone.
    pub zone_nodes: u64,
    /// The operations that are given, among those that a run draws. Shrinking keeps those that a failing run needs.
    pub kept: FaultSelection,
}

impl Default for Members {
    /// All nodes have the newest build, and none comes or goes.
    fn default() -> Self {
        Self {
            level: Level::NEWEST.0,
            older: 0,
            second: 0,
            third: 0,
            fourth: 0,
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
    /// Draws these choices. A third of all seeds has several builds; most of the others have nodes and replicas that come
    /// and go from the beginning.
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
            second: if is_mixed { [0, 1, nodes, nodes][Rng::with_seed(mix(seed, "second")).usize(..4)] } else { 0 },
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

    /// Whether members change in this run, so that the groups of shards do.
    #[must_use]
    pub fn change(&self) -> bool {
        self.joins > 0 || self.moves + self.stands + self.settings > 0.0 || self.splits > 0 || self.own_splits > 0
    }

    /// The older build of the founder with this number.
    #[must_use]
    pub fn older_build(&self, node: u64) -> Level {
        let build = match node {
            _ if node <= self.fourth => Level::FOURTH,
            _ if node <= self.third => Level::THIRD,
            _ if node <= self.second => Level::MEMBERS,
            _ => Level::FIRST,
        };
        build.min(self.newest())
    }

    /// The newest build.
    #[must_use]
    pub fn newest(&self) -> Level {
        Level(self.level)
    }
}

impl Plan {
    /// The number of machines: those of the founding members, and those that join.
    #[must_use]
    pub fn machines(&self) -> u64 {
        self.nodes + self.members.joins
    }

    /// The highest level by which founders choose the layout. The checks need that in advance, so it must not depend on
    /// whether upgrades come first.
    pub(crate) fn bootstrap_level(&self) -> Level {
        if self.members.older > 0 && self.members.third == 0 { Level::MEMBERS } else { self.members.newest() }
    }

    /// The highest number that a shard can get.
    #[must_use]
    pub fn shards_max(&self) -> u64 {
        let given_up = if self.members.own_splits > 0 { ABANDONED_SPLITS_MAX } else { 0 };
        // A recovery gives a new number to a lost shard that no map has named.
        self.shards + 2 * self.members.splits + self.members.own_splits + given_up
    }

    /// The settings of a node with this build.
    #[must_use]
    pub fn node_settings(&self, level: Level) -> Settings {
        let shards_max = (self.shards + self.members.own_splits) as usize;
        let read_lease = self.settings.read_lease && level >= Level::MEMBERS;
        Settings { level, shards_max, read_lease, ..self.settings.clone() }
    }

    /// Draws the size and the number of shards at which the cluster splits, and the rate of moves.
    pub(crate) fn draw_growth(&mut self) {
        let mut rng = self.stream("growth");
        let bytes_of_a_shard = self.workload.keys * (10 + self.workload.value_bytes_max as u64 / 2) / self.shards;
        self.settings.split_bytes = bytes_of_a_shard * rng.u64(..4) / 4;
        self.settings.shards_per_node = [0, 0, 1, 4][rng.usize(..4)];
        self.settings.move_bytes_per_second = [0, 64 << 10, 32 << 20][rng.usize(..3)];
    }
}

/// Draws for how long all nodes must have run a new build before the cluster's level is raised, and the length of the
/// minutes in which the cluster counts how long a node is silent. Both are much shorter than in production.
pub(crate) fn draw_membership_timeouts(seed: u64) -> (u64, u64) {
    let mut rng = Rng::with_seed(mix(seed, "patience"));
    ([2, 40, 200][rng.usize(..3)], [20, 100, 1_200][rng.usize(..3)])
}
