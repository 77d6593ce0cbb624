//! Access control: the cluster's access rules and access tokens.
//!
//! A rule grants an identity a [`Right`] on a name and all names below it. Only servers that run
//! with TLS enforce the rules.

use std::time::Duration;

#[cfg(feature = "tls")]
use lockkeeper_tls::{Pin, Token};
use lockkeeper_types::error::rejection;
use lockkeeper_wire::native::{self, access_change::Change, request, response};

use crate::admin::Admin;
use crate::error::{Error, RefusedCode};
use crate::transport::control::Kind;
use crate::views::HolderInfo;

/// The maximum total size of the access changes that are sent in one frame. It is well below the
/// frame size limit.
const FRAME_BYTES: usize = 32 << 10;

/// The permission that an access rule grants. Each right includes the preceding ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Right {
    /// Permits reading locks and znodes. A rule on `*` also permits reading the cluster's status,
    /// sessions and metrics.
    Read,
    /// Permits acquiring locks, and creating, updating and deleting znodes.
    Write,
    /// Permits revoking other clients' locks. A rule on `*` also permits ending their sessions.
    Operate,
    /// Permits changing the cluster membership, taking backups and changing access rules. This
    /// right is valid only in a rule on `*`.
    Admin,
}

/// An access rule. It grants `id` a right on `name` and all names below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessRule {
    /// The identity to which the rule applies. It is the name of an access token, a scheme and ID
    /// such as `uri:spiffe://acme/batch`, or `anyone`.
    pub id: String,
    /// The permission that the rule grants.
    pub right: Right,
    /// A lock name, a znode path, or `*` for all names.
    pub name: String,
}

/// An identity's session quota and its usage.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionQuota {
    /// The identity, in the format of [`AccessRule::id`].
    pub id: String,
    /// The maximum number of sessions, including ZooKeeper sessions and etcd leases.
    pub sessions_max: u32,
    /// The number of live sessions. It exceeds the maximum if the quota was set after they opened.
    pub sessions: u32,
}

/// An identity's quota for stored bytes and its usage.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ByteQuota {
    /// The identity, in the format of [`AccessRule::id`].
    pub id: String,
    /// The maximum total size of etcd key versions, znodes and run-once records.
    pub bytes_max: u64,
    /// The size of the stored data that the identity wrote while it had a quota.
    pub bytes: u64,
}

/// A summary of the sessions of one identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionSummary {
    /// The number of sessions.
    pub count: u64,
    /// The longest TTL of these sessions.
    pub longest_ttl: Duration,
}

/// The cluster's access rules, access tokens and recent access changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Access {
    /// The access rules, sorted by identity and name.
    pub rules: Vec<AccessRule>,
    /// The name of each access token, paired with the number of valid tokens that have that name.
    pub tokens: Vec<(String, u32)>,
    /// Recent changes to rules and tokens, oldest first.
    pub log: Vec<AccessLogEntry>,
    /// A counter of access changes. Pass it to [`Admin::change_access`] to detect concurrent
    /// changes.
    pub version: u64,
    /// Whether the responding server enforces the access rules.
    pub is_enforced: bool,
    /// The session quotas, sorted by identity.
    pub session_quotas: Vec<SessionQuota>,
    /// The quotas for stored bytes, sorted by identity.
    pub byte_quotas: Vec<ByteQuota>,
}

/// An entry in the log of access changes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessLogEntry {
    /// The time of the change on the leader's clock, in milliseconds since the Unix epoch.
    pub stamp_ms: u64,
    /// The identity that made the change. Empty for a local administrator on a server's machine.
    pub by: String,
    /// The change that was applied.
    pub change: AccessChange,
}

/// A change to the access rules or access tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AccessChange {
    /// Adds a rule, replacing any existing rule for the same identity and name.
    Allow(AccessRule),
    /// Removes the rule for an identity and name.
    Withdraw {
        /// The identity of the rule to remove.
        id: String,
        /// The lock name or znode path of the rule to remove.
        name: String,
    },
    /// Records that an access token was created. To create a token, use [`Admin::new_token`].
    AddToken {
        /// The name of the access token.
        name: String,
        /// Whether earlier access tokens with this name were revoked.
        only: bool,
    },
    /// Revokes all access tokens with this name.
    RemoveTokens(String),
    /// Sets or removes an identity's session quota. Existing sessions are not affected.
    SetSessionQuota {
        /// The identity that the quota applies to. It must not be `anyone`.
        id: String,
        /// The maximum number of sessions, or `None` to remove the quota.
        sessions_max: Option<u32>,
    },
    /// Sets or removes an identity's quota for stored bytes. Stored data is not affected.
    SetByteQuota {
        /// The identity that the quota applies to. It must not be `anyone`.
        id: String,
        /// The maximum number of bytes, or `None` to remove the quota.
        bytes_max: Option<u64>,
    },
}

impl Admin<'_> {
    /// Returns the access rules, the access token names and recent changes.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with [`RefusedCode::NotAllowed`], or a [common error](Admin#errors).
    pub async fn access(&self) -> Result<Access, Error> {
        let response = self.query_access(native::GetAccess::default()).await?;
        let log = response.log.into_iter().filter_map(past_change).collect();
        Ok(Access {
            rules: response.rules.into_iter().filter_map(rule).collect(),
            tokens: response.tokens.into_iter().map(|token| (token.name, token.count)).collect(),
            log,
            version: response.version,
            is_enforced: response.is_enforced,
            session_quotas: response.session_quotas.into_iter().filter_map(session_quota).collect(),
            byte_quotas: response.byte_quotas.into_iter().filter_map(byte_quota).collect(),
        })
    }

    /// Returns the rule that grants `id` the given right on `name`, or `None` if no rule does.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin::access`], and [`RefusedCode::BadRequest`] if `id` is invalid.
    pub async fn test_access(
        &self,
        id: &str,
        right: Right,
        name: &str,
    ) -> Result<Option<AccessRule>, Error> {
        let test = Some(wire_rule(id, Some(right), name));
        let response = self.query_access(native::GetAccess { test, held_by: None }).await?;
        Ok(response.tested.and_then(rule))
    }

    /// Returns the locks at or below `name` that are held by clients authenticated as `id`, in all
    /// protocols. The list is truncated to the size of one response.
    ///
    /// # Errors
    ///
    /// The same errors as [`Admin::test_access`].
    pub async fn held_by(&self, id: &str, name: &str) -> Result<Vec<HolderInfo>, Error> {
        let held_by = Some(wire_rule(id, None, name));
        let response = self.query_access(native::GetAccess { test: None, held_by }).await?;
        Ok(response.held.into_iter().map(Into::into).collect())
    }

    /// Counts the sessions that are authenticated as `id`, in all protocols.
    ///
    /// # Errors
    ///
    /// The same errors as [`Admin::test_access`].
    pub async fn count_sessions_of(&self, id: &str) -> Result<SessionSummary, Error> {
        let id = id.to_owned();
        let request = native::RevokeSessionsOf { id, dry_run: true, ..Default::default() };
        self.for_sessions_of(request, Kind::Repeatable).await
    }

    /// Revokes all sessions that are authenticated as `id`, each as [`Admin::revoke_session`] does.
    ///
    /// The sessions are revoked in batches, so a session that opens during the call may be missed.
    /// To prevent that, first withdraw the identity's rules or set its session quota to 0.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin::test_access`], and [`Error::Unknown`]. After any error, some sessions
    /// may already be revoked. Repeating the call is safe.
    pub async fn revoke_sessions_of(&self, id: &str, now: bool) -> Result<SessionSummary, Error> {
        let request = native::RevokeSessionsOf { id: id.to_owned(), now, ..Default::default() };
        self.for_sessions_of(request, Kind::Change).await
    }

    async fn for_sessions_of(
        &self,
        mut request: native::RevokeSessionsOf,
        kind: Kind,
    ) -> Result<SessionSummary, Error> {
        let mut total = SessionSummary::default();
        loop {
            let batch =
                match self.call(request::Body::RevokeSessionsOf(request.clone()), kind).await? {
                    response::Body::RevokedSessions(batch) => batch,
                    other => return Err(crate::admin::unexpected(&other)),
                };
            total.count += u64::from(batch.count);
            total.longest_ttl = total.longest_ttl.max(Duration::from_millis(batch.longest_ttl_ms));
            if batch.next.is_none() {
                return Ok(total);
            }
            request.after = batch.next;
        }
    }

    /// Applies changes to access rules and tokens atomically. If `if_version` is set, the changes
    /// apply only if [`Access::version`] still has that value.
    ///
    /// # Errors
    ///
    /// - [`Error::Refused`] with [`RefusedCode::NotAllowed`], [`RefusedCode::Changed`], or
    ///   [`RefusedCode::NotFound`] if a rule or token does not exist.
    /// - [`Error::Unknown`] if the response was lost.
    pub async fn change_access(
        &self,
        changes: &[AccessChange],
        if_version: Option<u64>,
    ) -> Result<(), Error> {
        let changes = changes.iter().map(wire_change).collect::<Result<_, _>>()?;
        self.send_changes(changes, if_version).await
    }

    /// Creates an access token and returns a client URL that contains it. The token cannot be
    /// retrieved later.
    ///
    /// If `only` is set, earlier tokens with this name are revoked. `rules` are added atomically
    /// with the token.
    ///
    /// # Errors
    ///
    /// The same errors as [`Admin::change_access`].
    #[cfg(feature = "tls")]
    pub async fn new_token(
        &self,
        name: &str,
        only: bool,
        rules: &[(Right, String)],
    ) -> Result<String, Error> {
        let invitation = self.query_access(native::GetAccess::default()).await?;
        let Ok(pin) = invitation.pin.try_into() else {
            return Err(Error::Config(
                "the servers run without TLS, so an access token would be sent in plaintext; \
                 start them with --tls (`lockkeeper cert new` creates the certificate file)"
                    .to_owned(),
            ));
        };
        let mut secret = [0; 16];
        for half in secret.as_chunks_mut().0 {
            *half = self.random()?.to_be_bytes();
        }
        let token = Token::new(Pin(pin), invitation.check_host, secret);
        let hash = token.secret_sum().to_vec();
        let new = native::NewToken { name: name.to_owned(), sum: hash, only };
        let mut changes = vec![Change::AddToken(new)];
        let rule = |(right, on): &(Right, String)| Change::Allow(wire_rule(name, Some(*right), on));
        changes.extend(rules.iter().map(rule));
        let changes = changes
            .into_iter()
            .map(|change| native::AccessChange { change: Some(change) })
            .collect();
        self.send_changes(changes, None).await?;
        Ok(format!("lockkeeper://{}@{}", token.reveal(), invitation.servers.join(",")))
    }

    async fn query_access(&self, query: native::GetAccess) -> Result<native::Access, Error> {
        let query = request::Body::GetAccess(query);
        let (mut response, mut connection) =
            self.control_pool.call(self.settings, query, Kind::Repeatable).await?;
        let mut whole: Option<native::Access> = None;
        loop {
            let response::Body::Access(mut part) = response else {
                return Err(crate::admin::unexpected(&response));
            };
            let more = part.more;
            if let Some(before) = whole.take() {
                part.rules.splice(..0, before.rules);
                part.tokens.splice(..0, before.tokens);
                part.log.splice(..0, before.log);
                part.held.splice(..0, before.held);
                part.session_quotas.splice(..0, before.session_quotas);
                part.byte_quotas.splice(..0, before.byte_quotas);
            }
            if !more {
                self.control_pool.keep(connection);
                return Ok(part);
            }
            whole = Some(part);
            response = connection.receive().await?;
        }
    }

    /// Sends access changes over one connection, split into as many frames as needed.
    async fn send_changes(
        &self,
        changes: Vec<native::AccessChange>,
        if_version: Option<u64>,
    ) -> Result<(), Error> {
        let mut frames = vec![native::SetAccess { if_version, ..native::SetAccess::default() }];
        let mut bytes = 0;
        for change in changes {
            let own = bytes_of(&change);
            if bytes + own > FRAME_BYTES && bytes > 0 {
                frames.push(native::SetAccess { if_version, ..native::SetAccess::default() });
                bytes = 0;
            }
            bytes += own;
            frames.last_mut().expect("the list starts with one frame").changes.push(change);
        }
        let last = frames.len() - 1;
        let bodies = frames.into_iter().enumerate().map(|(at, frame)| {
            request::Body::SetAccess(native::SetAccess { more: at < last, ..frame })
        });
        self.change_in_parts(bodies.collect()).await
    }
}

/// Estimates the encoded size of an access change.
fn bytes_of(change: &native::AccessChange) -> usize {
    let text = match &change.change {
        Some(Change::Allow(rule) | Change::Withdraw(rule)) => rule.id.len() + rule.name.len(),
        Some(Change::AddToken(new)) => new.name.len() + new.sum.len(),
        Some(Change::RemoveTokens(name)) => name.len(),
        Some(Change::SetSessionQuota(quota)) => quota.id.len(),
        Some(Change::SetByteQuota(quota)) => quota.id.len(),
        None => 0,
    };
    text + 32
}

fn wire_change(change: &AccessChange) -> Result<native::AccessChange, Error> {
    let change = match change {
        AccessChange::Allow(AccessRule { id, right, name }) => {
            Change::Allow(wire_rule(id, Some(*right), name))
        }
        AccessChange::Withdraw { id, name } => Change::Withdraw(wire_rule(id, None, name)),
        AccessChange::RemoveTokens(name) => Change::RemoveTokens(name.clone()),
        AccessChange::SetSessionQuota { id, sessions_max } => {
            let (id, sessions_max) = (id.clone(), *sessions_max);
            Change::SetSessionQuota(native::SessionQuota { id, sessions_max, sessions: 0 })
        }
        AccessChange::SetByteQuota { id, bytes_max } => {
            let (id, bytes_max) = (id.clone(), *bytes_max);
            Change::SetByteQuota(native::ByteQuota { id, bytes_max, bytes: 0 })
        }
        AccessChange::AddToken { .. } => {
            let message = "AccessChange::AddToken cannot be applied directly; use Admin::new_token"
                .to_owned();
            return Err(rejection(RefusedCode::BadRequest, message));
        }
    };
    Ok(native::AccessChange { change: Some(change) })
}

fn wire_rule(id: &str, right: Option<Right>, name: &str) -> native::Rule {
    let right = match right {
        None => native::Right::Unspecified,
        Some(Right::Read) => native::Right::Read,
        Some(Right::Write) => native::Right::Write,
        Some(Right::Operate) => native::Right::Operate,
        Some(Right::Admin) => native::Right::Admin,
    };
    native::Rule { id: id.to_owned(), right: right.into(), name: name.to_owned() }
}

/// Converts a rule from the wire format. Returns `None` if its right is unknown to this version.
fn rule(rule: native::Rule) -> Option<AccessRule> {
    let right = match rule.right() {
        native::Right::Unspecified => return None,
        native::Right::Read => Right::Read,
        native::Right::Write => Right::Write,
        native::Right::Operate => Right::Operate,
        native::Right::Admin => Right::Admin,
    };
    Some(AccessRule { id: rule.id, right, name: rule.name })
}

fn session_quota(quota: native::SessionQuota) -> Option<SessionQuota> {
    Some(SessionQuota { id: quota.id, sessions_max: quota.sessions_max?, sessions: quota.sessions })
}

fn byte_quota(quota: native::ByteQuota) -> Option<ByteQuota> {
    Some(ByteQuota { id: quota.id, bytes_max: quota.bytes_max?, bytes: quota.bytes })
}

fn past_change(past: native::PastChange) -> Option<AccessLogEntry> {
    let change = match past.change?.change? {
        Change::Allow(allowed) => AccessChange::Allow(rule(allowed)?),
        Change::Withdraw(rule) => AccessChange::Withdraw { id: rule.id, name: rule.name },
        Change::AddToken(new) => AccessChange::AddToken { name: new.name, only: new.only },
        Change::RemoveTokens(name) => AccessChange::RemoveTokens(name),
        Change::SetSessionQuota(native::SessionQuota { id, sessions_max, .. }) => {
            AccessChange::SetSessionQuota { id, sessions_max }
        }
        Change::SetByteQuota(native::ByteQuota { id, bytes_max, .. }) => {
            AccessChange::SetByteQuota { id, bytes_max }
        }
    };
    Some(AccessLogEntry { stamp_ms: past.stamp_ms, by: past.by, change })
}
