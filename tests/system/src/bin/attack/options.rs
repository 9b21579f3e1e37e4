//! Command-line options of `attack`.

use std::path::PathBuf;

use clap::Parser;

use crate::kinds::Kind;

/// Attack a cluster of real server processes, and measure the impact on well-behaved clients.
///
/// Exit status: 0 all requirements were met, 1 a requirement was violated, 2 the run could not be completed.
#[derive(Clone, Debug, Parser)]
#[command(name = "attack")]
pub(crate) struct Options {
    /// List the kinds of attack with their connection counts, and exit.
    #[arg(long)]
    pub(crate) list: bool,
    /// Comma-separated kinds of attack, or `all`. Use `overload` to overload the cluster with well-behaved clients
    /// only.
    #[arg(long, default_value = "all")]
    pub(crate) kind: String,
    /// Length of each measurement window, in seconds.
    #[arg(long, default_value_t = 5)]
    pub(crate) secs: u64,
    /// Number of rounds. Each has one window without the attack and one under it.
    #[arg(long, default_value_t = 3)]
    pub(crate) rounds: u32,
    /// Seed for all random choices.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Request rate of the client that measures latency, in operations per second. Half are puts and half are gets.
    #[arg(long, default_value_t = 300)]
    pub(crate) rate: u32,
    /// Don't fail because of high p99 latency, leader elections, or new clients that time out. Use this on slow or busy
    /// machines. If no new client has been served yet, an attack is extended by up to 10 s to wait for one.
    #[arg(long)]
    pub(crate) no_times: bool,
    /// The kv-server binary to attack. By default it is built with cargo. If this program was not started by cargo, it
    /// uses the kv-server in its own directory, or else the one on the PATH.
    #[arg(long)]
    pub(crate) server: Option<PathBuf>,
    /// Extra flags for the server, separated by spaces.
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    pub(crate) server_flags: String,
    /// Append the results to this JSON Lines file.
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// Run as the attacker process for this kind of attack, until stdin is closed. Used internally to spawn the
    /// attackers.
    #[arg(long, hide = true)]
    pub(crate) attacker: Option<String>,
    /// The socket address that the attacker process connects to.
    #[arg(long, hide = true, default_value = "")]
    pub(crate) target: String,
}

impl Options {
    /// Returns the kinds of attack selected by `--kind`, or an error if a name is unknown.
    pub(crate) fn kinds(&self) -> Result<Vec<Kind>, String> {
        if self.kind == "all" {
            return Ok(Kind::all().collect());
        }
        let named = |name: &str| Kind::named(name.trim()).ok_or_else(|| format!("there is no kind {name}; see --list"));
        self.kind.split(',').map(named).collect()
    }
}
