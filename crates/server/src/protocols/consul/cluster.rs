//! The status, agent, catalog and health pages that lock clients read. Each server is presented as
//! a Consul node whose only check is `serfHealth`. No checks are run, so that check always passes.

use axum::response::Response;
use lockkeeper_node::MemberStatus;
use lockkeeper_wire::HostPort;
use serde_json::{Value, json};

use super::blocking::Subject;
use super::call::Call;
use super::error::{Error, Result};
use super::json::format_uuid;
use crate::auth::Need;

/// The release whose API is implemented. Clients choose features by this version.
const CONSUL_VERSION: &str = "1.14.11";

pub(super) const SERF_CHECK: &str = "serfHealth";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Page {
    Leader,
    Peers,
    Agent,
    Members,
    /// The services or checks that are registered with the agent, of which there are none.
    Registrations,
    Datacenters,
    Nodes,
    ChecksOfNode,
    ChecksInState,
}

pub(super) fn node_name(id: u64) -> String {
    format!("lockkeeper-{id}")
}

/// Returns a member's peer address. A single server may have none.
fn address(member: &MemberStatus) -> &str {
    Some(&*member.member.peer_address).filter(|it| !it.is_empty()).unwrap_or("127.0.0.1:0")
}

fn host_and_port(member: &MemberStatus) -> HostPort<'_> {
    HostPort::parse(address(member)).unwrap_or_default()
}

pub(super) async fn get(call: &Call<'_>, page: Page, argument: &str) -> Result<Response> {
    let read = match page {
        Page::ChecksOfNode | Page::ChecksInState if argument.is_empty() => {
            return Err(Error::bad_request("Missing node name or check state"));
        }
        Page::Nodes | Page::ChecksOfNode | Page::ChecksInState => {
            Some(call.read(&Subject::Members, Need::AnyRight).await?)
        }
        // Readiness probes have no access token.
        Page::Leader => None,
        _ => call.admit(Need::AnyRight).await.map(|()| None)?,
    };
    let (status, datacenter) = (call.consul.node.status(), &call.consul.settings.datacenter);
    let members = status.members.iter();
    let value = match page {
        Page::Leader => {
            let is_leader =
                |it: &&MemberStatus| status.is_ready && Some(it.member.id) == status.leader;
            json!(members.clone().find(is_leader).map_or("", address))
        }
        Page::Peers => members.filter(|member| member.is_voter).map(address).collect(),
        Page::Agent => agent(call, members.clone().find(|it| it.member.id == status.id)),
        Page::Members => members.map(|it| member(it, datacenter)).collect(),
        Page::Registrations => json!({}),
        Page::Datacenters => json!([datacenter]),
        Page::Nodes => members.map(|it| node(it, datacenter)).collect(),
        Page::ChecksOfNode => {
            members.filter(|it| node_name(it.member.id) == argument).map(check).collect()
        }
        Page::ChecksInState => {
            members.filter(|_| matches!(argument, "any" | "passing")).map(check).collect()
        }
    };
    let response = call.respond(&value);
    Ok(match read {
        Some(read) => call.describe(&read, response),
        None => response,
    })
}

fn agent(call: &Call<'_>, own: Option<&MemberStatus>) -> Value {
    let (id, settings) = (call.consul.id, &call.consul.settings);
    json!({
        "Config": {
            "Datacenter": settings.datacenter,
            "PrimaryDatacenter": settings.datacenter,
            "NodeName": node_name(id),
            "NodeID": format_uuid(id.into()),
            "Revision": "",
            "Server": true,
            "Version": CONSUL_VERSION,
            // Patroni reads this after a TTL was rejected.
            "SessionTTLMin": u64::try_from(settings.session_ttl_min.as_nanos()).unwrap_or(0),
        },
        "DebugConfig": {},
        "Member": own.map_or_else(|| json!({}), |own| member(own, &settings.datacenter)),
        "Stats": {},
        "Meta": { "lockkeeper-version": env!("CARGO_PKG_VERSION") },
    })
}

fn member(member: &MemberStatus, datacenter: &str) -> Value {
    let HostPort { host, port } = host_and_port(member);
    json!({
        "Name": node_name(member.member.id),
        "Addr": host,
        "Port": port,
        "Tags": { "role": "consul", "dc": datacenter, "build": CONSUL_VERSION, "vsn": "2" },
        "Status": 1,
        "ProtocolMin": 1, "ProtocolMax": 5, "ProtocolCur": 2,
        "DelegateMin": 2, "DelegateMax": 5, "DelegateCur": 4,
    })
}

fn node(member: &MemberStatus, datacenter: &str) -> Value {
    json!({
        "ID": format_uuid(member.member.id.into()),
        "Node": node_name(member.member.id),
        "Address": host_and_port(member).host,
        "Datacenter": datacenter,
        "TaggedAddresses": {},
        "Meta": {},
        "CreateIndex": 1,
        "ModifyIndex": 1,
    })
}

fn check(member: &MemberStatus) -> Value {
    json!({
        "Node": node_name(member.member.id),
        "CheckID": SERF_CHECK,
        "Name": "Serf Health Status",
        "Status": "passing",
        "Notes": "Lockkeeper runs no health checks.",
        "Output": "",
        "ServiceID": "",
        "ServiceName": "",
        "ServiceTags": [],
        "CreateIndex": 1,
        "ModifyIndex": 1,
    })
}
