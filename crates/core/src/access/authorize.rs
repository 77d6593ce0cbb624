//! Authorization of commands and znode operations. The matches are exhaustive, so a new command
//! does not compile until its required right is defined.

use super::{Access, EVERY_NAME, Right};
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::znodes::parent;
use crate::{
    Command, EndReason, FeatureLevel, IdRef, NodeKind, NodeView, Refusal, Request, SessionId,
    StateMachine, Tree, TreeError, TreeOp,
};

/// The access right that a command requires.
enum Requirement<'a> {
    /// No right is required, or the command is authorized elsewhere.
    Nothing,
    /// The client must have at least one right, on any name.
    AnyRight,
    /// The client must have the given right on the given name.
    On(Right, &'a str),
    /// The client must have the given right on all names.
    Everywhere(Right),
}

impl StateMachine {
    /// Checks that a client with identities `ids` may execute `command`.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::NotAllowed`] if the client lacks the required right.
    pub fn authorize(&self, ids: &[IdRef<'_>], command: &Command<'_>) -> Result<(), Refusal> {
        if self.feature_level >= FeatureLevel::LEASE_OWNERSHIP {
            self.check_lease_access(ids, command)?;
        }
        let may_release = self.feature_level >= FeatureLevel::WITHDRAWN_RIGHTS;
        match command {
            Command::Keys(txn) => {
                let is_release = || may_release && self.only_releases(ids, txn);
                return self
                    .authorize_txn(ids, txn)
                    .or_else(|no| is_release().then_some(()).ok_or(no));
            }
            Command::RevokeLease { lease } if may_release => {
                let is_allowed = self.may_keep_or_end_lease(ids, *lease);
                return is_allowed.then_some(()).ok_or(Refusal::NotAllowed { right: Right::Write });
            }
            Command::RevokeLease { lease } => return self.authorize_lease_revocation(ids, *lease),
            Command::Consul(command) => return self.authorize_consul(ids, command),
            Command::ResolveOnce { name, resolution, .. }
                if self.feature_level >= FeatureLevel::STEADY_JOBS =>
            {
                return self.access.require(ids.iter().copied(), resolution.right(), name);
            }
            Command::AsKeyUser { .. } => {
                let inner = command.inner().ok_or(Refusal::InvalidName)?;
                // `AsKeyUser` commands cannot be nested.
                let is_nested = matches!(inner, Command::AsKeyUser { .. });
                return if is_nested {
                    Err(Refusal::InvalidName)
                } else {
                    self.authorize(ids, &inner)
                };
            }
            _ => {}
        }
        let require = |right, name| self.access.require(ids.iter().copied(), right, name);
        match requirement(command) {
            Requirement::Nothing => Ok(()),
            Requirement::AnyRight if self.knows(ids) => Ok(()),
            Requirement::AnyRight => Err(Refusal::NotAllowed { right: Right::Read }),
            Requirement::On(right, name) => require(right, name),
            Requirement::Everywhere(right) => require(right, EVERY_NAME),
        }
    }

    /// Returns the first right that a client with identities `ids` lacks for the znode operations
    /// of `session`, and the path on which it is required.
    #[must_use]
    pub fn missing_tree_right<'a>(
        &self,
        ids: &[IdRef<'_>],
        session: SessionId,
        ops: &[TreeOp<'a>],
    ) -> Option<(Right, &'a str)> {
        let may_release = self.feature_level >= FeatureLevel::WITHDRAWN_RIGHTS;
        let checked = ops.iter().filter(|op| !(may_release && releases(self.tree(), session, op)));
        checked
            .filter_map(tree_requirement)
            .find(|(right, path)| !self.access.allows(ids.iter().copied(), *right, path))
    }

    /// Checks that a client with identities `ids` may execute a session request.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::NotAllowed`] if the client lacks the required right.
    pub(crate) fn authorize_request<'a>(
        &self,
        ids: impl IntoIterator<Item = IdRef<'a>>,
        session: SessionId,
        request: &Request<'_>,
    ) -> Result<(), Refusal> {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::ForgetToAsk) && matches!(request, Request::Acquire { wait: false, .. })
        {
            return Ok(());
        }
        match *request {
            Request::Acquire { lock, .. }
            | Request::AcquireAndBegin { lock, .. }
            | Request::Reenter { lock, .. } => self.access.require(ids, Right::Write, lock),
            Request::BeginOnce { acquire, .. } | Request::BeginRun { acquire, .. } => {
                match self.lock_of(session, acquire) {
                    Some(lock) => self.access.require(ids, Right::Write, &lock),
                    // The request is rejected later because the lock is not held.
                    None => Ok(()),
                }
            }
            // Releasing a lock and recording the outcome of an authorized run require no right.
            Request::Release { .. }
            | Request::Cancel { .. }
            | Request::UndoAndCancel { .. }
            | Request::EndOnce { .. }
            | Request::EndAndRelease { .. } => Ok(()),
        }
    }
}

impl Access {
    fn require<'a>(
        &self,
        ids: impl IntoIterator<Item = IdRef<'a>>,
        right: Right,
        name: &str,
    ) -> Result<(), Refusal> {
        if self.allows(ids, right, name) { Ok(()) } else { Err(Refusal::NotAllowed { right }) }
    }
}

fn requirement<'a>(command: &Command<'a>) -> Requirement<'a> {
    match *command {
        // Authorized by `authorize_request` and `may_use_tree`.
        Command::Request { .. } | Command::Tree { .. } | Command::Part(_) => Requirement::Nothing,
        // Authorized by `authorize_txn` and `authorize_lease_revocation`.
        Command::Keys(_) | Command::RevokeLease { .. } | Command::AsKeyUser { .. } => {
            Requirement::Nothing
        }
        // Authorized by `authorize_consul`.
        Command::Consul(_) => Requirement::Nothing,
        // Authorized by `open_and_request`, which must remember a denial.
        Command::OpenAndRequest { .. } => Requirement::Nothing,
        Command::OpenSession { .. } | Command::GrantLease { .. } => Requirement::AnyRight,
        // For these commands, the client proves that it owns the session.
        Command::ResumeSession { .. }
        | Command::MoveSession { .. }
        | Command::ReleaseAndClose { .. }
        | Command::AbandonOpening { .. }
        | Command::EndSession { reason: EndReason::Closed, .. } => Requirement::Nothing,
        Command::EndSession { reason: EndReason::Forced, .. } | Command::RevokeSession { .. } => {
            Requirement::Everywhere(Right::Operate)
        }
        Command::RevokeHold { lock, .. } => Requirement::On(Right::Operate, lock),
        Command::Revoke { revocation, .. } => requirement(&revocation.into()),
        Command::ForgetOnce { name, .. } | Command::ResolveOnce { name, .. } => {
            Requirement::On(Right::Operate, name)
        }
        Command::TrustOnce | Command::CompactKeys { .. } => Requirement::Everywhere(Right::Operate),
        Command::EndSilence
        | Command::SetAccess { .. }
        | Command::SetOnceLimit { .. }
        | Command::ChangeKeyUsers(_)
        | Command::SetKeyServer { .. }
        | Command::SetKeyAlarm { .. } => Requirement::Everywhere(Right::Admin),
        // Only servers propose these commands.
        Command::EndSession {
            reason: EndReason::Expired | EndReason::Revoked | EndReason::Rebooted,
            ..
        }
        | Command::FoundCluster { .. }
        | Command::CollectNode { .. }
        | Command::RaiseRevision { .. }
        | Command::RewindTime
        | Command::RaiseFeatureLevel { .. }
        | Command::NoteSilence { .. }
        | Command::RenewSilence { .. }
        | Command::GrantPending
        | Command::PassTime { .. }
        | Command::SweepKeys
        | Command::Checked { .. } => Requirement::Everywhere(Right::Admin),
    }
}

/// Checks that a client with identities `ids` may perform a znode operation. Returns whether the
/// client may also bypass the znode's ACL.
///
/// # Errors
///
/// Returns [`TreeError::NoAuth`] if no access rule allows the operation.
pub(crate) fn may_use_tree(
    access: &Access,
    ids: &[IdRef<'_>],
    op: &TreeOp<'_>,
) -> Result<bool, TreeError> {
    let Some((right, path)) = tree_requirement(op) else { return Ok(false) };
    match access.rule(ids.iter().copied(), right, path) {
        None => Err(TreeError::NoAuth),
        Some(_) => Ok(access.allows(ids.iter().copied(), Right::Operate, path)),
    }
}

/// Returns whether `op` deletes an ephemeral znode of `session`, which is how a ZooKeeper client
/// releases a lock.
pub(crate) fn releases(tree: &Tree, session: SessionId, op: &TreeOp<'_>) -> bool {
    let TreeOp::Delete { path, .. } = *op else { return false };
    let is_own = |node: NodeView<'_>| {
        node.kind == NodeKind::Ephemeral && node.stat.ephemeral_owner == Some(session)
    };
    tree.node(path).is_some_and(is_own)
}

/// Returns the right that a znode operation requires, and the path on which it is required.
fn tree_requirement<'a>(op: &TreeOp<'a>) -> Option<(Right, &'a str)> {
    Some(match *op {
        // The sequence number changes the znode's name, so only rules on its ancestors apply.
        TreeOp::Create { path, sequential: true, .. } => {
            (Right::Write, parent(path).unwrap_or(path))
        }
        TreeOp::Create { path, .. }
        | TreeOp::Delete { path, .. }
        | TreeOp::SetData { path, .. }
        | TreeOp::SetAcl { path, .. } => (Right::Write, path),
        TreeOp::Check { path, .. } => (Right::Read, path),
        TreeOp::Fail(_) => return None,
    })
}
