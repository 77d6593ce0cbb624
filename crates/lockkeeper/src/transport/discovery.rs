//! Servers that are not in the URL, but that a server has listed as members of its cluster.
//!
//! A listed address can be wrong, or be reused by another cluster. Every connection to such an
//! address therefore verifies the cluster ID before it carries a request.

use std::sync::Arc;

use lockkeeper_wire::native;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::settings::Settings;
use crate::transport::servers::{
    ConnectErrors, Reached, Server, connect_and_handshake, reach_among,
};
use crate::transport::url::{ENDPOINTS_MAX, Endpoint, parse_tcp};

/// The most recent server list that a client has received.
pub(crate) struct Discovered {
    pub(super) cluster: String,
    /// The listed servers that are not in the URL.
    pub(super) endpoints: Vec<Endpoint>,
    /// The URL's servers when the list arrived.
    url: Vec<Endpoint>,
}

/// Replaces the client's discovered servers with a list that `source` has sent. Ignores the list if
/// the URL has changed since the client connected to that server.
pub(crate) fn learn(settings: &Settings, source: &Server, list: native::ServerList) {
    let Some(url) = settings.servers.discovery_url.lock().clone() else { return };
    if !url.contains(&source.endpoint) && !is_listed(settings, source) {
        return;
    }
    let listed = list.addresses.iter().filter_map(|address| parse_tcp(address).ok());
    let endpoints = listed.filter(|it| !url.contains(it)).take(ENDPOINTS_MAX).collect();
    settings.servers.use_cluster(&list.cluster_id);
    let discovered = Discovered { cluster: list.cluster_id, endpoints, url };
    *settings.servers.discovered.lock() = Some(Arc::new(discovered));
}

/// Whether `server` is a discovered server.
pub(crate) fn is_listed(settings: &Settings, server: &Server) -> bool {
    let discovered = settings.servers.discovered.lock();
    discovered.as_ref().is_some_and(|it| it.endpoints.contains(&server.endpoint))
}

/// Returns the servers that the URL names now, and the discovered ones. A `file:` URL may have been
/// changed to name another cluster, so any change discards the discovered servers.
pub(crate) fn endpoints(settings: &Settings) -> (Vec<Endpoint>, Option<Arc<Discovered>>) {
    let target = settings.target.now().into_owned();
    let url = target.discovers.then_some(&target.endpoints);
    *settings.servers.discovery_url.lock() = url.cloned();
    let mut discovered = settings.servers.discovered.lock();
    discovered.take_if(|it| Some(&it.url) != url);
    (target.endpoints, discovered.clone())
}

/// Connects to a discovered server, in place of one in the URL that cannot be used.
pub(super) async fn substitute(settings: &Settings, until: Instant) -> Option<Reached> {
    let discovered = settings.servers.discovered.lock().clone()?;
    reach_among(settings, &[], Some(&discovered), until).await.ok()
}

/// Connects to a discovered server, and checks that it belongs to `cluster`.
pub(super) async fn connect(
    settings: &Settings,
    server: Server,
    cluster: &str,
    until: Instant,
    far: &Notify,
) -> Result<Reached, ConnectErrors> {
    let reached = connect_and_handshake(settings, server, until, far).await?;
    let why = match reached.cluster() {
        Some(reported) if reported == cluster => return Ok(reached),
        Some(_) => "the server does not belong to this client's cluster",
        None => "the server did not report its cluster",
    };
    Err(ConnectErrors::reject(&settings.servers, &reached.server, why))
}
