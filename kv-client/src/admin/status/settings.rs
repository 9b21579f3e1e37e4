//! Settings that can be changed while a cluster is running, as reported by its nodes.

use std::collections::BTreeMap;

use kv_common::text::shown;
use kv_core::types::NodeId;

use super::report::NodeResponse;

/// A cluster setting that can be changed at runtime with [`Admin::set`](crate::admin::Admin::set).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Setting {
    /// The setting's name, as passed to `kv config`.
    pub name: String,
    /// The cluster-wide value, or `None` if each node uses its own value.
    pub value: Option<String>,
    /// The values currently in effect, each with the nodes that report using it. Nodes pick up a change within about a
    /// second.
    pub in_force: BTreeMap<String, Vec<NodeId>>,
}

impl Setting {
    /// Builds the list of runtime settings from the nodes' status responses. The cluster-wide values come from the node
    /// with the newest version of the settings.
    pub(super) fn all(answers: &BTreeMap<NodeId, &NodeResponse>) -> Vec<Self> {
        let statuses = answers.values().map(|answer| &answer.status);
        let newest = statuses.max_by_key(|status| (status.settings_version, status.settings.len()));
        let settings = newest.into_iter().flat_map(|status| &status.settings).map(|setting| {
            let mut in_force = BTreeMap::<_, Vec<_>>::new();
            for (node, answer) in answers {
                for own in answer.status.settings.iter().filter(|own| own.name == setting.name && !own.value.is_empty())
                {
                    in_force.entry(shown(own.value.as_bytes())).or_default().push(*node);
                }
            }
            let value = setting.is_set.then(|| shown(setting.value.as_bytes()));
            Self { name: shown(setting.name.as_bytes()), value, in_force }
        });
        settings.collect()
    }
}
