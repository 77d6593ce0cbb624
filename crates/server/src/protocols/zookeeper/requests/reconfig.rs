//! ZooKeeper's `reconfig` request, which changes the cluster membership.
//!
//! A request is parsed as in ZooKeeper, applied to the membership that the client has seen, and
//! proposed as a single membership change. Errors are reported in the same order as in ZooKeeper,
//! except that permissions are checked before any new member is contacted.

use std::collections::BTreeMap;

use lockkeeper_core::{ENSEMBLE_PATH, EVERY_NAME, IdRef, Listing, Right, perms};
use lockkeeper_node::{ClientAddresses, ClusterMember, Ensemble, NodeId, ReconfigureError, Role};
use lockkeeper_wire::HostPort;
use lockkeeper_wire::jute::{ErrorCode, Reconfig};

use crate::auth::identity::Identity;
use crate::protocols::zookeeper::Shared;
use crate::protocols::zookeeper::connection::outbox::{Outbox, Session};

/// Maximum attempts per request. A concurrent membership change causes a retry.
const ATTEMPTS_MAX: usize = 5;

/// ZooKeeper's default for the minimum number of voters. Observers can still be added to a cluster
/// that has only one voter.
const VOTERS_MIN: usize = 2;

/// A membership change requested by a client.
#[derive(Clone, Debug)]
pub(crate) struct MemberChange {
    joining: Option<String>,
    leaving: Option<String>,
    new_members: Option<String>,
    /// The required membership version, or -1 for any version.
    base: i64,
}

impl From<&Reconfig<'_>> for MemberChange {
    fn from(request: &Reconfig<'_>) -> Self {
        Self {
            joining: request.joining.map(ToOwned::to_owned),
            leaving: request.leaving.map(ToOwned::to_owned),
            new_members: request.new_members.map(ToOwned::to_owned),
            base: request.current_config,
        }
    }
}

/// Why a request failed.
pub(crate) enum Failure {
    /// The error for the client.
    Code(ErrorCode),
    /// The outcome is unknown, or the session has moved to another connection: the connection must
    /// be closed.
    Close,
}

/// Runs the request in slot `id` once it reaches the front of the pipeline, after all earlier
/// requests on the connection.
pub(crate) async fn run(
    shared: &Shared,
    outbox: &Outbox,
    session: Session,
    ids: &[Identity],
    (id, change): (u64, MemberChange),
) {
    outbox.wait_until_first(id).await;
    match apply(shared, session, ids, &change).await {
        Ok(()) => outbox.mark_done(&[id]),
        Err(Failure::Code(error)) => outbox.fail_waiting(id, error),
        Err(Failure::Close) => return outbox.finish(),
    }
    shared.node.query(|state, _| outbox.reply_to_ready(state));
}

async fn apply(
    shared: &Shared,
    session: Session,
    ids: &[Identity],
    change: &MemberChange,
) -> Result<(), Failure> {
    for _ in 0..ATTEMPTS_MAX {
        // This read sees all earlier changes.
        shared.node.read_index().await.map_err(|_| Failure::Close)?;
        // Check permissions first, so that only authorized clients see validation errors.
        if !shared
            .node
            .query(|state, _| shared.allows(state.access(), ids, Right::Admin, EVERY_NAME))
        {
            return Err(Failure::Code(ErrorCode::NO_AUTH));
        }
        let now = shared.node.ensemble();
        let members = resulting_members(&now, change).map_err(Failure::Code)?;
        check_permission(shared, session, ids)?;
        match shared.node.reconfigure(now.version, members).await {
            Ok(()) => return shared.node.read_index().await.map_err(|_| Failure::Close),
            Err(ReconfigureError::Moved) => {}
            Err(ReconfigureError::InProgress) => {
                return Err(Failure::Code(ErrorCode::RECONFIG_IN_PROGRESS));
            }
            Err(ReconfigureError::NoQuorum) => {
                return Err(Failure::Code(ErrorCode::NEW_CONFIG_NO_QUORUM));
            }
            Err(ReconfigureError::Refused(why)) => {
                tracing::warn!(%why, "reconfig refused");
                return Err(Failure::Code(ErrorCode::BAD_ARGUMENTS));
            }
            Err(ReconfigureError::Unknown) => return Err(Failure::Close),
        }
    }
    Err(Failure::Code(ErrorCode::RECONFIG_IN_PROGRESS))
}

fn check_permission(shared: &Shared, session: Session, ids: &[Identity]) -> Result<(), Failure> {
    shared.node.query(|state, _| {
        // The session may have moved to another connection, or have ended.
        if state.connection(session.id) != Some(session.connection) {
            return Err(Failure::Close);
        }
        let node = state.tree().node(ENSEMBLE_PATH);
        let node = node.ok_or(Failure::Code(ErrorCode::NO_NODE))?;
        let is_operator = shared.is_operator(state.access(), ids, ENSEMBLE_PATH);
        let ids: Vec<IdRef<'_>> = ids.iter().map(Identity::as_ref).collect();
        if is_operator || shared.settings.skip_acl || node.acl.allows(&ids, perms::WRITE) {
            Ok(())
        } else {
            Err(Failure::Code(ErrorCode::NO_AUTH))
        }
    })
}

/// Returns the membership that would result from the request.
fn resulting_members(
    now: &Ensemble,
    change: &MemberChange,
) -> Result<Vec<ClusterMember>, ErrorCode> {
    let shown =
        now.members.iter().filter(|member| member.is_voter() || member.clients.zookeeper.is_some());
    let shown: BTreeMap<NodeId, ClusterMember> =
        shown.map(|member| (member.id, member.clone())).collect();
    // A server without a peer address runs in what ZooKeeper calls standalone mode.
    if shown.values().all(|member| member.peer_address.is_empty()) {
        return Err(ErrorCode::UNIMPLEMENTED);
    }
    if change.base != -1 && change.base != now.version.cast_signed() {
        return Err(ErrorCode::BAD_VERSION);
    }
    let voters = |members: &Members| members.values().filter(|member| member.is_voter()).count();
    let voters_min = VOTERS_MIN.min(voters(&shown));
    let members = match &change.new_members {
        Some(text) => parse_members(text)?,
        None => {
            let joining = change.joining.as_deref().unwrap_or_default();
            add_and_remove(shown, joining, change.leaving.as_deref().unwrap_or_default())?
        }
    };
    if voters(&members) < voters_min {
        return Err(ErrorCode::BAD_ARGUMENTS);
    }
    Ok(members.into_values().collect())
}

type Members = BTreeMap<NodeId, ClusterMember>;

/// Adds the `joining` servers to the current membership and removes the `leaving` servers.
fn add_and_remove(
    mut members: Members,
    joining: &str,
    leaving: &str,
) -> Result<Members, ErrorCode> {
    for id in items(leaving, &[',']) {
        members.remove(&number(id)?);
    }
    for item in items(joining, &[',']) {
        let mut sides = item.split('=');
        let (Some(name), Some(spec), None) = (sides.next(), sides.next(), sides.next()) else {
            return Err(ErrorCode::BAD_ARGUMENTS);
        };
        let id = number(name.rsplit('.').next().unwrap_or_default())?;
        let member = member(id, spec).ok_or(ErrorCode::BAD_ARGUMENTS)?;
        let serves =
            member.clients.zookeeper.as_ref().is_some_and(|listing| !listing.client.is_empty());
        let others = members.values().filter(|other| other.id != id);
        if !serves || others.into_iter().any(|other| share_address(other, &member)) {
            return Err(ErrorCode::BAD_ARGUMENTS);
        }
        members.insert(id, member);
    }
    Ok(members)
}

/// Parses a complete list of members.
fn parse_members(text: &str) -> Result<Members, ErrorCode> {
    let mut members = Members::new();
    for line in items(text, &[',', '\n', '\r']) {
        let (key, value) = line.split_once('=').ok_or(ErrorCode::BAD_ARGUMENTS)?;
        match key.trim().strip_prefix("server.") {
            Some(id) => {
                let id = number(id)?;
                let member = member(id, value.trim()).ok_or(ErrorCode::BAD_ARGUMENTS)?;
                members.insert(id, member);
            }
            None if key.trim() == "version" => {}
            // Hierarchical quorums aren't supported. ZooKeeper gives the same error for an
            // incomplete one.
            None if key.starts_with("group") || key.starts_with("weight") => {
                return Err(ErrorCode::MARSHALLING_ERROR);
            }
            None => return Err(ErrorCode::BAD_ARGUMENTS),
        }
    }
    Ok(members)
}

fn items<'a>(text: &'a str, ends: &'a [char]) -> impl Iterator<Item = &'a str> {
    text.split(ends).map(str::trim).filter(|item| !item.is_empty())
}

/// Parses a server ID. As in ZooKeeper, a malformed number is a marshalling error.
fn number(text: &str) -> Result<NodeId, ErrorCode> {
    let id: i64 = text.parse().map_err(|_| ErrorCode::MARSHALLING_ERROR)?;
    NodeId::try_from(id).map_err(|_| ErrorCode::BAD_ARGUMENTS)
}

/// Parses `host:port:port[:role][;[host:]port]`.
fn member(id: NodeId, spec: &str) -> Option<ClusterMember> {
    let (server, client) = match spec.split_once(';') {
        Some((server, client)) => (server, Some(client)),
        None => (spec, None),
    };
    let (host, rest) = host(server)?;
    let mut rest = rest.split(':');
    let peer_port: u16 = rest.next()?.parse().ok()?;
    let election_port: u16 = rest.next()?.parse().ok()?;
    let role = rest.next().unwrap_or("participant").to_ascii_lowercase();
    let role = match role.as_str() {
        "participant" => Role::Voter,
        "observer" => Role::Learner,
        _ => return None,
    };
    let client = match client {
        None | Some("") => String::new(),
        Some(port) if port.parse::<u16>().is_ok() => format!("0.0.0.0:{port}"),
        Some(client) => {
            let (host, port) = self::host(client)?;
            port.parse::<u16>().ok()?;
            format!("{host}:{port}")
        }
    };
    (id > 0 && rest.next().is_none() && peer_port != election_port).then(|| ClusterMember {
        id,
        peer_address: format!("{host}:{peer_port}"),
        clients: ClientAddresses { zookeeper: Some(Listing { election_port, client }) },
        role,
    })
}

/// Splits `host:rest` into its two parts. The host may be an IPv6 address in brackets. Multiple
/// addresses per server are not supported (ZooKeeper also disables them by default).
fn host(text: &str) -> Option<(&str, &str)> {
    let (host, rest) = match text.strip_prefix('[') {
        Some(inner) => {
            let end = inner.find(']')?;
            (text.get(..end + 2)?, inner.get(end + 1..)?.strip_prefix(':')?)
        }
        None => text.split_once(':')?,
    };
    let is_sound = !host.is_empty()
        && host.chars().all(|c| c.is_ascii_alphanumeric() || "._-:[]%".contains(c));
    is_sound.then_some((host, rest))
}

/// Whether two members would share an address.
fn share_address(one: &ClusterMember, other: &ClusterMember) -> bool {
    let of = |member: &ClusterMember| -> Vec<String> {
        let listing = member.clients.zookeeper.as_ref();
        let peer = HostPort::parse(&member.peer_address).unwrap_or_default();
        let election = listing.map(|it| HostPort { port: it.election_port, ..peer }.to_string());
        let client = listing.map(|listing| listing.client.clone());
        let addresses = [Some(member.peer_address.clone()), election, client];
        // Wildcard and loopback addresses may be the same on many machines, and ZooKeeper doesn't
        // compare them either.
        let many = ["0.0.0.0:", "[::]:", "127.", "[::1]:", "localhost:"];
        let is_one = |address: &String| {
            !address.is_empty() && !many.iter().any(|many| address.starts_with(many))
        };
        addresses.into_iter().flatten().filter(is_one).collect()
    };
    let others = of(other);
    of(one).iter().any(|address| others.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Ensemble {
        let member = |id| {
            let spec = format!("h{id}:2888:3888:participant;h{id}:2181");
            member(id, &spec).expect("the member spec is valid")
        };
        Ensemble { version: 0x10, members: (1..=3).map(member).collect() }
    }

    fn change(joining: &str, leaving: &str, base: i64) -> MemberChange {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        MemberChange { joining: given(joining), leaving: given(leaving), new_members: None, base }
    }

    fn ids(members: &[ClusterMember]) -> Vec<(NodeId, bool)> {
        members.iter().map(|member| (member.id, member.is_voter())).collect()
    }

    #[test]
    fn members_are_parsed_as_in_zookeeper() {
        let read = |spec| {
            member(7, spec).map(|member| {
                let is_voter = member.is_voter();
                let listing = member.clients.zookeeper.expect("the member has a client address");
                (member.peer_address, listing.election_port, is_voter, listing.client)
            })
        };
        let is = |peer: &str, election, votes, client: &str| {
            Some((peer.to_owned(), election, votes, client.to_owned()))
        };
        assert_eq!(read("a:1:2"), is("a:1", 2, true, ""));
        assert_eq!(read("a:1:2:observer;3456"), is("a:1", 2, false, "0.0.0.0:3456"));
        assert_eq!(read("a:1:2:PARTICIPANT;b:3"), is("a:1", 2, true, "b:3"));
        assert_eq!(read("[::1]:1:2;[::1]:3"), is("[::1]:1", 2, true, "[::1]:3"));
        for spec in [
            "",
            "a",
            "a:1",
            "a:1:1;3",
            "a:1:2:king;3",
            "a:1:2:observer:x;3",
            "a:x:2;3",
            "a:1:2;x",
            "a:1:2|b:1:2;3",
            "a:1:99999;3",
            ":1:2;3",
            "a:1:2;b:c",
            "a b:1:2;3",
        ] {
            assert_eq!(read(spec), None, "{spec}");
        }
    }

    #[test]
    fn incremental_reconfig_adds_and_removes_members() {
        let now = three();
        let resulting_members =
            |joining: &str, leaving: &str| resulting_members(&now, &change(joining, leaving, -1));
        let joined = resulting_members("server.4=h4:2888:3888:observer;2181", "").unwrap();
        assert_eq!(ids(&joined), [(1, true), (2, true), (3, true), (4, false)]);
        let changed =
            resulting_members("server.3=h3:2888:3888:observer;h3:2181", "2, 9").unwrap_err();
        assert_eq!(changed, ErrorCode::BAD_ARGUMENTS, "only one voter would remain");
        let left = resulting_members("", "3").unwrap();
        assert_eq!(ids(&left), [(1, true), (2, true)]);
        for (joining, leaving, error) in [
            ("some thing", "", ErrorCode::BAD_ARGUMENTS),
            ("some=thing", "", ErrorCode::MARSHALLING_ERROR),
            ("", "x", ErrorCode::MARSHALLING_ERROR),
            ("server.4=h4:2888:3888", "", ErrorCode::BAD_ARGUMENTS),
            ("server.4=h1:2888:3888;h4:2181", "", ErrorCode::BAD_ARGUMENTS),
            ("server.4=h4:2888:3888;h1:2181", "", ErrorCode::BAD_ARGUMENTS),
            ("", "1,2", ErrorCode::BAD_ARGUMENTS),
        ] {
            assert_eq!(resulting_members(joining, leaving), Err(error), "{joining} {leaving}");
        }
    }

    #[test]
    fn reconfig_checks_the_version_before_parsing() {
        let now = three();
        assert_eq!(
            resulting_members(&now, &change("some thing", "", 0x11)),
            Err(ErrorCode::BAD_VERSION)
        );
        assert!(resulting_members(&now, &change("", "3", 0x10)).is_ok());
    }

    #[test]
    fn full_reconfig_replaces_all_members() {
        let now = three();
        let resulting_members = |text: &str| {
            let new_members = Some(text.to_owned());
            resulting_members(&now, &MemberChange { new_members, ..change("", "", -1) })
        };
        let text = "server.1=h1:1:2;3,server.5=h5:1:2:participant;3\nserver.6=h6:1:2:observer;3\n\
                    version=10";
        assert_eq!(ids(&resulting_members(text).unwrap()), [(1, true), (5, true), (6, false)]);
        assert_eq!(resulting_members("group.1=1:2"), Err(ErrorCode::MARSHALLING_ERROR));
        for text in ["server.1=h1:1:2;3", "nonsense", ""] {
            assert_eq!(resulting_members(text), Err(ErrorCode::BAD_ARGUMENTS), "{text}");
        }
    }

    #[test]
    fn standalone_server_rejects_reconfig() {
        let mut now = three();
        now.members.truncate(1);
        now.members[0].peer_address.clear();
        assert_eq!(resulting_members(&now, &change("", "", -1)), Err(ErrorCode::UNIMPLEMENTED));
    }
}
