//! A reference model of access control. For half of the seeds, commands are checked against the
//! access rules, and an administrator changes the rules while clients are active.

use lockkeeper_core::{
    AccessOp, Command, EVERY_NAME, EndReason, IdRef, Refusal, Reply, Request, Right, SUPER_SCHEME,
    StateMachine, TOKEN_SCHEME,
};

use crate::Rng;

/// The access rules as a plain list.
pub(super) struct Model {
    /// Whether access control is enabled for this seed.
    is_used: bool,
    rules: Vec<(&'static str, Right, &'static str)>,
}

impl Model {
    pub(super) fn new(rng: &mut Rng) -> Self {
        Self { is_used: rng.one_in(2), rules: Vec::new() }
    }

    /// Occasionally generates a change to the rules. The first changes add as many rules as there
    /// are clients.
    pub(super) fn change(&self, rng: &mut Rng) -> Option<Command<'static>> {
        if !self.is_used || !(self.rules.len() < CLIENTS.len() || rng.one_in(CHANGE_ONE_IN)) {
            return None;
        }
        let by = vec![IdRef { scheme: SUPER_SCHEME, id: "local" }];
        let id = client(rng.below(CLIENTS.len() as u64));
        let name = *rng.pick(&NAMES);
        let right = *rng.pick(&[Right::Read, Right::Write, Right::Write, Right::Operate]);
        let op = match self.rules.len() >= CLIENTS.len() && rng.one_in(2) {
            true => AccessOp::Withdraw { id, name },
            false => AccessOp::Allow { id, right, name },
        };
        Some(Command::SetAccess { by, ops: vec![op], if_version: None })
    }

    /// Returns the identity that a front end would attach to `command`. Returns `None` for commands
    /// that the servers propose themselves. Also returns `None` for requests within a session,
    /// because they use the session's identity.
    pub(super) fn sender(&self, command: &Command<'_>) -> Option<IdRef<'static>> {
        let number = match command {
            Command::OpenSession { session, .. }
            | Command::ResumeSession { session, .. }
            | Command::RevokeSession { session }
            | Command::EndSession { session, reason: EndReason::Closed } => session.0,
            Command::RevokeHold { if_token, .. } | Command::ForgetOnce { if_token, .. } => {
                if_token.0
            }
            Command::Revoke { revocation, .. } => return self.sender(&(*revocation).into()),
            Command::TrustOnce => 0,
            _ => return None,
        };
        self.is_used.then(|| client(number))
    }

    /// Checks a newly executed command and its reply against the rules, and updates the model.
    pub(super) fn check(
        &mut self,
        command: &Command<'static>,
        reply: &Reply,
        state: &StateMachine,
    ) -> Result<(), String> {
        if let (Command::SetAccess { ops, .. }, Reply::Done) = (command, reply) {
            ops.iter().for_each(|op| self.note(op));
        }
        let Some((id, right, name)) = self.need(command, state) else { return Ok(()) };
        let is_below = |of: &str| {
            of == EVERY_NAME
                || name
                    .strip_prefix(of)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let gives = |(of, allowed, on): &(&str, Right, &str)| {
            *of == id.id && *allowed >= right && (is_below(on) || name == ANYTHING)
        };
        let is_allowed = self.rules.iter().any(gives);
        match reply {
            Reply::Refused(Refusal::NotAllowed { .. }) if is_allowed => {
                Err(format!("{id} has permission, but was denied"))
            }
            Reply::Refused(_) => Ok(()),
            _ if is_allowed => Ok(()),
            _ => Err(format!("{id} has no permission, but was allowed; rules: {:?}", self.rules)),
        }
    }

    fn note(&mut self, op: &AccessOp<'static>) {
        let (id, name) = match *op {
            AccessOp::Allow { id, name, .. } | AccessOp::Withdraw { id, name } => (id.id, name),
            AccessOp::AddToken { .. }
            | AccessOp::RemoveTokens { .. }
            | AccessOp::SetSessionQuota { .. }
            | AccessOp::SetByteQuota { .. } => return,
        };
        self.rules.retain(|(of, _, on)| (*of, *on) != (id, name));
        if let AccessOp::Allow { right, .. } = *op {
            self.rules.push((id, right, name));
        }
    }

    /// Returns the identity, the permission and the lock name that are used to authorize `command`.
    fn need(
        &self,
        command: &Command<'_>,
        state: &StateMachine,
    ) -> Option<(IdRef<'static>, Right, String)> {
        let (right, name) = match command {
            Command::OpenSession { .. } => (Right::Read, ANYTHING.to_owned()),
            Command::Request { session, request, .. } => {
                let lock = match *request {
                    Request::Acquire { lock, .. } | Request::Reenter { lock, .. } => {
                        lock.to_owned()
                    }
                    Request::BeginOnce { acquire, .. } => {
                        state.lock_of(*session, acquire)?.to_string()
                    }
                    _ => return None,
                };
                return self.is_used.then(|| (client(session.0), Right::Write, lock));
            }
            Command::RevokeHold { lock, .. }
            | Command::Revoke {
                revocation: lockkeeper_core::Revocation::Hold { lock, .. }, ..
            } => (Right::Operate, (*lock).to_owned()),
            Command::ForgetOnce { name, .. } => (Right::Operate, (*name).to_owned()),
            Command::RevokeSession { .. } | Command::TrustOnce => {
                (Right::Operate, EVERY_NAME.to_owned())
            }
            _ => return None,
        };
        Some((self.sender(command)?, right, name))
    }
}

fn client(number: u64) -> IdRef<'static> {
    let at = number % CLIENTS.len() as u64;
    IdRef { scheme: TOKEN_SCHEME, id: CLIENTS[at as usize] }
}

const CLIENTS: [&str; 3] = ["ci", "batch", "web"];

/// The names used in rules: existing locks, their prefixes, and a name that matches no lock.
const NAMES: [&str; 7] = ["*", "*", "a", "batch", "batch/nightly", "ü", "b"];

/// A placeholder lock name for commands that require a rule, but not one for any particular lock.
const ANYTHING: &str = "";

const CHANGE_ONE_IN: u64 = 15;
