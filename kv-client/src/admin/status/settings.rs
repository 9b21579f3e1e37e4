//! The settings that change while a cluster runs, as its nodes tell them.

use std::collections::BTreeMap;

use kv_core::types::NodeId;

use super::report::NodeResponse;
use crate::text::shown;

/// A setting; changed by [`Admin::set`](crate::admin::Admin::set).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Setting {
    /// Its name.
    pub name: String,
    /// The cluster's value; `None` if each node goes by its own.
    pub value: Option<String>,
    /// The values by which the nodes go now, as far as they tell. They follow a change within about a second.
    pub in_force: BTreeMap<String, Vec<NodeId>>,
}

impl Setting {
    /// All settings, by the node that knows the newest change.
    pub(super) fn all(answers: &BTreeMap<NodeId, &NodeResponse>) -> Vec<Self> {
        let told = answers.values().map(|answer| &answer.status);
        let newest = told.max_by_key(|status| (status.settings_version, status.settings.len()));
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
