//! The nodes that a client asks first, and how it proves who it is.

use std::time::Duration;

use kv_core::types::ClusterId;

use super::tls::Tls;
use crate::model::types::Secret;

/// Time to connect to a node, if not set otherwise.
pub const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);

/// The settings of a client's connections.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The addresses that the application gave.
    pub(crate) endpoints: Vec<String>,
    /// The cluster that they must belong to.
    pub(crate) cluster: Option<ClusterId>,
    /// The zone whose nodes are asked first, where any replica may answer.
    pub(crate) zone: Option<String>,
    pub(crate) connect_timeout: Duration,
    pub(crate) tls: Option<Tls>,
    pub(crate) token: Option<Secret>,
    /// The user whose token it must be.
    pub(crate) user: Option<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            cluster: None,
            zone: None,
            connect_timeout: CONNECT_TIMEOUT_DEFAULT,
            tls: None,
            token: None,
            user: None,
        }
    }
}
