//! A host: the cluster members that run in one process, and that start and stop together.
//!
//! Invariant: if one member fails, all of them stop. A supervisor only restarts whole processes, so a member that
//! stopped alone would stay down unnoticed. The exception is an additional member that an operator removed from the
//! cluster.

use std::path::Path;

use futures_util::future::join_all;
use kv_common::text::shown_path;
use kv_core::{bootstrap::StoredIdentity, identity::load_map, level::Level};

use super::{entry::known_cluster::is_removal, server::Server};
use crate::{
    config::{BoundMember, Config, bind_members},
    disk::RealFiles,
    shared::host::HostSlot,
    support::stop::{Ending, Failure, Trouble},
};

/// One or more cluster nodes (members) running in this process, each with its own event loop, WAL and ports. A shard
/// never has voting replicas on two of these nodes. Dropping the `Host` kills its nodes.
#[derive(Debug)]
pub struct Host {
    members: Vec<Server>,
}

/// Returns the cluster's feature level according to the data directory at `path`, or `None` if the directory has no
/// cluster or can't be read.
fn stored_level(path: &Path) -> Option<Level> {
    let mut files = RealFiles::at(path);
    let (cluster, level) = match StoredIdentity::load(&mut files).ok()?? {
        StoredIdentity::InitialMember(file) => file.record.map(|record| (record.cluster_id(), record.level))?,
        StoredIdentity::Joiner(file) => file.admittance.map(|own| (own.record.cluster_id(), own.map.members.level))?,
    };
    Some(load_map(&mut files, cluster).ok()?.map_or(level, |map| map.members.level))
}

impl Host {
    /// Starts at least `members` cluster nodes in this process, which share the memory budget. The first node is the
    /// one described by `config`, and the others join its cluster. Node number K listens on the first node's ports plus
    /// K - 1, and stores its data in the subdirectory `member-K`.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, an address can't be bound, or a data directory can't be used.
    pub fn start(config: Config, members: u16) -> Result<Self, Failure> {
        let bound = bind_members(config, members, false)?;
        let places = HostSlot::new(bound.len());
        let mut members = Vec::new();
        for (index, BoundMember { number, config, listeners }) in bound.into_iter().enumerate() {
            let directory = shown_path(&config.data);
            match Server::start_in(places.at(index), config, listeners) {
                Ok(member) => members.push(member),
                Err(failure) if number > 1 && is_removal(&failure) => {
                    tracing::warn!(
                        directory,
                        "this member was removed from the cluster; lower --members, then delete its directory"
                    );
                    places.at(index).leave_empty();
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(Self { members })
    }

    /// Runs the checks that [`Self::start`] makes before it opens a data directory, and checks that a rolling upgrade to
    /// this version is possible. This writes nothing and leaves the configured ports alone, so the host may be running.
    ///
    /// # Errors
    /// Fails if the configuration, an address or a TLS file is invalid, if the data directory's disk is not mounted, or
    /// if the cluster's feature level is too low.
    pub fn check(config: Config, members: u16) -> Result<(), Failure> {
        let bound = bind_members(config, members, true)?;
        bound.iter().try_for_each(|member| Server::check_before_writing(&member.config).map(drop))?;

        let needed = Level::SERVED_MIN;
        let Some(level) = stored_level(&bound[0].config.data).filter(|level| *level < needed) else { return Ok(()) };
        let message = format!(
            "the cluster is at level {level}, and a rolling upgrade needs 0.1.8 at level {needed}; upgrade to 0.1.8 and run \
             `kv upgrade finish` first, or stop all nodes and start them on this version"
        );
        Err(Failure::new(Trouble::DataDirectory, message))
    }

    /// Returns the host's first member, which serves the HTTP port.
    #[must_use]
    pub fn first(&self) -> &Server {
        &self.members[0]
    }

    /// Returns the host's members, excluding any additional members that were removed from the cluster.
    pub fn members(&self) -> impl Iterator<Item = &Server> {
        let extra_members = self.members[1..].iter().filter(|member| !member.shared().stop.is_retired());
        std::iter::once(self.first()).chain(extra_members)
    }

    /// Waits until all of this process's nodes have stopped, and returns the reason. When one node stops, the others
    /// are shut down too. However, they keep running if the node stopped because it was removed from the cluster,
    /// unless it is the process's first node.
    pub async fn ended(&self) -> Ending {
        let endings = join_all(self.members.iter().enumerate().map(|(index, member)| async move {
            let ending = member.ended().await;
            if index > 0 && member.shared().stop.is_retired() {
                return Ending::Shutdown;
            }
            // Any other member shuts the whole host down, since a supervisor only restarts processes.
            self.members.iter().for_each(Server::shutdown);
            ending
        }));
        endings.await.into_iter().find(|ending| *ending != Ending::Shutdown).unwrap_or(Ending::Shutdown)
    }
}
