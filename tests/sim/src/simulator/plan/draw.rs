//! Generates a random plan from a seed. This file defines the range of each parameter, and how often each kind of fault
//! is disabled.
//!
//! Any change here changes the meaning of every seed. Generate new parameters from their own random streams.

use fastrand::Rng;
use kv_core::{
    checkpoint::{COMPACTION_TRIGGER_FILES, STEP_RECORDS_MAX},
    inbox::Limits,
    message::CHUNK_BYTES_MAX,
    settings::Settings,
};

use super::{
    BootstrapPlan, Clients, Costs, DirectoryFaults, Divergences, FaultSelection, Faults, LeaderLosses, Links, Members,
    OperationsPlan, Options, Plan, StaleLeaders, Storage, Workload,
    bursts::Bursts,
    mix,
    parts::{clients::draw_session_bounds, members::draw_membership_timeouts, operations::draw_nodes},
};

impl Plan {
    /// Generates the simulation plan for a seed. The same seed and options always give the same plan.
    #[must_use]
    pub fn draw(seed: u64, options: Options) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "plan"));
        if options.light {
            return Self::light(seed, options);
        }

        let nodes = match rng.u32(..20) {
            0 => 1,
            1..=13 => 3,
            _ => 5,
        };
        let nodes = draw_nodes(seed, nodes);
        let replication = if nodes >= 5 && rng.bool() { 5 } else { nodes.min(3) };

        let (raise_ticks, silence_ticks) = draw_membership_timeouts(seed);
        let settings = Settings {
            waiting_requests_max: draw_waiting_requests_max(seed),
            checkpoint_percent: draw_checkpoints(seed),
            raise_ticks,
            silence_ticks,
            ..draw_settings(&mut rng)
        };
        // A WAL batch must fit in one segment, and may contain all the entries that a follower was missing.
        let segment_bytes = [256, 512, 1_024][rng.usize(..3)] * 1024;
        let faults_secs = options.sim_secs.unwrap_or_else(|| rng.u64(30..=120));

        let mut plan = Self {
            seed,
            faults_kept: FaultSelection::All,
            liveness: Default::default(),
            nodes,
            shards: rng.u64(1..=8),
            replication,
            faults_micros: faults_secs * 1_000_000,
            // With slow disks, small checkpoint steps and tight limits combined, replicas can take minutes to catch up.
            quiet_micros_max: 300_000_000,
            segment_bytes,
            log_bytes_max: segment_bytes * rng.u64(3..=12),
            spares_max: 0,
            chunk_bytes_max: draw_chunk(seed),
            slice_records_max: draw_slice(seed),
            merge_deltas: draw_compaction_deltas(seed),
            storage: Storage::draw(seed),
            costs: Costs { install_micros_max: draw_install(seed), ..draw_costs(&mut rng) },
            links: draw_links(&mut rng, &settings),
            workload: draw_workload(&mut rng),
            faults: if nodes == 1 { draw_faults(&mut rng).for_one_node() } else { draw_faults(&mut rng) },
            inbox: Limits::default(),
            refuse_micros: 0,
            bursts: Bursts::draw(Rng::with_seed(mix(seed, "storm kinds")), nodes),
            drift_ppm_max: [0, 200, 50_000][rng.usize(..3)],
            founding: BootstrapPlan::draw(seed),
            divergences: Divergences::default(),
            losses: LeaderLosses::default(),
            unaware: StaleLeaders::default(),
            names: DirectoryFaults::default(),
            streams_cut: 0,
            full_merges: 0,
            refetched: 0,
            cold: Default::default(),
            data: Default::default(),
            backups: Default::default(),
            snapshots: Default::default(),
            operated: OperationsPlan::draw(seed, nodes),
            members: Members::draw(seed, nodes),
            clients: Clients::draw(seed),
            settings: draw_session_bounds(seed, settings),
        };

        let has_faults = plan.faults.any_enabled();
        plan.divergences = Divergences::draw(seed, replication.min(nodes), has_faults);
        plan.draw_losses();
        plan.draw_stale_leaders();
        plan.names = DirectoryFaults::draw(seed, has_faults);
        plan.streams_cut = u64::from(has_faults && plan.stream("cut streams").u32(..6) == 0);
        plan.draw_disk_full_compactions();
        plan.draw_refetched();
        plan.draw_cold_reads();
        plan.tighten();
        plan.draw_growth();
        plan.draw_data();
        plan.draw_leases();
        plan.draw_snapshots();
        plan.draw_catch_ups();

        // At 50 records per second, a single checkpoint takes a minute, and a move needs several checkpoints.
        if plan.costs.step_micros / plan.slice_records_max as u64 >= 20_000 {
            plan.quiet_micros_max *= 3;
        }
        plan
    }

    /// Returns the light profile, a fault-free plan for benchmarking the simulator.
    fn light(seed: u64, options: Options) -> Self {
        Self {
            seed,
            faults_kept: FaultSelection::All,
            liveness: Default::default(),
            nodes: 3,
            shards: 4,
            replication: 3,
            faults_micros: options.sim_secs.unwrap_or(1_000) * 1_000_000,
            quiet_micros_max: 120_000_000,
            settings: Settings { disk_reserve_bytes: 0, block_bytes_max: 256 * 1024, ..Settings::default() },
            segment_bytes: 1024 * 1024,
            log_bytes_max: 64 * 1024 * 1024,
            spares_max: 0,
            chunk_bytes_max: CHUNK_BYTES_MAX,
            slice_records_max: STEP_RECORDS_MAX,
            merge_deltas: COMPACTION_TRIGGER_FILES,
            storage: Storage::default(),
            costs: Costs {
                turn_micros: 20,
                input_micros: 2,
                sync_micros_min: 500,
                sync_micros_max: 2_000,
                install_micros_max: 0,
                step_micros: 200,
                start_micros: 10_000,
            },
            links: Links {
                delay_micros_min: 200,
                jitter_micros: 300,
                ordered: true,
                drop_ppm: 0,
                duplicate_ppm: 0,
                late_ppm: 0,
                late_micros_max: 0,
                reported_percent: 100,
            },
            workload: Workload {
                clients: 4,
                operations_per_second: 10,
                open_max: 4,
                keys: 100,
                value_bytes_max: 64,
                deadline_micros: 5_000_000,
                reads_percent: 50,
                old_reads_percent: 0,
                deletes_percent: 10,
                conditions_percent: 10,
                previous_percent: 10,
                async_percent: 0,
            },
            faults: Faults::default(),
            inbox: Limits::default(),
            refuse_micros: 0,
            bursts: Bursts::default(),
            drift_ppm_max: 0,
            founding: BootstrapPlan::default(),
            divergences: Divergences::default(),
            losses: LeaderLosses::default(),
            unaware: StaleLeaders::default(),
            names: DirectoryFaults::default(),
            streams_cut: 0,
            full_merges: 0,
            refetched: 0,
            cold: Default::default(),
            data: Default::default(),
            backups: Default::default(),
            snapshots: Default::default(),
            operated: OperationsPlan::default(),
            members: Members::default(),
            clients: Clients::default(),
        }
    }
}

impl Faults {
    /// Disables the faults that don't suit a single-node cluster: those that would corrupt the only copy of the data,
    /// and those that need a second node.
    fn for_one_node(self) -> Self {
        Self { rot_log: 0.0, rot_file: 0.0, partition: 0.0, partition_one_way: 0.0, link: 0.0, zombie: 0.0, ..self }
    }
}

fn draw_settings(rng: &mut Rng) -> Settings {
    let election_ticks = rng.u64(6..=12);
    Settings {
        election_ticks,
        hand_over_ticks: rng.u64(20..=100),
        hand_over_pause_ticks: rng.u64(50..=200),
        checkpoint_ticks: [20, 100, 400][rng.usize(..3)],
        active_bytes_max: [2, 8, 64][rng.usize(..3)] * 1024,
        tables_bytes_max: [256, 4 * 1024][rng.usize(..2)] * 1024,
        kept_bytes_max: [2, 16, 128][rng.usize(..3)] * 1024,
        kept_node_bytes_max: 1024 * 1024,
        async_commands_max: [3, 20, 1_000][rng.usize(..3)],
        disk_reserve_bytes: 256 * 1024,
        block_bytes_max: 64 * 1024,
        stream_ticks_max: rng.u64(400..=1_600),
        ..Settings::default()
    }
}

/// Chooses the limit on waiting requests. In a quarter of all runs, it is so low that some requests are rejected.
fn draw_waiting_requests_max(seed: u64) -> usize {
    let mut rng = Rng::with_seed(mix(seed, "bounds"));
    if rng.u32(..4) == 0 { rng.usize(2..=8) } else { Settings::default().waiting_requests_max }
}

/// Chooses how full the memtable or Raft log must be to trigger a checkpoint, in percent. The result is low, the
/// default, or very high. The highest value is just below the limit above which a replica waits only briefly for its
/// leader to schedule a checkpoint.
fn draw_checkpoints(seed: u64) -> usize {
    let mut rng = Rng::with_seed(mix(seed, "checkpoints"));
    [50, 65, 65, 90][rng.usize(..4)]
}

/// Chooses the maximum extra WAL latency for installing a Raft snapshot, in microseconds. The latency is nonzero in a
/// third of all runs, so that the next snapshot can arrive during an install.
fn draw_install(seed: u64) -> u64 {
    let mut rng = Rng::with_seed(mix(seed, "installs"));
    [0, 0, 0, 0, 1_000_000, 8_000_000][rng.usize(..6)]
}

/// Chooses the maximum size of a snapshot chunk. In a quarter of all runs it is small, so that each file is sent in
/// many chunks.
fn draw_chunk(seed: u64) -> usize {
    let mut rng = Rng::with_seed(mix(seed, "chunks"));
    if rng.u32(..4) == 0 { [512, 2_048, 8_192][rng.usize(..3)] } else { CHUNK_BYTES_MAX }
}

/// Chooses how many records the checkpoint thread processes per step. In a quarter of all runs the number is small, so
/// that each job takes many steps.
fn draw_slice(seed: u64) -> usize {
    let mut rng = Rng::with_seed(mix(seed, "slices"));
    if rng.u32(..4) == 0 { [1, 4, 16][rng.usize(..3)] } else { STEP_RECORDS_MAX }
}

/// Chooses how many delta files (incremental checkpoint files) trigger a compaction. In a quarter of all runs the
/// number is small, so that compactions run constantly.
fn draw_compaction_deltas(seed: u64) -> usize {
    let mut rng = Rng::with_seed(mix(seed, "merges"));
    if rng.u32(..4) == 0 { [2, 4, 8][rng.usize(..3)] } else { COMPACTION_TRIGGER_FILES }
}

fn draw_costs(rng: &mut Rng) -> Costs {
    let sync_micros_min = [50, 500, 4_000][rng.usize(..3)];
    Costs {
        turn_micros: rng.u64(5..=100),
        input_micros: rng.u64(1..=20),
        sync_micros_min,
        sync_micros_max: sync_micros_min * rng.u64(2..=20),
        install_micros_max: 0,
        step_micros: [50, 1_000, 20_000][rng.usize(..3)],
        start_micros: rng.u64(1_000..=200_000),
    }
}

fn draw_links(rng: &mut Rng, settings: &Settings) -> Links {
    let calm = rng.u32(..3) == 0;
    let some = |rng: &mut Rng, most: u32| if calm || rng.bool() { 0 } else { rng.u32(..=most) };
    Links {
        delay_micros_min: rng.u64(50..=3_000),
        jitter_micros: [100, 1_000, 20_000][rng.usize(..3)],
        ordered: rng.bool(),
        drop_ppm: some(rng, 100_000),
        duplicate_ppm: some(rng, 100_000),
        late_ppm: some(rng, 20_000),
        late_micros_max: settings.tick_micros * settings.election_ticks * rng.u64(1..=8),
        reported_percent: [100, 100, 50][rng.usize(..3)],
    }
}

fn draw_workload(rng: &mut Rng) -> Workload {
    Workload {
        clients: rng.u64(2..=8),
        operations_per_second: [5, 20, 60][rng.usize(..3)],
        open_max: rng.usize(1..=8),
        keys: [3, 12, 60][rng.usize(..3)],
        value_bytes_max: [24, 200, 2_000][rng.usize(..3)],
        deadline_micros: rng.u64(500_000..=5_000_000),
        reads_percent: rng.u32(20..=60),
        old_reads_percent: if rng.bool() { rng.u32(..=60) } else { 0 },
        deletes_percent: rng.u32(..=30),
        conditions_percent: rng.u32(..=40),
        previous_percent: rng.u32(..=30),
        async_percent: if rng.bool() { rng.u32(10..=80) } else { 0 },
    }
}

fn draw_faults(rng: &mut Rng) -> Faults {
    let mut some = |often: f64| if rng.u32(..5) < 2 { often * (0.3 + 1.4 * rng.f64()) } else { 0.0 };
    let mut faults = Faults {
        crash: some(8.0),
        crash_all: some(2.0),
        crash_in_recovery: some(3.0),
        kill: some(6.0),
        pause: some(8.0),
        partition: some(5.0),
        partition_one_way: some(4.0),
        link: some(6.0),
        slow_disk: some(4.0),
        failed_sync: some(3.0),
        disk_full: some(2.0),
        rot_log: some(2.0),
        rot_file: some(2.0),
        store_lost: some(3.0),
        store_altered: some(4.0),
        transfer: some(8.0),
        zombie: some(6.0),
        lasts_micros: 0,
    };
    faults.lasts_micros = [300_000, 2_000_000, 8_000_000][rng.usize(..3)];
    faults
}
