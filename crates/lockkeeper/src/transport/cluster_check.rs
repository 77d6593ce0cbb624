//! Verifies that all servers in a URL belong to one cluster.
//!
//! A server that was started without its peer list can form a single-node cluster, separate from
//! the other servers in the URL. Both clusters would then grant the same lock. A client that
//! reaches a single-node cluster therefore queries the other servers first.
//!
//! A server can also lose its data later, so the check is repeated whenever a session is opened.
//! Resuming a session needs no check, because only its own cluster knows the session.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_wire::native;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::Error;
use crate::settings::Settings;
use crate::transport::control::{ControlConnection, Kind};
use crate::transport::discovery;
use crate::transport::servers::{
    self, ConnectErrors, Reached, Server, connect_and_handshake, look_up,
};
use crate::transport::socket::Handshake;
use crate::transport::url::Endpoint;

/// The timeout for the handshake with each additional server that the check contacts. The caller
/// waits for all of these handshakes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The cluster ID and voter count that a server reports.
#[derive(Clone)]
pub(crate) struct Membership {
    cluster: String,
    voters: usize,
}

/// Checks that the first server belongs to the same cluster as the others. If the servers belong to
/// different clusters, but more than half of them belong to the same one, the client is restricted
/// to that cluster.
///
/// # Errors
///
/// [`Error::Config`], listing the servers of each cluster.
pub(crate) async fn check(
    settings: Arc<Settings>,
    mut first: ControlConnection,
) -> Result<(Arc<Settings>, Option<ControlConnection>), Error> {
    if settings.servers.count() < 2 {
        return Ok((settings, Some(first)));
    }
    let status = first.cluster().await;
    // Queries may use a server whose cluster is unknown. A session repeats the check in `reach`.
    let Some(own) = status.as_ref().and_then(Membership::of) else {
        return Ok((settings, Some(first)));
    };
    first.is_checked = true;
    *settings.servers.cluster.lock() = Some(own.clone());
    let Membership { cluster, voters: 1 } = own else { return Ok((settings, Some(first))) };
    let (clusters, count) = survey(&settings, first.server(), &cluster).await;
    if clusters.len() == 1 {
        return Ok((settings, Some(first)));
    }
    let most = clusters.iter().find(|(_, servers)| 2 * servers.len() > count);
    let Some((most, servers)) = most else { return Err(mixed_clusters_error(&clusters)) };
    let kept: Vec<Endpoint> = servers.iter().map(|server| server.endpoint.clone()).collect();
    // If one host name resolves to servers of both clusters, the client cannot separate them.
    let others = clusters.iter().filter(|(cluster, _)| *cluster != most);
    if others.flat_map(|(_, servers)| servers).any(|server| kept.contains(&server.endpoint)) {
        return Err(mixed_clusters_error(&clusters));
    }
    let first = (*most == cluster).then_some(first);
    let membership = Membership { cluster: most.clone(), voters: kept.len() };
    let settings = settings.with_endpoints(kept);
    *settings.servers.cluster.lock() = Some(membership);
    discovery::endpoints(&settings);
    Ok((Arc::new(settings), first))
}

/// Connects to a server on which a new session may be opened. `limit` is the timeout for the
/// server's cluster status.
pub(crate) async fn reach(
    settings: &Arc<Settings>,
    until: Instant,
    limit: Duration,
) -> Result<Reached, ConnectErrors> {
    let reached = servers::reach(settings, Handshake::WithClusterQuery, until).await?;
    if !reached.has_cluster_query {
        return Ok(reached);
    }
    let server = reached.server.clone();
    let reject = |message: &str| ConnectErrors::reject(&settings.servers, &server, message);
    let mut connection = ControlConnection::from(reached);
    let status = connection.cluster_within(limit).await;
    let is_ready = status.as_ref().is_some_and(|status| status.is_ready);
    let own = status.as_ref().and_then(Membership::of);
    let mut checked = connection.hand_over().ok_or_else(|| reject("the server did not respond"));
    if let Some(why) = status.as_ref().and_then(not_joined) {
        checked = Err(reject(&why));
    } else if let Some(own) = own.filter(|_| checked.is_ok()) {
        if own.is_outvoted(settings, &server).await {
            checked = Err(reject(&format!(
                "the server belongs to a different cluster ({}), which could grant the same \
                 locks; check `lockkeeper cluster status`",
                own.cluster
            )));
        } else {
            settings.servers.discovered.lock().take_if(|it| it.cluster != own.cluster);
            *settings.servers.cluster.lock() = Some(own);
        }
    }
    if is_ready && checked.is_ok() {
        return checked;
    }
    discovery::substitute(settings, until).await.map_or(checked, Ok)
}

/// Returns the reason to reject a server without a cluster ID. It cannot be checked, and it may
/// bootstrap its own cluster before the next request arrives.
fn not_joined(status: &native::Cluster) -> Option<String> {
    status.cluster_id.is_empty().then(|| match status.waits_for.as_str() {
        "" => "the server has not joined a cluster yet".to_owned(),
        why => format!("the server has not joined a cluster yet ({why})"),
    })
}

/// Queries all servers except `own`, which belongs to `cluster`. Returns the servers that responded
/// by cluster ID, and the total number of servers. A discovered server counts only if it responds
/// for the cluster that listed it, because that cluster may have been replaced on purpose.
async fn survey(
    settings: &Arc<Settings>,
    own: &Server,
    cluster: &str,
) -> (BTreeMap<String, Vec<Server>>, usize) {
    let mut clusters = BTreeMap::from([(cluster.to_owned(), vec![own.clone()])]);
    let mut probes = JoinSet::new();
    let mut all = resolve(settings, &settings.target.endpoints).await;
    let mut count = all.len();
    let discovered = settings.servers.discovered.lock().clone();
    if let Some(discovered) = &discovered {
        let mut others = resolve(settings, &discovered.endpoints).await;
        others.retain(|other| all.iter().all(|server| server.address != other.address));
        all.append(&mut others);
    }
    for server in all.into_iter().filter(|server| server != own) {
        probes.spawn(probe(Arc::clone(settings), server));
    }
    while let Some(found) = probes.join_next().await {
        let Ok(Some((cluster, server))) = found else { continue };
        match discovered.as_ref().filter(|it| it.endpoints.contains(&server.endpoint)) {
            Some(discovered) if discovered.cluster != cluster => continue,
            Some(_) => count += 1,
            None => {}
        }
        clusters.entry(cluster).or_default().push(server);
    }
    (clusters, count)
}

/// Resolves endpoints to servers. A name that fails to resolve counts as one server.
async fn resolve(settings: &Settings, endpoints: &[Endpoint]) -> Vec<Server> {
    let until = Instant::now() + Kind::DIAGNOSTIC_TIMEOUT;
    let mut servers = Vec::new();
    for endpoint in endpoints {
        let found = look_up(settings, endpoint, until).await;
        for address in found.unwrap_or_else(|_| vec![endpoint.clone()]) {
            servers.push(Server { endpoint: endpoint.clone(), address });
        }
    }
    servers
}

async fn probe(settings: Arc<Settings>, server: Server) -> Option<(String, Server)> {
    let until = Instant::now() + settings.dial_limit().min(PROBE_TIMEOUT);
    let reached = connect_and_handshake(
        &settings,
        server.clone(),
        Handshake::WithClusterQuery,
        until,
        &Notify::new(),
    )
    .await;
    let response = ControlConnection::from(reached.ok()?).cluster().await?;
    Some((Membership::of(&response)?.cluster, server))
}

impl Membership {
    pub(crate) fn of(status: &native::Cluster) -> Option<Self> {
        let voters = status.members.iter().filter(|member| member.is_voter).count();
        (!status.cluster_id.is_empty()).then(|| Self { cluster: status.cluster_id.clone(), voters })
    }

    /// Whether `server` forms a new single-node cluster that most other servers are not part of.
    async fn is_outvoted(&self, settings: &Arc<Settings>, server: &Server) -> bool {
        if !self.is_unfamiliar_single_node(settings) {
            return false;
        }
        let (clusters, count) = survey(settings, server, &self.cluster).await;
        let had_peers = settings.servers.cluster.lock().as_ref().is_some_and(|it| it.voters > 1);
        (had_peers || clusters.len() > 1) && 2 * clusters[&self.cluster].len() <= count
    }

    /// Whether this is a single-node cluster other than the one that the client last used.
    pub(crate) fn is_unfamiliar_single_node(&self, settings: &Settings) -> bool {
        let known = settings.servers.cluster.lock();
        self.voters == 1 && known.as_ref().is_none_or(|known| known.cluster != self.cluster)
    }
}

fn mixed_clusters_error(clusters: &BTreeMap<String, Vec<Server>>) -> Error {
    let cluster = |(cluster, servers): (&String, &Vec<Server>)| {
        let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
        format!("{} (cluster {cluster})", servers.join(", "))
    };
    let clusters: Vec<String> = clusters.iter().map(cluster).collect();
    Error::Config(format!(
        "the servers in this URL belong to different clusters, which could each grant the same \
         lock: {}. Nothing was acquired. Keep one cluster, and add the other servers to it with \
         `lockkeeper cluster add`",
        clusters.join("; ")
    ))
}
