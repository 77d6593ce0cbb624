//! The etcd method table, shared by gRPC and the JSON gateway.
//!
//! Each row has the gRPC path, the [required permission](Need), the handler and the gateway paths.
//! That permission is checked before the request is read. Per-key permissions are checked where the
//! keys are read or written.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use hyper::{Request, Response};
use tonic::Status;

use super::call::Call;
use super::{gateway, grpc};
use crate::net::call_memory::Urgency;
use crate::protocols::etcd::Etcd;
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::services::{auth, cluster, election, kv, lease, lock, maintenance};
use crate::protocols::etcd::watch::stream;

/// Static properties of a gRPC method.
#[derive(Clone, Copy)]
pub(crate) struct Method {
    /// The gRPC method path.
    pub(crate) path: &'static str,
    pub(crate) need: Need<'static>,
}

/// Classifies a gRPC or gateway call. The Go client's `Mutex` releases its lock with `DeleteRange`.
pub(crate) fn urgency(path: &str) -> Urgency {
    match path.strip_prefix("/v3beta/").or_else(|| path.strip_prefix("/v3/")).unwrap_or(path) {
        "/etcdserverpb.Lease/LeaseKeepAlive"
        | "/etcdserverpb.Lease/LeaseRevoke"
        | "/etcdserverpb.KV/DeleteRange"
        | "/v3lockpb.Lock/Unlock"
        | "/v3electionpb.Election/Resign"
        | "lease/keepalive"
        | "lease/revoke"
        | "kv/lease/revoke"
        | "kv/deleterange"
        | "lock/unlock"
        | "election/resign" => Urgency::Urgent,
        _ => Urgency::Normal,
    }
}

macro_rules! methods {
    ($($path:literal: $need:ident, $kind:ident $serve:path, [$($page:literal),*];)*) => {
        /// The paths of all gRPC methods of etcd's API.
        pub const ETCD_METHODS: &[&str] = &[$($path),*];

        /// Dispatches a gRPC call. Each handler's future is boxed, so a call allocates only as much
        /// memory as its own handler needs.
        pub(crate) async fn respond(call: Call, request: Request<Body>) -> Response<Body> {
            match request.uri().path() {
                $($path => {
                    let method = Method { path: $path, need: Need::$need };
                    Box::pin(grpc::$kind(call, method, request, $serve)).await
                })*
                path => {
                    Status::unimplemented(format!("Lockkeeper does not support {path}")).into_http()
                }
            }
        }

        /// Returns the gateway routes, without the version prefix.
        pub(crate) fn pages() -> Router<Arc<Etcd>> {
            Router::new()$($(.route($page, gateway::$kind(Need::$need, $serve)))*)*
        }
    };
}

methods! {
    "/etcdserverpb.KV/Range": AnyRight, unary kv::range, ["/kv/range"];
    "/etcdserverpb.KV/Put": AnyRight, unary kv::put, ["/kv/put"];
    "/etcdserverpb.KV/DeleteRange": Holder, unary kv::delete_range, ["/kv/deleterange"];
    "/etcdserverpb.KV/Txn": Holder, unary kv::txn, ["/kv/txn"];
    "/etcdserverpb.KV/Compact": AnyRight, unary kv::compact, ["/kv/compaction"];
    "/etcdserverpb.Watch/Watch": AnyRight, stream stream::serve, ["/watch"];
    "/etcdserverpb.Lease/LeaseGrant": User, unary lease::grant, ["/lease/grant"];
    "/etcdserverpb.Lease/LeaseRevoke": Holder, unary lease::revoke,
        ["/lease/revoke", "/kv/lease/revoke"];
    "/etcdserverpb.Lease/LeaseKeepAlive": Holder, stream lease::keep_alive, ["/lease/keepalive"];
    "/etcdserverpb.Lease/LeaseTimeToLive": AnyRight, unary lease::time_to_live,
        ["/lease/timetolive", "/kv/lease/timetolive"];
    "/etcdserverpb.Lease/LeaseLeases": User, unary lease::leases,
        ["/lease/leases", "/kv/lease/leases"];
    "/etcdserverpb.Auth/AuthEnable": Admin, unary auth::enable, ["/auth/enable"];
    "/etcdserverpb.Auth/AuthDisable": Admin, unary auth::disable, ["/auth/disable"];
    "/etcdserverpb.Auth/AuthStatus": Everything, unary auth::status, ["/auth/status"];
    "/etcdserverpb.Auth/Authenticate": Nothing, unary auth::authenticate, ["/auth/authenticate"];
    "/etcdserverpb.Auth/UserAdd": Admin, unary auth::add_user, ["/auth/user/add"];
    "/etcdserverpb.Auth/UserGet": User, unary auth::get_user, ["/auth/user/get"];
    "/etcdserverpb.Auth/UserList": Everything, unary auth::list_users, ["/auth/user/list"];
    "/etcdserverpb.Auth/UserDelete": Admin, unary auth::delete_user, ["/auth/user/delete"];
    "/etcdserverpb.Auth/UserChangePassword": Admin, unary auth::change_password,
        ["/auth/user/changepw"];
    "/etcdserverpb.Auth/UserGrantRole": Admin, unary auth::grant_role, ["/auth/user/grant"];
    "/etcdserverpb.Auth/UserRevokeRole": Admin, unary auth::revoke_role, ["/auth/user/revoke"];
    "/etcdserverpb.Auth/RoleAdd": Admin, unary auth::add_role, ["/auth/role/add"];
    "/etcdserverpb.Auth/RoleGet": User, unary auth::get_role, ["/auth/role/get"];
    "/etcdserverpb.Auth/RoleList": Everything, unary auth::list_roles, ["/auth/role/list"];
    "/etcdserverpb.Auth/RoleDelete": Admin, unary auth::delete_role, ["/auth/role/delete"];
    "/etcdserverpb.Auth/RoleGrantPermission": Admin, unary auth::allow, ["/auth/role/grant"];
    "/etcdserverpb.Auth/RoleRevokePermission": Admin, unary auth::forbid, ["/auth/role/revoke"];
    "/etcdserverpb.Cluster/MemberList": User, unary cluster::list, ["/cluster/member/list"];
    "/etcdserverpb.Cluster/MemberAdd": Admin, unary cluster::add, ["/cluster/member/add"];
    "/etcdserverpb.Cluster/MemberRemove": Admin, unary cluster::remove, ["/cluster/member/remove"];
    "/etcdserverpb.Cluster/MemberUpdate": Admin, unary cluster::update, ["/cluster/member/update"];
    "/etcdserverpb.Cluster/MemberPromote": Admin, unary cluster::promote,
        ["/cluster/member/promote"];
    "/etcdserverpb.Maintenance/Status": User, unary maintenance::status, ["/maintenance/status"];
    "/etcdserverpb.Maintenance/Alarm": User, unary maintenance::alarm, ["/maintenance/alarm"];
    "/etcdserverpb.Maintenance/Snapshot": Admin, stream maintenance::snapshot,
        ["/maintenance/snapshot"];
    "/etcdserverpb.Maintenance/MoveLeader": Admin, unary maintenance::move_leader,
        ["/maintenance/transfer-leadership"];
    "/etcdserverpb.Maintenance/Downgrade": Admin, unary maintenance::downgrade,
        ["/maintenance/downgrade"];
    "/etcdserverpb.Maintenance/Defragment": Everything, unary maintenance::defragment,
        ["/maintenance/defragment"];
    "/etcdserverpb.Maintenance/Hash": Everything, unary maintenance::hash, ["/maintenance/hash"];
    "/etcdserverpb.Maintenance/HashKV": Everything, unary maintenance::hash_kv,
        ["/maintenance/hashkv"];
    "/grpc.health.v1.Health/Check": Nothing, unary maintenance::check_health, [];
    "/grpc.health.v1.Health/Watch": Nothing, stream maintenance::watch_health, [];
    "/v3lockpb.Lock/Lock": AnyRight, unary lock::lock, ["/lock/lock"];
    "/v3lockpb.Lock/Unlock": Holder, unary lock::unlock, ["/lock/unlock"];
    "/v3electionpb.Election/Campaign": AnyRight, unary election::campaign, ["/election/campaign"];
    "/v3electionpb.Election/Proclaim": AnyRight, unary election::proclaim, ["/election/proclaim"];
    "/v3electionpb.Election/Leader": AnyRight, unary election::leader, ["/election/leader"];
    "/v3electionpb.Election/Observe": AnyRight, stream election::observe, ["/election/observe"];
    "/v3electionpb.Election/Resign": Holder, unary election::resign, ["/election/resign"];
}
