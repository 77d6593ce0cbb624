//! The etcd Cluster service, which lists and changes the members.

use lockkeeper_core::KeyServer;
use lockkeeper_node::{Member, MemberStatus, MembershipError, Role};
use lockkeeper_wire::etcd as wire;
use tonic::{Code, Status};

use crate::config::etcd::url::Url;
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::transport::call::Call;
use crate::protocols::etcd::{errors, profile};

/// Maximum number of learners (non-voting members).
const LEARNERS_MAX: usize = 16;

/// Lists the members. A learner that has never been started has no name, so `etcdctl` shows it as
/// "unstarted".
fn members(call: &Call) -> Vec<wire::Member> {
    let (etcd, keys) = (&call.etcd, call.local_keys());
    let member = |status: MemberStatus| {
        let Member { id, peer_address: address } = status.member;
        let profile = if id == etcd.id { etcd.profile.as_ref() } else { keys.servers().get(&id) };
        let KeyServer { name, client_urls } = profile.cloned().unwrap_or_default();
        wire::Member {
            id: etcd.member_id(id),
            name: if name.is_empty() && status.is_voter { format!("server-{id}") } else { name },
            peer_ur_ls: vec![Url { has_tls: etcd.has_peer_tls, address }.to_string()],
            client_ur_ls: client_urls,
            is_learner: !status.is_voter && !status.awaits_vote,
        }
    };
    etcd.node.status().members.into_iter().map(member).collect()
}

/// Lists the members after this server has applied a committed membership change.
async fn members_after_change(call: &Call) -> Vec<wire::Member> {
    // The read fails on a server that was just removed, but the change has still succeeded.
    let _ = call.etcd.node.read_index().await;
    members(call)
}

/// Builds a response header without a revision, as etcd does for this service.
fn header(call: &Call) -> Option<wire::ResponseHeader> {
    call.header(0)
}

pub(crate) async fn list(
    call: Call,
    request: wire::MemberListRequest,
) -> Result<wire::MemberListResponse, Status> {
    if request.linearizable {
        call.query(Need::User, |_| ()).await?;
    }
    Ok(wire::MemberListResponse { header: header(&call), members: members(&call) })
}

pub(crate) async fn add(
    call: Call,
    request: wire::MemberAddRequest,
) -> Result<wire::MemberAddResponse, Status> {
    let url = peer_url(&request.peer_ur_ls)?;
    let (id, now) = (url.joining_id(), call.etcd.node.status().members);
    if now.iter().any(|it| it.member.id == id) {
        let is_there = now.iter().any(|it| it.member.peer_address == url.address);
        return Err(refused(if is_there { URL_EXISTS } else { "member ID already exist" }));
    }
    if now.iter().filter(|it| !it.is_voter).count() >= LEARNERS_MAX {
        return Err(refused("too many learner members in cluster"));
    }
    expect(&call, Member { id, peer_address: url.address }, !request.is_learner).await?;
    let members = members_after_change(&call).await;
    let member = members.iter().find(|it| it.id == call.etcd.member_id(id)).cloned();
    let member = Some(member.ok_or_else(errors::timed_out)?);
    Ok(wire::MemberAddResponse { header: header(&call), member, members })
}

pub(crate) async fn update(
    call: Call,
    request: wire::MemberUpdateRequest,
) -> Result<wire::MemberUpdateResponse, Status> {
    let peer_address = peer_url(&request.peer_ur_ls)?.address;
    let found = find(&call, request.id)?;
    expect(&call, Member { id: found.member.id, peer_address }, found.awaits_vote).await?;
    let members = members_after_change(&call).await;
    Ok(wire::MemberUpdateResponse { header: header(&call), members })
}

pub(crate) async fn promote(
    call: Call,
    request: wire::MemberPromoteRequest,
) -> Result<wire::MemberPromoteResponse, Status> {
    let found = find(&call, request.id)?;
    if found.is_voter || found.awaits_vote {
        return Err(refused("can only promote a learner member"));
    }
    call.etcd.node.add_member(found.member).await.map_err(|error| match error {
        MembershipError::Unreachable { .. } => {
            refused("can only promote a learner member which is in sync with leader")
        }
        error => failed(&error),
    })?;
    let members = members_after_change(&call).await;
    Ok(wire::MemberPromoteResponse { header: header(&call), members })
}

pub(crate) async fn remove(
    call: Call,
    request: wire::MemberRemoveRequest,
) -> Result<wire::MemberRemoveResponse, Status> {
    let (node, found) = (&call.etcd.node, find(&call, request.id)?);
    if found.is_voter && node.status().members.iter().filter(|it| it.is_voter).count() == 1 {
        return Err(refused("re-configuration failed due to not enough started members"));
    }
    node.remove_member(found.member.id).await.map_err(|error| failed(&error))?;
    let mut members = members(&call);
    members.retain(|member| member.id != request.id);
    Ok(wire::MemberRemoveResponse { header: header(&call), members })
}

const URL_EXISTS: &str = "Peer URLs already exists";

async fn expect(call: &Call, member: Member, votes: bool) -> Result<(), Status> {
    call.ready().await?;
    let mut others = call.etcd.node.status().members.into_iter().map(|it| it.member);
    if others.any(|other| other.id != member.id && other.peer_address == member.peer_address) {
        return Err(refused(URL_EXISTS));
    }
    profile::forget_removed(&call.etcd).await;
    let role = if votes { Role::Voter } else { Role::Learner };
    call.etcd.node.expect_member(member, role).await.map_err(|error| failed(&error))
}

/// Parses a member's peer URLs. Exactly one URL is supported.
fn peer_url(urls: &[String]) -> Result<Url, Status> {
    let url = if let [only] = urls { Url::parse(only).ok() } else { None };
    url.ok_or_else(|| errors::invalid("given member URLs are invalid"))
}

fn find(call: &Call, id: u64) -> Result<MemberStatus, Status> {
    let mut members = call.etcd.node.status().members.into_iter();
    let found = members.find(|it| call.etcd.member_id(it.member.id) == id);
    found.ok_or_else(|| errors::status(Code::NotFound, "member not found"))
}

fn refused(why: &str) -> Status {
    errors::status(Code::FailedPrecondition, why)
}

fn failed(error: &MembershipError) -> Status {
    match error {
        MembershipError::Unknown => errors::timed_out(),
        MembershipError::Unavailable(why) => errors::unavailable(why),
        MembershipError::Unreachable { address, reason, .. } => {
            refused(&format!("start the member at {address} first: {reason}"))
        }
        MembershipError::Refused(why) => refused(why),
    }
}
