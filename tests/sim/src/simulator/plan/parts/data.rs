//! Plan parameters for scans, watches, expiry, counters, transactions and topics. A third of all seeds enable them,
//! using a separate random stream. See [`crate::simulator::world::data`].

use kv_core::settings::Settings;

use crate::simulator::plan::{Faults, Members, Plan, bursts::Burst};

/// The simulated workload of scans, watches, expiring keys, counters, transactions and topics.
#[derive(Clone, Copy, Debug)]
pub struct Data {
    /// Average number of scans, transactions and other data operations started per simulated second.
    pub operations_per_second: u64,
    /// Number of concurrent watches.
    pub watches: usize,
    /// Percentage of watches that allow catch-ups. If it is above 0, watches also stay offline before they restart.
    pub catch_up_percent: u32,
    /// Maximum TTL of a key, in milliseconds.
    pub ttl_millis_max: u64,
    /// Percentage of watch responses after which the client either pauses reading or restarts the watch from its resume
    /// token.
    pub interrupted_percent: u32,
    /// Maximum time for which a client pauses reading from a watch, in microseconds.
    pub pause_micros_max: u64,
    /// Percentage of data operations that are transactions on keys with different hash tags, which may therefore be in
    /// different shards.
    pub spread_percent: u32,
    /// Percentage of cross-shard transactions that are replaced by a burst of transactions that all read one key.
    pub shared_percent: u32,
    /// Percentage of writes and transactions that come with a burst of transactions that all increment one counter.
    pub rush_percent: u32,
    /// Number of partitions in the simulated topic, or 0 for no topic. Runs with a topic also have transactions that
    /// increment counters.
    pub partitions: u32,
    /// Average pause between the messages of each topic publisher, in milliseconds. Consumer timing is derived from
    /// this value.
    pub publish_millis: u64,
    /// Average pause between the writes of the forger, in milliseconds, or 0 to disable it. The forger is a simulated
    /// user who writes arbitrary records directly to the internal keys of a separate topic.
    pub forge_millis: u64,
}

impl Default for Data {
    /// Returns a workload with no data operations, watches or topics.
    fn default() -> Self {
        Self {
            operations_per_second: 0,
            watches: 0,
            catch_up_percent: 0,
            ttl_millis_max: 0,
            interrupted_percent: 0,
            pause_micros_max: 8_000_000,
            spread_percent: 0,
            shared_percent: 0,
            rush_percent: 0,
            partitions: 0,
            publish_millis: 1_000,
            forge_millis: 0,
        }
    }
}

impl Plan {
    pub(crate) fn draw_data(&mut self) {
        let mut rng = self.stream("data");
        if rng.u32(..3) > 0 {
            return;
        }
        self.data = Data {
            operations_per_second: [1, 5, 15][rng.usize(..3)],
            watches: rng.usize(..=2),
            ttl_millis_max: [300, 3_000, 20_000][rng.usize(..3)],
            interrupted_percent: [0, 2, 20][rng.usize(..3)],
            spread_percent: [0, 20, 60, 60][self.stream("spread").usize(..4)],
            shared_percent: [0, 20][self.stream("shared keys").usize(..2)],
            rush_percent: [0, 0, 0, 5][self.stream("shared counters").usize(..4)],
            ..Data::default()
        };
        self.data.partitions = [0, 0, 1, 2][self.stream("topics").usize(..4)];
        self.draw_forger();
        self.settings.watch_history_bytes = [4 << 10, 64 << 10, 64 << 20][rng.usize(..3)];
        self.keep_altered_states_from_spreading();

        // Each watch keeps one request waiting. After a split it needs an additional one, which a shard at its limit
        // would correctly reject.
        self.settings.waiting_requests_max = self.settings.waiting_requests_max.max(self.data.watches + 1);
    }

    /// In a quarter of the runs with a data workload, adds watches that often fall out of a tiny history, most of which
    /// may catch up. Shards then keep their deletion rows for seconds or not at all, and often within a tiny budget.
    pub(crate) fn draw_catch_ups(&mut self) {
        let mut rng = self.stream("catch-ups");
        if self.data.operations_per_second == 0 || rng.u32(..4) > 0 {
            return;
        }
        self.data.watches += rng.usize(2..=3);
        self.data.catch_up_percent = 70;
        self.data.interrupted_percent = [10, 40][rng.usize(..2)];

        let settings = &mut self.settings;
        settings.watch_history_bytes = [1 << 10, 4 << 10][rng.usize(..2)];
        settings.waiting_requests_max = Settings::default().waiting_requests_max;
        settings.catch_up_hours = [0, 6, 24, 24, 24, 24][rng.usize(..6)];
        settings.catch_up_hour_micros = [1_000_000, settings.catch_up_hour_micros][rng.usize(..2)];
        settings.catch_up_bytes = [0, 200, 2_000][rng.usize(..3)];
    }

    /// Enables the forger in a quarter of the runs that have a topic. The forger is a simulated user who writes
    /// arbitrary records directly to a topic's internal keys.
    pub(super) fn draw_forger(&mut self) {
        let mut rng = self.stream("forger");
        if self.data.partitions > 0 && rng.u32(..4) == 0 {
            self.data.forge_millis = [50, 300][rng.usize(..2)];
        }
    }

    /// Disables cross-shard transactions if the run injects corruption into replica states. The simulator hides a
    /// corrupt replica's responses from clients, but the replica would still take part in two-phase commits. That would
    /// spread the corruption to other shards.
    fn keep_altered_states_from_spreading(&mut self) {
        if self.divergences.often > 0.0 {
            self.data.spread_percent = 0;
        }
    }

    /// Turns the plan into a short run that focuses on scans, transactions and other data operations, with many watches
    /// and splits. A quarter of these runs have frequent clock jumps. Another quarter, chosen independently, have
    /// network partitions that last longer than a watch's idle timeout.
    pub fn focus_on_data(&mut self) {
        let mut rng = self.stream("aimed at data");
        self.disable_cuts();
        self.faults_micros = rng.u64(10..=25) * 1_000_000;
        self.shards = rng.u64(1..=3);
        self.members = Members { splits: rng.u64(..=5), moves: self.members.moves.min(6.0), ..Members::default() };
        self.workload.operations_per_second = self.workload.operations_per_second.min(20);

        self.data = Data {
            operations_per_second: [10, 40][rng.usize(..2)],
            watches: rng.usize(4..=8),
            ttl_millis_max: [300, 3_000][rng.usize(..2)],
            interrupted_percent: [10, 30][rng.usize(..2)],
            pause_micros_max: [100_000, 2_000_000][rng.usize(..2)],
            spread_percent: [0, 20][self.stream("spread").usize(..2)],
            ..Data::default()
        };
        self.settings.watch_history_bytes = [1 << 10, 4 << 10, 64 << 20][rng.usize(..3)];
        self.keep_altered_states_from_spreading();

        let defaults = Settings::default();
        self.settings.catch_up_hours = defaults.catch_up_hours;
        self.settings.catch_up_hour_micros = defaults.catch_up_hour_micros;
        self.settings.catch_up_bytes = defaults.catch_up_bytes;

        // A shard rejects watches beyond its limit on waiting requests, so with a low limit some watches would never
        // start.
        self.settings.waiting_requests_max = Settings::default().waiting_requests_max;

        if self.stream("clocks that jump").u32(..4) == 0 {
            self.bursts.per_minute[Burst::ClockForward as usize] = 30.0;
            self.bursts.lasts_micros = 8_000_000;
            self.settings.read_lease = false;
        }

        if rng.u32(..4) == 0 && self.nodes > 1 {
            self.faults_micros = 60_000_000;
            self.faults = Faults { partition: 4.0, lasts_micros: 30_000_000, ..Faults::default() };
            self.data = Data { operations_per_second: 2, interrupted_percent: 0, ..self.data };
            self.workload.operations_per_second = 5;
        }
    }

    /// Turns the plan into a short run that focuses on cross-shard transactions. Clients often retry a transaction
    /// while the first coordinator is still processing it, and two-phase commit steps are delayed, duplicated or
    /// dropped.
    pub fn focus_on_transactions(&mut self) {
        self.divergences.often = 0.0;
        self.focus_on_data();
        let mut rng = self.stream("aimed at transactions");
        self.faults_micros = rng.u64(10..=25) * 1_000_000;
        self.shards = rng.u64(2..=4);
        self.members.splits = rng.u64(..=8);
        self.workload.operations_per_second = 5;
        self.data =
            Data { operations_per_second: [20, 60][rng.usize(..2)], watches: 2, spread_percent: 60, ..self.data };
        self.clients.answer_micros_max = [0, 5_000, 30_000][rng.usize(..3)];
        self.clients.churn_percent = [0, 30][rng.usize(..2)];
        self.links.duplicate_ppm = [0, 100_000][rng.usize(..2)];
        self.links.drop_ppm = [0, 20_000][rng.usize(..2)];
        self.links.late_ppm = [0, 50_000][rng.usize(..2)];
        self.links.late_micros_max = 200_000;
        self.faults.kill = self.faults.kill.max([0.0, 20.0][rng.usize(..2)]);
        self.faults.transfer = self.faults.transfer.max([0.0, 30.0][rng.usize(..2)]);
        self.faults.pause = self.faults.pause.max([0.0, 20.0][rng.usize(..2)]);
        self.data.rush_percent = [0, 20][self.stream("shared counters").usize(..2)];
        self.draw_shared_locks();
    }

    /// Adds bursts of readers of one key to most runs. A quarter of the runs upgrade nodes meanwhile.
    fn draw_shared_locks(&mut self) {
        let mut rng = self.stream("shared locks");
        self.data.shared_percent = [0, 10, 40][rng.usize(..3)];
        if rng.u32(..4) == 0 {
            self.members.older = rng.u64(1..=self.nodes.min(2));
            self.members.upgrades = 20.0 + 40.0 * rng.f64();
        }
    }
}
