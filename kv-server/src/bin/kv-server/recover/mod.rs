//! `kv-server recover` recovers a cluster that has permanently lost a majority of its nodes.
//!
//! The command reads the surviving data directories and reports which data is kept and which may be lost. It modifies
//! the directories only with `--apply`, and only after the operator has named the lost nodes, either at a terminal
//! prompt or with a flag.

mod report;

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal, Write},
    path::PathBuf,
    process::ExitCode,
};

use indicatif::{ProgressBar, ProgressStyle};
use kv_client::admin::format::count;
use kv_common::text::shown_path;
use kv_core::{recovery::Left, shard_map::Standing, types::NodeId, users::USERS_PATH};
use kv_server::{
    Failure, Trouble,
    recovery::{LeftCluster, Reading},
};

use crate::{
    cli::{Recover, config_error},
    output::print_line,
};

/// Reports which data a recovery may lose, and performs the recovery if `--apply` was given.
pub(crate) fn run(arguments: &Recover) -> Result<ExitCode, Failure> {
    let mut cluster = read(&arguments.directories)?;
    let needed = RequiredConfirmations::of(&cluster);
    if let Err(failure) = cluster.check_logs()
        && !arguments.from_checkpoints
    {
        let command = needed.dry_run(&arguments.directories);
        let message = format!("{failure}. Or see what its checkpoints still hold:\n    {command}");
        return Err(Failure { message, ..failure });
    }

    cluster.set_min_revision(arguments.min_revision)?;
    let mut command = needed.command(&arguments.directories);
    command.extend(arguments.min_revision.map(|minimum| format!(" --min-revision {minimum}")));
    let mut text = report::describe_plan(&cluster);
    if arguments.directories.iter().any(|directory| directory.join(USERS_PATH).exists()) {
        text += "\n\nAuthentication stays on. Revocations that only lost nodes had are lost: check `kv user list`.";
    }
    if !arguments.apply {
        print_line(format_args!("{text}\n\nNothing was changed. To proceed with this plan:\n    {command}"));
        return Ok(ExitCode::SUCCESS);
    }
    // The confirmation prompt follows this text, so print both to stderr.
    eprintln!("{text}\n");
    needed.confirm(&cluster, arguments, &command)?;
    let done = report::describe_next_steps(&cluster);
    cluster.carry_out()?;
    print_line(done);
    Ok(ExitCode::SUCCESS)
}

fn read(directories: &[PathBuf]) -> Result<LeftCluster, Failure> {
    let style = ProgressStyle::with_template("reading {msg} [{bar:30}] {bytes} of {total_bytes}")
        .expect("the template is valid");
    // The bar is hidden unless stderr is a terminal.
    let bar = ProgressBar::new(0).with_style(style.progress_chars("=> "));
    let cluster = LeftCluster::read_despite_lost_logs(directories, |reading: Reading<'_>| {
        bar.set_length(reading.all);
        bar.set_message(shown_path(reading.path));
        bar.set_position(reading.done);
    });
    bar.finish_and_clear();
    cluster
}

/// The losses that the operator must confirm before a recovery modifies any data directory.
#[derive(Debug, PartialEq, Eq)]
struct RequiredConfirmations {
    lost: BTreeSet<u64>,
    empty_shards: usize,
    has_lost_logs: bool,
}

impl RequiredConfirmations {
    fn of(cluster: &LeftCluster) -> Self {
        let recovery = cluster.recovery();
        Self {
            lost: recovery.lost.iter().map(|node| node.0).collect(),
            empty_shards: recovery.shards.iter().filter(|shard| shard.left == Left::Nothing).count(),
            has_lost_logs: !cluster.lost_logs().is_empty(),
        }
    }

    fn lost(&self) -> String {
        self.lost.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
    }

    /// Returns the `kv-server recover` command line for a dry run, which only prints the report.
    fn dry_run(&self, directories: &[PathBuf]) -> String {
        let mut command = "kv-server recover".to_owned();
        for directory in directories {
            command += &format!(" {}", report::shell_quote(directory));
        }
        if self.has_lost_logs {
            command += " --from-checkpoints";
        }
        command
    }

    /// Returns the `kv-server recover` command line that applies the recovery without prompting.
    fn command(&self, directories: &[PathBuf]) -> String {
        let mut command = self.dry_run(directories) + " --apply";
        if !self.lost.is_empty() {
            command += &format!(" --lost-nodes {}", self.lost());
        }
        if self.empty_shards > 0 {
            command += &format!(" --empty-shards {}", self.empty_shards);
        }
        command
    }

    /// Checks that the command-line flags confirm the lost nodes and the number of empty shards. On a terminal, prompts
    /// for any confirmation that the flags omit.
    fn confirm(&self, cluster: &LeftCluster, given: &Recover, command: &str) -> Result<(), Failure> {
        let is_asked = io::stdin().is_terminal() && io::stderr().is_terminal();
        let usage =
            |what: String| Err(config_error(format!("{what}. Nothing was changed. To proceed:\n    {command}")));

        // Rerunning the same command after a failure must work, even if the failed run already removed the lost nodes.
        let mut lost: BTreeSet<u64> = given.lost_nodes.iter().copied().collect();
        let members = &cluster.recovery().map.members;
        lost.retain(|id| self.lost.contains(id) || members.standing(NodeId(*id)) != Standing::Removed);
        if lost != self.lost {
            if !lost.is_empty() {
                let given = report::nodes(&ids(&lost));
                let own = report::nodes(&ids(&self.lost));
                return usage(format!("--lost-nodes names {given}, but the recovery found {own} lost"));
            }
            if !is_asked {
                return usage("the lost nodes must be named".to_owned());
            }
            ask("To proceed, type the ids of the lost nodes, separated by commas: ", |answer| {
                let typed = answer.split([',', ' ']).filter(|id| !id.is_empty()).map(str::parse);
                typed.collect::<Result<BTreeSet<u64>, _>>().is_ok_and(|typed| typed == self.lost)
            })?;
        }

        let empty = given.empty_shards.unwrap_or_default();
        let is_partly_done = empty > self.empty_shards && cluster.was_interrupted();
        if empty != self.empty_shards && !is_partly_done {
            if given.empty_shards.is_some() || !is_asked {
                let shards = count(self.empty_shards as u64, "shard");
                return usage(format!("you must accept the complete loss of {shards}"));
            }
            ask("To proceed, type the number of shards that will start empty: ", |answer| {
                answer.parse() == Ok(self.empty_shards)
            })?;
        }
        Ok(())
    }
}

fn ids(nodes: &BTreeSet<u64>) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

fn ask(question: &str, is_correct: impl FnOnce(&str) -> bool) -> Result<(), Failure> {
    eprint!("{question}");
    let mut answer = String::new();
    let read = io::stderr().flush().and_then(|()| io::stdin().read_line(&mut answer));
    (read.is_ok() && is_correct(answer.trim()))
        .ok_or_else(|| Failure::new(Trouble::Internal, "the answer does not match; nothing was changed"))
}
