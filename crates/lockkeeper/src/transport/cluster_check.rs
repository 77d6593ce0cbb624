//! Keeps a client on one cluster, because two clusters would each grant the same lock.
//!
//! An address in the URL can lead to another cluster: its server was started without the peer list,
//! or the address was reused. If there are several servers, every connection therefore reports its
//! cluster ID before it carries a request. An ID other than the client's starts a [`survey`], so a
//! healthy client surveys once. With TLS, the certificates separate clusters, and only a
//! single-node cluster starts a survey.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::settings::Settings;
use crate::transport::control;
use crate::transport::discovery;
use crate::transport::servers::{
    self, ConnectErrors, Racer, Reached, Server, connect_and_handshake, first_of, look_up,
};
use crate::transport::url::Endpoint;

/// The bounds of a survey's wait for silent servers. Between them, a survey uses half of the
/// caller's remaining time.
const SURVEY_MIN: Duration = Duration::from_millis(500);
const SURVEY_MAX: Duration = Duration::from_secs(2);

/// Connects to a server of the URL, and rejects it if it belongs to another cluster. A server that
/// reports no cluster is accepted only if no other server reports one.
pub(super) async fn connect(
    settings: &Settings,
    server: Server,
    until: Instant,
    far: &Notify,
) -> Result<Reached, ConnectErrors> {
    let servers = &settings.servers;
    let early_query = servers.early_query.lock().clone();
    let reached = servers::connect_with_query(settings, server, until, far, early_query).await?;
    if servers.count() < 2 || servers.is_own(&reached) {
        return Ok(reached);
    }
    if servers.cluster().is_some() {
        require_joined(settings, &reached)?;
    }
    let voters = reached.status.iter().flat_map(|it| &it.members).filter(|it| it.is_voter).count();
    let chosen = if settings.target.now().credentials.is_some() && voters != 1 {
        reached.cluster().map(str::to_owned).inspect(|it| servers.use_cluster(it))
    } else {
        let _only_survey = servers.surveying.lock().await;
        if servers.is_own(&reached) {
            return Ok(reached);
        }
        let survey = survey(settings, Vote::of(&reached), until);
        survey.await?.inspect(|it| servers.use_cluster(it))
    };
    if chosen.as_deref() == reached.cluster() {
        return Ok(reached);
    }
    require_joined(settings, &reached)?;
    let why = match reached.cluster() {
        Some(cluster) => format!(
            "the server belongs to a different cluster ({cluster}), which could grant the same \
             locks; check `lockkeeper cluster status`"
        ),
        None => "the server did not report its cluster".to_owned(),
    };
    tracing::warn!(server = %reached.server, why, "skipping a server in the URL");
    Err(ConnectErrors::reject(servers, &reached.server, &why))
}

/// Connects to a server on which a new session may be opened.
pub(crate) async fn reach(settings: &Settings, until: Instant) -> Result<Reached, ConnectErrors> {
    let reached = servers::reach(settings, until).await?;
    if reached.status.as_ref().is_none_or(|status| status.is_ready) && !reached.is_unjoined() {
        return Ok(reached);
    }
    let checked = require_joined(settings, &reached).map(|()| reached);
    discovery::substitute(settings, until).await.map_or(checked, Ok)
}

/// Rejects a server without a cluster ID. It may bootstrap its own cluster before the next request
/// arrives.
fn require_joined(settings: &Settings, reached: &Reached) -> Result<(), ConnectErrors> {
    let Some(status) = reached.status.as_ref().filter(|_| reached.is_unjoined()) else {
        return Ok(());
    };
    let why = match status.waits_for.as_str() {
        "" => "the server has not joined a cluster yet".to_owned(),
        why => format!("the server has not joined a cluster yet ({why})"),
    };
    Err(ConnectErrors::reject(&settings.servers, &reached.server, &why))
}

/// A server's response to a survey.
struct Vote {
    server: Server,
    cluster: Option<String>,
    /// Whether the server is the only member of its cluster.
    is_alone: bool,
}

impl Vote {
    fn of(reached: &Reached) -> Self {
        Self {
            server: reached.server.clone(),
            cluster: reached.cluster().map(str::to_owned),
            is_alone: reached.status.as_ref().is_some_and(|status| status.members.len() == 1),
        }
    }
}

/// Queries the other servers concurrently, and returns the cluster to use, or `None` if no server
/// reports one.
///
/// A new client chooses the cluster that has more than half of the URL's addresses, or else the
/// only one that responds. A client that has a cluster keeps it if any server, even a discovered
/// one, still reports it. Otherwise it chooses like a new client, so that it follows a restore,
/// except that one address among several silent ones is not enough.
///
/// A new client without TLS refuses a single-server cluster while most addresses are silent,
/// because they may hide the real cluster. A URL with one host is exempt, because all of that
/// host's addresses can belong to one server.
async fn survey(
    settings: &Settings,
    first_vote: Vote,
    until: Instant,
) -> Result<Option<String>, ConnectErrors> {
    let first = &first_vote.server.clone();
    let known = settings.servers.cluster();
    let (url, discovered) = discovery::endpoints(settings);
    let endpoints = [&url[..], discovered.as_ref().map_or(&[][..], |it| &it.endpoints)].concat();
    let others = resolve_others(settings, endpoints, first).await;
    let count = 1 + others.iter().filter(|server| url.contains(&server.endpoint)).count();
    let left = until.saturating_duration_since(Instant::now());
    let until = Instant::now() + (left / 2).clamp(SURVEY_MIN, SURVEY_MAX);
    let probe = |server| -> Racer<'_, _> {
        Box::pin(async move {
            let reached = connect_and_handshake(settings, server, until, &Notify::new()).await;
            reached.ok().as_ref().map(Vote::of)
        })
    };
    let mut probes: Vec<_> = others.into_iter().map(probe).collect();
    let mut clusters = BTreeMap::<String, Vec<Server>>::new();
    let mut response = Some(first_vote);
    let (mut majority, mut silent, mut has_single_server) = (None, count, false);
    loop {
        match response {
            Some(vote) if known.is_some() && vote.cluster == known => return Ok(known),
            Some(vote) if url.contains(&vote.server.endpoint) => {
                silent -= 1;
                if let Some(cluster) = vote.cluster {
                    has_single_server |= vote.is_alone;
                    let servers = clusters.entry(cluster.clone()).or_default();
                    servers.push(vote.server);
                    majority = majority.or_else(|| (2 * servers.len() > count).then_some(cluster));
                }
            }
            _ => {}
        }
        if probes.is_empty() || (known.is_none() && majority.is_some()) {
            break;
        }
        let Ok(next) = timeout_at(until, first_of(&mut probes)).await else { break };
        response = next;
    }

    let is_checked =
        known.is_none() && url.len() > 1 && settings.target.now().credentials.is_none();
    let may_be_stray = is_checked && has_single_server && 2 * silent > count;
    match clusters.first_key_value() {
        None => Ok(None),
        Some(_) if majority.is_some() => Ok(majority),
        Some((_, servers)) if clusters.len() == 1 && may_be_stray => {
            let why = "the server is a single-server cluster, and most addresses in the URL are \
                       silent, so another cluster could grant the same locks; start the other \
                       servers, or list only this one in the URL if it is the whole cluster";
            Err(ConnectErrors::reject(&settings.servers, &servers[0], why))
        }
        Some((only, servers)) if clusters.len() == 1 && (known.is_none() || servers.len() > 1) => {
            Ok(Some(only.clone()))
        }
        Some(_) if known.is_some() => Ok(known),
        Some(_) => Err(ConnectErrors::conflict(first, describe_conflict(&clusters))),
    }
}

/// Resolves endpoints concurrently to distinct servers other than `first`. A name that fails to
/// resolve counts as one server. A name with IPv4 and IPv6 addresses would count each server twice,
/// so only the family of `first` is used.
async fn resolve_others(
    settings: &Settings,
    endpoints: Vec<Endpoint>,
    first: &Server,
) -> Vec<Server> {
    let until = Instant::now() + control::Kind::DIAGNOSTIC_TIMEOUT;
    let resolve = |(index, endpoint)| -> Racer<'_, _> {
        Box::pin(async move { (index, look_up(settings, &endpoint, until).await, endpoint) })
    };
    let mut lookups: Vec<_> = endpoints.into_iter().enumerate().map(resolve).collect();
    let mut resolved = BTreeMap::new();
    while !lookups.is_empty() {
        let (index, found, endpoint) = first_of(&mut lookups).await;
        resolved.insert(index, (found.unwrap_or_else(|_| vec![endpoint.clone()]), endpoint));
    }
    let is_ipv6 = |it: &Endpoint| matches!(it, Endpoint::Tcp(host, _) if host.contains(':'));
    let has_family = |address: &Endpoint| is_ipv6(address) == is_ipv6(&first.address);
    let mut servers = vec![first.clone()];
    for (mut addresses, endpoint) in resolved.into_values() {
        if addresses.iter().any(has_family) {
            addresses.retain(has_family);
        }
        for address in addresses {
            if servers.iter().all(|server| server.address != address) {
                servers.push(Server { endpoint: endpoint.clone(), address });
            }
        }
    }
    servers.split_off(1)
}

fn describe_conflict(clusters: &BTreeMap<String, Vec<Server>>) -> String {
    let cluster = |(cluster, servers): (&String, &Vec<Server>)| {
        let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
        format!("{} (cluster {cluster})", servers.join(", "))
    };
    let clusters: Vec<String> = clusters.iter().map(cluster).collect();
    format!(
        "the servers in this URL belong to different clusters, which could each grant the same \
         lock: {}. Nothing was acquired. List only one cluster in the URL, or add the other \
         servers to it with `lockkeeper cluster add`",
        clusters.join("; ")
    )
}
