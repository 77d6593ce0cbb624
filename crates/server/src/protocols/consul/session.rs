//! `/v1/session/`: creates, renews, destroys and lists sessions.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use hyper::StatusCode;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{ConsulCommand, ConsulSession, StateMachine};
use lockkeeper_node::Unavailable;
use serde::Serialize;
use serde_json::Value;
use tokio::time::timeout;

use super::blocking::Subject;
use super::call::{Call, HOLD_TIMEOUT};
use super::cluster::{SERF_CHECK, node_name};
use super::duration;
use super::error::{Error, Result};
use super::json::{Fields, List, Output, format_uuid, parse_uuid};
use super::prefix::SHORT_KEYS;
use crate::auth::Need;
use crate::scans::Size;

const BODY_BYTES_MAX: usize = 16 << 10;
const LOCK_DELAY_NS_DEFAULT: i64 = 15_000_000_000;
const TTL_MS_MAX: u128 = 86_400_000;

/// A session as Consul reports it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Session<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    node: &'a str,
    lock_delay: i64,
    behavior: &'static str,
    #[serde(rename = "TTL")]
    ttl: &'a str,
    node_checks: &'static [&'static str],
    service_checks: (),
    create_index: u64,
    modify_index: u64,
}

impl<'a> Session<'a> {
    fn new(session: &'a ConsulSession) -> Self {
        Self {
            id: format_uuid(session.uuid),
            name: &session.name,
            node: &session.node,
            lock_delay: session.lock_delay_ns,
            behavior: if session.deletes_keys { "delete" } else { "release" },
            ttl: &session.ttl_text,
            node_checks: if session.has_serf_check { &[SERF_CHECK] } else { &[] },
            service_checks: (),
            create_index: session.created,
            modify_index: session.created,
        }
    }
}

/// The fields of a request to create a session.
pub(super) struct Requested {
    name: String,
    node: String,
    ttl: String,
    behavior: String,
    lock_delay_ns: i64,
    checks: Vec<String>,
}

impl Requested {
    pub(super) fn parse(body: &[u8]) -> std::result::Result<Self, String> {
        let value = match body.trim_ascii() {
            [] => Value::Null,
            body => serde_json::from_slice(body).map_err(|error| error.to_string())?,
        };
        let mut fields = Fields::new(value)?;
        let lock_delay_ns = match fields.take("LockDelay") {
            None => Some(LOCK_DELAY_NS_DEFAULT),
            Some(Value::String(text)) => duration::parse(&text),
            Some(Value::Number(number)) => duration::parse(&format!("{number}ns")),
            Some(_) => None,
        };
        // Consul reads fewer than 1,000 ns as that many seconds, even if the value has a unit.
        let lock_delay_ns =
            lock_delay_ns.map(|ns| if (0..1_000).contains(&ns) { ns * 1_000_000_000 } else { ns });
        let old: Option<Vec<String>> = fields.get("Checks")?;
        let mut checks = match (old, fields.get::<Vec<String>>("NodeChecks")?) {
            (None, None) => vec![SERF_CHECK.to_owned()],
            (old, new) => old.into_iter().chain(new).flatten().collect(),
        };
        for check in fields.get::<Vec<Value>>("ServiceChecks")?.unwrap_or_default() {
            checks.push(Fields::new(check)?.get("ID")?.unwrap_or_default());
        }
        Ok(Self {
            name: fields.get("Name")?.unwrap_or_default(),
            node: fields.get("Node")?.unwrap_or_default(),
            ttl: fields.get("TTL")?.unwrap_or_default(),
            behavior: fields.get("Behavior")?.unwrap_or_default(),
            lock_delay_ns: lock_delay_ns.ok_or("LockDelay is not a duration")?,
            checks,
        })
    }
}

/// Validates a TTL, and returns it in milliseconds. It is 0 if the session has no TTL.
fn ttl_ms(call: &Call<'_>, text: &str) -> Result<u32> {
    let ns = if text.is_empty() { Some(0) } else { duration::parse(text) };
    let invalid = || format!("Session TTL '{text}' invalid: time: invalid duration {text:?}");
    let ns = ns.ok_or_else(|| Error::internal(invalid()))?;
    let min_ms = call.consul.settings.session_ttl_min.as_millis();
    let max_ms = call.consul.ttl_max.as_millis().min(TTL_MS_MAX);
    let range = min_ms * 1_000_000..=max_ms * 1_000_000;
    let allowed = u128::try_from(ns).ok().filter(|ns| *ns == 0 || range.contains(ns));
    allowed.and_then(|ns| u32::try_from(ns.div_ceil(1_000_000)).ok()).ok_or_else(|| {
        let (min, max) = (duration::format(min_ms), duration::format(max_ms));
        Error::internal(format!("Invalid Session TTL '{ns}', must be between [{min}={max}]"))
    })
}

pub(super) async fn create(call: &Call<'_>, body: Body) -> Result<Response> {
    call.admit(Need::AnyRight).await?;
    let (body, _charge) = call.body(body, BODY_BYTES_MAX).await?;
    let Requested { name, node, ttl, behavior, lock_delay_ns, checks } = Requested::parse(&body)
        .map_err(|why| Error::bad_request(format!("Request decode failed: {why}")))?;
    if !["", "release", "delete"].contains(&&*behavior) {
        return Err(Error::internal(format!("Invalid Behavior setting '{behavior}'")));
    }
    let ttl_ms = ttl_ms(call, &ttl)?;
    let members = || call.consul.node.status().members.into_iter();
    if !node.is_empty() && !members().any(|it| node_name(it.member.id) == node) {
        return Err(Error::internal("Missing node registration"));
    }
    if let Some(check) = checks.iter().find(|check| *check != SERF_CHECK) {
        let what = format!("Missing check '{check}' registration: health checks are not supported");
        return Err(Error::internal(what));
    }
    let random = [(); 2].map(|()| u128::from(call.consul.random.next_u64()));
    // Set the version and variant bits of a random UUID.
    let uuid = (random[0] << 64 | random[1]) & !(0xf << 76 | 0x3 << 62) | (0x4 << 76 | 0x2 << 62);
    let session = ConsulSession {
        uuid,
        name,
        node: if node.is_empty() { node_name(call.consul.id) } else { node },
        client: call.peer.address.clone(),
        ttl_text: ttl,
        ttl_ms,
        lock_delay_ns,
        deletes_keys: behavior == "delete",
        has_serf_check: !checks.is_empty(),
        created: 0,
    };
    call.execute(ConsulCommand::CreateSession(Box::new(session))).await?;
    Ok(call.respond(&serde_json::json!({ "ID": format_uuid(uuid) })))
}

fn uuid_of(id: &str) -> Result<u128> {
    if id.is_empty() {
        return Err(Error::bad_request("Missing session"));
    }
    parse_uuid(id).ok_or_else(|| Error::internal("failed session lookup: the ID is not a UUID"))
}

pub(super) async fn destroy(call: &Call<'_>, id: &str) -> Result<Response> {
    let uuid = uuid_of(id)?;
    call.admit(Need::Identity).await?;
    call.authorize_session(uuid)?;
    call.execute(ConsulCommand::DestroySession(uuid)).await?;
    Ok(call.respond(&true))
}

/// Renews a session, and responds once a quorum has confirmed the renewal.
pub(super) async fn renew(call: &Call<'_>, id: &str) -> Result<Response> {
    let (uuid, node) = (uuid_of(id)?, &call.consul.node);
    call.admit(Need::Identity).await?;
    let session_id = ConsulSession::id_of(uuid);
    let renewable = |state: &StateMachine| {
        let is_revoked = state.lease(session_id)?.is_revoked;
        state.consul().session(uuid).filter(|_| !is_revoked).cloned()
    };
    if call.query(renewable).is_none() {
        call.read_index().await?;
    }
    call.authorize_session(uuid)?;
    let mut news = node.key_news();
    let renewed = async {
        let session = call.query(renewable)?;
        #[cfg(feature = "mutations")]
        if mutated(Mutation::RenewLocally) {
            return Some(session);
        }
        if node.renew_promptly(session_id).await {
            return Some(session);
        }
        // The session is ending, or there is no leader at the moment.
        let ended =
            async { while call.query(renewable).is_some() && news.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            () = call.peer.connection.renew(session_id) => Some(session),
            () = ended => None,
        }
    };
    match timeout(HOLD_TIMEOUT, renewed).await {
        Ok(Some(session)) => Ok(call.respond(&[Session::new(&session)])),
        Ok(None) => Err(Error(StatusCode::NOT_FOUND, format!("Session id '{id}' not found"))),
        Err(_) => Err(Unavailable::CutOff.into()),
    }
}

pub(super) async fn info(call: &Call<'_>, id: &str) -> Result<Response> {
    let uuid = uuid_of(id)?;
    let read = call.read(&Subject::Sessions, Need::Identity).await?;
    // A session that has ended since the read must not count as the client's own.
    let is_shown = call.query(|state| {
        let is_own = state.consul().session(uuid).is_some()
            && state.may_use_consul_session(&call.caller.principal().ids(), uuid);
        is_own || call.caller.may_see_all(state)
    });
    let session = read.store.session(uuid).filter(|_| is_shown).map(|it| Session::new(it));
    Ok(call.describe(&read, call.respond(&Vec::from_iter(session))))
}

/// Lists all sessions, or those of one node.
pub(super) async fn list(call: &Call<'_>, node: Option<&str>) -> Result<Response> {
    if node == Some("") {
        return Err(Error::bad_request("Missing node name"));
    }
    let read =
        call.read(&Subject::Sessions, Need::Everywhere(lockkeeper_core::Right::Read)).await?;
    let (store, node) = (read.store.clone(), node.map(str::to_owned));
    let size = Size::of_sum(store.sessions().map(|_| 1), SHORT_KEYS);
    let select = move || {
        let is_listed =
            |it: &&Arc<ConsulSession>| node.as_ref().is_none_or(|node| it.node == *node);
        let sessions: Vec<_> = store.sessions().filter(is_listed).cloned().collect();
        let size = |it: &Arc<ConsulSession>| 6 * it.name.len() + it.ttl_text.len() + 500;
        (sessions.iter().map(size).sum(), sessions)
    };
    let (bytes, sessions) = call.convert(size, select).await?;
    let encode = move |out: Output<'_>| {
        out.encode(&List(|| sessions.iter().map(|session| Session::new(session))))
    };
    Ok(call.describe(&read, call.try_respond(bytes, Size::Short, encode).await?))
}
