//! Determines whether a cluster is still about to raise its feature level or reassign its preferred leaders.

use kv_core::{cluster_settings::Setting, level::Level};

use super::layout::{Layout, Node};

impl Layout {
    /// Returns whether the cluster is about to raise its feature level to the newest one. That requires all nodes to
    /// run the same version as this client, and nothing to block the upgrade.
    #[must_use]
    pub fn is_level_rising(&self) -> bool {
        let is_upgraded =
            |node: &Node| node.report.as_ref().is_ok_and(|report| report.version == env!("CARGO_PKG_VERSION"));
        self.level < Level::NEWEST.0
            && !self.is_level_held
            && self.broken_links.is_empty()
            && self.nodes.iter().all(is_upgraded)
    }

    /// Returns whether the cluster may still reassign the shards' preferred leaders automatically.
    #[must_use]
    pub fn is_placing_leaders(&self) -> bool {
        let setting = self.settings.iter().find(|setting| setting.name == Setting::Leaders.name());
        let has_all_reports =
            setting.is_some_and(|setting| setting.in_force.values().map(Vec::len).sum::<usize>() == self.nodes.len());
        match &self.outlook {
            Some(outlook) => outlook.is_reordering,
            // The meta shard's leader was queried just before it became leader.
            None => has_all_reports,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::UNIX_EPOCH};

    use kv_core::{
        shard_map::{NodeDescription, ReplicaPlace, ShardMap, ShardRow},
        types::{Epoch, Incarnation, META_SHARD, NodeId, ReplicaId},
    };
    use kv_proto::v1;

    use super::*;
    use crate::{
        admin::status::report::{NodeQueryResult, NodeResponse},
        net::transport::NotConnected,
    };

    /// Returns the status response of a node that runs this build and reports node 1 as the meta shard's leader.
    fn status() -> v1::StatusResponse {
        let leaders = v1::SettingStatus { name: "leaders".to_owned(), value: "spread".to_owned(), is_set: false };
        let meta = v1::ShardStatus { term: 1, leader: 1, ..Default::default() };
        let version = env!("CARGO_PKG_VERSION").to_owned();
        v1::StatusResponse { version, settings: vec![leaders], shards: vec![meta], ..Default::default() }
    }

    /// Builds the layout of a two-node cluster at the given feature level. `first` is node 1's status response, or
    /// `None` if that node is unresponsive.
    fn layout(level: Level, first: Option<v1::StatusResponse>) -> Layout {
        let mut map = ShardMap::default();
        map.members.level = level;
        let replicas = vec![ReplicaPlace { replica: ReplicaId(1), node: NodeId(1) }];
        map.shards.push(ShardRow { shard: META_SHARD, arc: None, epoch: Epoch(1), replicas });

        let mut responses = BTreeMap::new();
        for (node, status) in [(NodeId(1), first), (NodeId(2), Some(status()))] {
            map.nodes.push(NodeDescription {
                node,
                incarnation: Incarnation(u128::from(node.0)),
                peer_address: format!("host-{node}:1"),
                client_address: format!("host-{node}:2"),
                zone: String::new(),
                weight: 1,
            });
            let answer = status.map(|status| NodeResponse { status, map: None, request_span: UNIX_EPOCH..UNIX_EPOCH });
            let answer = answer.ok_or(NotConnected::Closed);
            responses.insert(node, NodeQueryResult { address: String::new(), answer });
        }
        Layout::new(&map, &responses)
    }

    #[test]
    fn leaders_are_placed_once_the_planner_reports_it() {
        for (is_reordering, expected) in [(None, true), (Some(true), true), (Some(false), false)] {
            let outlook = is_reordering.map(|is_reordering| v1::Outlook { is_reordering, ..Default::default() });
            let first = v1::StatusResponse { outlook, ..status() };
            let is_placing = layout(Level::NEWEST, Some(first)).is_placing_leaders();
            assert_eq!(is_placing, expected, "{is_reordering:?}");
        }
    }

    #[test]
    fn the_level_rises_once_all_nodes_run_this_version() {
        assert!(layout(Level::SERVED_MIN, Some(status())).is_level_rising());
        assert!(!layout(Level::NEWEST, Some(status())).is_level_rising());

        for (obstacle, first) in [
            ("a hold", Some(v1::StatusResponse { holds_level: true, ..status() })),
            ("an older build", Some(v1::StatusResponse { version: "0.1.7".to_owned(), ..status() })),
            ("a silent node", None),
        ] {
            assert!(!layout(Level::SERVED_MIN, first).is_level_rising(), "{obstacle}");
        }
    }

    #[test]
    fn a_planner_that_does_not_answer_is_not_waited_for() {
        assert!(!layout(Level::NEWEST, None).is_placing_leaders());
    }
}
