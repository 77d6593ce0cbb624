//! The ZooKeeper handshake, which opens, resumes or rejects a session.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockkeeper_core::{
    Command, OwnerRef, Refusal, Secret, SessionId, StateMachine, TTL_MS_MAX, TTL_MS_MIN,
    ZOOKEEPER_PROGRAM,
};
use lockkeeper_node::Sink;
use lockkeeper_wire::jute::{ConnectRequest, PASSWORD_BYTES};
use tokio::time::Instant;

use super::outbox::{HANDSHAKE, OPENING, Offer, Outbox, Session};
use crate::protocols::zookeeper::Shared;

/// Minimum interval between warnings about clients whose last seen zxid is ahead of the cluster's.
const AHEAD_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Determines how long a resuming client waits for its response: at most the session timeout
/// divided by this value. After that, the response is sent even if the session's move to the new
/// connection has not been committed. ZooKeeper resumes a session without a disk write, so its
/// clients wait only for the session timeout divided by the number of servers.
const EARLY_RESPONSE_DIVISOR: u32 = 10;

/// Maximum attempts to generate an unused session ID. The first almost always succeeds.
const ID_ATTEMPTS_MAX: usize = 3;

/// Handles a client's connect request, with checks in the same order as ZooKeeper's. Returns `None`
/// if the connection must be closed without a session. The client is sent a reason only where
/// ZooKeeper sends one.
pub(crate) async fn handshake(
    shared: &Shared,
    outbox: &Arc<Outbox>,
    sink: &Arc<dyn Sink>,
    request: &ConnectRequest<'_>,
) -> Option<Session> {
    let timeout = clamp(shared, request.timeout_ms);
    // The same signal closes connections on quorum loss, so no connection is missed.
    if !shared.node.readiness().borrow().is_ready {
        return open_local(shared, outbox, request, timeout);
    }
    // During the restore grace period, behave as if there were no quorum. Clients retry, and find
    // the locks free only after every earlier holder's session has expired.
    if shared.is_in_grace_period() {
        return None;
    }
    if is_ahead(shared, request.last_zxid_seen) {
        // This server may just be lagging behind the leader.
        shared.node.read_index().await.ok()?;
        if is_ahead(shared, request.last_zxid_seen) {
            log_zxid_ahead(shared, outbox, request.last_zxid_seen);
            return None;
        }
    }
    if request.session_id == 0 {
        open(shared, outbox, sink, request, timeout).await
    } else {
        resume(shared, outbox, sink, request, timeout).await
    }
}

fn is_ahead(shared: &Shared, last_zxid_seen: i64) -> bool {
    shared.node.query(|state, _| last_zxid_seen > state.revision().0.cast_signed())
}

/// Logs that a client's last zxid is ahead of the cluster. The warning is rate-limited, because
/// such clients reconnect immediately.
fn log_zxid_ahead(shared: &Shared, outbox: &Outbox, last_zxid_seen: i64) {
    let zxid = shared.node.query(|state, _| state.revision().0);
    let is_due = {
        let logged = &mut *shared.ahead_logged.lock();
        let is_due = logged.is_none_or(|logged| logged.elapsed() >= AHEAD_LOG_INTERVAL);
        if is_due {
            *logged = Some(Instant::now());
        }
        is_due
    };
    if is_due {
        tracing::warn!(
            client = %outbox.address,
            client_zxid = format_args!("0x{last_zxid_seen:x}"),
            zxid = format_args!("0x{zxid:x}"),
            "client's last zxid is ahead of this cluster: closing the connection. The client was \
             connected to another ensemble, or to this one before it lost data: restart the \
             client, or see docs/guides/migrating-from-zookeeper.md"
        );
    }
}

/// Clamps the requested session timeout to the allowed range.
fn clamp(shared: &Shared, timeout_ms: i32) -> Duration {
    let lease_min = Duration::from_millis(TTL_MS_MIN.into());
    let lease_max = Duration::from_millis(TTL_MS_MAX.into());
    let max = shared.settings.max_session_timeout.min(lease_max);
    let min = shared.settings.min_session_timeout.max(lease_min).min(max);
    let requested = Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0));
    requested.clamp(min, max)
}

/// Converts a ZooKeeper session timeout to a TTL in milliseconds.
fn lease_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).min(TTL_MS_MAX)
}

/// Generates a random session ID. Its first byte is 1 to 127, because negative and small IDs have
/// special meanings.
fn random_session_id(shared: &Shared) -> SessionId {
    let bits = shared.random.next_u64();
    let first = bits >> 56 & 0x7f;
    SessionId(bits & (u64::MAX >> 8) | first.max(1) << 56)
}

fn random_password(shared: &Shared) -> [u8; PASSWORD_BYTES] {
    let bits = u128::from(shared.random.next_u64()) << 64 | u128::from(shared.random.next_u64());
    bits.to_be_bytes()
}

async fn open(
    shared: &Shared,
    outbox: &Outbox,
    sink: &Arc<dyn Sink>,
    request: &ConnectRequest<'_>,
    timeout: Duration,
) -> Option<Session> {
    let host = outbox.address.ip().to_string();
    for _ in 0..ID_ATTEMPTS_MAX {
        let (id, password) = (random_session_id(shared), random_password(shared));
        let session = Session { id, timeout, connection: OPENING, is_local: false };
        outbox.begin(Offer { session, password, read_only: request.read_only });
        let owner = OwnerRef { host: &host, program: ZOOKEEPER_PROGRAM, ..OwnerRef::default() };
        let (secret, ttl_ms) = (Secret(password), lease_ms(timeout));
        let command = Command::OpenSession { session: id, secret, ttl_ms, owner };
        shared.node.propose(&command, HANDSHAKE, sink);
        match outbox.handshake().await? {
            Ok(session) => return Some(session),
            // The id is in use.
            Err(Refusal::WrongSecret) => {}
            Err(refusal) => {
                tracing::warn!(?refusal, "new ZooKeeper session refused");
                return None;
            }
        }
    }
    None
}

async fn resume(
    shared: &Shared,
    outbox: &Outbox,
    sink: &Arc<dyn Sink>,
    request: &ConnectRequest<'_>,
    timeout: Duration,
) -> Option<Session> {
    let read_only = request.read_only;
    let Some(password) = request.password.0.and_then(|bytes| bytes.try_into().ok()) else {
        outbox.refuse_session(read_only);
        return None;
    };
    let id = SessionId(request.session_id.cast_unsigned());
    // Avoid 0, which identifies the connection that opened the session.
    let connection = shared.random.next_u64() | 1;
    let session = Session { id, timeout, connection, is_local: false };
    let (secret, ttl_ms) = (Secret(password), lease_ms(timeout));
    let mut outcome = None;
    if let Some(from) = shared.node.query(|state, _| movable_from(state, id, &secret, ttl_ms)) {
        outbox.begin(Offer { session, password, read_only });
        let command = Command::MoveSession { session: id, secret, from, to: connection };
        shared.node.propose(&command, HANDSHAKE, sink);
        let commit_wait = timeout / EARLY_RESPONSE_DIVISOR;
        if tokio::time::timeout(commit_wait, outbox.handshake()).await.is_err() {
            shared.node.query(|state, _| outbox.grant_before_commit(state));
        }
        // `Refusal::Tree` means that another connection was first. Take the session from it.
        outcome = Some(outbox.handshake().await?)
            .filter(|outcome| !matches!(outcome, Err(Refusal::Tree { .. })));
    }
    let outcome = if let Some(outcome) = outcome {
        outcome
    } else {
        outbox.begin(Offer { session, password, read_only });
        let command = Command::ResumeSession { session: id, secret, ttl_ms, connection };
        shared.node.propose(&command, HANDSHAKE, sink);
        outbox.handshake().await?
    };
    match outcome {
        Ok(session) => Some(session),
        Err(Refusal::UnknownSession | Refusal::WrongSecret) => {
            outbox.refuse_session(read_only);
            None
        }
        Err(refusal) => {
            tracing::warn!(?refusal, session = %id, "ZooKeeper session could not be resumed");
            None
        }
    }
}

/// Returns the session's current connection number if the session can be resumed with
/// [`Command::MoveSession`]. That requires the correct secret, and a TTL of at least the client's
/// timeout. The local state may be stale, but the check is safe because a TTL never decreases.
fn movable_from(state: &StateMachine, id: SessionId, secret: &Secret, ttl_ms: u32) -> Option<u64> {
    let is_movable =
        state.authenticate(id, secret)? && state.lease(id)?.ttl_ms >= u64::from(ttl_ms);
    state.connection(id).filter(|_| is_movable)
}

/// Opens a session that exists only on this server. Such sessions are for read-only clients while
/// there is no quorum.
fn open_local(
    shared: &Shared,
    outbox: &Outbox,
    request: &ConnectRequest<'_>,
    timeout: Duration,
) -> Option<Session> {
    let is_read_only = shared.is_read_only.load(Ordering::Relaxed);
    if !is_read_only || request.read_only != Some(true) {
        return None;
    }
    let requested = SessionId(request.session_id.cast_unsigned());
    let (zxid, is_global) = shared
        .node
        .query(|state, _| (state.revision().0.cast_signed(), state.lease(requested).is_some()));
    // A cluster-wide session can be resumed only on a server that has a quorum.
    if request.last_zxid_seen > zxid || is_global {
        return None;
    }
    if request.session_id != 0 {
        outbox.refuse_session(request.read_only);
        return None;
    }
    let (id, password) = (random_session_id(shared), random_password(shared));
    let session = Session { id, timeout, connection: OPENING, is_local: true };
    outbox.grant_local(&Offer { session, password, read_only: request.read_only }, zxid);
    Some(session)
}
