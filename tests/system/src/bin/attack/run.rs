//! Drives an attack run: starts a cluster and the honest clients, then runs each kind of attack in turn.

use std::{
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{ChildStdin, ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use kv_tests::harness::{LocalCluster, Process, until, usage};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};

use crate::{
    attacker::Tally,
    cluster::{Layout, settle, terms},
    honest::HonestClients,
    kinds::{Kind, Port},
    measure::{Peak, WindowTotals},
    options::Options,
    overload,
    report::{self, Line, files_are_back},
};

/// Number of the node that all attacks target.
const ATTACKED: usize = 1;
/// Maximum time to wait for the attacker process to report that it is ready.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between the start of an attack and the first measurement. This keeps the initial burst, in which the kernel
/// sets up thousands of connections, out of the results.
const SETTLE_PAUSE: Duration = Duration::from_secs(1);
/// Maximum time for which an attack keeps running until a newly connected client is served. Only used if timing checks
/// are disabled (`--no-times`).
///
/// New clients queue behind the attackers' first calls, which can take longer than a measurement window on a slow
/// build. A much longer wait would prove nothing, because the server closes unresponsive connections after 15 s.
const NEWCOMER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for the server to close an attack's connections. It pings idle connections every 10 s, and waits 5 s
/// for the reply.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait for the attacker process's summary after closing its stdin.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the selected attacks or the overload test, and returns whether all requirements were met. The run directory is
/// kept on failure.
pub(crate) async fn run(options: &Options, server: PathBuf) -> Result<bool, String> {
    let is_overload = options.kind == "overload";
    let kinds = if is_overload { Vec::new() } else { options.kinds()? };
    let layout = Layout::new(server)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    let work = async {
        if is_overload { overload::run(options, &layout).await } else { run_in(options, &kinds, &layout).await }
    };
    let ran = tokio::select! {
        ran = work => ran,
        _ = interrupt.recv() => Err("interrupted".to_owned()),
        _ = terminate.recv() => Err("told to end".to_owned()),
    };
    if !ran.as_ref().is_ok_and(|held| *held) {
        println!("directory   {}", layout.keep().display());
    }
    ran
}

async fn run_in(options: &Options, kinds: &[Kind], layout: &Layout) -> Result<bool, String> {
    println!("attack      {}", layout.describe());
    let flags: Vec<_> = options.server_flags.split_whitespace().collect();
    let mut cluster = layout.start(&flags).await?;
    let honest = HonestClients::start(&cluster, ATTACKED, options, layout.directory()).await?;
    settle(&honest.client).await?;
    report::print_head();
    let mut held = true;
    for kind in kinds {
        let line = try_kind(options, *kind, &mut cluster, &honest).await?;
        line.print();
        held &= line.broken.is_empty();
        if let Some(out) = &options.out {
            line.append(out)?;
        }
    }
    let broken = honest.judge().await?;
    broken.iter().for_each(|broken| println!("VIOLATION   {broken}"));
    Ok(held && broken.is_empty())
}

async fn try_kind(
    options: &Options,
    kind: Kind,
    cluster: &mut LocalCluster,
    honest: &HonestClients,
) -> Result<Line, String> {
    let node = cluster.process(ATTACKED).ok_or("the attacked node does not run")?;
    let addresses = cluster.addresses(ATTACKED);
    let target = match kind.port {
        Port::Client => addresses.client,
        Port::Peer => addresses.peer,
        Port::Http => addresses.http,
    };
    let status = async || honest.client.status().await.map_err(|error| error.to_string());
    let before = usage::usage(node)?;
    let terms_before = terms(&status().await?);
    let peak = Peak::default();
    let length = Duration::from_secs(options.secs);
    let mut quiet = WindowTotals::default();
    let mut attacked = WindowTotals::default();
    let mut tally = Tally::default();
    let mut attacker_cpu = Duration::ZERO;
    let mut attacked_time = Duration::ZERO;
    let mut back_secs = 0.0_f64;
    let mut broken = Vec::new();
    for _ in 0..options.rounds {
        let cpu = usage::usage(node)?.cpu;
        let (window, newcomers) = honest.window(length).await;
        quiet.add(window, newcomers, usage::usage(node)?.cpu.saturating_sub(cpu));

        let mut attackers = Attackers::start(kind, &target.to_string(), options)?;
        peak.during(node, attackers.wait_ready()).await??;
        peak.during(node, sleep(SETTLE_PAUSE)).await?;
        let own = attackers.cpu()?;
        let began = Instant::now();
        let mut next_length = length;
        loop {
            let cpu = peak.sample(node)?.cpu;
            let (window, newcomers) = peak.during(node, honest.window(next_length)).await?;
            let awaits_newcomer = options.no_times && newcomers.latencies.is_empty();
            attacked.add(window, newcomers, peak.sample(node)?.cpu.saturating_sub(cpu));

            next_length = length.min(NEWCOMER_TIMEOUT.saturating_sub(began.elapsed()));
            if !awaits_newcomer || next_length.is_zero() {
                break;
            }
        }
        attacked_time += began.elapsed();
        attacker_cpu += attackers.cpu()?.saturating_sub(own);

        let one = attackers.end().await?;
        tally.opened += one.opened;
        tally.refused += one.refused;
        tally.ended += one.ended;
        tally.sent_bytes += one.sent_bytes;
        tally.open_max = tally.open_max.max(one.open_max);
        let ended = Instant::now();
        let check = async || match peak.sample(node) {
            Ok(now) if !files_are_back(before.files, now.files) => Err(()),
            looked => Ok(looked.map(drop)),
        };
        // A timeout is not an error here. `Line::judge` reports any files that are still open.
        until(CLOSE_TIMEOUT, check).await.unwrap_or(Ok(()))?;
        back_secs = back_secs.max(ended.elapsed().as_secs_f64());
        if let Err(ended) = cluster.check_running() {
            broken.push(ended);
        }
    }

    let most = peak.peak();
    let mut line = Line {
        kind: kind.name(),
        version: env!("CARGO_PKG_VERSION"),
        seed: options.seed,
        rounds: options.rounds,
        secs: options.secs,
        rate: options.rate,
        quiet: quiet.stats(),
        attacked: attacked.stats(),
        resident_before_bytes: before.resident_bytes,
        resident_peak_bytes: most.resident_bytes,
        files_before: before.files,
        files_peak: most.files,
        files_after: usage::usage(node)?.files,
        files_back_secs: back_secs,
        elections: terms(&status().await?).saturating_sub(terms_before),
        attacker_cores: attacker_cpu.as_secs_f64() / attacked_time.as_secs_f64(),
        attackers: tally,
        broken,
    };
    line.judge(!options.no_times);
    Ok(line)
}

/// A handle to the attacker child process. Dropping it kills the process.
struct Attackers {
    process: Process,
    /// The attacker process's stdin. Closing it stops the attack.
    input: Option<ChildStdin>,
    output: Option<BufReader<ChildStdout>>,
}

impl Attackers {
    fn start(kind: Kind, target: &str, options: &Options) -> Result<Self, String> {
        let own = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut command = Command::new(own);
        command
            .args(["--attacker", &kind.name(), "--target", target, "--seed", &options.seed.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command)?;
        let (input, output) = process.take_pipes().unzip();
        Ok(Self { process, input, output: output.map(BufReader::new) })
    }

    /// Reads the next line from the attacker process's stdout, with a timeout of `wait`.
    async fn line(&mut self, wait: Duration) -> Result<String, String> {
        let mut output = self.output.take().ok_or("the attackers say nothing any more")?;
        let read = tokio::task::spawn_blocking(move || {
            let mut line = String::new();
            let read = output.read_line(&mut line);
            (output, read.map(|_| line))
        });
        let (output, line) = timeout(wait, read)
            .await
            .map_err(|_| "the attackers say nothing".to_owned())?
            .map_err(|error| error.to_string())?;
        self.output = Some(output);
        line.map_err(|error| error.to_string())
    }

    /// Waits until the attacker process reports that the attack has started.
    async fn wait_ready(&mut self) -> Result<(), String> {
        match self.line(START_TIMEOUT).await?.trim() {
            "ready" => Ok(()),
            other => Err(format!("the attackers said {other:?}")),
        }
    }

    fn cpu(&self) -> Result<Duration, String> {
        usage::usage(self.process.id()).map(|usage| usage.cpu)
    }

    /// Stops the attack, and returns the attacker process's counters.
    async fn end(mut self) -> Result<Tally, String> {
        drop(self.input.take());
        let line = self.line(EXIT_TIMEOUT).await?;
        serde_json::from_str(&line).map_err(|error| format!("{line:?}: {error}"))
    }
}
