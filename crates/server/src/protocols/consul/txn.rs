//! `/v1/txn`: transactions of key operations.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use lockkeeper_core::{
    CONSUL_KEY_BYTES_MAX, CONSUL_OPS_MAX, CONSUL_TREE_KEYS_MAX, CONSUL_VALUE_BYTES_MAX,
    ConsulCommand, ConsulEntry, ConsulError, ConsulOp, ConsulResult, ConsulVerb,
    ITEMS_PER_SESSION_MAX, Reply,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::blocking::Subject;
use super::call::{Call, SHORT_BYTES};
use super::error::{Error, Result};
use super::json::{Encoder, Entry, Fields, List, Output, format_uuid, parse_uuid};
use super::prefix::scan_size;
use crate::auth::Need;
use crate::scans::Size;

const VERBS: [(&str, ConsulVerb); 13] = [
    ("get", ConsulVerb::Get),
    ("get-or-empty", ConsulVerb::GetOrEmpty),
    ("get-tree", ConsulVerb::GetTree),
    ("check-index", ConsulVerb::CheckIndex),
    ("check-session", ConsulVerb::CheckSession),
    ("check-not-exists", ConsulVerb::CheckNotExists),
    ("set", ConsulVerb::Set),
    ("cas", ConsulVerb::Cas),
    ("lock", ConsulVerb::Lock),
    ("unlock", ConsulVerb::Unlock),
    ("delete", ConsulVerb::Delete),
    ("delete-cas", ConsulVerb::DeleteCas),
    ("delete-tree", ConsulVerb::DeleteTree),
];

/// One operation as the client sent it.
#[derive(Debug)]
pub(super) struct Operation {
    verb: String,
    key: String,
    value: Vec<u8>,
    flags: u64,
    index: u64,
    session: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Committed<R> {
    results: R,
    errors: (),
}

#[derive(Serialize)]
struct KvResult<'a> {
    #[serde(rename = "KV")]
    kv: Entry<'a>,
}

/// Converts a session parameter. Text that is not a UUID becomes the UUID 0, which no session has.
pub(super) fn session_of(text: &str) -> Option<u128> {
    (!text.is_empty()).then(|| parse_uuid(text).unwrap_or(0))
}

impl Operation {
    fn parse(value: Value) -> std::result::Result<Self, String> {
        let kv = Fields::new(value)?.take("KV");
        let mut fields = Fields::new(kv.ok_or("only KV operations are supported")?)?;
        let value: String = fields.get("Value")?.unwrap_or_default();
        Ok(Self {
            verb: fields.get("Verb")?.unwrap_or_default(),
            key: fields.get("Key")?.unwrap_or_default(),
            value: STANDARD.decode(value.replace(['\r', '\n'], "")).map_err(|it| it.to_string())?,
            flags: fields.get("Flags")?.unwrap_or(0),
            index: fields.get("Index")?.unwrap_or(0),
            session: fields.get("Session")?.unwrap_or_default(),
        })
    }

    pub(super) fn as_op(&self) -> std::result::Result<ConsulOp<'_>, String> {
        let verb = VERBS.iter().find(|(name, _)| *name == self.verb).map(|(_, verb)| *verb);
        let verb = verb.ok_or_else(|| format!("unknown KV operation: {:.64}", self.verb))?;
        let Self { key, value, flags, index, .. } = self;
        let session = session_of(&self.session);
        Ok(ConsulOp { verb, key, value, flags: *flags, index: *index, session })
    }
}

pub(super) fn parse(body: &[u8]) -> Result<Vec<Operation>> {
    let invalid = |why: String| Error::bad_request(format!("Failed to parse body: {why}"));
    let values: Option<Vec<Value>> =
        serde_json::from_slice(body).map_err(|it| invalid(it.to_string()))?;
    let values = values.unwrap_or_default();
    if values.len() > CONSUL_OPS_MAX {
        let counts = format!("{} > {CONSUL_OPS_MAX}", values.len());
        return Err(Error::too_large(format!(
            "Transaction contains too many operations ({counts})"
        )));
    }
    values.into_iter().map(|value| Operation::parse(value).map_err(invalid)).collect()
}

/// Executes operations through the log.
pub(super) async fn execute(call: &Call<'_>, ops: Vec<ConsulOp<'_>>) -> Result<ConsulResult> {
    for op in ops.iter().filter(|op| op.verb == ConsulVerb::Lock) {
        op.session.map(|uuid| call.authorize_session(uuid)).transpose()?;
    }
    match call.execute(ConsulCommand::Transaction(ops)).await? {
        Reply::Consul(result) => Ok(result),
        other => Err(Error::internal(format!("unexpected reply: {other:?}"))),
    }
}

pub(super) async fn put(call: &Call<'_>, body: Body) -> Result<Response> {
    call.admit(Need::AnyRight).await?;
    let (body, _charge) = call.body(body, CONSUL_VALUE_BYTES_MAX).await?;
    let size = Size::of(body.len(), SHORT_BYTES);
    let sent: Arc<[Operation]> = call.convert(size, move || parse(&body)).await??.into();
    let (mut ops, mut errors) = (Vec::new(), Vec::new());
    for (position, operation) in sent.iter().enumerate() {
        match operation.as_op() {
            Ok(op) => ops.push(op),
            Err(what) => errors.push((position, what)),
        }
    }
    if !errors.is_empty() {
        return rolled_back(call, errors).await;
    }
    if ops.iter().all(|op| op.verb.is_read()) {
        return call.repeat_for_memory(|| read(call, &ops, &sent)).await;
    }
    admit(call, &ops).await?;
    let entries = match execute(call, ops.clone()).await? {
        Ok(entries) => entries,
        Err(errors) => return rolled_back(call, describe_all(&ops, &sent, errors)).await,
    };
    // The results are not counted yet, so they must not wait for long work.
    let size = scan_size(entries.iter().map(|(key, _)| (key, ()))).min(Size::Medium);
    let (bytes, encode) = call.convert(size, move || committed(entries)).await?;
    let gets = [ConsulVerb::Get, ConsulVerb::GetOrEmpty, ConsulVerb::GetTree];
    if !ops.iter().any(|op| gets.contains(&op.verb)) {
        return call.respond_with(bytes, encode).await;
    }
    // The values must not be kept during a wait, and a write cannot be repeated.
    let what = "the transaction was applied, but the server has no memory for its results";
    call.try_respond(bytes, Size::Short, encode).await.map_err(|_| Error::internal(what))
}

async fn admit(call: &Call<'_>, ops: &[ConsulOp<'_>]) -> Result<()> {
    for op in ops {
        call.admit_op(op).await?;
    }
    Ok(())
}

/// Responds to a transaction that only reads.
async fn read(call: &Call<'_>, ops: &[ConsulOp<'_>], sent: &Arc<[Operation]>) -> Result<Response> {
    let read = call.without_blocking().read(&Subject::Sessions, Need::AnyRight).await?;
    admit(call, ops).await?;
    let trees = ops.iter().filter(|op| op.verb == ConsulVerb::GetTree);
    let size = scan_size(trees.flat_map(|op| read.store.under(op.key)));
    let (store, valid) = (read.store.clone(), Arc::clone(sent));
    let scan = move || {
        let ops: Vec<_> = valid.iter().flat_map(Operation::as_op).collect();
        store.read(&ops).map(committed)
    };
    let response = match call.convert(size, scan).await? {
        Ok((bytes, encode)) => call.try_respond(bytes, Size::Short, encode).await?,
        Err(errors) => {
            let (bytes, encode) = failed(describe_all(ops, sent, errors));
            (StatusCode::CONFLICT, call.try_respond(bytes, Size::Short, encode).await?)
                .into_response()
        }
    };
    Ok(call.describe(&read, response))
}

/// Returns the maximum size of the response to a committed transaction, and its encoder.
fn committed(entries: Vec<(Arc<str>, ConsulEntry)>) -> (usize, impl Encoder) {
    let bytes = entries.iter().map(|(key, entry)| Entry::size_bytes(key, entry)).sum::<usize>();
    (bytes + 64, move |out: Output<'_>| {
        let results = || entries.iter().map(|(key, it)| KvResult { kv: Entry::new(key, it) });
        out.encode(&Committed { results: List(results), errors: () })
    })
}

/// Like [`committed`], for a transaction whose operations at the given positions failed.
fn failed(errors: Vec<(usize, String)>) -> (usize, impl Encoder) {
    let bytes = errors.iter().map(|(_, what)| 2 * what.len() + 100).sum();
    let errors: Vec<_> =
        errors.into_iter().map(|(at, what)| json!({ "OpIndex": at, "What": what })).collect();
    let body = json!({ "Results": null, "Errors": errors });
    (bytes, move |out: Output<'_>| out.encode(&body))
}

async fn rolled_back(call: &Call<'_>, errors: Vec<(usize, String)>) -> Result<Response> {
    let (bytes, encode) = failed(errors);
    Ok((StatusCode::CONFLICT, call.respond_with(bytes, encode).await?).into_response())
}

fn describe_all(
    ops: &[ConsulOp<'_>],
    sent: &[Operation],
    errors: Vec<(usize, ConsulError)>,
) -> Vec<(usize, String)> {
    errors.into_iter().map(|(at, it)| (at, describe(&ops[at], &sent[at].session, it))).collect()
}

/// Returns Consul's message for a failed operation. Clients match on these texts.
pub(super) fn describe(op: &ConsulOp<'_>, session: &str, error: ConsulError) -> String {
    let ConsulOp { key, index, .. } = op;
    let session = &session[..session.floor_char_boundary(64)];
    match (error, op.verb) {
        (ConsulError::Missing, ConsulVerb::CheckIndex) => {
            format!("failed to check index, key {key:?} doesn't exist")
        }
        (ConsulError::Missing, ConsulVerb::CheckSession) => {
            format!("failed to check session, key {key:?} doesn't exist")
        }
        (ConsulError::Missing, _) => format!("key {key:?} doesn't exist"),
        (ConsulError::Exists, _) => format!("key {key:?} exists"),
        (ConsulError::OtherIndex(own), ConsulVerb::CheckIndex) => {
            format!("failed index check for key {key:?}, current modify index {own} != {index}")
        }
        (ConsulError::OtherIndex(_), ConsulVerb::DeleteCas) => {
            format!("failed to delete key {key:?}, index is stale")
        }
        (ConsulError::OtherIndex(_), _) => format!("failed to set key {key:?}, index is stale"),
        (ConsulError::OtherSession(_), ConsulVerb::Lock) => {
            format!("failed to lock key {key:?}, lock is already held")
        }
        (ConsulError::OtherSession(_), ConsulVerb::Unlock) => {
            format!("failed to unlock key {key:?}, lock isn't held, or is held by another session")
        }
        (ConsulError::OtherSession(own), _) => {
            let own = own.map(format_uuid).unwrap_or_default();
            format!("failed session check for key {key:?}, current session {own:?} != {session:?}")
        }
        (ConsulError::NoSession, _) => "missing session".to_owned(),
        (ConsulError::InvalidSession, _) => format!("invalid session {session:?}"),
        (ConsulError::Delayed, _) => format!("failed to lock key {key:?} due to lock delay"),
        (ConsulError::Invalid, _) if key.is_empty() => "Must provide key".to_owned(),
        (ConsulError::Invalid, _) => {
            format!("Key too large, max size: {CONSUL_KEY_BYTES_MAX} bytes")
        }
        (ConsulError::TooManyKeys, ConsulVerb::Lock) => {
            format!("a session can hold at most {ITEMS_PER_SESSION_MAX} keys")
        }
        (ConsulError::TooManyKeys, _) => format!(
            "a request can delete or read at most {CONSUL_TREE_KEYS_MAX} keys by prefix; use \
             several longer prefixes"
        ),
        (ConsulError::Full(max), _) => {
            format!("the store or the client's quota is full: the limit is {max} bytes")
        }
    }
}
