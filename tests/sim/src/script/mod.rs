//! Golden scripts: each file shows one behaviour of a cluster, and is meant to be read.
//!
//! A script begins with a sentence that states the property it shows. Blocks follow, each with commands, a line `---`,
//! and the trace of the cluster. The cluster runs the same code as in production ([`kv_core::node::Node`], its log, its
//! checkpoint worker) on simulated disks. Nothing in it is random, so that the trace is the same in every run.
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
//! A line is one step. Its commands, separated by `;`, are inputs of the same turn. Then everything runs until there is
//! only held work ([`commands`] lists all commands). The trace covers only shard 1, and only those heartbeats that
//! carry a round of reads.
//!
//! *Regenerating* a script writes its trace anew and proves nothing; the `expect` lines hold in any case. A script
//! therefore states the consequences of its property in `expect` lines, and a reviewer reads the rest.
//!
//! - [`mod@file`]: the format.
//! - [`host`]: one node with its disk. [`cluster`]: nodes, links, steps.
//! - [`format`](mod@format): the wording of the trace.
//! - [`commands`], [`expect`]: the language of scripts.
//! - [`bootstrap`]: scripts about the founding of a cluster.
//!
//! *Left out*: chance. Disks lose only unsynced data, and messages keep their order on a link. The simulator covers the
//! rest.

pub mod bootstrap;
pub mod cluster;
pub mod commands;
pub mod expect;
pub mod file;
pub mod format;
pub mod host;

use self::commands::Script;

/// Runs a script, and returns its text with the present trace.
///
/// # Errors
/// If a command can't be understood or an `expect` does not hold: the place and the reason, with the trace up to there.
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
