//! Derives the configuration of each member (a node in this process) from the host's configuration.

use std::{collections::BTreeMap, net::TcpListener};

use kv_core::types::NodeId;

use super::{
    Config, Listeners,
    memory_budget::{MEMORY_BYTES_MIN, budget_bytes},
};
use crate::{
    disk::{HOST_MEMBERS_MAX, member_directory, stored_members},
    support::stop::{Failure, config_error},
};

/// One of the nodes that this server process runs, with its configuration and bound ports, ready to start.
pub(crate) struct BoundMember {
    /// The member's number within its host, starting at 1.
    pub(crate) number: u16,
    pub(crate) config: Config,
    pub(crate) listeners: Listeners,
}

impl BoundMember {
    fn new(number: u16, mut config: Config, is_check: bool) -> Result<Self, Failure> {
        let listeners = Listeners::bind_or_check(&config, is_check)?;
        config.peer_address = advertised_address(config.own_address(), config.peer_listen.as_deref(), &listeners.peer)
            .or(config.peer_address);
        config.client_address =
            advertised_address(config.client_address.as_deref(), Some(&config.client_listen), &listeners.client)
                .or(config.client_address);
        Ok(Self { number, config, listeners })
    }
}

/// Binds the ports of the nodes that this server process runs. These are nodes 1 to `count` of the process, plus any
/// higher-numbered node whose data directory exists, since that node may still hold replicas.
///
/// With `is_check`, binds any free ports instead of the configured ones.
pub(crate) fn bind_members(host: Config, count: u16, is_check: bool) -> Result<Vec<BoundMember>, Failure> {
    host.check()?;
    if !(1..=HOST_MEMBERS_MAX).contains(&count) {
        return Err(config_error(format!("the number of members is {count}; it must be 1 to {HOST_MEMBERS_MAX}")));
    }
    let stored = stored_members(&host.data)?;
    let extra_members: Vec<_> = (2..=count).chain(stored.into_iter().filter(|number| *number > count)).collect();
    let first = divide_memory(host, 1 + extra_members.len())?;
    let mut members = vec![BoundMember::new(1, first, is_check)?];
    for number in extra_members {
        let bound = BoundMember::new(number, extra_member_config(&members[0].config, number)?, is_check);
        members.push(bound.map_err(|failure| Failure {
            message: format!("member {number} uses the first member's ports plus {}: {failure}", number - 1),
            ..failure
        })?);
    }
    Ok(members)
}

/// Returns the host's configuration with the memory budget reduced to one member's equal share.
fn divide_memory(host: Config, count: usize) -> Result<Config, Failure> {
    let bytes = host.memory_bytes.unwrap_or_else(|| budget_bytes(1));
    if bytes / count < MEMORY_BYTES_MIN {
        return Err(config_error(format!(
            "{count} members need {MEMORY_BYTES_MIN} bytes of memory each, and the budget is {bytes}; raise --memory-bytes"
        )));
    }
    Ok(Config { memory_bytes: Some(bytes / count), ..host })
}

/// Builds the configuration of an additional member from that of the host's first member. An additional member always
/// joins the cluster rather than bootstrapping it, and has no HTTP port.
fn extra_member_config(first: &Config, number: u16) -> Result<Config, Failure> {
    let shift = |address: &str| shift_port(address, number - 1);
    let own = first.own_address().unwrap_or_default();
    Ok(Config {
        node: NodeId(0),
        members: BTreeMap::new(),
        peers: Vec::new(),
        join: [vec![own.to_owned()], first.seed_addresses(), first.peers.clone()].concat(),
        peer_address: Some(shift(own)?),
        peer_listen: first.peer_listen.as_deref().map(shift).transpose()?,
        client_listen: shift(&first.client_listen)?,
        client_address: first.client_address.as_deref().map(shift).transpose()?,
        http_listen: None,
        http_data: false,
        ui: false,
        ui_write: false,
        http_hosts: Vec::new(),
        http_origins: Vec::new(),
        data: member_directory(&first.data, number),
        ..first.clone()
    })
}

/// Returns `address` with its port increased by `by`. Port 0 (any free port) is left unchanged.
fn shift_port(address: &str, by: u16) -> Result<String, Failure> {
    let shifted = address.rsplit_once(':').and_then(|(host, port)| match port.parse::<u16>().ok()? {
        0 => Some(address.to_owned()),
        port => Some(format!("{host}:{}", port.checked_add(by)?)),
    });
    shifted.ok_or_else(|| {
        config_error(format!(
            "the port of `{address}` is too high to add {by} for an additional member; use a lower port"
        ))
    })
}

/// Returns `address` with its port replaced by the one that the OS assigned to `listener`. Returns `None` unless the
/// `listen` address has port 0 (any free port).
fn advertised_address(address: Option<&str>, listen: Option<&str>, listener: &TcpListener) -> Option<String> {
    let chosen = listen?.ends_with(":0").then(|| listener.local_addr().ok())??;
    Some(format!("{}:{}", address?.rsplit_once(':')?.0, chosen.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extra_member_gets_the_next_ports_and_a_share_of_the_memory() {
        let mut host = Config::new(NodeId(1), [(NodeId(1), "[::1]:7201".to_owned())].into(), "data");
        host.client_listen = "0.0.0.0:7101".to_owned();
        host.memory_bytes = Some(3 << 30);
        let third = extra_member_config(&divide_memory(host.clone(), 3).unwrap(), 3).unwrap();
        assert_eq!((third.own_address(), &*third.client_listen), (Some("[::1]:7203"), "0.0.0.0:7103"));
        assert_eq!((third.check(), third.memory_bytes, third.data), (Ok(()), Some(1 << 30), "data/member-3".into()));
        assert!(divide_memory(host.clone(), 25).is_err());
        assert!(shift_port("a:65535", 1).is_err());
        assert!([0, 65].into_iter().all(|count| bind_members(host.clone(), count, false).is_err()));
    }

    #[test]
    fn an_extra_member_inherits_the_hosts_disk_settings() {
        let host = Config::new(NodeId(1), [(NodeId(1), "[::1]:7201".to_owned())].into(), "data");
        let host = Config { memory_bytes: Some(2 << 30), ..host };
        let second = |host: Config| extra_member_config(&divide_memory(host, 2).unwrap(), 2).unwrap();

        let usual = second(host.clone());
        assert!(usual.compression);
        assert!(usual.reserves_compaction_headroom());

        for (reserve_mib, merge_room, is_kept) in
            [(255, None, false), (257, None, true), (255, Some(true), true), (256, Some(false), false)]
        {
            let mut config = Config { merge_room, ..host.clone() };
            config.settings.disk_reserve_bytes = reserve_mib << 20;
            assert_eq!(second(config).reserves_compaction_headroom(), is_kept, "{reserve_mib} MiB, {merge_room:?}");
        }

        let small = second(Config { sets_watch_history: true, memory_bytes: Some(512 << 20), ..host.clone() });
        assert_eq!(small.memory_budget().settings.watch_history_bytes, 64 << 20);

        let chosen = second(Config { compression: false, merge_room: Some(false), ..host });
        assert!(!chosen.compression);
        assert!(!chosen.reserves_compaction_headroom());
    }
}
