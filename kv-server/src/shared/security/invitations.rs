//! The hosts on which new nodes may join through this node. They are kept in memory only.

use std::{collections::BTreeMap, sync::Mutex};

use kv_core::{error::Error, types::Time};

use crate::{net::tls::Authority, support::locks::lock};

/// How long an invitation holds.
const VALID_MICROS: u64 = 3_600 * 1_000_000;
/// Invitations at a time. A further one is refused.
const HOSTS_MAX: usize = 1_024;

/// Invited hosts, each with the end of its invitation.
#[derive(Debug, Default)]
pub(crate) struct Invitations(Mutex<BTreeMap<String, Time>>);

impl Invitations {
    /// Invites a host, or prolongs its invitation.
    pub(crate) fn add(&self, host: &str, now: Time) -> Result<(), Error> {
        let host = Authority::host(host).map_err(|mistake| Error::invalid(mistake.message))?;
        let mut hosts = lock(&self.0);
        hosts.retain(|known, until| *until > now && *known != host);
        if hosts.len() >= HOSTS_MAX {
            return Err(Error::overloaded(
                format!("{HOSTS_MAX} hosts are invited; each invitation ends after an hour"),
                60_000,
            ));
        }
        hosts.insert(host, now.plus_micros(VALID_MICROS));
        Ok(())
    }

    /// Whether a host is invited.
    pub(crate) fn has(&self, host: &str, now: Time) -> bool {
        let hosts = lock(&self.0);
        Authority::host(host).is_ok_and(|host| hosts.get(&host).is_some_and(|until| *until > now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_holds_for_one_host_and_one_hour() {
        let invitations = Invitations::default();
        invitations.add("Host4.example.", Time(0)).unwrap();
        invitations.add("[fd00:0::4]", Time(0)).unwrap();
        assert!(invitations.has("host4.example", Time(VALID_MICROS - 1)) && invitations.has("fd00::4", Time(1)));
        assert!(!invitations.has("host4.example", Time(VALID_MICROS)) && !invitations.has("host4", Time(1)));
        assert!(["", "host4:7201", "*", "a b"].iter().all(|wrong| invitations.add(wrong, Time(0)).is_err()));
        let taken = (0..HOSTS_MAX).filter(|number| invitations.add(&format!("h{number}"), Time(0)).is_ok());
        assert_eq!(taken.count(), HOSTS_MAX - 2);
        invitations.add("later", Time(VALID_MICROS)).unwrap();
    }
}
