//! Authorizes etcd requests against the cluster's access rules and the roles of etcd users, and
//! records denials. The state machine has the final say on writes.

use std::sync::Arc;

use lockkeeper_core::{
    Command, KeyOp, KeyRange, KeySelect, KeyTxn, Permission, Refusal, Right, SessionId,
    StateMachine, UserError,
};
use tonic::Status;

use super::{denial, records};
use crate::auth::{self, Caller, Principal};
use crate::protocols::etcd::errors;
use crate::protocols::etcd::transport::call::Call;

/// The permission that an etcd request requires.
#[derive(Clone, Copy)]
pub(crate) enum Need<'a> {
    /// No permission is required.
    Nothing,
    /// The request requires at least one permission, on any name.
    AnyRight,
    /// The request may release or renew what the client holds, so an authenticated client needs no
    /// permission to send it.
    Holder,
    /// The request requires at least one permission, on any name. If etcd authentication is
    /// enabled, the client must also be logged in as an etcd user.
    User,
    /// Read permission on all keys attached to a lease.
    ReadLease(SessionId),
    /// Ownership of a lease, or write permission on all keys attached to it.
    WriteLease(SessionId),
    /// Read permission on a key range.
    Read(KeyRange<'a>),
    /// The permissions for every operation in a transaction.
    Txn(&'a KeyTxn<'a>),
    /// Read permission on all names.
    Everything,
    /// The `admin` permission.
    Admin,
}

/// A denial that has not been recorded yet.
pub(crate) struct Denied {
    /// The error for the client. etcd clients match on its text, so it has no details.
    pub(crate) status: Status,
    /// The explanation for the audit log.
    pub(crate) reason: String,
}

impl From<String> for Denied {
    fn from(reason: String) -> Self {
        Self { status: errors::permission_denied(), reason }
    }
}

impl Need<'_> {
    /// Checks that the caller has this permission, according to the local replica, and records a
    /// denial.
    ///
    /// # Errors
    ///
    /// Returns etcd's authorization error.
    pub(crate) fn authorize(&self, call: &Call, state: &StateMachine) -> Result<(), Status> {
        self.check(call, state).map_err(|denied| call.deny(denied))
    }

    /// Like [`Self::authorize`], but does not record an enforced denial.
    pub(crate) fn check(&self, call: &Call, state: &StateMachine) -> Result<(), Denied> {
        self.check_rules(&call.caller, state)?;
        if !state.key_users().are_checked() {
            return Ok(());
        }
        self.check_user(call, state).map_err(|error| call.user_denied(error))
    }

    /// Checks the cluster's access rules.
    fn check_rules(&self, caller: &Caller, state: &StateMachine) -> Result<(), String> {
        let of_lease = |right, lease: SessionId| {
            caller.check_with(state, |client| {
                let is_allowed = match right {
                    Right::Read => state.allows_lease_keys(&client.ids(), right, lease),
                    _ => state.may_keep_or_end_lease(&client.ids(), lease),
                };
                (!is_allowed).then(|| denial::of_lease(client, lease))
            })
        };
        match *self {
            Self::Nothing => Ok(()),
            Self::Holder => caller.check(state, auth::Need::Identity),
            Self::AnyRight | Self::User => caller.check(state, auth::Need::AnyRight),
            Self::Everything => caller.check(state, auth::Need::Everywhere(Right::Read)),
            Self::Admin => caller.check(state, auth::Need::Everywhere(Right::Admin)),
            Self::Txn(txn) => caller.check_with(state, |client| {
                denial::of_txn(state, client, txn).or_else(|| records::of_txn(state, client, txn))
            }),
            Self::Read(range) => check_range(caller, state, Right::Read, range),
            Self::ReadLease(lease) => caller
                .check(state, auth::Need::AnyRight)
                .and_then(|()| of_lease(Right::Read, lease)),
            Self::WriteLease(lease) => of_lease(Right::Write, lease),
        }
    }

    /// Checks the roles of the etcd user.
    fn check_user(&self, call: &Call, state: &StateMachine) -> Result<(), UserError> {
        let users = state.key_users();
        let user = call.user.as_ref().map(|(user, changed)| (&**user, *changed));
        let may_use = |lease, wanted| {
            Ok(users.may_use_lease(state.known_user(user)?, lease, wanted, state.keys()))
        };
        let is_allowed = match *self {
            Self::Nothing | Self::Holder | Self::AnyRight => true,
            Self::Txn(txn) => return state.judge_user(user, &Command::Keys(txn.clone())),
            Self::Read(range) => return state.judge_user(user, &Command::Keys(read(range))),
            Self::ReadLease(lease) => may_use(lease, Permission::Read)?,
            Self::WriteLease(lease) => may_use(lease, Permission::Write)?,
            Self::User => state.known_user(user).map(|_| true)?,
            Self::Everything | Self::Admin => users.is_root(state.known_user(user)?),
        };
        if is_allowed { Ok(()) } else { Err(UserError::NotAllowed) }
    }
}

fn check_range(
    caller: &Caller,
    state: &StateMachine,
    right: Right,
    range: KeyRange<'_>,
) -> Result<(), String> {
    caller.check_with(state, |client| {
        denial::of_range(state, client, right, range)
            .or_else(|| records::of_range(state, client, range))
    })
}

impl Call {
    /// Records a denial, and returns the error for the client.
    pub(crate) fn deny(&self, denied: impl Into<Denied>) -> Status {
        let Denied { status, reason } = denied.into();
        self.caller.record_denial(&reason);
        status
    }

    fn user_denied(&self, error: UserError) -> Denied {
        let user = self.user.as_ref().map(|(user, _)| &**user);
        Denied { status: self.refused(error), reason: denial::of_user(user) }
    }

    /// Checks that a transaction reads no run-once record that the client may not write. The state
    /// machine checks the other permissions of a transaction that writes.
    pub(crate) fn check_records(&self, txn: &KeyTxn<'_>) -> Result<(), Status> {
        let checked = self.etcd.node.query(|state, _| {
            self.caller.check_with(state, |client| records::of_txn(state, client, txn))
        });
        checked.map_err(|reason| self.deny(reason))
    }

    /// Checks that the access rules still give the client of a running call `right` on `range`.
    /// The permissions of etcd users are not checked again: as in etcd, they apply only when the
    /// call starts.
    pub(crate) fn still_has(&self, right: Right, range: KeyRange<'_>) -> Result<(), Status> {
        if !self.caller.is_checked() {
            return Ok(());
        }
        let checked =
            self.etcd.node.query(|state, _| check_range(&self.caller, state, right, range));
        checked.map_err(|reason| self.deny(reason))
    }

    /// Completes when the client loses `right` on `range`, or its access token is invalidated.
    pub(crate) async fn loses(&self, right: Right, range: KeyRange<'_>) -> Status {
        if !self.caller.is_checked() {
            return std::future::pending().await;
        }
        let denial = |state: &StateMachine| check_range(&self.caller, state, right, range).err();
        self.deny(auth::until_denied(&self.etcd.node, denial).await)
    }

    /// Returns a copy of the call that is exempt from the access rules, so that the server can
    /// clean up after a client that has lost its access.
    pub(crate) fn without_rules(&self) -> Self {
        let mut call = self.clone();
        let (enforcement, log) = (auth::Enforcement::Off, &self.etcd.access_log);
        call.caller = Arc::new(Caller::new(enforcement, log, Vec::new()));
        call
    }

    /// Reports a command that the state machine would deny if the access rules were enforced.
    pub(crate) fn audit(&self, command: &Command<'_>) {
        if self.caller.is_checked() || !self.caller.has_rules() {
            return;
        }
        self.etcd.node.query(|state, _| {
            let denial = |client: &Principal| match state.authorize(&client.ids(), command) {
                Err(Refusal::NotAllowed { right }) => {
                    Some(denial::of_command(state, client, command, right))
                }
                _ => None,
            };
            // This cannot fail, because the rules are not enforced.
            let _ = self.caller.check_with(state, denial);
        });
    }

    /// Converts the state machine's rejection of `command` to an error, and records it if it is a
    /// denial.
    pub(crate) fn rejected(&self, command: &Command<'_>, refusal: &Refusal) -> Status {
        match *refusal {
            Refusal::NotAllowed { right } => {
                let client = self.caller.principal();
                let explain =
                    |state: &StateMachine, _| denial::of_command(state, &client, command, right);
                self.deny(self.etcd.node.query(explain))
            }
            Refusal::KeyUser(
                error @ (UserError::NoUser | UserError::NotAllowed | UserError::OldUser),
            ) => self.deny(self.user_denied(error)),
            _ => errors::refused(refusal),
        }
    }
}

/// Builds a transaction that reads `range`.
fn read(range: KeyRange<'_>) -> KeyTxn<'_> {
    KeyTxn { then: vec![KeyOp::Select(KeySelect::all(range))], ..KeyTxn::default() }
}
