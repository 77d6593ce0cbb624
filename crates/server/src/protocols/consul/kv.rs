//! `/v1/kv/`: reads, writes, locks and deletions of keys.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::StatusCode;
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use lockkeeper_core::{
    CONSUL_KEY_BYTES_MAX, CONSUL_VALUE_BYTES_MAX, ConsulEntry, ConsulError, ConsulOp, ConsulStore,
    ConsulVerb, Right,
};

use super::blocking::Subject;
use super::call::{Call, SHORT_BYTES};
use super::error::{Error, Result};
use super::json::{Entry, List, Output};
use super::prefix::{Filter, scan_size};
use super::txn;
use crate::auth::Need;
use crate::scans::Size;

fn check_key(key: &str, may_be_empty: bool) -> Result<()> {
    match key.len() {
        0 if !may_be_empty => Err(Error::bad_request("Missing key name")),
        ..=CONSUL_KEY_BYTES_MAX => Ok(()),
        _ => {
            Err(Error::too_large(format!("Key too large, max size: {CONSUL_KEY_BYTES_MAX} bytes")))
        }
    }
}

pub(super) async fn get(call: &Call<'_>, key: &str) -> Result<Response> {
    let is_list = call.has("recurse") || call.has("keys");
    check_key(key, is_list)?;
    let key = Arc::<str>::from(key);
    if is_list {
        return list(call, key).await;
    }
    let read = call.read(&Subject::Key(Arc::clone(&key)), Need::On(Right::Read, &key)).await?;
    let Some(entry) = read.store.get(&key).cloned() else {
        return Ok(call.describe(&read, StatusCode::NOT_FOUND.into_response()));
    };
    let (bytes, is_raw) = (Entry::size_bytes(&key, &entry), call.has("raw"));
    let encode = move |out: Output<'_>| match is_raw {
        true => out.writer.write_all(&entry.value),
        false => out.encode(&[Entry::new(&key, &entry)]),
    };
    let mut response = call.try_respond(bytes, Size::Short, encode).await?;
    if is_raw {
        // A browser must not interpret a client's value.
        let headers = [(CONTENT_TYPE, "text/plain"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
        for (name, value) in headers.into_iter().chain([(CONTENT_SECURITY_POLICY, "sandbox")]) {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
    }
    Ok(call.describe(&read, response))
}

/// Returns whether a key exists. The client must be allowed to read it.
pub(super) async fn exists(call: &Call<'_>, key: &str) -> Result<bool> {
    let (subject, need) = (Subject::Key(key.into()), Need::On(Right::Read, key));
    Ok(call.without_blocking().read(&subject, need).await?.store.get(key).is_some())
}

/// The most entries that a listing copies, which take about 10 MiB.
const DETACHED_MAX: usize = 100_000;

/// The keys under a prefix that a client may read.
struct Listing {
    /// The entries are either in a copy of the store or in `detached`.
    store: Option<ConsulStore>,
    detached: Vec<(Arc<str>, ConsulEntry)>,
    prefix: Arc<str>,
    filter: Option<Filter>,
    /// For a list of names, the separator at which they are folded. It may be empty.
    separator: Option<String>,
}

impl Listing {
    fn entries(&self) -> impl Iterator<Item = (&Arc<str>, &ConsulEntry)> {
        let stored = self.store.iter().flat_map(|store| store.under(&self.prefix));
        let readable = stored.filter(|(key, _)| {
            let filter = self.filter.as_ref();
            filter.is_none_or(|(access, client)| client.has(access, Need::On(Right::Read, key)))
        });
        readable.chain(self.detached.iter().map(|(key, entry)| (key, entry)))
    }

    /// Drops the copy of the store, so that a slow client does not keep unrelated keys in memory.
    fn detach(&mut self) {
        if self.entries().nth(DETACHED_MAX).is_none() {
            let entries = self.entries().map(|(key, entry)| (Arc::clone(key), entry.clone()));
            (self.detached, self.store) = (entries.collect(), None);
        }
    }

    fn names<'a>(&'a self, separator: &'a str) -> impl Iterator<Item = &'a str> {
        let (start, mut previous) = (self.prefix.len(), None);
        let names = self.entries().map(move |(key, _)| match key[start..].find(separator) {
            Some(at) if !separator.is_empty() => &key[..start + at + separator.len()],
            _ => &**key,
        });
        names.filter(move |name| previous.replace(*name) != Some(*name))
    }

    fn size_bytes(&self) -> usize {
        match &self.separator {
            Some(separator) => self.names(separator).map(|name| 6 * name.len() + 8).sum(),
            None => self.entries().map(|(key, entry)| Entry::size_bytes(key, entry)).sum(),
        }
    }

    fn encode(&self, out: Output<'_>) -> io::Result<()> {
        let entries = || self.entries().map(|(key, entry)| Entry::new(key, entry));
        match &self.separator {
            Some(separator) => out.encode(&List(|| self.names(separator))),
            None => out.encode(&List(entries)),
        }
    }
}

async fn list(call: &Call<'_>, prefix: Arc<str>) -> Result<Response> {
    let read = call.read(&Subject::Prefix(Arc::clone(&prefix)), Need::AnyRight).await?;
    let filter = call.filter(&prefix);
    let separator = || call.parameter("separator").or_else(|| call.parameter("seperator"));
    let separator = call.has("keys").then(|| separator().unwrap_or_default());
    // Consul lists the names in an empty store as `[]`.
    let may_be_empty = prefix.is_empty() && separator.is_some();
    let size = scan_size(read.store.under(&prefix));
    let store = Some(read.store.clone());
    let mut listing = Listing { store, detached: Vec::new(), prefix, filter, separator };
    let measure = move || {
        let bytes = listing.size_bytes();
        if bytes > SHORT_BYTES {
            listing.detach();
        }
        (bytes, listing)
    };
    let (bytes, listing) = call.convert(size, measure).await?;
    let response = match bytes {
        0 if !may_be_empty => StatusCode::NOT_FOUND.into_response(),
        // Folding and filtering scan many keys even for a short response.
        _ => call.try_respond(bytes, size, move |out| listing.encode(out)).await?,
    };
    Ok(call.describe(&read, response))
}

/// Parses a numeric parameter. Consul reports an invalid one with status 500.
fn number(call: &Call<'_>, name: &str) -> Result<Option<u64>> {
    let Some(text) = call.parameter(name) else { return Ok(None) };
    let invalid =
        || Error::internal(format!("strconv.ParseUint: parsing {text:?}: invalid syntax"));
    text.parse().ok().filter(|_| !text.starts_with('+')).map(Some).ok_or_else(invalid)
}

fn check_conflicts(call: &Call<'_>, names: &[&str]) -> Result<()> {
    let given: Vec<_> = names.iter().copied().filter(|name| call.has(name)).collect();
    match given.len() {
        ..=1 => Ok(()),
        _ => Err(Error::bad_request(format!("Conflicting flags: {}", given.join(", ")))),
    }
}

pub(super) async fn put(call: &Call<'_>, key: &str, body: Body) -> Result<Response> {
    check_key(key, false)?;
    check_conflicts(call, &["cas", "acquire", "release"])?;
    let (flags, index) = (number(call, "flags")?.unwrap_or(0), number(call, "cas")?);
    let (verb, session) = match (call.parameter("acquire"), call.parameter("release")) {
        (Some(session), _) => (ConsulVerb::Lock, session),
        (_, Some(session)) => (ConsulVerb::Unlock, session),
        _ if index.is_some() => (ConsulVerb::Cas, String::new()),
        _ => (ConsulVerb::Set, String::new()),
    };
    call.admit(Need::On(Right::Write, key)).await?;
    let (value, _charge) = call.body(body, CONSUL_VALUE_BYTES_MAX).await?;
    let (index, uuid) = (index.unwrap_or(0), txn::session_of(&session));
    write(call, ConsulOp { verb, key, value: &value, flags, index, session: uuid }, &session).await
}

pub(super) async fn delete(call: &Call<'_>, key: &str) -> Result<Response> {
    check_conflicts(call, &["recurse", "cas"])?;
    check_key(key, call.has("recurse"))?;
    let (verb, index) = match number(call, "cas")? {
        Some(index) => (ConsulVerb::DeleteCas, index),
        None if call.has("recurse") => (ConsulVerb::DeleteTree, 0),
        None => (ConsulVerb::Delete, 0),
    };
    let op = ConsulOp { verb, key, index, ..ConsulOp::default() };
    call.admit_op(&op).await?;
    write(call, op, "").await
}

/// Executes one operation, and responds with `true` or `false`.
async fn write(call: &Call<'_>, op: ConsulOp<'_>, session: &str) -> Result<Response> {
    let errors = match txn::execute(call, vec![op]).await? {
        Ok(entries) => {
            let mut response = call.respond(&true);
            let holder = entries.first().and_then(|(_, entry)| entry.holder);
            if let Some(holder) = holder.filter(|_| op.verb == ConsulVerb::Lock) {
                response.headers_mut().insert("x-lockkeeper-token", holder.token.into());
            }
            return Ok(response);
        }
        Err(errors) => errors,
    };
    match errors.first().map(|(_, error)| *error) {
        Some(ConsulError::OtherIndex(_) | ConsulError::OtherSession(_) | ConsulError::Delayed)
        | None => Ok(call.respond(&false)),
        Some(error) => Err(Error::internal(txn::describe(&op, session, error))),
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{Command, ConsulCommand, FeatureLevel, Stamp, StateMachine};

    use super::*;

    #[test]
    fn detached_listing_keeps_its_entries_but_no_other_value() {
        let mut state = StateMachine::default();
        let set = |key| ConsulOp { verb: ConsulVerb::Set, key, value: b"v", ..ConsulOp::default() };
        let write = ConsulCommand::Transaction(["a/1", "a/2", "b"].map(set).into());
        let raise = Command::RaiseFeatureLevel { to: FeatureLevel::CONSUL };
        for command in [raise, Command::Consul(write)] {
            state.apply(Stamp(1), &command, &mut Vec::new());
        }
        let other = Arc::downgrade(&state.consul().get("b").unwrap().value);
        let (store, prefix) = (Some(state.consul().clone()), "a/".into());
        let mut listing =
            Listing { store, detached: Vec::new(), prefix, filter: None, separator: None };
        drop(state);
        listing.detach();
        assert!(listing.names("").eq(["a/1", "a/2"]));
        assert!(other.upgrade().is_none());
    }
}
