//! The end of a run. All faults are undone; then the cluster has to become whole, take writes, and hold all
//! acknowledged ones. After that the history is judged.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::BufReader,
    path::Path,
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::ClientBuilder;
use kv_judge::{
    checkers::{self, Status, text},
    history::{Answer, End, Name, index::Index, run::Run, transactions::Step},
    report,
};
use tokio::time::timeout;

use crate::{
    chaos::{
        waits::{self, Waits},
        world::{World, arcs::Arcs, changes, watch},
    },
    workloads::Workload,
};

/// The cluster must be whole this long after all faults are undone.
const WHOLE_WAIT: Duration = Duration::from_secs(60);
/// Each shard must take a write within this time after that.
const WRITE_WAIT: Duration = Duration::from_secs(5);
/// Longest wait for a node's metrics.
const METRICS_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of lines of a node's log that are shown. More are only counted.
const LINES_SHOWN_MAX: usize = 5;

/// Brings the cluster back, checks that it serves, reads every key, and keeps the nodes' metrics.
pub(crate) async fn heal(world: &World, builder: ClientBuilder) -> Result<(), String> {
    watch::look_for_the_dead(world);
    for node in world.nodes() {
        let is_down = world.cluster.borrow().process(node).is_none() && !world.out.borrow().contains(&node);
        if is_down {
            world.cluster.borrow_mut().spawn(node)?;
        }
    }

    // After a violation, or with a node that stays out, changes may never end.
    let can_settle = world.out.borrow().is_empty() && world.violations.borrow().is_empty();
    if can_settle && let Err(why) = changes::settle(world).await {
        world.violated(why);
    }
    if let Err(lacks) = world.wait_whole(WHOLE_WAIT).await {
        world.violated(format!("not whole {} s after all faults were undone: {lacks}", WHOLE_WAIT.as_secs()));
    }

    let shards = world.arcs.borrow().shards();
    let probes = join_all(shards.iter().map(|shard| world.probe(*shard))).await;
    for (shard, took) in shards.iter().zip(probes) {
        match took {
            Some(took) if took <= WRITE_WAIT => {}
            Some(took) => world.violated(format!("a write to shard {shard} took {took:?} after all was whole")),
            None => world.violated(format!("shard {shard} took no write after all was whole")),
        }
    }

    // The workloads stop before the final reads, so that these see every acknowledged write.
    let load = world.load.borrow_mut().take();
    if let Some(mut load) = load {
        load.stop().await?;
        if let Some(count) = load.snapshots() {
            println!("snapshots   {count} among the transactions");
        }
        // A new client, so that the result does not depend on what the others have cached.
        let client = builder.connect().await.unwrap_or_else(|error| {
            world.violated(format!("no client could connect in the end: {error}"));
            world.client.clone()
        });
        let (keys, unread) = load.final_reads(client).await;
        if !unread.is_empty() {
            world.violated(format!(
                "{} of {keys} keys could not be read in the end, first {}",
                unread.len(),
                unread[0]
            ));
        }
    }

    let data = world.data.borrow_mut().take();
    if let Some(mut data) = data {
        let findings = data.finish().await?;
        // The cluster is whole, so a final read that fails is an error of the store.
        for violation in findings.iter().flat_map(|finding| finding.violations().into_iter().chain(finding.unread())) {
            world.violated(violation);
        }
        *world.findings.borrow_mut() = findings;
    }

    // The judges have to know of a split that the cluster made by itself meanwhile.
    world.status().await?;
    keep_metrics(world).await;
    look_for_panics(world);
    Ok(())
}

async fn keep_metrics(world: &World) {
    let access = world.cluster.borrow().access.clone();
    for node in world.nodes() {
        let (address, directory) = {
            let cluster = world.cluster.borrow();
            (cluster.addresses(node).http, cluster.setup().directory.clone())
        };
        // A node that stays out has no metrics.
        if let Ok(Some(text)) = timeout(METRICS_WAIT, access.metrics(address)).await {
            let _kept = fs::write(directory.join(format!("node-{node}.metrics")), text);
        }
    }
}

/// A panic that was caught took a replica out of service or stopped the node: either is a bug.
fn look_for_panics(world: &World) {
    for node in world.cluster.borrow().machines() {
        let text = fs::read(world.cluster.borrow().log_file(node)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> =
            text.lines().filter(|line| line.contains("panicked") || line.contains("quarantined")).collect();
        if !lines.is_empty() {
            let shown = lines[..lines.len().min(LINES_SHOWN_MAX)].join("\n");
            world.violated(format!("node {node} logged {} lines of panics: {shown}", lines.len()));
        }
    }
}

/// The judgement of a run's history.
pub(crate) struct Judged {
    pub(crate) operations: usize,
    /// The number of answers of each kind.
    pub(crate) answers: BTreeMap<String, u64>,
    /// The longest times that callers waited.
    pub(crate) waits: Waits,
    pub(crate) violations: Vec<String>,
    /// Workloads without any acknowledged write.
    pub(crate) silent: Vec<Workload>,
}

/// Judges the history of a run and writes its page beside it. `patience` is the deadline of calls that must not fail
/// before it.
pub(crate) fn judge(
    path: &Path,
    arcs: &Arcs,
    workloads: &[Workload],
    patience: Option<Duration>,
) -> Result<Judged, String> {
    let file = File::open(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let run = Run::read(BufReader::new(file)).map_err(|error| format!("{}: {error}", path.display()))?;

    let mut answers: BTreeMap<String, u64> = BTreeMap::new();
    for operation in run.history.operations() {
        let name = match operation.answer() {
            None => "never".to_owned(),
            Some(Answer::Read { .. }) => "read".to_owned(),
            Some(Answer::Written { .. }) => "written".to_owned(),
            Some(Answer::Accepted { .. }) => "accepted".to_owned(),
            Some(Answer::Durability(durability)) => format!("{durability:?}").to_lowercase(),
            Some(Answer::Failed { kind, outcome, .. }) => format!("{}/{outcome:?}", kind.name()),
        };
        *answers.entry(name).or_default() += 1;
    }

    for transaction in &run.transactions {
        let name = match transaction.end() {
            End::Ok => "transaction/committed",
            End::Fail => "transaction/NotApplied",
            End::Info => "transaction/Unknown",
        };
        *answers.entry(name.to_owned()).or_default() += 1;
    }

    if run.final_reads_from().is_none() {
        return Err("the run has no final reads".to_owned());
    }
    let silent = workloads.iter().filter(|workload| !is_heard(**workload, &run)).copied().collect();

    // This program knows the shard of each key, so that the promises about a shard are judged over all of its keys.
    let index = Index::with_shards(&run.history, |key| arcs.shard_of(key.as_str()));
    let judged = checkers::judge_by(&run, &index);
    let mut violations: Vec<_> = judged
        .violations()
        .map(|(promise, violated)| format!("{}\n{}", promise.words(), text::violation(violated)))
        .collect();
    // An undecided promise has not passed.
    violations.extend(judged.findings.iter().filter_map(|finding| match &finding.status {
        Status::Undecided(why) => Some(format!("undecided: {}: {why}", finding.promise.words())),
        _ => None,
    }));
    violations.extend(patience.and_then(|time| waits::impatient(run.history.operations(), time)));

    let page = path.with_extension("html");
    let command = format!("kv-test check {}", path.display());
    fs::write(&page, report::html(&run, &judged, &command)).map_err(|error| format!("{}: {error}", page.display()))?;
    let waits = Waits::of(run.history.operations());
    Ok(Judged {
        operations: run.history.operations().len() + run.transactions.len(),
        answers,
        waits,
        violations,
        silent,
    })
}

/// Whether any write of a workload was acknowledged.
fn is_heard(workload: Workload, run: &Run) -> bool {
    if workload == Workload::Transactions {
        let committed = run.transactions.iter().filter(|transaction| transaction.end() == End::Ok);
        return committed.flat_map(|transaction| &transaction.steps).any(|step| matches!(step, Step::Append(..)));
    }

    let is_own = |key: &Name| key.as_str().split('/').next() == Some(workload.name());
    run.history.operations().iter().any(|operation| {
        operation.call.key().is_some_and(is_own)
            && matches!(operation.answer(), Some(Answer::Written { .. } | Answer::Accepted { .. }))
    })
}
