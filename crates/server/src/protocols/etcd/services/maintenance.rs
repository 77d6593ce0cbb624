//! The etcd Maintenance service and the gRPC health service.

use bytes::Bytes;
use futures_util::StreamExt;
use lockkeeper_core::{Command, StateMachine};
use lockkeeper_wire::etcd as wire;
use ring::digest::{Context, SHA256};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::static_checks;
use crate::backups;
use crate::config::etcd::ETCD_VERSION;
use crate::net::limits::WRITE_TIMEOUT;
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::errors;
use crate::protocols::etcd::transport::call::{Call, Requests, Responses};

/// The etcd version fields of the `/version` response.
pub(crate) const VERSIONS: [(&str, &str); 3] =
    [("etcdserver", ETCD_VERSION), ("etcdcluster", "3.6.0"), ("storage", "3.6.0")];

pub(crate) async fn status(
    call: Call,
    _: wire::StatusRequest,
) -> Result<wire::StatusResponse, Status> {
    let node = &call.etcd.node;
    // Use local state, so that the status is available without a quorum.
    // `etcdctl endpoint status` divides by the size, so it must not be 0.
    let bytes = node.query(|state, _| state.keys().bytes().max(1).cast_signed());
    // Health checks treat any entry in `errors` as a failure, so a key space that is merely filling
    // shows only in the size and the quota.
    let alarms = call.etcd.alarms().into_iter();
    let alarms = alarms.map(|server| format!("memberID:{server} alarm:NOSPACE "));
    let status = node.status();
    let own = status.members.iter().find(|member| member.member.id == status.id);
    let leaderless = status.leader.is_none().then(|| "etcdserver: no leader".to_owned());
    let errors = leaderless.into_iter().chain(alarms).collect();
    Ok(wire::StatusResponse {
        header: call.header_now(),
        version: ETCD_VERSION.to_owned(),
        db_size: bytes,
        leader: status.leader.map_or(0, |leader| call.etcd.member_id(leader)),
        raft_index: status.applied_index,
        raft_term: status.term,
        raft_applied_index: status.applied_index,
        errors,
        db_size_in_use: bytes,
        is_learner: own.is_some_and(|own| !own.is_voter),
        storage_version: "3.6.0".to_owned(),
        db_size_quota: call.etcd.settings.quota().cast_signed(),
    })
}

/// Does nothing, because the keys are stored in memory and do not fragment.
pub(crate) async fn defragment(
    call: Call,
    _: wire::DefragmentRequest,
) -> Result<wire::DefragmentResponse, Status> {
    call.query(Need::Everything, |_| ()).await?;
    tracing::info!("defragment: nothing to do, because keys are stored in memory");
    Ok(wire::DefragmentResponse::default())
}

/// Returns a hash of the key space. Servers that store the same keys return the same hash.
pub(crate) async fn hash(call: Call, _: wire::HashRequest) -> Result<wire::HashResponse, Status> {
    let hashed = hash_kv(call, wire::HashKvRequest { revision: 0 }).await?;
    Ok(wire::HashResponse { header: hashed.header, hash: hashed.hash })
}

/// Returns a hash of the key space up to a revision.
pub(crate) async fn hash_kv(
    call: Call,
    request: wire::HashKvRequest,
) -> Result<wire::HashKvResponse, Status> {
    let keys = call.keys(true, Need::Everything).await?;
    let (revision, compacted) = (keys.revision(), keys.compacted());
    let requested = if request.revision == 0 { revision } else { request.revision };
    let hash = call.read_long(move || keys.hash(requested)).await?.map_err(errors::of_keys)?;
    Ok(wire::HashKvResponse {
        header: call.header(revision),
        hash,
        compact_revision: compacted,
        hash_revision: requested,
    })
}

/// Handles a gRPC health check. The only known service is the server as a whole.
pub(crate) async fn check_health(
    call: Call,
    request: wire::HealthCheckRequest,
) -> Result<wire::HealthCheckResponse, Status> {
    if !request.service.is_empty() {
        return Err(Status::not_found("unknown service"));
    }
    Ok(health(call.etcd.node.readiness().borrow().is_ready))
}

fn health(is_ready: bool) -> wire::HealthCheckResponse {
    use wire::health_check_response::ServingStatus;
    let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    wire::HealthCheckResponse { status: status.into() }
}

pub(crate) async fn watch_health(
    call: Call,
    mut requests: Requests<wire::HealthCheckRequest>,
    responses: Responses<wire::HealthCheckResponse>,
) {
    let Some(request) = requests.next().await else { return };
    if !request.service.is_empty() {
        // The health protocol keeps the stream of an unknown service open.
        let status = wire::health_check_response::ServingStatus::ServiceUnknown.into();
        let _ = responses.send(Ok(wire::HealthCheckResponse { status })).await;
        return responses.closed().await;
    }
    let mut readiness = call.etcd.node.readiness();
    let mut reported = None;
    loop {
        let is_ready = readiness.borrow_and_update().is_ready;
        if reported != Some(is_ready) && responses.send(Ok(health(is_ready))).await.is_err() {
            return;
        }
        reported = Some(is_ready);
        if readiness.changed().await.is_err() {
            return;
        }
    }
}

/// Lists, raises or disarms NOSPACE alarms. The CORRUPT alarm is not supported, because a server
/// with corrupted data stops.
pub(crate) async fn alarm(
    call: Call,
    request: wire::AlarmRequest,
) -> Result<wire::AlarmResponse, Status> {
    use wire::alarm_request::AlarmAction;
    let alarms = |state: &StateMachine| state.keys().alarms().collect::<Vec<u64>>();
    let before = call.query(Need::AnyRight, alarms).await?;
    let action = static_checks::known(request.action, "alarm action")?;
    let kind: wire::AlarmType = static_checks::known(request.alarm, "alarm type")?;
    let is_nospace = kind == wire::AlarmType::Nospace;
    let reported = match action {
        AlarmAction::Get if kind == wire::AlarmType::Corrupt => Vec::new(),
        AlarmAction::Get => call.etcd.alarms(),
        AlarmAction::Activate if kind == wire::AlarmType::Corrupt => {
            return Err(errors::invalid("the CORRUPT alarm is not supported"));
        }
        AlarmAction::Activate | AlarmAction::Deactivate if !is_nospace => Vec::new(),
        AlarmAction::Activate | AlarmAction::Deactivate => {
            let (server, is_on) = (request.member_id, action == AlarmAction::Activate);
            call.execute(&Command::SetKeyAlarm { server, is_on }).await?;
            let is_reported = is_on || before.contains(&server);
            is_reported.then_some(server).into_iter().collect()
        }
    };
    let nospace = wire::AlarmType::Nospace.into();
    let alarms =
        reported.into_iter().map(|member_id| wire::AlarmMember { member_id, alarm: nospace });
    Ok(wire::AlarmResponse { header: call.header_now(), alarms: alarms.collect() })
}

/// Size of a snapshot chunk, in bytes.
const SNAPSHOT_PART_BYTES: usize = 32 << 10;

/// Page size in bytes. The etcd client expects a snapshot to consist of whole pages, followed by a
/// checksum.
const PAGE_BYTES: u64 = 512;

/// Streams a backup in the format of `lockkeeper cluster snapshot`, followed by its checksum.
pub(crate) async fn snapshot(
    call: Call,
    _: Requests<wire::SnapshotRequest>,
    responses: Responses<wire::SnapshotResponse>,
) {
    if let Err(status) = send_backup(&call, &responses).await {
        let _ = responses.send(Err(status)).await;
    }
}

async fn send_backup(
    call: &Call,
    responses: &Responses<wire::SnapshotResponse>,
) -> Result<(), Status> {
    let node = &call.etcd.node;
    let mut backup = backups::take(node).await.map_err(|why| errors::unavailable(&why))?;
    let image_bytes = backup.stream.remaining_bytes();
    let padded_bytes = image_bytes.next_multiple_of(PAGE_BYTES);
    let mut remaining_bytes = padded_bytes + SHA256.output_len() as u64;
    let mut send = async |blob: Bytes| {
        remaining_bytes -= blob.len() as u64;
        let version = ETCD_VERSION.to_owned();
        let part = wire::SnapshotResponse { header: None, remaining_bytes, blob, version };
        // A client that stops reading must not block all other backups.
        let sent = timeout(WRITE_TIMEOUT, responses.send(Ok(part))).await;
        sent.map_err(|_| errors::timed_out())?.map_err(|_| errors::stopped())
    };
    let mut hash = Context::new(&SHA256);
    while let Some(chunk) = backup.stream.next().await.map_err(|why| errors::unavailable(&why))? {
        for blob in chunk.chunks(SNAPSHOT_PART_BYTES) {
            hash.update(blob);
            send(Bytes::copy_from_slice(blob)).await?;
        }
    }
    let mut trailer: Vec<u8> = (image_bytes..padded_bytes).map(|_| 0).collect();
    hash.update(&trailer);
    trailer.extend_from_slice(hash.finish().as_ref());
    send(trailer.into()).await?;
    call.etcd.last_backup.record(node);
    Ok(())
}

pub(crate) async fn move_leader(
    call: Call,
    request: wire::MoveLeaderRequest,
) -> Result<wire::MoveLeaderResponse, Status> {
    let node = &call.etcd.node;
    if !node.leads() {
        return Err(errors::status(Code::FailedPrecondition, "not leader"));
    }
    let members = node.status().members;
    let to = members
        .iter()
        .find(|it| call.etcd.member_id(it.member.id) == request.target_id && it.is_voter);
    let bad = || errors::status(Code::FailedPrecondition, "bad leader transferee");
    let to = to.ok_or_else(bad)?.member.id;
    if to != call.etcd.id {
        node.transfer_leadership(Some(to)).await.map_err(|_| errors::timed_out())?;
    }
    Ok(wire::MoveLeaderResponse::default())
}

/// Rejects every downgrade request, because there is no older version to downgrade to.
pub(crate) async fn downgrade(
    call: Call,
    request: wire::DowngradeRequest,
) -> Result<wire::DowngradeResponse, Status> {
    if request.action() == wire::downgrade_request::DowngradeAction::Cancel {
        return Ok(wire::DowngradeResponse {
            header: call.header_now(),
            version: "3.6.0".to_owned(),
        });
    }
    let mut parts = request.version.split('.').map(|part| part.parse::<u32>().is_ok());
    let is_version = parts.clone().count() >= 2 && parts.all(|is_number| is_number);
    Err(errors::invalid(match is_version {
        true => "invalid downgrade target version",
        false => "wrong downgrade target version format",
    }))
}
