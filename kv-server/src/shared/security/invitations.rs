//! Invitations, which list the hosts from which new nodes may join through this node. One-hour invitations are kept in
//! memory only, while standing invitations are stored in the meta shard.

use std::{collections::BTreeMap, sync::Mutex};

use kv_core::{error::Error, policy, types::Time};

use crate::{net::tls::Authority, support::locks::lock};

/// How long a temporary invitation is valid, in microseconds.
const VALID_MICROS: u64 = 3_600 * 1_000_000;
/// Maximum number of hosts with a temporary invitation. Additional invitations are rejected.
const HOSTS_MAX: usize = 1_024;

/// The hosts from which new nodes may join the cluster. A host's invitation is either temporary (valid for an hour) or
/// standing (stored in the meta shard).
#[derive(Debug, Default)]
pub(crate) struct Invitations {
    /// The temporarily invited hosts, each with the expiry time of its invitation.
    hosts: Mutex<BTreeMap<String, Time>>,
    /// The host name patterns from which nodes may join without a temporary invitation. This is a copy of the list in
    /// the meta shard, as read for the most recent join request.
    standing: Mutex<Vec<String>>,
}

impl Invitations {
    /// Invites a host for one hour, or renews its existing invitation.
    pub(crate) fn add(&self, host: &str, now: Time) -> Result<(), Error> {
        let host = Authority::host(host).map_err(|error| Error::invalid(error.message))?;
        let mut hosts = lock(&self.hosts);
        hosts.retain(|known, until| *until > now && *known != host);
        if hosts.len() >= HOSTS_MAX {
            return Err(Error::overloaded(
                format!("{HOSTS_MAX} hosts are already invited; each invitation expires after an hour"),
                60_000,
            ));
        }
        hosts.insert(host, now.plus_micros(VALID_MICROS));
        Ok(())
    }

    pub(crate) fn set_standing(&self, patterns: Vec<String>) {
        *lock(&self.standing) = patterns;
    }

    /// Returns whether `host` matches a standing invitation.
    pub(crate) fn has_standing(&self, host: &str) -> bool {
        Authority::host(host)
            .is_ok_and(|host| lock(&self.standing).iter().any(|pattern| policy::matches(pattern, &host)))
    }

    /// Returns whether `host` has a temporary invitation that has not expired.
    pub(crate) fn has(&self, host: &str, now: Time) -> bool {
        let hosts = lock(&self.hosts);
        Authority::host(host).is_ok_and(|host| hosts.get(&host).is_some_and(|until| *until > now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_is_valid_for_one_host_and_one_hour() {
        let invitations = Invitations::default();
        invitations.add("Host4.example.", Time(0)).unwrap();
        invitations.add("[fd00:0::4]", Time(0)).unwrap();
        assert!(invitations.has("host4.example", Time(VALID_MICROS - 1)));
        assert!(invitations.has("fd00::4", Time(1)));
        assert!(!invitations.has("host4.example", Time(VALID_MICROS)));
        assert!(!invitations.has("host4", Time(1)));
        assert!(["", "host4:7201", "*", "a b"].iter().all(|wrong| invitations.add(wrong, Time(0)).is_err()));
        let taken = (0..HOSTS_MAX).filter(|number| invitations.add(&format!("h{number}"), Time(0)).is_ok());
        assert_eq!(taken.count(), HOSTS_MAX - 2);
        invitations.add("later", Time(VALID_MICROS)).unwrap();
    }
}
