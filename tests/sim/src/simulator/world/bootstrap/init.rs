//! The operators who run `kv init`, and the check that each cluster comes from a command of its own.
//!
//! Two commands run at once. Their calls reach random nodes at random steps of the bootstrap, also once other nodes have
//! the cluster. A command never learns that it succeeded, as if all those responses were lost. When it finds that its
//! token is obsolete, it fails, and its operator runs a new one.

use std::collections::BTreeSet;

use kv_core::{
    bootstrap::{BootstrapOutput, BootstrapRecord},
    types::{ClusterId, Incarnation},
};

use crate::simulator::world::World;

/// The state of the operators' commands in one run.
#[derive(Debug, Default)]
pub(crate) struct InitCommands {
    /// The token of each running command, once a node has returned one.
    tokens: [Option<Incarnation>; 2],
    /// The tokens that commands have sent. Commands that send the same token count as one, which is stricter.
    sent: BTreeSet<Incarnation>,
    created: BTreeSet<ClusterId>,
}

impl World {
    /// Lets one of the commands call `node`, and returns that node's outputs.
    pub(super) fn call_init(&mut self, node: usize) -> Vec<BootstrapOutput> {
        // The runs that enumerate the steps of a bootstrap need it to be short.
        let has_faults = self.plan.founding.early_faults > 0;
        if (has_faults && self.bootstrap_rng.u32(..4) > 0) || (!has_faults && node > 0) {
            return Vec::new();
        }
        let token = &mut self.init_commands.tokens[usize::from(has_faults && self.bootstrap_rng.bool())];
        let Some(bootstrapper) = self.machines[node].member.as_mut().and_then(|member| member.bootstrapper.as_mut())
        else {
            return Vec::new();
        };

        let current = bootstrapper.init_token();
        let Some(sent) = token.or(current) else { return Vec::new() };
        *token = current.is_none_or(|current| current == sent).then_some(sent);
        self.init_commands.sent.insert(sent);
        bootstrapper.init(sent)
    }

    /// Checks that a command asked for the cluster whose record a node has written, and for no other.
    pub(super) fn check_created_by_init(&mut self, record: &BootstrapRecord) {
        let commands = &mut self.init_commands;
        commands.created.insert(record.cluster_id());
        if !commands.sent.contains(&record.members[0].incarnation) || commands.created.len() > commands.sent.len() {
            let what = format!("{:?} were created by commands with the tokens {:?}", commands.created, commands.sent);
            self.fail("each cluster comes from an init of its own", what);
        }
    }
}
