//! Handles authentication and access rule requests.

use std::collections::BTreeSet;
use std::sync::Arc;

use lockkeeper_core::{
    AccessChange, AccessOp, AccessRecord, ByteQuotaView, Command, EVERY_NAME, IdRef, QuotaView,
    Refusal, Reply, Right, RuleView, SessionId, StateMachine, TOKEN_SCHEME, TokenView,
    check_lock_name, check_znode_path,
};
use lockkeeper_node::{ClientConnection, NodeHandle};
use lockkeeper_tls::{Pin, Token};
use lockkeeper_wire::HostPort;
use lockkeeper_wire::native::{self as wire, access_change::Change, response::Body};
use tokio::sync::oneshot;

use super::error::{self, ErrorBody};
use super::requests::Requests;
use super::server_list::ServerList;
use crate::auth::Need;
use crate::lock_view::convert::{self, ListSpace};
use crate::lock_view::{consul, keys};
use crate::net::limits::ACCESS_CHANGES_BYTES_MAX;
use crate::net::tls::ClusterTls;

impl Requests {
    /// Authenticates the client with an access token. The token may have just been created through
    /// another server, so an unknown token is checked again after a linearizable read. Later
    /// requests wait for that check.
    pub(super) fn authenticate(
        &self,
        id: u64,
        shown: &wire::Authenticate,
    ) -> Result<(), ErrorBody> {
        let token = shown.token.trim().parse::<Token>();
        let token =
            token.map_err(|wrong| self.deny(&format!("malformed access token: {wrong}")))?;
        let hash = token.secret_sum();
        if self.knows_token(hash) {
            self.outbox.respond(id, Body::Done(wire::Done {}));
            return Ok(());
        }
        let (ended, login) = oneshot::channel();
        *self.login.lock() = Some(login);
        let this = self.clone();
        self.spawn_responder(id, async move {
            let read = this.node.read_index().await;
            let is_known = this.knows_token(hash);
            // The connection's reader may have exited.
            let _ = ended.send(());
            match read {
                _ if is_known => {
                    this.outbox.respond(id, Body::Done(wire::Done {}));
                    Ok(())
                }
                Ok(()) => Err(this.deny(
                    "the access token is not valid for this cluster: ask an administrator for a \
                     new URL",
                )),
                Err(why) => Err(error::unavailable(&why)),
            }
        })
    }

    fn knows_token(&self, hash: [u8; 32]) -> bool {
        let caller = self.outbox.caller();
        self.node.query(|state, _| caller.authenticate_token(hash, state.access()).is_ok())
    }

    /// Waits for any pending access token check to finish.
    pub(super) async fn end_login(&self) {
        let login = self.login.lock().take();
        if let Some(login) = login {
            // The sender is dropped if the client disconnects.
            let _ = login.await;
        }
    }

    // --------------------------------------------------------------------------------- changes

    pub(super) fn set_access(&self, id: u64, set: wire::SetAccess) -> Result<(), ErrorBody> {
        let changes = {
            let (changes, bytes) = &mut *self.access_changes.lock();
            *bytes += prost::Message::encoded_len(&set);
            if *bytes > ACCESS_CHANGES_BYTES_MAX {
                (*changes, *bytes) = (Vec::new(), 0);
                return Err(error::bad_request(format!(
                    "the access rule changes exceed {ACCESS_CHANGES_BYTES_MAX} bytes: nothing was \
                     changed; apply them in several steps"
                )));
            }
            changes.extend(set.changes);
            if set.more {
                self.outbox.respond(id, Body::Done(wire::Done {}));
                return Ok(());
            }
            *bytes = 0;
            std::mem::take(changes)
        };
        let if_version = set.if_version;
        let connection = ClientConnection::new(self.node.clone());
        let this = self.clone();
        self.spawn_responder(id, async move {
            let principal = this.outbox.caller().principal();
            let ops = changes.iter().map(op).collect::<Result<Vec<_>, _>>()?;
            let command = Command::SetAccess { by: principal.ids(), ops, if_version };
            let reply = connection.execute(&command).await;
            let who = principal.name();
            match reply.map_err(|why| error::unavailable(&why))? {
                Reply::Refused(Refusal::NotAllowed { right }) => Err(error::not_allowed(
                    this.outbox.caller().denial_message(Need::Everywhere(right)),
                )),
                Reply::Refused(refusal) => Err(error::access_refused(&refusal)),
                _ => {
                    for change in &changes {
                        this.outbox
                            .caller()
                            .log()
                            .changed(who.as_deref(), &describe_change(change));
                    }
                    this.outbox.respond(id, Body::Done(wire::Done {}));
                    Ok(())
                }
            }
        })
    }

    // --------------------------------------------------------------------------------- queries

    pub(super) fn get_access(&self, id: u64, get: wire::GetAccess) -> Result<(), ErrorBody> {
        let (queries, node) = (self.queries.clone(), self.node.clone());
        let invitation = Arc::clone(&self.invitation);
        let is_enforced = self.outbox.caller().is_checked();
        self.spawn_responder(id, async move {
            let query = move |state: &StateMachine, now| -> Result<wire::Access, ErrorBody> {
                let tested = get.test.as_ref().map(|test| tested(state, test)).transpose()?;
                let held = get.held_by.as_ref().map(|by| held(state, by, now)).transpose()?;
                let access = state.access();
                Ok(wire::Access {
                    version: access.version(),
                    rules: access.rules().map(rule).collect(),
                    tokens: access.tokens().map(token_count).collect(),
                    log: access.changes().map(past_change).collect(),
                    tested: tested.flatten(),
                    held: held.unwrap_or_default(),
                    session_quotas: state.session_quotas().map(session_quota).collect(),
                    byte_quotas: state.byte_quotas().map(byte_quota).collect(),
                    is_enforced,
                    ..wire::Access::default()
                })
            };
            let (access, permit) = queries.query(|_| true, query).await?;
            // A new cluster has no members until the query has waited for its bootstrap.
            for part in parts(invitation.add_to(access?, &node)) {
                queries.respond(id, None, move || Body::Access(part)).await?;
            }
            drop(permit);
            Ok(())
        })
    }
}

/// The connection details that a new client needs in addition to its access token.
#[derive(Debug, Default)]
pub(crate) struct Invitation {
    /// The host name that clients use to reach this server.
    pub(crate) host: Option<String>,
    /// The port for clients.
    pub(crate) port: Option<u16>,
    pub(crate) servers: ServerList,
    /// The servers' certificates.
    pub(crate) tls: Option<Arc<ClusterTls>>,
}

impl Invitation {
    /// Adds the connection details for the URL of a new access token.
    fn add_to(&self, access: wire::Access, node: &NodeHandle) -> wire::Access {
        let Self { host, port, servers, tls } = self;
        let pin = tls.as_ref().and_then(|tls| tls.now().pin());
        let members = node.status().members;
        let hosts = members.iter().filter_map(|member| {
            let host = HostPort::parse(&member.member.peer_address)?.host;
            Some(port.map_or_else(|| host.to_owned(), |port| HostPort { host, port }.to_string()))
        });
        // Members on the same machine may share a host.
        let mut hosts: BTreeSet<_> = hosts.collect();
        if hosts.len() < 2
            && let Some((host, port)) = host.as_ref().zip(*port)
        {
            hosts = [HostPort { host, port }.to_string()].into();
        }
        // The addresses that clients would discover take precedence.
        if let Some(listed) = servers.current(node).filter(|it| !it.addresses.is_empty()) {
            hosts = listed.addresses.iter().cloned().collect();
        }
        wire::Access {
            servers: hosts.into_iter().collect(),
            pin: pin.map(|(Pin(pin), _)| pin.to_vec()).unwrap_or_default(),
            check_host: pin.is_some_and(|(_, checks_host)| checks_host),
            ..access
        }
    }
}

/// Splits a response into parts that each fit in a frame. There is usually only one.
fn parts(mut whole: wire::Access) -> Vec<wire::Access> {
    let mut rest = (
        std::mem::take(&mut whole.rules).into_iter().peekable(),
        std::mem::take(&mut whole.tokens).into_iter().peekable(),
        std::mem::take(&mut whole.log).into_iter().peekable(),
        std::mem::take(&mut whole.held).into_iter().peekable(),
        std::mem::take(&mut whole.session_quotas).into_iter().peekable(),
        std::mem::take(&mut whole.byte_quotas).into_iter().peekable(),
    );
    let mut parts = Vec::new();
    loop {
        let (mut part, mut space) = (whole.clone(), ListSpace::default());
        part.rules.extend(std::iter::from_fn(|| rest.0.next_if(|item| space.fits(item))));
        part.tokens.extend(std::iter::from_fn(|| rest.1.next_if(|item| space.fits(item))));
        part.log.extend(std::iter::from_fn(|| rest.2.next_if(|item| space.fits(item))));
        part.held.extend(std::iter::from_fn(|| rest.3.next_if(|item| space.fits(item))));
        part.session_quotas.extend(std::iter::from_fn(|| rest.4.next_if(|item| space.fits(item))));
        part.byte_quotas.extend(std::iter::from_fn(|| rest.5.next_if(|item| space.fits(item))));
        part.more = rest.0.peek().is_some()
            || rest.1.peek().is_some()
            || rest.2.peek().is_some()
            || rest.3.peek().is_some()
            || rest.4.peek().is_some()
            || rest.5.peek().is_some();
        let is_last = !part.more;
        parts.push(part);
        if is_last {
            return parts;
        }
    }
}

/// Returns the access rule that grants an identity a permission on a name, if any.
fn tested(state: &StateMachine, test: &wire::Rule) -> Result<Option<wire::Rule>, ErrorBody> {
    let id = parse_id(&test.id)?;
    let right = parse_right(test)?;
    Ok(state.access().rule([id], right, &test.name).map(rule))
}

/// Lists the locks of all protocols under a name that the sessions of one identity hold. The list
/// is limited to one frame.
fn held(
    state: &StateMachine,
    by: &wire::Rule,
    now: lockkeeper_core::Stamp,
) -> Result<Vec<wire::Hold>, ErrorBody> {
    let id = parse_id(&by.id)?;
    let is_below = |name: &str| {
        by.name == EVERY_NAME
            || name
                .strip_prefix(&*by.name)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || by.name == "/")
    };
    let of_session = |session| {
        let Some(view) = state.session(session) else { return Vec::new() };
        let mut shown = convert::session(&view, &mut ListSpace::default(), state, now);
        convert::add_recipe_locks(&mut shown, &mut ListSpace::default(), state, now);
        consul::add_to(&mut shown, &mut ListSpace::default(), state, now);
        shown.holds
    };
    let sessions = state.sessions_of(id, None).filter(|lease| lease.item_count > 0);
    let holds = sessions.flat_map(|lease| of_session(lease.session));
    // Visit each etcd lock once, however many of the identity's leases are in its queue.
    let own_keys = state.keys().leased().filter(|(lease, _)| state.has_proved(*lease, id));
    let names = own_keys.filter_map(|(lease, key)| keys::lock_of(key, lease));
    let names: BTreeSet<_> = names.filter(|name| is_below(name)).collect();
    let key_locks =
        names.into_iter().filter_map(|name| keys::lock(state, name, 0, &mut Default::default()));
    let key_holds = key_locks.flat_map(|lock| lock.holds);
    let key_holds = key_holds.filter(|hold| state.has_proved(SessionId(hold.session), id));
    let mut space = ListSpace::default();
    let holds = holds.filter(|hold| is_below(&hold.lock)).chain(key_holds);
    Ok(holds.take_while(|hold| space.fits(hold)).collect())
}

fn session_quota(quota: QuotaView<'_>) -> wire::SessionQuota {
    let QuotaView { id, sessions_max, sessions } = quota;
    wire::SessionQuota { id: id.to_string(), sessions_max: Some(sessions_max), sessions }
}

fn byte_quota(quota: ByteQuotaView<'_>) -> wire::ByteQuota {
    let ByteQuotaView { id, bytes_max, bytes } = quota;
    wire::ByteQuota { id: id.to_string(), bytes_max: Some(bytes_max), bytes }
}

fn rule(rule: RuleView<'_>) -> wire::Rule {
    let RuleView { id, right, name } = rule;
    wire::Rule { id: id.to_string(), right: wire_right(right).into(), name: name.to_owned() }
}

fn token_count(tokens: TokenView<'_>) -> wire::TokenCount {
    wire::TokenCount { name: tokens.name.to_owned(), count: convert::count(tokens.count) }
}

fn past_change(record: &AccessRecord) -> wire::PastChange {
    let change = match &record.change {
        AccessChange::Allowed { id, right, name } => Change::Allow(wire::Rule {
            id: id.clone(),
            right: wire_right(*right).into(),
            name: name.clone(),
        }),
        AccessChange::Withdrawn { id, name } => {
            Change::Withdraw(wire::Rule { id: id.clone(), right: 0, name: name.clone() })
        }
        AccessChange::TokenAdded { name, is_only } => {
            Change::AddToken(wire::NewToken { name: name.clone(), sum: Vec::new(), only: *is_only })
        }
        AccessChange::TokensRemoved { name } => Change::RemoveTokens(name.clone()),
        AccessChange::SessionQuotaSet { id, sessions_max } => {
            let (id, sessions_max) = (id.clone(), *sessions_max);
            Change::SetSessionQuota(wire::SessionQuota { id, sessions_max, sessions: 0 })
        }
        AccessChange::ByteQuotaSet { id, bytes_max } => {
            let (id, bytes_max) = (id.clone(), *bytes_max);
            Change::SetByteQuota(wire::ByteQuota { id, bytes_max, bytes: 0 })
        }
    };
    let change = Some(wire::AccessChange { change: Some(change) });
    wire::PastChange { stamp_ms: record.at.0, by: record.by.clone(), change }
}

// ------------------------------------------------------------------------------------- requests

fn op(change: &wire::AccessChange) -> Result<AccessOp<'_>, ErrorBody> {
    match &change.change {
        Some(Change::Allow(rule)) => {
            let (id, right) = (parse_id(&rule.id)?, parse_right(rule)?);
            check_rule_name(&rule.name)?;
            if right == Right::Admin && rule.name != EVERY_NAME {
                return Err(error::bad_request(
                    "`admin` is a cluster-wide permission: grant it on '*'",
                ));
            }
            Ok(AccessOp::Allow { id, right, name: &rule.name })
        }
        Some(Change::Withdraw(rule)) => {
            Ok(AccessOp::Withdraw { id: parse_id(&rule.id)?, name: &rule.name })
        }
        Some(Change::AddToken(new)) => {
            let hash = new.sum.as_slice().try_into();
            let hash =
                hash.map_err(|_| error::bad_request("an access token hash must be 32 bytes"))?;
            match parse_id(&new.name)? {
                IdRef { scheme: TOKEN_SCHEME, id } => {
                    Ok(AccessOp::AddToken { name: id, sum: hash, is_only: new.only })
                }
                _ => Err(not_an_id(&new.name)),
            }
        }
        Some(Change::RemoveTokens(name)) => Ok(AccessOp::RemoveTokens { name }),
        Some(Change::SetSessionQuota(quota)) => {
            let (id, sessions_max) = (parse_owner(&quota.id)?, quota.sessions_max);
            Ok(AccessOp::SetSessionQuota { id, sessions_max })
        }
        Some(Change::SetByteQuota(quota)) => {
            Ok(AccessOp::SetByteQuota { id: parse_owner(&quota.id)?, bytes_max: quota.bytes_max })
        }
        None => {
            Err(error::bad_request("this server does not support this kind of access rule change"))
        }
    }
}

fn parse_id(text: &str) -> Result<IdRef<'_>, ErrorBody> {
    IdRef::parse(text).ok_or_else(|| not_an_id(text))
}

/// Parses an identity that sessions can belong to.
pub(super) fn parse_owner(text: &str) -> Result<IdRef<'_>, ErrorBody> {
    Some(parse_id(text)?).filter(|id| id.can_own_sessions()).ok_or_else(|| {
        error::bad_request(
            "`anyone` has no sessions or data of its own: specify the identity of a client",
        )
    })
}

fn not_an_id(text: &str) -> ErrorBody {
    error::bad_request(format!(
        "{text:?} is not a valid identity: use an access token name (letters, digits, `.`, `_` and \
         `-`), `anyone`, or an identity with a scheme, such as uri:spiffe://acme/batch, \
         x509:CN=batch, dns:batch.acme, sasl:batch, digest:batch:HASH or uid:1000"
    ))
}

fn parse_right(rule: &wire::Rule) -> Result<Right, ErrorBody> {
    match rule.right() {
        wire::Right::Read => Ok(Right::Read),
        wire::Right::Write => Ok(Right::Write),
        wire::Right::Operate => Ok(Right::Operate),
        wire::Right::Admin => Ok(Right::Admin),
        wire::Right::Unspecified => {
            Err(error::bad_request("the permission must be `read`, `write`, `operate` or `admin`"))
        }
    }
}

fn wire_right(right: Right) -> wire::Right {
    match right {
        Right::Read => wire::Right::Read,
        Right::Write => wire::Right::Write,
        Right::Operate => wire::Right::Operate,
        Right::Admin => wire::Right::Admin,
    }
}

fn check_rule_name(name: &str) -> Result<(), ErrorBody> {
    let is_sound = match name.starts_with('/') {
        true => check_znode_path(name).is_ok(),
        false => check_lock_name(name).is_ok(),
    };
    if is_sound {
        return Ok(());
    }
    Err(error::bad_request(format!(
        "{name:?} is not a valid name for a rule: use a lock name, a znode path, or '*' for all \
         names; a rule also covers every name under it"
    )))
}

/// Describes an access rule change in command-line syntax, for the audit log.
fn describe_change(change: &wire::AccessChange) -> String {
    match &change.change {
        Some(Change::Allow(rule)) => {
            let right = rule.right().as_str_name().to_lowercase();
            format!("allow {} {right} {:?}", rule.id, rule.name)
        }
        Some(Change::Withdraw(rule)) => format!("withdraw {} {:?}", rule.id, rule.name),
        Some(Change::AddToken(new)) if new.only => format!("token {} --only", new.name),
        Some(Change::AddToken(new)) => format!("token {}", new.name),
        Some(Change::RemoveTokens(name)) => format!("withdraw the tokens of {name}"),
        Some(Change::SetSessionQuota(quota)) => match quota.sessions_max {
            Some(max) => format!("quota {} --sessions {max}", quota.id),
            None => format!("quota {} --sessions none", quota.id),
        },
        Some(Change::SetByteQuota(quota)) => match quota.bytes_max {
            Some(max) => format!("quota {} --bytes {max}", quota.id),
            None => format!("quota {} --bytes none", quota.id),
        },
        None => String::new(),
    }
}
