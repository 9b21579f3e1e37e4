//! Simulates an operator who enables authentication and then adds and revokes administrators. Revoked administrators
//! keep trying to make changes.
//!
//! Once authentication is enabled, each client acts as a separate user. The sessions that a client opened earlier then
//! belong to a different user.
//!
//! *Never produced*: requests denied at a network port, and a corrupt user file. The server's tests cover both.

use std::{collections::BTreeSet, sync::Arc};

use fastrand::Rng;
use kv_core::{
    command::ClusterCommand,
    disk::{DiskError, DiskErrorKind},
    types::UserId,
    users::{
        AuditEvent, Credential, Rights, TokenHash, User, UserChange, UserStoreCommand, Users, load_users, store_users,
    },
};

use super::{MemberEvent, World, operator::AdminOperation};
use crate::{
    invariants::requests::permissions::{NAME, PermissionChecker},
    simulator::{
        plan::Plan,
        world::{cluster::machine::Machine, random},
    },
};

/// Delay before a node retries storing the user table on a full disk, in microseconds.
const DISK_FULL_RETRY_MICROS: u64 = 1_000_000;

/// The simulated operator's view of the cluster's users, together with the checker for the nodes' user tables.
#[derive(Debug)]
pub(crate) struct UserChanges {
    rng: Rng,
    is_on: bool,
    /// The number of the most recently generated user. Each user name is used only once.
    last: u64,
    added: Vec<String>,
    /// Names of the users whose revocation the cluster acknowledged.
    revoked: BTreeSet<String>,
    pub(crate) checker: PermissionChecker,
}

impl UserChanges {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            is_on: false,
            last: 0,
            added: Vec::new(),
            revoked: BTreeSet::new(),
            checker: PermissionChecker::default(),
        }
    }

    /// Records a disaster recovery from the disks of the surviving nodes, which are listed in `left`. Any change to the
    /// user table that none of those nodes had stored may be lost.
    pub(crate) fn recovered(&mut self, left: &[usize]) {
        self.checker.recovered(left);
        self.revoked.clear();
        self.is_on = false;
    }

    fn draw(&mut self) -> UserStoreCommand {
        self.last += 1;
        let token = TokenHash(std::array::from_fn(|_| self.rng.u8(..)));
        let user = |name: &str| User::new(UserId(self.last), name, Rights::all(), token);
        let kind = self.rng.u32(..4);
        let revoked = self.rng.choice(&self.revoked);
        let change = match self.added.pop_if(|_| kind < 2 && self.is_on) {
            Some(name) => UserChange::Revoke(name),
            None if self.is_on => UserChange::Add(user(&format!("u{}", self.last))),
            // Authentication may already be enabled, if the response to an earlier operation was lost.
            None if kind < 2 => UserChange::NewAdministrator(user("admin")),
            None => UserChange::Enable(user("admin"), Vec::new()),
        };
        let by = revoked.filter(|_| kind == 3).map_or("admin", String::as_str);
        UserStoreCommand::Record(Credential::Certificate(by.to_owned()), AuditEvent::default(), Some(change))
    }
}

impl Machine {
    /// Loads the user table that the node last stored on its disk. Returns `None` if the run has no users.
    pub(crate) fn stored_users(&self, plan: &Plan) -> Result<Option<Arc<Users>>, DiskError> {
        let looks = plan.members.users > 0.0;
        Ok(if looks { load_users(&mut self.disk.files())?.map(Arc::new) } else { None })
    }
}

impl World {
    /// Sends a random user management operation to a random node, and schedules the next operation.
    pub(super) fn request_users(&mut self) {
        if self.quiet || self.plan.members.users == 0.0 {
            return;
        }
        let operations = &mut self.membership.users;
        let node = operations.rng.usize(..self.machines.len());
        let command = operations.draw();
        if let Some((after, ())) = random::draw_next_event(&mut operations.rng, &[((), self.plan.members.users)]) {
            self.push_member_event(after, MemberEvent::Users);
        }
        self.push_operation(0, node, AdminOperation::new(ClusterCommand::UserStore(Box::new(command))));
    }

    /// Records that the cluster applied a user management command. Fails the run if the command came from a revoked
    /// user.
    pub(super) fn users_changed(&mut self, command: &UserStoreCommand) {
        let UserStoreCommand::Record(Credential::Certificate(by), _, Some(change)) = command else { return };
        let operations = &mut self.membership.users;
        match change {
            _ if operations.revoked.contains(by) => {
                self.fail(NAME, format!("{by} was revoked, and could still {change}"))
            }
            UserChange::Add(user) => operations.added.push(user.name.clone()),
            UserChange::Revoke(name) => drop(operations.revoked.insert(name.clone())),
            _ => operations.is_on = true,
        }
    }

    /// Returns the user identity with which a client currently opens and uses sessions.
    pub(crate) fn user_of(&self, client: usize) -> UserId {
        let has_users = self.membership.users.is_on;
        if has_users { UserId(client as u64 + 1) } else { UserId::NOBODY }
    }

    /// Checks a node's user table after the node starts or receives a new table.
    pub(crate) fn check_users(&mut self, node: usize) {
        let Some(process) = &self.machines[node].process else { return };
        if let Err(what) = self.membership.users.checker.record_enforced(node, process.node.users()) {
            self.fail(NAME, what);
        }
    }

    /// Checks the user table that a node loaded from its disk at startup, and stores the table again if necessary.
    pub(crate) fn begin_with_users(&mut self, node: usize) {
        self.check_users(node);
        if let Some(users) = self.machines[node].process.as_ref().and_then(|process| process.node.users()) {
            self.store_users(node, self.machines[node].start, Arc::clone(users));
        }
    }

    /// Writes a user table to a node's disk, as the server does. Retries later if the disk is full.
    pub(crate) fn store_users(&mut self, node: usize, start: u64, users: Arc<Users>) {
        if !self.is_current(node, start) || users.version() <= self.membership.users.checker.version_of(node) {
            return;
        }
        match store_users(&mut self.machines[node].disk.files(), &users) {
            Ok(()) => self.membership.users.checker.confirmed(node, users.version()),
            Err(error) if error.kind == DiskErrorKind::Full => {
                self.push_member_event(DISK_FULL_RETRY_MICROS, MemberEvent::StoreUsers { node, start, users });
            }
            Err(error) => self.fail_stop(node, &error.to_string()),
        }
    }

    /// Finds a running node whose user table is out of date, and describes it for a failure message. Both the table
    /// that the node stored and the one in its meta shard replica must be the newest. Returns `None` if all nodes are
    /// up to date.
    pub(super) fn member_missing_users(&self) -> Option<String> {
        let checker = &self.membership.users.checker;
        self.membership.map.nodes.iter().find_map(|member| {
            let node = member.node.0 as usize - 1;
            let store = self.machines[node].process.as_ref().filter(|_| !self.is_rolled_back(node))?.node.user_store();
            let version = store.map_or(u64::MAX, |store| store.users.version()).min(checker.version_of(node));
            (version < checker.newest())
                .then(|| format!("node {} has version {version} of {}", node + 1, checker.newest()))
        })
    }
}
