//! Runs the user's commands against the cluster of a run, and ends every process that they leave behind.

use std::{
    ffi::OsStr,
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use kv_client::TOKEN_VARIABLE;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use super::{machines::tools::Tool, options::Options};
use crate::harness::{Process, until};

/// The user's commands, and what they learn of the run.
pub(super) struct Application<'a> {
    pub(super) options: &'a Options,
    pub(super) directory: &'a Path,
    pub(super) url: &'a str,
    pub(super) token: Option<&'a str>,
}

impl Application<'_> {
    /// Runs the command after `--`. The error says how it failed.
    pub(super) async fn run(&self) -> Result<(), String> {
        let Some((program, arguments)) = self.options.command.split_first() else { return Ok(()) };
        self.wait_for(self.command(program).args(arguments)).await.map_err(|how| format!("the command failed: {how}"))
    }

    /// Runs the command of `--verify`, if there is one.
    pub(super) async fn verify(&self) -> Result<(), String> {
        let Some(script) = &self.options.verify else { return Ok(()) };
        self.wait_for(self.command("sh".as_ref()).args(["-c", script]))
            .await
            .map_err(|how| format!("--verify failed: {how}"))
    }

    fn command(&self, program: &OsStr) -> Command {
        let mut command = Command::new(program);
        // If this program is killed, the kernel kills the command.
        if let Some(setpriv) = Tool::Setpriv.path() {
            command = Command::new(setpriv);
            command.args(["--pdeathsig", "KILL", "--"]).arg(program);
        }

        // The user's own context and token are those of another cluster.
        command.env_remove("KV_CONTEXT").env_remove(TOKEN_VARIABLE);
        command.env("KV_ENDPOINTS", self.url).envs(self.token.map(|token| (TOKEN_VARIABLE, token)));
        command.env("KV_TEST_SEED", self.options.seed.to_string()).env("KV_TEST_DIRECTORY", self.directory);

        // A script that cleans up with `kill 0` must not hit the nodes.
        command.process_group(0).stdin(Stdio::null());
        command
    }

    async fn wait_for(&self, command: &mut Command) -> Result<(), String> {
        let secs = self.options.timeout_secs;
        let mut process = Process::spawn(command)?;
        match until(Duration::from_secs(secs.into()), async || process.ended().ok_or(())).await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(status.to_string()),
            Err(()) => Err(format!("it was killed after {secs} s; see --timeout-secs")),
        }
    }
}

/// Makes orphaned descendants children of this process, even daemons. Dropping it kills them.
pub(super) struct Orphans {
    /// Children from before the run, such as a `tee` of the shell that became this process.
    spared: Vec<Pid>,
}

impl Orphans {
    pub(super) fn adopt() -> Result<Self, String> {
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
            .map_err(|error| format!("orphans can't be adopted: {error}"))?;
        #[cfg(not(target_os = "linux"))]
        eprintln!("chaos: end any processes that the command leaves behind; only on Linux can chaos do that");

        Ok(Self { spared: children() })
    }
}

impl Drop for Orphans {
    fn drop(&mut self) {
        // The children of each killed process become ours in turn.
        while let Some(child) = children().into_iter().find(|child| !self.spared.contains(child)) {
            if let Err(error) =
                kill_process(child, Signal::KILL).and_then(|()| waitpid(Some(child), WaitOptions::empty()))
            {
                eprintln!("chaos: process {} can't be ended: {error}", child.as_raw_nonzero());
                self.spared.push(child);
            }
        }
    }
}

fn children() -> Vec<Pid> {
    let own = std::process::id().to_string();
    let child = |entry: fs::DirEntry| {
        let id = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        // The name in brackets may hold anything. The state and the parent follow it.
        (String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(1)? == own).then_some(id)
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(child).collect()
}
