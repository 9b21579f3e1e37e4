//! A run: a cluster, honest clients, and one kind of attack after the other.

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

/// The attacked node.
const ATTACKED: usize = 1;
/// Maximum time until an attack has begun.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time between the beginning of an attack and the first measurement. The kernel makes thousands of connections at
/// first, which is not part of the test.
const SETTLE_PAUSE: Duration = Duration::from_secs(1);
/// With `--no-times`, an attack goes on for up to this time until a newcomer is served. A newcomer queues behind the
/// attackers' first calls, which can take a slow build longer than a window. A much longer wait would prove nothing,
/// because the server closes silent connections after 15 s.
const NEWCOMER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time until an attack's connections are closed. The server pings silent ones every 10 s, and waits 5 s for
/// the answer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the attackers to end after they were told to.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes a run. Returns whether all requirements held.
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
        let look = async || match peak.sample(node) {
            Ok(now) if !files_are_back(before.files, now.files) => Err(()),
            looked => Ok(looked.map(drop)),
        };
        // Files that are not back by then count against the node, in `Line::judge`.
        until(CLOSE_TIMEOUT, look).await.unwrap_or(Ok(()))?;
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

/// The attackers' process. Dropping it ends it.
struct Attackers {
    process: Process,
    /// They attack until this pipe is closed.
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

    /// The next line of their output.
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

    /// Waits until the attack has begun.
    async fn wait_ready(&mut self) -> Result<(), String> {
        match self.line(START_TIMEOUT).await?.trim() {
            "ready" => Ok(()),
            other => Err(format!("the attackers said {other:?}")),
        }
    }

    fn cpu(&self) -> Result<Duration, String> {
        usage::usage(self.process.id()).map(|usage| usage.cpu)
    }

    /// Tells them to end, and returns their summary.
    async fn end(mut self) -> Result<Tally, String> {
        drop(self.input.take());
        let line = self.line(EXIT_TIMEOUT).await?;
        serde_json::from_str(&line).map_err(|error| format!("{line:?}: {error}"))
    }
}
