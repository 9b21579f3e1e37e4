//! Golden scripts: each script demonstrates one behaviour of a cluster, and doubles as documentation.
//!
//! A script starts with a sentence that states the property it demonstrates. It is followed by blocks, each with
//! commands, a `---` line, and the cluster's trace. The cluster runs the production code ([`kv_core::node::Node`], its
//! WAL and its checkpoint worker) on simulated disks. Nothing is random, so every run produces the same trace.
//!
//! ```text
//! # A write is acknowledged once a majority has synced it.      the property
//! quiet cluster 3
//!
//! put 1 a=1                                                     a client's write, at node 1
//! expect c1: written                                            holds whatever the trace says
//! ---
//! n1@2 -> n2 append 3@2 a=1                                     node 1, in term 2, sends index 3 of term 2
//! ```
//!
//! Each line is one step. Its commands, separated by `;`, become inputs to the same event loop turn. The cluster then
//! runs until only held work remains ([`commands`] lists all commands). The trace covers only shard 1. It shows
//! ReadIndex rounds, but omits Raft heartbeats unless the script enables them.
//!
//! *Regenerating* a script overwrites its trace and proves nothing, whereas the `expect` lines must always hold. A
//! script therefore asserts the consequences of its property in `expect` lines, and a reviewer reads the rest.
//!
//! - [`mod@file`]: the file format.
//! - [`host`]: one node and its disk. [`cluster`]: nodes, links and steps.
//! - [`format`](mod@format): the trace format.
//! - [`commands`], [`expect`]: the script language.
//! - [`bootstrap`]: scripts for cluster bootstrap.
//!
//! *Not covered*: randomness. Disks only lose unsynced data, and each link delivers messages in order. The simulator
//! covers the rest.

pub mod bootstrap;
pub mod cluster;
pub mod commands;
pub mod expect;
pub mod file;
pub mod format;
pub mod host;

use self::commands::Script;

/// Runs a golden script, and returns its text with the recorded trace replaced by the trace of this run.
///
/// # Errors
/// Fails if a command is invalid or an `expect` assertion fails. The error gives the line, the reason and the block's
/// trace so far. A script without any `expect` line is also rejected.
pub fn run(text: &str) -> Result<String, String> {
    let mut blocks = file::parse(text)?;
    let mut script = Script::default();
    for block in &mut blocks {
        let mut output = Vec::new();
        for (number, line) in &block.commands {
            let done = script.line(line, &mut output);
            done.map_err(|error| format!("line {number}: {line}\n  {error}\n{}", output.join("\n")))?;
        }
        block.output = output;
    }
    if !script.has_expected() {
        return Err("the script expects nothing: any behaviour could be regenerated into it".to_owned());
    }
    Ok(file::print(&blocks))
}
