//! Previews and performs revocations.

use std::time::Duration;

use hyper::StatusCode;
use lockkeeper_api::text::duration;
use lockkeeper_api::{
    DETACHED_LABEL, EndSession, HOLDS_ALL_LABEL, Holder, Preview, Session, Unlock,
};
use lockkeeper_core::{
    Command, PURPOSE_BYTES_MAX, Refusal, Reply, Revocation, Right, SessionId, Token,
};
use lockkeeper_node::ClientConnection;
use lockkeeper_types::views::{HolderInfo, SessionDetails, WaiterInfo};
use lockkeeper_wire::native::{self as wire, lock::Kind};

use super::lists::session_id;
use super::{Error, Result, Scan, Scope};
use crate::auth::Need;
use crate::lock_view::{KINDS, Locks, convert};

/// The maximum length of each list in a preview.
const LISTED_MAX: usize = 100;

/// Builds the command for a revocation.
pub(crate) fn revocation<'a>(
    revocation: Revocation<'a>,
    reason: &'a str,
) -> std::result::Result<Command<'a>, String> {
    if reason.len() > PURPOSE_BYTES_MAX {
        return Err(format!("a reason can be at most {PURPOSE_BYTES_MAX} bytes"));
    }
    Ok(match reason.is_empty() {
        true => revocation.into(),
        false => Command::Revoke { revocation, reason },
    })
}

fn stale(name: &str, token: u64) -> Error {
    let message = format!("{name} has no native hold with fencing token {token}");
    Error::new(StatusCode::CONFLICT, "LK-STALE-TOKEN", message).advise(
        "This request changed nothing. `lockkeeper history` shows how an earlier hold ended. To \
         release a ZooKeeper, etcd or Consul lock, end its session.",
    )
}

fn gone(session: SessionId) -> Error {
    Error::not_found(format!("session {session} has ended or never existed"))
}

impl Scope {
    /// Revokes one native hold.
    pub(crate) async fn unlock(&self, request: &Unlock) -> Result<Preview> {
        let Unlock { name, if_token, now, reason, dry_run } = request;
        self.require(Need::On(Right::Operate, name))?;
        let hold = Revocation::Hold { lock: name, if_token: Token(*if_token), now: *now };
        let command = self.prepare(hold, reason)?;
        let (this, request) = (self.clone(), request.clone());
        let preview = self
            .inspector
            .scan(Scan::Lookup, move |locks| this.preview_unlock(locks, &request))
            .await?;
        let preview = preview.ok_or_else(|| stale(name, *if_token))?;
        if !dry_run && !self.execute(&command, &format!("unlock {name:?}")).await? {
            return Err(stale(name, *if_token));
        }
        Ok(Preview { is_done: !dry_run, ..preview })
    }

    /// Revokes a session of any protocol.
    pub(crate) async fn end_session(&self, request: &EndSession) -> Result<Preview> {
        self.require(Need::Everywhere(Right::Operate))?;
        let (session, now) = (session_id(&request.id)?, request.now);
        let command = self.prepare(Revocation::Session { session, now }, &request.reason)?;
        let preview = self
            .inspector
            .scan(Scan::Lookup, move |locks| preview_end(locks, session, now))
            .await?;
        let preview = preview.ok_or_else(|| gone(session))?;
        if !request.dry_run && !self.execute(&command, &format!("session end {session}")).await? {
            return Err(gone(session));
        }
        Ok(Preview { is_done: !request.dry_run, ..preview })
    }

    /// Builds the command. A preview of an old state could be wrong, so this needs a quorum.
    fn prepare<'a>(&self, what: Revocation<'a>, reason: &'a str) -> Result<Command<'a>> {
        let command = revocation(what, reason).map_err(Error::bad_request)?;
        let message = "this server cannot reach a quorum, so nothing was changed";
        let no_quorum = || Error::new(StatusCode::SERVICE_UNAVAILABLE, "LK-NO-QUORUM", message);
        self.is_current.then_some(command).ok_or_else(no_quorum)
    }

    /// Executes a revocation, and returns whether its subject still existed.
    async fn execute(&self, command: &Command<'_>, what: &str) -> Result<bool> {
        let (principal, mut inner) = (self.caller.principal(), Vec::new());
        self.caller.log().operator_request(principal.name().as_deref(), what);
        command.encode(&mut inner);
        let checked = Command::Checked { ids: principal.ids(), command: &inner };
        let connection = ClientConnection::new(self.inspector.node.clone());
        match connection.execute(if self.caller.is_checked() { &checked } else { command }).await? {
            Reply::Refused(Refusal::NotAllowed { .. }) => {
                let denial = "the access rules no longer allow the request";
                self.caller.record_denial(denial);
                Err(Error::denied(&self.caller, denial))
            }
            reply => Ok(!matches!(reply, Reply::Refused(_))),
        }
    }

    fn preview_unlock(&self, locks: Locks<'_>, request: &Unlock) -> Option<Preview> {
        let all = locks.state.lock(&request.name, usize::MAX)?.holds;
        let session = all.iter().find(|hold| hold.token.0 == request.if_token)?.session;
        let view = all.iter().find(|hold| hold.token.0 == request.if_token)?;
        let hold = convert::hold(view, locks.state, locks.now);
        let session = locks.session(session)?;
        let mut others = session.holds;
        let is_cut = others.len() + session.waits.len() < session.item_count as usize;
        others.retain(|it| it.token != hold.token && self.may_see(&it.lock));
        others.dedup_by_key(|it| it.token);
        let is_partial = is_cut || others.len() >= LISTED_MAX || !self.may_see_all();
        others.truncate(LISTED_MAX - 1);
        let ttl = duration(Duration::from_millis(hold.ttl_ms.into()));
        let describe = |hold: &wire::Hold| Holder::from(&HolderInfo::from(hold.clone()));
        let holder = describe(&hold);
        let mut effect = match request.now {
            true => immediate(&ttl),
            false if holder.owner.labels.contains_key(DETACHED_LABEL) => format!(
                "The lock is detached, so its holder learns of this only when a renewal fails. \
                 Unless the holder releases it, it is released after {ttl} at the latest."
            ),
            false => format!(
                "The holder is notified to stop and release the lock. If it does not, its session \
                 ends after {ttl} at the latest."
            ),
        };
        if all.len() > 1 {
            effect += " The lock's other holders keep it, so waiters may still have to wait.";
        }
        let (key, value) = HOLDS_ALL_LABEL;
        let mut ending = vec![hold];
        if holder.owner.labels.get(key).is_some_and(|it| it == value) {
            effect += " The holder needs all of its locks, so it also releases the others.";
            ending.append(&mut others);
        } else if !others.is_empty() {
            effect += " Its other locks end too if it holds them as one set, or its session ends.";
        }
        Some(Preview {
            is_done: false,
            client: holder.client(),
            effect,
            holds: ending.iter().map(describe).collect(),
            waits: Vec::new(),
            next_waiters: ending
                .iter()
                .filter_map(|it| next_waiter(locks, Kind::Native, it))
                .collect(),
            at_risk: others.iter().map(describe).collect(),
            is_partial,
        })
    }
}

fn immediate(ttl: &str) -> String {
    format!(
        "The lock is released immediately. The holder may not notice for up to {ttl}, so two \
         clients may work at the same time."
    )
}

/// Returns the first waiter of another session, if `hold` is a hold of this kind.
fn next_waiter(locks: Locks<'_>, kind: Kind, hold: &wire::Hold) -> Option<lockkeeper_api::Waiter> {
    let lock = locks.get(kind, &hold.lock, LISTED_MAX)?;
    let is_own = lock.holds.iter().any(|it| (it.session, it.token) == (hold.session, hold.token));
    let next = lock.waiters.into_iter().find(|it| it.session != hold.session).filter(|_| is_own)?;
    Some((&WaiterInfo::from(next)).into())
}

fn preview_end(locks: Locks<'_>, id: SessionId, now: bool) -> Option<Preview> {
    let mut session = locks.session(id)?;
    let is_cut = session.holds.len() + session.waits.len() < session.item_count as usize;
    let is_partial = is_cut || session.holds.len().max(session.waits.len()) > LISTED_MAX;
    session.holds.truncate(LISTED_MAX);
    session.waits.truncate(LISTED_MAX);
    let next = |hold| KINDS.into_iter().find_map(|kind| next_waiter(locks, kind, hold));
    let next_waiters = session.holds.iter().filter_map(next).collect();
    let Session { owner, proven, ttl_ms, holds, waits, session, .. } =
        (&SessionDetails::from(session)).into();
    let ttl = duration(Duration::from_millis(ttl_ms));
    let delay_ms = locks.state.consul().session_by_id(id).map_or(0, |it| it.lock_delay_ms());
    let effect = match (ttl_ms, now) {
        (0, _) => {
            "The session has no TTL, so it ends immediately. If its client is still running, \
                   only the lock-delay keeps two clients from working at the same time."
                .to_owned()
        }
        (_, true) if delay_ms > 0 => format!(
            "The session ends immediately. If its client is still running, only the lock-delay of \
             {} keeps two clients from working at the same time.",
            duration(Duration::from_millis(delay_ms.into()))
        ),
        (_, true) => immediate(&ttl).replace("The lock is", "The session's locks are"),
        (_, false) => format!(
            "The session can no longer be renewed. It ends when its client closes it, or after \
             {ttl} at the latest, and its locks are then released."
        ),
    };
    let client = owner.describe("", proven.as_deref(), Some(&session));
    Some(Preview {
        is_done: false,
        client,
        effect,
        holds,
        waits,
        next_waiters,
        at_risk: Vec::new(),
        is_partial,
    })
}
