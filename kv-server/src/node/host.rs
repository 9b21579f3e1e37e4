//! A host: the members of one process, which start and end together.
//!
//! Invariant: if one member fails, all end. A supervisor restarts only processes, so a member that ended alone would stay
//! away unnoticed. The exception is a further member that an operator has removed.

use futures_util::future::join_all;
use kv_client::text::shown_path;

use super::{entry::known_cluster::is_removal, server::Server};
use crate::{
    config::{BoundMember, Config, bind_members},
    shared::host::HostSlot,
    support::stop::{Ending, Failure},
};

/// One or more nodes in this process, each with its own event loop, log and ports. No shard gets two votes among them.
/// Dropping it kills them.
#[derive(Debug)]
pub struct Host {
    members: Vec<Server>,
}

impl Host {
    /// Starts at least so many members. The first is the node of `config`. Member K joins its cluster, listens on the
    /// ports K - 1 above, and keeps its data in the subdirectory `member-K`. They divide the memory.
    ///
    /// # Errors
    /// If the configuration, an address or a data directory is refused.
    pub fn start(config: Config, members: u16) -> Result<Self, Failure> {
        let bound = bind_members(config, members)?;
        let places = HostSlot::first_of(bound.len());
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

    /// The first member, which serves the HTTP port.
    #[must_use]
    pub fn first(&self) -> &Server {
        &self.members[0]
    }

    /// The members, without further ones that were removed.
    pub fn members(&self) -> impl Iterator<Item = &Server> {
        let further = self.members[1..].iter().filter(|member| !member.shared().stop.is_retired());
        std::iter::once(self.first()).chain(further)
    }

    /// Waits until all members have ended, and returns the reason. Once one has, this ends the others.
    pub async fn ended(&self) -> Ending {
        let endings = join_all(self.members.iter().enumerate().map(|(index, member)| async move {
            let ending = member.ended().await;
            if index > 0 && member.shared().stop.is_retired() {
                return Ending::Shutdown;
            }
            // Any other member takes the whole host down with it, since a supervisor restarts only processes.
            self.members.iter().for_each(Server::shutdown);
            ending
        }));
        endings.await.into_iter().find(|ending| *ending != Ending::Shutdown).unwrap_or(Ending::Shutdown)
    }
}
