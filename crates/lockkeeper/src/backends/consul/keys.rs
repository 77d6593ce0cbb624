//! Locks, checks and unlocks the Consul keys of one lock.
//!
//! A request that timed out may still arrive later. Every lock and unlock operation therefore
//! checks the key's modification index, which never repeats. A missing key has no index, so it is
//! first created without a lock.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::api::{Done, Entry, LOCK_FLAGS, Op};
use super::http::{Agents, HttpRequest};
use crate::backends::BackendError;
use crate::backends::failover::Call;
use crate::backends::value;

/// The wait time of a blocking query.
const WATCH_MAX: Duration = Duration::from_secs(30);
/// How often one attempt starts over because other clients changed the keys.
const ROUNDS_MAX: usize = 3;
/// How Consul's errors start if a transaction's precondition does not hold.
const CONFLICTS: [&str; 7] = [
    "failed to set key",
    "failed to lock key",
    "failed to unlock key",
    "failed index check",
    "failed to check index",
    "failed session check",
    "failed to check session",
];

/// What one request for a lock has done to the lock's keys.
#[derive(Clone)]
pub(super) struct Claim {
    value: Vec<u8>,
    /// The locked keys, once the request holds the lock.
    held: Option<Vec<Held>>,
    has_tried: bool,
    may_have_created: bool,
    /// Whether a lock request timed out and may still take effect.
    is_doubtful: bool,
}

#[derive(Clone, Copy)]
struct Held {
    index: u64,
    /// Whether a Lockkeeper client created the key, so that the release deletes it.
    is_disposable: bool,
}

impl Claim {
    pub(super) const fn new(value: Vec<u8>) -> Self {
        Self { value, held: None, has_tried: false, may_have_created: false, is_doubtful: false }
    }

    /// Returns the fencing token if the request has acquired the lock.
    pub(super) fn token(&self) -> Option<u64> {
        self.held.as_ref()?.iter().map(|held| held.index).max()
    }
}

/// The reason why a lock is unavailable.
pub(super) enum Blocker {
    /// Another session holds this key.
    Holder(String, Entry),
    LockDelay,
}

/// The reason why Consul rolled a transaction back.
#[derive(PartialEq, Eq)]
enum Conflict {
    Changed,
    LockDelay,
}

/// The keys of one lock.
pub(super) struct Keys<'a> {
    pub(super) agents: &'a Arc<Agents>,
    pub(super) names: Vec<String>,
}

impl Keys<'_> {
    /// Tries to acquire the lock for `session`. Returns `None` on success.
    pub(super) async fn lock(
        &self,
        session: &str,
        claim: &mut Claim,
    ) -> Result<Option<Blocker>, BackendError> {
        for _ in 0..ROUNDS_MAX {
            if claim.held.is_some() {
                return Ok(None);
            }
            // The keys of a free lock usually do not exist, so the first round skips the reads.
            let mut entries = vec![None; self.names.len()];
            if std::mem::replace(&mut claim.has_tried, true) {
                for (key, slot) in self.names.iter().zip(&mut entries) {
                    match self.read(key).await? {
                        Some(entry) if entry.session.as_ref().is_some_and(|it| it != session) => {
                            return Ok(Some(Blocker::Holder(key.clone(), entry)));
                        }
                        Some(entry) if entry.flags != LOCK_FLAGS && entry.session.is_none() => {
                            return Err(BackendError::Refused(format!(
                                "the Consul key {key:?} exists and is not a lock; choose another \
                                 lock name"
                            )));
                        }
                        entry => *slot = entry,
                    }
                }
            }
            match self.create_and_lock(session, claim, &entries).await? {
                Ok(held) => claim.held = Some(held),
                Err(Conflict::LockDelay) => return Ok(Some(Blocker::LockDelay)),
                Err(Conflict::Changed) => {}
            }
        }
        claim.held.as_ref().map(|_| None).ok_or_else(changed_concurrently)
    }

    async fn create_and_lock(
        &self,
        session: &str,
        claim: &mut Claim,
        entries: &[Option<Entry>],
    ) -> Result<Result<Vec<Held>, Conflict>, BackendError> {
        let keys = || self.names.iter().zip(entries);
        let missing = keys().filter(|(_, entry)| entry.is_none());
        let creations: Vec<_> = missing.map(|(key, _)| Op::set(key, 0, &claim.value)).collect();
        let mut created = Vec::new().into_iter();
        if !creations.is_empty() {
            let result = self.transact(Call::Write, &creations).await;
            claim.may_have_created |= is_doubtful(&result) || matches!(result, Ok(Ok(_)));
            match result? {
                Ok(entries) => created = entries.into_iter(),
                Err(conflict) => return Ok(Err(conflict)),
            }
        }
        let (mut held, mut ops) = (Vec::new(), Vec::new());
        for (key, entry) in keys() {
            let is_disposable = entry.as_ref().is_none_or(is_disposable);
            let index = entry.clone().or_else(|| created.next()).map_or(0, |it| it.modify_index);
            held.push(Held { index, is_disposable });
            ops.extend([Op::check(key, index), Op::lock(key, session, &claim.value)]);
        }
        if entries.iter().all(|entry| entry.as_ref().is_some_and(|it| it.session.is_some())) {
            // An earlier request succeeded although its response was lost.
            return Ok(Ok(held));
        }
        let result = self.transact(Call::Write, &ops).await;
        claim.is_doubtful |= is_doubtful(&result);
        Ok(result?.map(|results| {
            // Each key has a result for its check, followed by one for its lock.
            for (held, locked) in held.iter_mut().zip(results.iter().skip(1).step_by(2)) {
                held.index = locked.modify_index;
            }
            held
        }))
    }

    /// Checks that `session` holds all the keys.
    pub(super) async fn are_held(&self, call: Call, session: &str) -> Result<bool, BackendError> {
        let ops: Vec<_> = self.names.iter().map(|key| Op::check_session(key, session)).collect();
        Ok(self.transact(call, &ops).await?.is_ok())
    }

    /// Undoes everything that a request did or may still do. Returns false if the request had
    /// acquired the lock but no longer held all of its keys.
    pub(super) async fn unlock(&self, session: &str, claim: &Claim) -> Result<bool, BackendError> {
        if let Some(held) = &claim.held {
            let ops =
                self.names.iter().zip(held).flat_map(|(key, it)| unlock_ops(key, session, *it));
            if self.transact(Call::Write, &ops.collect::<Vec<_>>()).await?.is_ok() {
                return Ok(true);
            }
        } else if !claim.may_have_created && !claim.is_doubtful {
            return Ok(true);
        }
        let (mut ops, mut count) = (Vec::new(), 0);
        for (at, key) in self.names.iter().enumerate() {
            let Some(entry) = self.read(key).await? else { continue };
            let (index, known) = (entry.modify_index, claim.held.as_ref().map(|held| held[at]));
            match entry.session.as_deref() {
                Some(holder) if holder == session => {
                    let is_disposable =
                        known.map_or_else(|| is_disposable(&entry), |it| it.is_disposable);
                    ops.extend(unlock_ops(key, session, Held { index, is_disposable }));
                    count += 1;
                }
                None if is_disposable(&entry) => {
                    ops.extend([Op::check(key, index), Op::delete(key)])
                }
                // Change the index that the delayed request expects.
                None if claim.is_doubtful && known.is_none() && entry.flags == LOCK_FLAGS => {
                    ops.push(Op::set(key, index, index.to_string().as_bytes()));
                }
                _ => {}
            }
        }
        if !ops.is_empty() {
            self.transact(Call::Write, &ops).await?.map_err(|_| changed_concurrently())?;
        }
        Ok(claim.held.is_none() || count == self.names.len())
    }

    /// Returns the reason why the lock is unavailable, without changing anything.
    pub(super) async fn blocker(&self) -> Result<Option<Blocker>, BackendError> {
        for key in &self.names {
            if let Some(entry) = self.read(key).await?.filter(|entry| entry.session.is_some()) {
                return Ok(Some(Blocker::Holder(key.clone(), entry)));
            }
        }
        // Only a lock request reveals a lock-delay. The empty key makes this one fail before it
        // reaches the log, and the session does not exist. A read-only token gets no answer.
        let no_session = "00000000-0000-0000-0000-000000000000";
        let keys = self.names.iter().map(String::as_str).chain([""]);
        let probe: Vec<_> = keys.map(|key| Op::lock(key, no_session, &[])).collect();
        let is_delayed =
            matches!(self.transact(Call::Read, &probe).await, Ok(Err(Conflict::LockDelay)));
        Ok(is_delayed.then_some(Blocker::LockDelay))
    }

    async fn read(&self, key: &str) -> Result<Option<Entry>, BackendError> {
        let request = HttpRequest::get(format!("/v1/kv/{}?consistent", escaped(key)));
        let response = self.agents.call(Call::Read, &request).await.map_err(advise)?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(response.json::<Vec<Entry>>()?.pop())
    }

    /// Runs a transaction, and returns the entries that its operations report.
    async fn transact(
        &self,
        call: Call,
        ops: &[Op<'_>],
    ) -> Result<Result<Vec<Entry>, Conflict>, BackendError> {
        let path = if call == Call::Write { "/v1/txn" } else { "/v1/txn?consistent" };
        let request = HttpRequest::put(path, serde_json::to_vec(ops).unwrap_or_default());
        let response = self.agents.call(call, &request).await.map_err(advise)?;
        let Done { results, errors } = response.json()?;
        if response.status == StatusCode::OK {
            return Ok(Ok(results.into_iter().flatten().map(|result| result.kv).collect()));
        }
        let errors: Vec<String> = errors.into_iter().flatten().map(|error| error.what).collect();
        // The errors quote key names, so only their start and end are reliable.
        let starting = |start: &str| errors.iter().find(|error| error.starts_with(start));
        if errors.iter().any(|error| error.ends_with("due to lock delay")) {
            Ok(Err(Conflict::LockDelay))
        } else if starting("invalid session").is_some() {
            Err(BackendError::SessionGone)
        } else if CONFLICTS.iter().any(|start| starting(start).is_some()) {
            Ok(Err(Conflict::Changed))
        } else {
            Err(response.unexpected())
        }
    }
}

/// Waits until `session` no longer holds the key. `index` is the key's last known index.
pub(super) async fn unlocked(
    agents: &Agents,
    key: &str,
    session: &str,
    mut index: u64,
) -> Result<(), BackendError> {
    let mut connection = None;
    loop {
        let (key, wait) = (escaped(key), WATCH_MAX.as_secs());
        let request =
            HttpRequest::get(format!("/v1/kv/{key}?consistent&index={index}&wait={wait}s"));
        let response = agents.watch(&mut connection, &request, WATCH_MAX).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(());
        }
        let holder = response.json::<Vec<Entry>>()?.pop().and_then(|entry| entry.session);
        // Consul's index can decrease after a restore.
        if holder.as_deref() != Some(session) || response.index < index {
            return Ok(());
        }
        index = response.index;
    }
}

/// Builds the operations that unlock a key if its modification index is unchanged.
fn unlock_ops<'a>(key: &'a str, session: &'a str, held: Held) -> impl Iterator<Item = Op<'a>> {
    let delete = held.is_disposable.then(|| Op::delete(key));
    [Op::check(key, held.index), Op::unlock(key, session)].into_iter().chain(delete)
}

/// Whether the key contains only what a Lockkeeper client wrote.
fn is_disposable(entry: &Entry) -> bool {
    let is_ours =
        value::read(&entry.bytes()).is_some_and(|(_, it)| it.since_ms > 0 && it.ttl_ms > 0);
    is_ours && entry.flags == LOCK_FLAGS
}

fn is_doubtful<T>(result: &Result<T, BackendError>) -> bool {
    result.as_ref().is_err_and(BackendError::is_transient)
}

fn changed_concurrently() -> BackendError {
    BackendError::Unreachable("other clients keep changing the lock's Consul keys".to_owned())
}

/// Adds advice to the denial of an operation on a key.
fn advise(error: BackendError) -> BackendError {
    match error {
        BackendError::Denied(why) if why.contains("Permission denied") => {
            BackendError::Denied(format!(
                "{why}; grant key:write on LOCK_NAME and LOCK_NAME/.lock, or use the URL option \
                 keys with the same value in all clients of the lock"
            ))
        }
        other => other,
    }
}

/// Percent-encodes a key for use in a URL path.
fn escaped(key: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
    utf8_percent_encode(key, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::escaped;

    #[test]
    fn keys_keep_only_unreserved_characters_and_slashes() {
        assert_eq!(escaped("aZ09-._~/"), "aZ09-._~/");
        assert_eq!(escaped("\0 %+?#\x7fé"), "%00%20%25%2B%3F%23%7F%C3%A9");
    }
}
