//! Runs the user's commands against the test cluster: first the copies of the application, then the `--verify` script.
//! Each runs under a [`keeper`], so none of their processes outlives the run.

pub(crate) mod keeper;
mod output;
pub(crate) mod processes;

use std::{
    cell::RefCell,
    ffi::OsString,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::{Duration, UNIX_EPOCH},
};

use futures_util::future::try_join_all;
use kv_client::TOKEN_VARIABLE;

use self::keeper::SupervisedCommand;
use super::options::Options;
use crate::harness::until;

/// The user's application under test: its running copies, and the environment variables that describe the run to them.
pub(crate) struct Application {
    options: Options,
    directory: PathBuf,
    variables: Vec<(&'static str, OsString)>,
    copies: Vec<RefCell<State>>,
}

/// The addresses and credentials that the user's commands need to connect to the test cluster.
pub(super) struct ConnectionInfo {
    pub(super) url: String,
    /// The base URL of each node's HTTP port.
    pub(super) http: Vec<String>,
    pub(super) token: Option<String>,
}

/// The state of one copy of the user's application.
enum State {
    Running(SupervisedCommand),
    /// The copy was killed by a nemesis, which will restart it.
    Killed,
    /// This copy of the application hasn't started yet, or its command has exited. Background processes that the
    /// command started may still be running.
    Idle {
        _supervised: Option<SupervisedCommand>,
    },
}

impl Application {
    /// Prepares the user's commands without starting them. Call this when fault injection starts, since the end time in
    /// `KV_TEST_END` is computed from the current time.
    pub(super) fn new(options: &Options, directory: &Path, contacts: ConnectionInfo) -> Self {
        let end = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().saturating_add(options.secs());
        let mut variables = vec![
            ("KV_ENDPOINTS", contacts.url.into()),
            ("KV_TEST_HTTP", contacts.http.join(",").into()),
            ("KV_TEST_SEED", options.seed.to_string().into()),
            ("KV_TEST_DIRECTORY", directory.into()),
            ("KV_TEST_COPIES", options.copies().to_string().into()),
            ("KV_TEST_END", end.to_string().into()),
        ];
        variables.extend(contacts.token.map(|token| (TOKEN_VARIABLE, token.into())));

        let copies = (0..options.copies()).map(|_| RefCell::new(State::Idle { _supervised: None })).collect();
        Self { options: options.clone(), directory: directory.to_owned(), variables, copies }
    }

    /// Runs all copies of the command given after `--`, rerunning each one for as long as `repeats` returns true. If a
    /// copy fails, kills the others and returns an error that describes the failure.
    pub(super) async fn run(&self, repeats: impl Fn() -> bool) -> Result<(), String> {
        let run_copy = async |copy| loop {
            if let Err(how) = self.run_once(copy).await {
                return Err((copy, how));
            }
            if !repeats() {
                return Ok(());
            }
        };
        let Err((copy, how)) = try_join_all((1..=self.copies.len()).map(run_copy)).await else { return Ok(()) };

        // Dropping a copy also waits for its remaining output.
        self.copies.iter().for_each(|state| drop(state.replace(State::Idle { _supervised: None })));
        let message = match self.copies.len() {
            1 => format!("the command failed: {how}"),
            _ => format!("the command failed in copy {copy}: {how}"),
        };
        Err(output::with_tail(message, &self.output_path(Some(copy))))
    }

    async fn run_once(&self, copy: usize) -> Result<(), String> {
        self.start(copy)?;
        let state = &self.copies[copy - 1];
        let ended = self.wait_for(|| match &mut *state.borrow_mut() {
            State::Running(supervised) => supervised.exit_status(),
            State::Killed | State::Idle { .. } => None,
        });
        ended.await?;

        if let State::Running(supervised) = state.replace(State::Killed) {
            state.replace(State::Idle { _supervised: Some(supervised) });
        }
        Ok(())
    }

    /// Runs the `--verify` script, if one was given.
    pub(super) async fn verify(&self) -> Result<(), String> {
        let Some(script) = &self.options.verify else { return Ok(()) };
        let mut supervised = self.spawn(&["sh".into(), "-c".into(), script.into()], None)?;
        let result = self.wait_for(|| supervised.exit_status()).await;
        // Dropping the command also waits for its remaining output.
        drop(supervised);
        result.map_err(|how| output::with_tail(format!("--verify failed: {how}"), &self.output_path(None)))
    }

    /// Returns the path of the output file for a copy of the application, or for the `--verify` script if `copy` is
    /// `None`.
    fn output_path(&self, copy: Option<usize>) -> PathBuf {
        self.directory.join(copy.map_or("verify.output".to_owned(), |copy| format!("command-{copy}.output")))
    }

    /// Returns the running copies of the application, each as its copy number and the id of its supervisor process.
    pub(crate) fn running(&self) -> Vec<(usize, u32)> {
        let running = (1..).zip(&self.copies).filter_map(|(copy, state)| match &mut *state.borrow_mut() {
            State::Running(supervised) => supervised.exit_status().is_none().then(|| (copy, supervised.id())),
            State::Killed | State::Idle { .. } => None,
        });
        running.collect()
    }

    /// Kills all processes of the given copy of the application.
    pub(crate) fn kill(&self, copy: usize) {
        self.copies[copy - 1].replace(State::Killed);
    }

    /// Restarts a copy of the application that was killed. Does nothing if another copy failed in the meantime.
    pub(crate) fn restart(&self, copy: usize) -> Result<(), String> {
        let is_killed = matches!(*self.copies[copy - 1].borrow(), State::Killed);
        if is_killed { self.start(copy) } else { Ok(()) }
    }

    /// Returns the lengths of the application's successive pauses in seconds, as given by `--app-pause-secs`. The
    /// copies of the application take turns being paused.
    pub(crate) fn pause_secs(&self) -> &[u64] {
        &self.options.app_pause_secs
    }

    fn start(&self, copy: usize) -> Result<(), String> {
        // First kill any background processes left over from the previous start.
        self.kill(copy);
        self.copies[copy - 1].replace(State::Running(self.spawn(&self.options.command, Some(copy))?));
        Ok(())
    }

    fn spawn(&self, words: &[OsString], copy: Option<usize>) -> Result<SupervisedCommand, String> {
        SupervisedCommand::spawn(&self.output_path(copy), |command| {
            // The user's own context and token belong to a different cluster.
            command.args(words).env_remove("KV_CONTEXT").env_remove(TOKEN_VARIABLE);
            command.envs(self.variables.clone()).envs(copy.map(|copy| ("KV_TEST_COPY", copy.to_string())));
        })
    }

    async fn wait_for(&self, mut ended: impl FnMut() -> Option<ExitStatus>) -> Result<(), String> {
        let secs = self.options.timeout_secs;
        match until(Duration::from_secs(secs.into()), async || ended().ok_or(())).await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(status.to_string()),
            Err(()) => Err(format!("it was killed after {secs} s; see --timeout-secs")),
        }
    }
}
