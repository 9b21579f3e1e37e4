//! Drives a chaos run from setup to cleanup.

use std::{
    cell::OnceCell,
    fs,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use kv_client::Client;
use kv_judge::{
    checkers::outcome::{Kind, Outcome},
    history::{
        recorder::Recorder,
        run::{RunMetadata, Settings},
    },
};
use tokio::time::{sleep, timeout};

use crate::{
    chaos::{
        application::{Application, ConnectionInfo},
        campaign, end,
        machines::{
            cluster::{Cluster, Setup},
            disks, namespaces, tools,
        },
        nemesis::{self, Nemesis, Requirement},
        options::Options,
        verdict::{self, Report},
        waits::LONG_DEADLINE,
        world::{World, watch},
    },
    harness::{self, Interrupts},
    workloads::{
        Load, LoadConfig, Workload,
        data::{DataLoad, Dialer, WorkloadSelection},
    },
};

/// Maximum time for the cluster to become healthy after it starts.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// How long the workloads run before fault injection starts.
const WARM_UP: Duration = Duration::from_secs(2);
/// Deadline for workload calls, unless `--patient` is given.
const DEADLINE: Duration = Duration::from_secs(3);
/// Number of workload clients. Each has its own connections and routing state.
const CLIENTS: usize = 4;
/// Timeout for connecting to a node. It is short, so that a paused node doesn't delay checks of the other nodes.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for connecting to a node with TLS. It is longer than without, because on a busy machine, clients that time
/// out too early overload the nodes with new handshakes.
const SECURE_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time within which each fault injector must inject its first fault, in milliseconds, not counting the longest delay
/// between faults. A longer run fails if an injector produced no fault at all.
const TURN_MS: u64 = 20_000;
/// Interval at which the workloads switch to a fresh set of keys, in seconds.
const KEY_SECS: u64 = 20;
/// Maximum time for the nemeses to undo and record their faults after Ctrl-C.
const UNDO_TIMEOUT: Duration = Duration::from_secs(1);

/// Performs a chaos run, prints and writes its report, and returns its outcome. An error means that the run never
/// started.
pub(crate) async fn run(options: &Options, server: PathBuf) -> Result<Outcome, String> {
    let namespaces = options.namespaces();
    let (nemeses, unavailable) = options.nemeses(namespaces.is_ok())?;
    unavailable.iter().for_each(|unavailable| println!("chaos: {unavailable}"));
    let directory = make_directory(options)?;
    if tools::is_root() {
        // Clean up after killed runs, even if this run uses neither namespaces nor disk images.
        namespaces::clear_leftovers();
        disks::clear_leftovers();
    }

    let mut interrupts = Interrupts::catch()?;
    let world = OnceCell::new();
    let running = run_in(options, server, &nemeses, namespaces, &directory, &world);
    let ran = until_interrupted(running, &mut interrupts, &world).await;

    let mut report = Report::new(options, &nemeses, world.get(), ran);
    report.write_page(&directory);
    report.print(options, world.get());
    drop(world);

    let keeps = options.keep || verdict::status(&report.outcome) != 0;
    if !keeps {
        remove_data(&directory);
    }
    println!("directory   {}{}", directory.display(), if keeps { ", with the data of all nodes" } else { "" });
    Ok(report.outcome)
}

async fn until_interrupted(
    running: impl Future<Output = Result<(), String>>,
    interrupts: &mut Interrupts,
    world: &OnceCell<World>,
) -> Result<(), String> {
    let mut running = pin!(running);
    tokio::select! {
        // Check for the signal first, so that nodes killed by the same signal aren't reported as failures.
        biased;
        () = interrupts.next() => {}
        ran = &mut running => return ran,
    }

    if let Some(world) = world.get() {
        world.is_interrupted.set(true);
        // If fault injection already finished, only the final checks remain. Those need running nodes, so don't wait
        // for them.
        if !world.is_stopping.replace(true) || world.active_faults() > 0 {
            let _cut_short = timeout(UNDO_TIMEOUT, running).await;
        }
    }
    Err("interrupted; the history so far was checked, but not the final state".to_owned())
}

fn make_directory(options: &Options) -> Result<PathBuf, String> {
    let directory = options.directory.clone().unwrap_or_else(|| {
        let name = format!("kv-chaos-{}-{}", campaign::now().replace(':', ""), std::process::id());
        std::env::temp_dir().join(name)
    });
    fs::create_dir(&directory).map_err(|error| format!("{} can't be created: {error}", directory.display()))?;
    let directory = directory.canonicalize().map_err(|error| error.to_string())?;
    let seed = fs::write(directory.join("seed"), format!("{}\n", options.seed));
    let maker = fs::write(directory.join(disks::PID_FILE), format!("{}\n", std::process::id()));
    seed.and(maker).map_err(|error| format!("{}: {error}", directory.display()))?;
    Ok(directory)
}

fn remove_data(directory: &Path) {
    // Ignore errors. Any remaining files stay in the run directory, whose path is printed.
    let _gone = fs::remove_dir_all(directory.join("data"));
    let images = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    for image in
        images.filter(|path| path.extension().is_some_and(|extension| extension == "img" || extension == "cut"))
    {
        let _gone = fs::remove_file(image);
    }
}

/// Returns the number of spare machines that `nemeses` need in order to add nodes to the cluster.
fn spares(nemeses: &[Nemesis]) -> usize {
    if nemeses.contains(&Nemesis::Join) { 2 } else { 0 }
}

fn about(options: &Options, nemeses: &[Nemesis], workloads: &[Workload], namespaces: bool) -> RunMetadata {
    let mut settings = Settings::default();
    let names: Vec<_> = nemeses.iter().map(|nemesis| nemesis.name()).collect();
    settings.others.insert("nemeses".to_owned(), names.join(",").into());
    settings.others.insert("namespaces".to_owned(), namespaces.into());
    settings.others.insert("secure".to_owned(), options.secure.into());
    let workload = if workloads.len() == 1 { workloads[0].name() } else { "mixed" };
    RunMetadata {
        program: "chaos".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        seed: options.seed,
        workload: workload.to_owned(),
        nodes: (1..=options.nodes + spares(nemeses) as u64).map(|node| format!("n{node}")).collect(),
        shards: u64::from(options.shards),
        started: campaign::now(),
        settings,
        ..RunMetadata::default()
    }
}

/// Starts the cluster and the workloads, injects faults, and runs the final checks. Stores the `World` in `shared`, so
/// that the history can still be checked if the run fails or is interrupted.
async fn run_in(
    options: &Options,
    server: PathBuf,
    nemeses: &[Nemesis],
    namespaces: Result<(), String>,
    directory: &Path,
    shared: &OnceCell<World>,
) -> Result<(), String> {
    let workloads = options.workloads()?;
    let setup = Setup {
        server,
        older: options.older.clone(),
        directory: directory.to_owned(),
        nodes: usize::try_from(options.nodes).map_err(|error| error.to_string())?,
        spares: spares(nemeses),
        shards: options.shards,
        namespaces: namespaces.is_ok(),
        proxies: Options::any_requires(nemeses, Requirement::Proxies)
            || (namespaces.is_err() && !Options::any_requires(nemeses, Requirement::Direct)),
        client_proxies: Options::any_requires(nemeses, Requirement::ClientProxies),
        http_data: !options.command.is_empty(),
        disks: Options::any_requires(nemeses, Requirement::Disks),
        clocks: Options::any_requires(nemeses, Requirement::Clocks),
        fake_syncs: options.lying_syncs,
        secure: options.secure,
        flags: options.all_server_flags(nemeses),
    };
    describe(options, nemeses, &setup, namespaces.as_ref().err());

    let (mut cluster, links) = Cluster::prepare(setup)?;
    for node in cluster.numbers() {
        cluster.spawn(node)?;
    }
    cluster.init().await?;

    let endpoints = cluster.endpoints();
    let deadline = if options.patient { LONG_DEADLINE } else { DEADLINE };
    let connect_timeout = if options.secure { SECURE_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
    let access = cluster.access.clone();
    let admin = access.admin().endpoints(&endpoints).connect_timeout(connect_timeout).deadline(deadline);
    let client = admin.connect().await.map_err(|error| error.to_string())?;

    let path = directory.join("run.jsonl");
    let about = about(options, nemeses, &workloads, namespaces.is_ok());
    let recorder = Recorder::start(&path, &about).map_err(|error| format!("{}: {error}", path.display()))?;
    let world = shared.get_or_init(|| World::new(cluster, links, recorder, client));
    world.wait_healthy(START_TIMEOUT).await.map_err(|lacks| format!("the cluster did not become healthy: {lacks}"))?;

    let url = access.url(&endpoints);
    let token = access.add_users(&endpoints).await.map_err(|error| format!("users can't be added: {error}"))?;
    if options.is_aged() {
        age(world).await.map_err(|error| format!("the cluster can't be aged: {error}"))?;
    }

    let builder = Client::builder().url(&url).map_err(|error| error.to_string())?;
    let builder = builder.token(token.clone().unwrap_or_default()).connect_timeout(connect_timeout).deadline(deadline);
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(builder.clone().connect().await.map_err(|error| error.to_string())?);
    }
    let shape = LoadConfig {
        workloads,
        tasks: options.tasks,
        keys: options.keys,
        pause: Duration::from_millis(options.pause_ms),
        deadline,
        key_secs: KEY_SECS,
        seed: options.seed,
    };
    let mut publish_dialers = Vec::new();
    for node in world.nodes().into_iter().filter(|_| options.publishes) {
        let address = world.cluster.borrow().addresses(node).client;
        let access = access.clone();
        publish_dialers.push(Dialer(Arc::new(move || {
            let access = access.clone();
            Box::pin(async move { access.channel(address).await })
        })));
    }
    let chosen = WorkloadSelection {
        data: options.data,
        owns_cluster: true,
        topics: options.topics,
        publish_dialers,
        snapshots: options.snapshots,
        backups: !nemeses.contains(&Nemesis::Backup),
    };
    let data = DataLoad::start(&clients, chosen, options.seed).await?;
    *world.data.borrow_mut() = data;
    let idle_from = world.arcs.borrow_mut().choose_idle();
    *world.load.borrow_mut() = Some(Load::start_with_idle_shards(&clients, &world.recorder, &shape, idle_from));

    let contacts = connection_info(&world.cluster.borrow(), token);
    let under_faults = async {
        sleep(WARM_UP).await;
        let application = world.application.get_or_init(|| Application::new(options, directory, contacts));
        let command = async { (run_application(world, options, application).await, world.recorder.micros()) };
        tokio::join!(inject_faults(world, options, nemeses), command)
    };
    let (injected, (has_succeeded, ended_micros)) = tokio::select! {
        () = watch::watch(world) => unreachable!("the watch has no end"),
        results = under_faults => results,
    };
    if world.is_interrupted.get() {
        return Ok(());
    }
    if let Err(why) = injected.and_then(|()| check_all_faults_injected(options, nemeses, world)) {
        world.record_problem(Kind::Incomplete, why);
    }

    end::heal(world, nemeses, builder).await?;
    if let Some(application) = world.application.get().filter(|_| has_succeeded) {
        // A nemesis that waits for a healthy cluster may inject its fault after the command has exited.
        let has_met_fault = world.first_fault_micros.get().is_some_and(|first| first < ended_micros);
        match application.verify().await {
            Err(how) => world.record_problem(Kind::Application, how),
            Ok(()) if has_met_fault || options.command.is_empty() || nemeses.is_empty() => {}
            Ok(()) => {
                let why = "the command succeeded, but no fault occurred while it ran; add --min-faults to repeat it";
                world.record_problem(Kind::NotTested, why.to_owned());
            }
        }
    }
    Ok(())
}

/// Ages the cluster, and prints how long that took.
async fn age(world: &World) -> Result<(), String> {
    let began = Instant::now();
    let access = world.cluster.borrow().access.clone();
    let nodes: Vec<_> = world.nodes().into_iter().map(|node| world.cluster.borrow().addresses(node).http).collect();
    let builder = access.admin().endpoints(world.cluster.borrow().endpoints()).deadline(START_TIMEOUT);
    let client = builder.connect().await.map_err(|error| error.to_string())?;

    // On a busy machine, the detection of slow nodes moves leaderships, and each move adds an entry to a Raft log.
    // A new cluster of 0.1.8 rejects settings until it has risen from level 1.
    let set = async || client.admin().set("slow-ms", "0").await.map_err(|error| error.to_string());
    harness::until(START_TIMEOUT, set).await?;
    harness::age(&client, &nodes, access.admin_tls()).await?;
    client.admin().unset("slow-ms").await.map_err(|error| error.to_string())?;

    println!("aged        in {:.1} s", began.elapsed().as_secs_f64());
    Ok(())
}

fn connection_info(cluster: &Cluster, token: Option<String>) -> ConnectionInfo {
    let scheme = if cluster.setup().secure { "https" } else { "http" };
    let http = cluster.for_command(|addresses| addresses.http).into_iter().take(cluster.setup().nodes);
    ConnectionInfo {
        url: cluster.access.url(&cluster.for_command(|addresses| addresses.client)),
        http: http.map(|address| format!("{scheme}://{address}")).collect(),
        token,
    }
}

/// Checks that every nemesis injected at least one fault, since the run proves nothing about a fault that never
/// occurred.
///
/// If the run is short, limits the number of faults, or runs a user's command, an idle nemesis is not an error. Its
/// name is only printed.
fn check_all_faults_injected(options: &Options, nemeses: &[Nemesis], world: &World) -> Result<(), String> {
    let faults = world.faults.borrow();
    let idle = nemeses.iter().filter(|nemesis| !faults.contains_key(nemesis.name()));
    let idle: Vec<_> = idle.map(|nemesis| nemesis.name()).collect();
    if idle.is_empty() {
        return Ok(());
    }
    let idle = idle.join(", ");
    // A short run may not have time for every nemesis.
    let longest_pause_ms = options.every_ms.max(2) * 2;
    if options.faults.is_some() || !options.command.is_empty() || options.secs() * 1_000 <= TURN_MS + longest_pause_ms {
        println!("idle        {idle}");
        return Ok(());
    }
    Err(format!("no fault was injected by {idle}, so the run did not test it"))
}

fn describe(options: &Options, nemeses: &[Nemesis], setup: &Setup, no_namespaces: Option<&String>) {
    let names: Vec<_> = nemeses.iter().map(|nemesis| nemesis.name()).collect();
    let limit = if options.command.is_empty() { "for" } else { "while the command runs, at most" };
    println!("chaos       {} {limit} {} s, seed {}", names.join(","), options.secs(), options.seed);
    println!("cluster     {} nodes of {}, {} shards", setup.nodes, setup.server.display(), setup.shards);
    if options.copies() > 1 {
        println!("command     {} copies", options.copies());
    }
    if setup.secure {
        println!("access      TLS and users");
    }
    match no_namespaces {
        None => println!("network     a namespace for each node{}", if setup.proxies { ", with proxies" } else { "" }),
        Some(why) => println!("network     loopback{}: {why}", if setup.proxies { " with proxies" } else { "" }),
    }
}

/// Runs the user's command, if there is one, and returns whether it succeeded. Fault injection stops when the command
/// finishes.
async fn run_application(world: &World, options: &Options, application: &Application) -> bool {
    let needs_more_faults = || options.min_faults.is_some_and(|least| world.faults_recorded() < least);
    let outcome = application.run(|| needs_more_faults() && !world.is_stopping.get()).await;
    if !options.command.is_empty() {
        world.is_stopping.set(true);
    }

    match &outcome {
        Err(how) => world.record_problem(Kind::Application, how.clone()),
        Ok(()) if needs_more_faults() => {
            let fault_count = world.faults_recorded();
            world.record_problem(
                Kind::Incomplete,
                format!("the command saw only {fault_count} faults; raise --secs, or lower --every-ms"),
            );
        }
        Ok(()) => {}
    }
    outcome.is_ok()
}

/// Runs all nemeses concurrently until the time or fault limit is reached, or the run is stopped.
async fn inject_faults(world: &World, options: &Options, nemeses: &[Nemesis]) -> Result<(), String> {
    let every = options.every_ms.max(2);

    let runs = nemeses.iter().enumerate().map(|(number, nemesis)| {
        let random = fastrand::Rng::with_seed(options.seed ^ (number as u64 + 1).wrapping_mul(0xd134_2543_de82_ef95));
        nemesis::repeat(*nemesis, world, random, every / 2..every * 2)
    });

    let time = async {
        let began = Instant::now();
        while began.elapsed().as_secs() < options.secs()
            && !world.is_stopping.get()
            && options.faults.is_none_or(|most| world.faults_recorded() < most)
        {
            sleep(Duration::from_millis(100)).await;
        }
        world.is_stopping.set(true);
        Ok(())
    };

    let (ended, _): (Vec<Result<(), String>>, Result<(), String>) = tokio::join!(
        async {
            let ended = join_all(runs).await;
            // The nemeses return when time is up. A nemesis that fails also stops the run.
            world.is_stopping.set(true);
            ended
        },
        time
    );
    ended.into_iter().collect()
}
