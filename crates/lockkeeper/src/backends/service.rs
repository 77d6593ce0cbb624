//! Creates the backend that a URL selects.

use std::sync::Arc;

use super::bridge::Host;
use super::{ClientEnv, Promises, Sessions};
use crate::error::Error;
use crate::network::Network;
use crate::transport::url::Target;

/// The transport and other handles through which the client uses a backend.
pub(crate) struct Service {
    pub(crate) target: Target,
    /// The transport to the backend. For an external backend, this is the bridge.
    pub(crate) network: Arc<dyn Network>,
    pub(crate) promises: Promises,
    /// Maps the client's sessions to their identities on an external backend.
    pub(crate) sessions: Option<Arc<dyn Sessions>>,
    /// The bridge, for a gateway.
    pub(super) host: Option<Arc<dyn Host>>,
}

impl Service {
    /// Describes Lockkeeper servers.
    pub(crate) fn native(target: Target, network: Arc<dyn Network>) -> Self {
        Self { target, network, promises: Promises::NATIVE, sessions: None, host: None }
    }
}

/// Creates the external backend for a URL. Returns `None` for other URL schemes.
///
/// # Errors
///
/// [`Error::Config`] if the URL is invalid.
pub(crate) fn from_url(url: &str, env: &ClientEnv) -> Result<Option<Service>, Error> {
    let Some((scheme @ ("etcd" | "zookeeper" | "consul"), rest)) = url.split_once("://") else {
        return Ok(None);
    };
    // The options, and text before an `@`, may contain a secret, so omit them from errors.
    let shown = rest.rsplit_once('@').map_or(rest, |(_, rest)| rest);
    let shown =
        if rest.contains('?') { shown.split_once('?').map_or("", |it| it.0) } else { shown };
    let wrong = |why: String| Error::Config(format!("URL \"{scheme}://{shown}\": {why}"));
    match scheme {
        #[cfg(feature = "etcd")]
        "etcd" => {
            let backend = super::etcd::Etcd::from_url(rest, env).map_err(wrong)?;
            let servers = backend.servers();
            Ok(Some(service(backend, &servers, env)))
        }
        #[cfg(feature = "zookeeper")]
        "zookeeper" => {
            let backend = super::zookeeper::ZooKeeper::from_url(rest, env).map_err(wrong)?;
            let servers = backend.servers();
            Ok(Some(service(backend, &servers, env)))
        }
        #[cfg(feature = "consul")]
        "consul" => {
            let backend = super::consul::Consul::from_url(rest, env).map_err(wrong)?;
            let servers = backend.servers();
            Ok(Some(service(backend, &servers, env)))
        }
        _ => {
            let _ = (rest, env);
            let what = "this program was built without a required feature of the lockkeeper crate";
            Err(wrong(format!("{what}: {scheme}")))
        }
    }
}

#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "consul"))]
fn service<E: super::Backend>(backend: E, servers: &[String], env: &ClientEnv) -> Service {
    let bridge = Arc::new(super::bridge::Bridge::new(backend, &env.network, env.ttl));
    let sessions: Arc<dyn Sessions> = Arc::clone(&bridge) as Arc<dyn Sessions>;
    let (target, sessions, host) = (Target::service(servers), Some(sessions), Some(bridge.host()));
    Service { target, network: bridge, promises: E::CAPABILITIES, sessions, host }
}
