//! Loads the certificates of the listeners, and binds their sockets.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use super::start_error::StartError;
use crate::auth::Enforcement;
use crate::config::ServerConfig;
use crate::config::listeners::specs;
use crate::net::listeners::{ListenAddress, ListenerSpec, Tls};
use crate::net::socket::Listener;
use crate::net::tls::{ClusterTls, Source, self_signed};
use crate::protocols::PROTOCOLS;

/// A bound listener.
pub(crate) struct BoundListener {
    /// The index of the listener's protocol in [`PROTOCOLS`].
    pub(crate) protocol: usize,
    pub(crate) spec: ListenerSpec,
    /// One socket per bound address.
    pub(crate) sockets: Vec<Listener>,
    /// The source of the listener's certificates.
    pub(crate) tls: Option<Source>,
}

/// Loads the certificates and binds all listeners. `shared` contains the certificates from the
/// `tls` setting.
pub(crate) async fn bind(
    config: &ServerConfig,
    shared: Option<&Arc<ClusterTls>>,
) -> Result<Vec<BoundListener>, StartError> {
    let mut listeners = Vec::new();
    for (service, spec) in specs(config) {
        let protocol = PROTOCOLS.iter().position(|it| it.service == Some(service));
        let protocol = protocol.expect("each service has a protocol");
        let tls = match &spec.tls {
            Some(Tls::Own(settings)) => {
                let read = settings.load();
                let read = read.map_err(|reason| StartError::tls(spec.setting, reason))?;
                Some(Source::Listener(Arc::new(read)))
            }
            Some(Tls::Shared(versions)) => {
                shared.map(|shared| Source::Cluster(Arc::clone(shared), *versions))
            }
            Some(Tls::SelfSigned) => {
                let generated = self_signed::for_clients(spec.has_api);
                Some(Source::SelfSigned(
                    generated.map_err(|reason| StartError::tls(spec.setting, reason))?,
                ))
            }
            None => None,
        };
        listeners.push(BoundListener { protocol, sockets: Vec::new(), spec, tls });
    }
    for listener in listeners.iter_mut().filter(|listener| !listener.spec.is_admin) {
        listener.sockets = listener.spec.bind().await?;
        // The access rules decide what a local user may do, as they do on the loopback interface.
        // Without them, the umask is the only protection.
        if let ListenAddress::Unix(path) = &listener.spec.address
            && config.enforcement() == Enforcement::On
            && config.as_etcd.is_none()
        {
            let opened = std::fs::set_permissions(path, Permissions::from_mode(0o666));
            opened.map_err(|reason| listener.spec.error(reason))?;
        }
    }
    Ok(listeners)
}

/// Binds the admin socket. The node must already have locked its data directory.
pub(crate) async fn bind_admin(listeners: &mut [BoundListener]) -> Result<(), StartError> {
    for listener in listeners.iter_mut().filter(|listener| listener.spec.is_admin) {
        listener.sockets = listener.spec.bind().await?;
    }
    Ok(())
}

impl ListenerSpec {
    async fn bind(&self) -> Result<Vec<Listener>, StartError> {
        let bound = match &self.address {
            ListenAddress::Tcp(address) => Listener::tcp(address).await.map(|it| vec![it]),
            ListenAddress::AllTcp(address) => Listener::tcp_all_addresses(address).await,
            ListenAddress::Unix(path) => Listener::unix(path).map(|it| vec![it]),
        };
        bound.map_err(|reason| self.error(reason))
    }

    fn error(&self, reason: io::Error) -> StartError {
        let address = match &self.address {
            ListenAddress::Tcp(address) | ListenAddress::AllTcp(address) => address.clone(),
            ListenAddress::Unix(path) => format!("unix:{}", path.display()),
        };
        StartError::listen(address, self.setting, self.flag, reason)
    }
}
