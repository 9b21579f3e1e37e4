//! The options of a run.

use std::path::PathBuf;

use clap::Parser;

use crate::kinds::Kind;

/// Attacks a cluster of real processes, and measures what its honest clients notice.
///
/// Exit status: 0 all held, 1 something did not, 2 the run could not be done.
#[derive(Clone, Debug, Parser)]
#[command(name = "attack")]
pub(crate) struct Options {
    /// List the kinds of attack with their number of connections, and end.
    #[arg(long)]
    pub(crate) list: bool,
    /// Kinds of attack, joined by commas, or `all`; or `overload`, which has honest clients only.
    #[arg(long, default_value = "all")]
    pub(crate) kind: String,
    /// Seconds of each measured window.
    #[arg(long, default_value_t = 5)]
    pub(crate) secs: u64,
    /// Number of pairs of a quiet and an attacked window.
    #[arg(long, default_value_t = 3)]
    pub(crate) rounds: u32,
    /// The seed of all choices.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Operations a second that the measuring honest client offers: half puts, half gets.
    #[arg(long, default_value_t = 300)]
    pub(crate) rate: u32,
    /// Do not judge the p99, elections or late newcomers. For slow or busy machines. An attack then gets further
    /// windows, for up to 10 s, until one newcomer is served.
    #[arg(long)]
    pub(crate) no_times: bool,
    /// The kv-server to attack. By default cargo builds it; if this program was not started by cargo, it takes the one
    /// in its own directory.
    #[arg(long)]
    pub(crate) server: Option<PathBuf>,
    /// Further flags of the server, separated by blanks.
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    pub(crate) server_flags: String,
    /// Add the results to this file of JSON lines.
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// Run the attackers of this kind until the standard input ends. A run starts this as a process of its own.
    #[arg(long, hide = true)]
    pub(crate) attacker: Option<String>,
    /// The address to attack.
    #[arg(long, hide = true, default_value = "")]
    pub(crate) target: String,
}

impl Options {
    /// The chosen kinds.
    pub(crate) fn kinds(&self) -> Result<Vec<Kind>, String> {
        if self.kind == "all" {
            return Ok(Kind::all().collect());
        }
        let named = |name: &str| Kind::named(name.trim()).ok_or_else(|| format!("there is no kind {name}; see --list"));
        self.kind.split(',').map(named).collect()
    }
}
