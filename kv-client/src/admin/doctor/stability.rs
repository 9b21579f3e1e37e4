//! Checks for recurring disruptions, between which the cluster may look healthy. The nodes themselves count the
//! occurrences.

use kv_common::text::shown;
use kv_proto::v1;

use super::{
    evidence::{Check, Evidence},
    finding::Finding,
};
use crate::admin::format::span;

/// The stability checks, ordered so that causes are reported before their effects.
pub(super) const CHECKS: &[Check] = &[restarts, broken_connections, elections];

fn restarts(evidence: &Evidence<'_>) -> Option<Finding> {
    let what = format!("Frequent restarts of {}", describe(evidence, |vitals| vitals.restarts.as_ref())?);
    let advice = "Read the node's log before each start. After a kill, look for out-of-memory errors in the kernel's \
                  log. Check the supervisor's watchdog or liveness probe.";
    Some(Finding::warning("restarts", what, advice))
}

fn broken_connections(evidence: &Evidence<'_>) -> Option<Finding> {
    let found = describe(evidence, |vitals| vitals.broken_connections.as_ref())?;
    let advice = "Look for a proxy that reloads or limits the age of connections, a firewall that drops them, lost \
                  packets, or a node that pauses.";
    Some(Finding::warning("broken-connections", format!("Connections to peers keep breaking on {found}"), advice))
}

fn elections(evidence: &Evidence<'_>) -> Option<Finding> {
    let what = format!("Frequent elections on {}", describe(evidence, |vitals| vitals.elections.as_ref())?);
    let advice = "Each election delays requests. A silent leader was paused, short of CPU or memory, or its packets \
                  were lost. A disconnected one has crashed, or its port was blocked.";
    Some(Finding::warning("elections", what, advice))
}

/// Describes the nodes that report a recurring disruption, such as restarts or elections. `read` selects the kind of
/// disruption. The text includes the number of occurrences and their main cause on the worst affected node. Returns
/// `None` if no node reports any.
fn describe(evidence: &Evidence<'_>, read: fn(&v1::Vitals) -> Option<&v1::Instability>) -> Option<String> {
    let (nodes, (count, seconds, cause)) = evidence.vitals_with(|vitals| {
        let found = read(vitals)?;
        Some((found.count, found.window_seconds, shown(found.cause.as_bytes())))
    })?;
    Some(format!("{nodes}: {count} in the last {}, most often because {cause}", span(seconds)))
}
