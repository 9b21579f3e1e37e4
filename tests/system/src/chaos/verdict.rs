//! Checks the results of a chaos run, however it ended. The exit status, the printed summary and the HTML report are
//! all derived from one [`Outcome`].

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::BufReader,
    path::Path,
};

use kv_judge::{
    checkers::{
        self, CheckResults,
        outcome::{Kind, Outcome},
    },
    history::{Answer, Name, OperationOutcome, index::Index, run::Run, transactions::Step},
    records::chaos::ChaosRunRecord,
    report,
};

use crate::{
    chaos::{
        campaign, end,
        nemesis::Nemesis,
        options::Options,
        waits::{self, LONG_DEADLINE, LongestWaits},
        world::World,
    },
    workloads::Workload,
};

/// The recorded history of a chaos run, together with the checker results and the overall outcome.
#[derive(Default)]
pub(super) struct Report {
    pub(super) outcome: Outcome,
    run: Run,
    judged: CheckResults,
    /// A summary of all runs in the `--campaign` file, if one was given.
    campaign: Option<String>,
}

impl Report {
    /// Checks the results of a chaos run and builds its report. `world` is the run's shared state, or `None` if the
    /// cluster never started. `ran` is an error if the run ended early.
    pub(super) fn new(options: &Options, nemeses: &[Nemesis], world: Option<&World>, ran: Result<(), String>) -> Self {
        let mut report = Self::default();
        let is_complete = ran.is_ok();
        if let Some(world) = world {
            end::check_for_panics(world);
            report.outcome = world.outcome.take();

            let mut judged = report.judge(options, world, is_complete);
            if is_complete {
                judged = judged.and_then(|()| report.close(options, nemeses, world));
            }
            report.record_step(judged);
        }
        report.record_step(ran);
        report
    }

    fn record_step(&mut self, step: Result<(), String>) {
        if let Err(why) = step {
            self.outcome.add(Kind::Incomplete, why);
        }
    }

    fn judge(&mut self, options: &Options, world: &World, is_complete: bool) -> Result<(), String> {
        let path = world.recorder.finish().map_err(|error| format!("the history can't be written: {error}"))?;
        let file = File::open(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        self.run = Run::read(BufReader::new(file)).map_err(|error| format!("{}: {error}", path.display()))?;

        // Knowing each key's shard allows per-shard guarantees to be checked across all of a shard's keys. A run that
        // ended early may have missed the last split, so it is checked without that information.
        self.judged = if is_complete {
            let index = Index::with_shards(&self.run.history, |key| world.arcs.borrow().shard_of(key.as_str()));
            checkers::judge_with_index(&self.run, &index)
        } else {
            checkers::judge(&self.run)
        };
        self.outcome.add_history(&self.judged);

        if options.patient
            && !world.is_interrupted.get()
            && let Some(why) = waits::find_early_failures(self.run.history.operations(), LONG_DEADLINE)
        {
            self.outcome.add(Kind::Violation, why);
        }
        Ok(())
    }

    /// Appends a record of the completed run to the `--campaign` file, if one was given. Also checks that every
    /// workload had at least one acknowledged write.
    fn close(&mut self, options: &Options, nemeses: &[Nemesis], world: &World) -> Result<(), String> {
        self.run.final_reads_from().ok_or("the run has no final reads")?;
        if let Some(path) = &options.campaign {
            campaign::add(path, &self.line(options, nemeses, world))?;
            self.campaign = Some(campaign::summarize(path)?);
        }

        match options.workloads()?.into_iter().find(|workload| !has_acknowledged_write(*workload, &self.run)) {
            Some(workload) => Err(format!("no write of the workload {workload} succeeded, so the run did not test it")),
            None => Ok(()),
        }
    }

    fn line(&self, options: &Options, nemeses: &[Nemesis], world: &World) -> ChaosRunRecord {
        // A campaign record has a single list of problems. Include inconclusive results, so that the run doesn't count
        // as clean.
        let is_of_store = |kind| matches!(kind, Kind::Violation | Kind::Slow | Kind::Undecided);
        let problems = self.outcome.problems.iter().filter(|problem| is_of_store(problem.kind));
        let setup = world.cluster.borrow().setup().clone();
        let now = campaign::now();
        ChaosRunRecord {
            date: now.split('T').next().unwrap_or_default().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            seed: options.seed,
            nodes: setup.nodes,
            namespaces: setup.namespaces,
            nemeses: nemeses.iter().map(|nemesis| nemesis.name().to_owned()).collect(),
            workload: [
                options.workload.as_str(),
                if options.data { ",data" } else { "" },
                if options.topics { ",topics" } else { "" },
                if options.publishes { ",publishes" } else { "" },
                if options.snapshots { ",snapshots" } else { "" },
            ]
            .concat(),
            secs: world.recorder.micros() / 1_000_000,
            faults: world.faults.borrow().clone(),
            operations: self.operations() as u64,
            failover_ms: world.failovers.borrow().kills.iter().flatten().map(|took| took.as_millis() as u64).collect(),
            violations: problems.map(ToString::to_string).collect(),
        }
    }

    fn operations(&self) -> usize {
        self.run.history.operations().len() + self.run.transactions.len()
    }

    pub(super) fn write_page(&mut self, directory: &Path) {
        let command = format!("kv-test check {}", directory.join("run.jsonl").display());
        let page = directory.join("run.html");
        if let Err(error) = fs::write(&page, report::html(&self.run, &self.judged, &self.outcome, &command)) {
            // Remove any partially written report, since it would show an outdated verdict.
            let _gone = fs::remove_file(&page);
            self.outcome.add(Kind::Incomplete, format!("{}: {error}", page.display()));
        }
    }

    pub(super) fn print(&self, options: &Options, world: Option<&World>) {
        if let Some(world) = world {
            println!("operations  {}: {:?}", self.operations(), answers(&self.run));
            world.findings.borrow().iter().for_each(|finding| println!("{finding}"));
            println!("waits       {}", LongestWaits::of(self.run.history.operations()));
            println!("faults      {:?}", world.faults.borrow());
            let resident: Vec<_> =
                world.resident_bytes_max.borrow().values().map(|bytes| bytes / 1024 / 1024).collect();
            println!("memory      at most {resident:?} MiB");
            world.failovers.borrow().print();
        }
        if let Some(totals) = &self.campaign {
            println!("campaign    {totals}");
        }
        println!("{}", last_lines(&self.outcome, !options.command.is_empty()));
    }
}

/// Returns the process exit status for `outcome`.
pub(super) fn status(outcome: &Outcome) -> u8 {
    match outcome.worst() {
        None => 0,
        Some(Kind::Violation | Kind::Application) => 1,
        Some(Kind::NotTested | Kind::Undecided | Kind::Slow | Kind::Incomplete) => 2,
    }
}

fn last_lines(outcome: &Outcome, has_command: bool) -> String {
    let (violations, others): (Vec<_>, Vec<_>) =
        outcome.problems.iter().partition(|problem| problem.kind == Kind::Violation);
    let mut lines: Vec<_> = violations.iter().map(ToString::to_string).collect();
    lines.push(format!("violations  {}", violations.len()));
    lines.extend(others.iter().map(ToString::to_string));

    if has_command && others.iter().all(|problem| matches!(problem.kind, Kind::Undecided | Kind::Slow)) {
        lines.push("application passed".to_owned());
    }
    lines.push(format!("verdict     {}", outcome.headline()));
    lines.join("\n")
}

/// Counts the operations and transactions in `run` by result, such as `read`, `written` or a kind of error.
fn answers(run: &Run) -> BTreeMap<String, u64> {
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
        let name = match transaction.outcome() {
            OperationOutcome::Ok => "transaction/committed",
            OperationOutcome::Fail => "transaction/NotApplied",
            OperationOutcome::Info => "transaction/Unknown",
        };
        *answers.entry(name.to_owned()).or_default() += 1;
    }
    answers
}

/// Returns whether `run` contains at least one acknowledged write from `workload`.
fn has_acknowledged_write(workload: Workload, run: &Run) -> bool {
    if workload == Workload::Transactions {
        let committed = run.transactions.iter().filter(|transaction| transaction.outcome() == OperationOutcome::Ok);
        return committed.flat_map(|transaction| &transaction.steps).any(|step| matches!(step, Step::Append(..)));
    }

    let is_own = |key: &Name| key.as_str().split('/').next() == Some(workload.name());
    run.history.operations().iter().any(|operation| {
        operation.call.key().is_some_and(is_own)
            && matches!(operation.answer(), Some(Answer::Written { .. } | Answer::Accepted { .. }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_the_last_lines_and_the_page_agree_on_each_way_to_fail() {
        let directory = tempfile::tempdir().unwrap();
        let mut report = Report::default();

        // The problems accumulate, so this also checks that each kind takes precedence over the earlier ones.
        for (kind, expected, class, headline) in [
            (Kind::NotTested, 2, "undecided", "The application was not tested"),
            (Kind::Undecided, 2, "undecided", "Undecided"),
            (Kind::Slow, 2, "undecided", "The machine was too slow"),
            (Kind::Incomplete, 2, "undecided", "The run is incomplete"),
            (Kind::Application, 1, "violated", "The application failed"),
            (Kind::Violation, 1, "violated", "A promise was broken"),
        ] {
            report.outcome.add(kind, format!("<{kind:?}>"));
            report.write_page(directory.path());
            assert_eq!(status(&report.outcome), expected);

            let lines = last_lines(&report.outcome, true);
            assert!(lines.contains(&format!("verdict     {headline}")), "{lines}");
            assert!(lines.contains(&format!("<{kind:?}>")), "{lines}");
            assert!(!lines.contains("passed"), "{lines}");

            let page = fs::read_to_string(directory.path().join("run.html")).unwrap();
            assert!(page.contains(&format!("banner {class}")), "{page}");
            assert!(page.contains(&format!("<strong>{headline}")), "{page}");
            assert!(page.contains(&format!("&lt;{kind:?}&gt;")), "{page}");
        }
    }

    #[test]
    fn a_run_whose_page_is_lost_has_not_passed() {
        let mut report = Report::default();
        report.write_page(&tempfile::tempdir().unwrap().path().join("missing"));
        assert_eq!(status(&report.outcome), 2);
    }
}
