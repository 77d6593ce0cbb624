//! The etcd Lease service.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{Command, Keys, OwnerRef, SessionId, StateMachine};
use lockkeeper_wire::etcd as wire;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::static_checks;
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::errors;
use crate::protocols::etcd::transport::call::{Call, Requests, Responses};
use crate::scans::Size;

/// The program name recorded as the owner of lease sessions.
const PROGRAM: &str = "etcd client";

/// Timeout for a lease renewal. The value matches etcd's request timeout.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(7);

/// Maximum concurrent renewals per stream. A client renews all its leases on one stream, and each
/// renewal needs a round trip to a quorum.
const RENEWALS_MAX: usize = 1_024;

fn id(id: i64) -> SessionId {
    SessionId(id.cast_unsigned())
}

pub(crate) async fn grant(
    call: Call,
    request: wire::LeaseGrantRequest,
) -> Result<wire::LeaseGrantResponse, Status> {
    let seconds = static_checks::lease_seconds(request.ttl)?;
    if !call.etcd.settings.allows_lease(seconds) {
        return Err(errors::status(Code::OutOfRange, "too large lease TTL"));
    }
    let owner = OwnerRef { program: PROGRAM, ..OwnerRef::default() };
    loop {
        let lease = match request.id {
            0 => {
                let random = call.etcd.random.next_u64();
                id((random >> 1).cast_signed().max(1))
            }
            given => id(given),
        };
        let grant = Command::GrantLease { lease, seconds, owner: owner.clone() };
        match call.execute(&grant).await {
            Ok(_) => {
                let (id, ttl) = (lease.0.cast_signed(), seconds.cast_signed());
                let header = call.header_now();
                return Ok(wire::LeaseGrantResponse { header, id, ttl, error: String::new() });
            }
            // The random lease ID is already in use, so try another.
            Err(status) if request.id == 0 && status.code() == Code::FailedPrecondition => {}
            Err(status) => return Err(status),
        }
    }
}

pub(crate) async fn revoke(
    call: Call,
    request: wire::LeaseRevokeRequest,
) -> Result<wire::LeaseRevokeResponse, Status> {
    call.execute(&Command::RevokeLease { lease: id(request.id) }).await?;
    Ok(wire::LeaseRevokeResponse { header: call.header_now() })
}

/// Responds to keep-alive requests in order, even after the client has half-closed the stream.
pub(crate) async fn keep_alive(
    call: Call,
    requests: Requests<wire::LeaseKeepAliveRequest>,
    responses: Responses<wire::LeaseKeepAliveResponse>,
) {
    let call = &call;
    let renewals = requests.map(|request| async move {
        let header = call.header_now();
        let renewed = renew(call, id(request.id)).await;
        renewed.map(|ttl| wire::LeaseKeepAliveResponse { header, id: request.id, ttl })
    });
    let mut renewals = renewals.buffered(RENEWALS_MAX).boxed();
    while let Some(response) = renewals.next().await {
        let is_over = response.is_err();
        if responses.send(response).await.is_err() || is_over {
            return;
        }
    }
}

/// Renews a lease. Returns its TTL in seconds, or 0 if the lease has ended or an operator has
/// revoked it. Waiting for a revoked lease to expire would delay the other leases of its stream.
///
/// The response is always based on the lease's current state. Clients may reuse lease IDs, so this
/// server's local state may still contain an earlier lease with the same ID.
async fn renew(call: &Call, lease: SessionId) -> Result<i64, Status> {
    let node = &call.etcd.node;
    let seconds = || node.query(|state, _| state.renewable_lease_seconds(lease));
    let own_seconds = || seconds().filter(|_| !is_foreign(call, lease));
    if own_seconds().is_none() {
        call.query(Need::Holder, |_| ()).await?;
    }
    call.authorize(&Need::WriteLease(lease))?;
    #[cfg(feature = "mutations")]
    if mutated(Mutation::RenewLocally) {
        return Ok(own_seconds().unwrap_or(0).cast_signed());
    }
    let mut key_state = node.key_news();
    let renewed = async {
        if own_seconds().is_some() && confirm(call, lease).await {
            return Ok(own_seconds().unwrap_or(0).cast_signed());
        }
        // The lease is ending, or the leader is unreachable.
        while own_seconds().is_some() {
            let ended = async { while seconds().is_some() && key_state.changed().await.is_ok() {} };
            let is_confirmed = tokio::select! {
                () = call.connection.renew(lease) => true,
                () = ended => false,
                // Ending the stream makes the client try another server.
                () = node.await_cut_off() => return Err(errors::no_leader()),
            };
            call.read_index().await?;
            if is_confirmed {
                return Ok(own_seconds().unwrap_or(0).cast_signed());
            }
        }
        Ok(0)
    };
    timeout(RENEWAL_TIMEOUT, renewed).await.map_err(|_| errors::timed_out())?
}

/// Renews a lease in an immediate quorum round, and returns whether the round confirmed it.
async fn confirm(call: &Call, lease: SessionId) -> bool {
    let node = &call.etcd.node;
    let is_owner = || {
        !call.caller.is_checked()
            || node.query(|state, _| state.owns_lease(&call.caller.principal().ids(), lease))
    };
    match is_owner() {
        true => node.renew_promptly(lease).await && is_owner(),
        // The rights of other clients depend on the lease's keys, which any entry may have changed.
        false => node.renew(lease).await,
    }
}

/// Whether the lease belongs to another client. That client may have reused the ID of the caller's
/// expired lease. A successful renewal would then wrongly tell the caller that it still holds its
/// locks.
fn is_foreign(call: &Call, lease: SessionId) -> bool {
    let revoke = Command::RevokeLease { lease };
    call.caller.is_checked()
        && call.etcd.node.query(|state, _| {
            state.check_lease_access(&call.caller.principal().ids(), &revoke).is_err()
        })
}

pub(crate) async fn time_to_live(
    call: Call,
    request: wire::LeaseTimeToLiveRequest,
) -> Result<wire::LeaseTimeToLiveResponse, Status> {
    let lease = id(request.id);
    let need = if request.keys { Need::ReadLease(lease) } else { Need::User };
    let size = || scan_size(call.local_keys().of_lease(lease));
    let (seconds, keys) = match request.keys {
        true => {
            let read = move |_: &Call, state: &StateMachine| {
                (state.lease_seconds(lease), Some(state.keys().clone()))
            };
            call.query_long(need, size(), read).await?
        }
        false => (call.query(need, |state| state.lease_seconds(lease)).await?, None),
    };
    let left = call.etcd.node.leases_left(&[lease]).await.first().copied().flatten();
    let granted_ttl = seconds.unwrap_or(0).cast_signed();
    let ttl = match (found_ttl(granted_ttl), left) {
        (None, _) => -1,
        (Some(_), Some(ms)) => (ms / 1_000).cast_signed(),
        // The lease may have expired between the two lookups.
        (Some(_), None) => match call.query(need, |state| state.lease_seconds(lease)).await? {
            None => -1,
            Some(_) => return Err(errors::no_leader()),
        },
    };
    let list =
        move |keys: Keys| keys.of_lease(lease).map(|key| Bytes::copy_from_slice(key)).collect();
    let keys = match keys {
        Some(keys) => call.read_in_turn(size(), move || list(keys)).await?,
        None => Vec::new(),
    };
    let (header, id) = (call.header_now(), request.id);
    Ok(wire::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
}

/// Chooses the queue for a scan over `items`, of which it visits only the first few thousand.
fn scan_size(mut items: impl Iterator) -> Size {
    if items.nth(4_000).is_none() { Size::Medium } else { Size::Long }
}

fn found_ttl(granted: i64) -> Option<i64> {
    (granted > 0).then_some(granted)
}

pub(crate) async fn leases(
    call: Call,
    _: wire::LeaseLeasesRequest,
) -> Result<wire::LeaseLeasesResponse, Status> {
    let size = call.etcd.node.query(|state, _| {
        scan_size(0..state.counts().sessions).max(scan_size(state.keys().leased()))
    });
    let listed = call.query_long(Need::User, size, |call, state| {
        let authorization =
            |lease| Need::ReadLease(lease).authorize(call, state).map(|()| lease.0.cast_signed());
        let mut ids =
            state.key_leases().map(authorization).collect::<Result<Vec<i64>, Status>>()?;
        ids.sort_unstable();
        Ok::<_, Status>(ids)
    });
    let leases = listed.await??.into_iter().map(|id| wire::LeaseStatus { id }).collect();
    Ok(wire::LeaseLeasesResponse { header: call.header_now(), leases })
}
