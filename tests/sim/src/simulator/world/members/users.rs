//! An operator who switches authentication on, and adds and revokes administrators. Revoked ones try to go on.
//!
//! From then on each client is a user of its own, unless the run has older builds. Its earlier sessions are another's.
//!
//! *Never produced*: a call that is denied at a port, and a damaged file of users. The server's tests have both.

use std::{collections::BTreeSet, sync::Arc};

use fastrand::Rng;
use kv_core::{
    command::ClusterCommand,
    disk::{DiskError, DiskErrorKind},
    level::Level,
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

/// A node without room for the table tries again after so many microseconds.
const DISK_FULL_RETRY_MICROS: u64 = 1_000_000;

/// The operator's knowledge, and the judge.
#[derive(Debug)]
pub(crate) struct UserChanges {
    rng: Rng,
    is_on: bool,
    /// The number of the last user that was requested. Each name is used once.
    last: u64,
    added: Vec<String>,
    /// Users whose revocation was acknowledged.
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

    /// The cluster goes on from the disks of these nodes. Changes that none of them has may be lost.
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
            // The answer to an earlier operation may have been lost.
            None if kind < 2 => UserChange::NewAdministrator(user("admin")),
            None => UserChange::Enable(user("admin"), Vec::new()),
        };
        let by = revoked.filter(|_| kind == 3).map_or("admin", String::as_str);
        UserStoreCommand::Record(Credential::Certificate(by.to_owned()), AuditEvent::default(), Some(change))
    }
}

impl Machine {
    /// The table that the node has stored last.
    pub(crate) fn stored_users(&self, plan: &Plan) -> Result<Option<Arc<Users>>, DiskError> {
        let looks = plan.members.users > 0.0 && self.build >= Level::MEMBERS;
        Ok(if looks { load_users(&mut self.disk.files())?.map(Arc::new) } else { None })
    }
}

impl World {
    /// Sends an operation, and schedules the next one.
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

    /// The cluster has carried out an operation.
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

    /// The user for whom a client opens and uses sessions now.
    pub(crate) fn user_of(&self, client: usize) -> UserId {
        let has_users = self.membership.users.is_on && self.plan.members.older == 0;
        if has_users { UserId(client as u64 + 1) } else { UserId::NOBODY }
    }

    /// Judges the table of a node that has started, or has got another one.
    pub(crate) fn check_users(&mut self, node: usize) {
        let Some(process) = &self.machines[node].process else { return };
        if let Err(what) = self.membership.users.checker.decides_by(node, process.node.users()) {
            self.fail(NAME, what);
        }
    }

    /// A node has started with the table on its disk.
    pub(crate) fn begin_with_users(&mut self, node: usize) {
        self.check_users(node);
        if let Some(users) = self.machines[node].process.as_ref().and_then(|process| process.node.users()) {
            self.store_users(node, self.machines[node].start, Arc::clone(users));
        }
    }

    /// Stores a table, as the shell does.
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

    /// Describes a running member that has not confirmed the newest table, or whose meta shard lacks it.
    pub(super) fn member_missing_users(&self) -> Option<String> {
        let judge = &self.membership.users.checker;
        self.membership.map.nodes.iter().find_map(|member| {
            let node = member.node.0 as usize - 1;
            let store = self.machines[node].process.as_ref().filter(|_| !self.is_rolled_back(node))?.node.user_store();
            let version = store.map_or(u64::MAX, |store| store.users.version()).min(judge.version_of(node));
            (version < judge.newest()).then(|| format!("node {} has version {version} of {}", node + 1, judge.newest()))
        })
    }
}
