//! Atomic changes to access rules, access tokens and quotas.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Access, EVERY_NAME, Right, Table, TokenSum, client_identity};
use crate::model::Outcome;
use crate::{
    ACCESS_CHANGES_MAX, ACCESS_RULES_MAX, ACCESS_TOKENS_MAX, FeatureLevel, IdRef,
    LOCK_NAME_BYTES_MAX, Limit, Refusal, Reply, Stamp, StateMachine, TOKENS_PER_NAME_MAX,
    check_lock_name, check_znode_path,
};

/// A requested change to the access rules, access tokens or quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessOp<'a> {
    /// Adds a rule, replacing any rule for the same identity and name.
    Allow {
        /// The identity that receives the right.
        #[serde(borrow)]
        id: IdRef<'a>,
        /// The right to grant.
        right: Right,
        /// The name that the rule covers, along with all names below it. [`EVERY_NAME`] covers all
        /// names.
        name: &'a str,
    },
    /// Removes a rule.
    Withdraw {
        /// The identity that the rule applies to.
        #[serde(borrow)]
        id: IdRef<'a>,
        /// The name that the rule covers.
        name: &'a str,
    },
    /// Adds an access token for a client.
    AddToken {
        /// The client's name.
        name: &'a str,
        /// The hash of the access token's secret.
        sum: TokenSum,
        /// Whether to revoke all of the client's earlier access tokens. If `false`, the most recent
        /// earlier token stays valid.
        is_only: bool,
    },
    /// Revokes all access tokens of a client.
    RemoveTokens {
        /// The client's name.
        name: &'a str,
    },
    /// Sets or removes the session quota of an identity. Existing sessions are not affected.
    ///
    /// Requires [`FeatureLevel::QUOTAS`].
    SetSessionQuota {
        /// The identity that the quota applies to. It must not be `anyone`.
        #[serde(borrow)]
        id: IdRef<'a>,
        /// The maximum number of sessions, or `None` to remove the quota.
        sessions_max: Option<u32>,
    },
    /// Sets or removes the quota of an identity for stored bytes. Stored data is not affected.
    ///
    /// Requires [`FeatureLevel::QUOTAS`].
    SetByteQuota {
        /// The identity that the quota applies to. It must not be `anyone`.
        #[serde(borrow)]
        id: IdRef<'a>,
        /// The maximum number of bytes, or `None` to remove the quota.
        bytes_max: Option<u64>,
    },
}

/// An entry in the audit history of access control changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRecord {
    /// The time of the change on the leader's clock.
    pub at: Stamp,
    /// The identity that made the change, formatted like an [`IdRef`].
    pub by: String,
    /// The change that was made.
    pub change: AccessChange,
}

/// An applied access control change. Identities are formatted as in access rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// A rule was added, or its right was changed.
    Allowed {
        /// The identity that the rule applies to.
        id: String,
        /// The right that the rule now grants.
        right: Right,
        /// The name that the rule covers.
        name: String,
    },
    /// A rule was removed.
    Withdrawn {
        /// The identity that the rule applied to.
        id: String,
        /// The name that the rule covered.
        name: String,
    },
    /// An access token was added for a client.
    TokenAdded {
        /// The client's name.
        name: String,
        /// Whether the client's earlier access tokens were revoked.
        is_only: bool,
    },
    /// All access tokens of a client were revoked.
    TokensRemoved {
        /// The client's name.
        name: String,
    },
    /// A session quota was set or removed.
    SessionQuotaSet {
        /// The identity that the quota applies to.
        id: String,
        /// The maximum number of sessions, or `None` if the quota was removed.
        sessions_max: Option<u32>,
    },
    /// A byte quota was set or removed.
    ByteQuotaSet {
        /// The identity that the quota applies to.
        id: String,
        /// The maximum number of bytes, or `None` if the quota was removed.
        bytes_max: Option<u64>,
    },
}

impl StateMachine {
    /// Applies a [`Command::SetAccess`](crate::Command::SetAccess) that has been authorized.
    pub(crate) fn set_access(
        &mut self,
        at: Stamp,
        by: &[IdRef<'_>],
        ops: &[AccessOp<'_>],
        if_version: Option<u64>,
    ) -> Outcome {
        if ops.iter().any(|op| op.feature_level() > self.feature_level) {
            return Err(Refusal::InvalidName);
        }
        self.access.change(at, by, ops, if_version).map(|()| Reply::Done)
    }
}

impl AccessOp<'_> {
    /// Returns the feature level that the cluster must have before this change is proposed.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::Allow { .. }
            | Self::Withdraw { .. }
            | Self::AddToken { .. }
            | Self::RemoveTokens { .. } => FeatureLevel::BASE,
            Self::SetSessionQuota { .. } | Self::SetByteQuota { .. } => FeatureLevel::QUOTAS,
        }
    }
}

impl Access {
    /// Applies `ops` atomically. If `if_version` is set, it must equal the current version.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::AccessChanged`] if the version differs. Returns [`Refusal::NoSuchRule`],
    /// [`Refusal::InvalidName`] or [`Refusal::LimitReached`] if a change is invalid.
    pub(crate) fn change(
        &mut self,
        at: Stamp,
        by: &[IdRef<'_>],
        ops: &[AccessOp<'_>],
        if_version: Option<u64>,
    ) -> Result<(), Refusal> {
        if if_version.is_some_and(|version| version != self.0.version) {
            return Err(Refusal::AccessChanged);
        }
        let mut table = Table::clone(&self.0);
        let by = client_identity(by.iter().copied()).map(|id| id.to_string()).unwrap_or_default();
        for op in ops {
            if let Some(change) = table.change(op)? {
                if table.changes.len() == ACCESS_CHANGES_MAX {
                    table.changes.pop_front();
                }
                table.changes.push_back(AccessRecord { at, by: by.clone(), change });
                table.version += 1;
            }
        }
        self.0 = Arc::new(table);
        Ok(())
    }

    /// Adds a rule from a snapshot. Returns whether the rule is valid.
    pub(super) fn add_rule(&mut self, id: IdRef<'_>, right: Right, name: &str) -> bool {
        Arc::make_mut(&mut self.0).allow(id, right, name).is_ok()
    }

    /// Adds a client's access token hashes, which a snapshot lists oldest first. Returns whether
    /// the hashes are valid.
    pub(super) fn add_tokens(&mut self, name: &str, hashes: &[TokenSum]) -> bool {
        let table = Arc::make_mut(&mut self.0);
        hashes.len() <= TOKENS_PER_NAME_MAX
            && hashes.iter().all(|hash| table.add_token(name, *hash, false).is_ok())
    }

    /// Adds a session quota from a snapshot. Returns whether the quota is valid.
    pub(super) fn add_session_quota(&mut self, id: IdRef<'_>, sessions_max: u32) -> bool {
        Arc::make_mut(&mut self.0).session_quotas.set_quota(id, Some(sessions_max)).is_ok()
    }

    /// Adds a byte quota from a snapshot. Returns whether the quota is valid.
    pub(super) fn add_byte_quota(&mut self, id: IdRef<'_>, bytes_max: u64) -> bool {
        Arc::make_mut(&mut self.0).byte_quotas.set_quota(id, Some(bytes_max)).is_ok()
    }

    /// Adds an audit history entry from a snapshot. Returns whether the history is within its
    /// limit.
    pub(super) fn add_change(&mut self, record: AccessRecord) -> bool {
        let table = Arc::make_mut(&mut self.0);
        table.changes.push_back(record);
        table.changes.len() <= ACCESS_CHANGES_MAX
    }

    pub(super) fn set_version(&mut self, version: u64) {
        Arc::make_mut(&mut self.0).version = version;
    }
}

impl Table {
    /// Applies one change. Returns `None` if it has no effect.
    fn change(&mut self, op: &AccessOp<'_>) -> Result<Option<AccessChange>, Refusal> {
        Ok(match *op {
            AccessOp::Allow { id, right, name } => {
                let is_new = self.allow(id, right, name)?;
                let (id, name) = (id.to_string(), name.to_owned());
                is_new.then_some(AccessChange::Allowed { id, right, name })
            }
            AccessOp::Withdraw { id, name } => {
                self.withdraw(id, name)?;
                Some(AccessChange::Withdrawn { id: id.to_string(), name: name.to_owned() })
            }
            AccessOp::AddToken { name, sum: hash, is_only } => {
                self.add_token(name, hash, is_only)?;
                Some(AccessChange::TokenAdded { name: name.to_owned(), is_only })
            }
            AccessOp::RemoveTokens { name } => {
                let hashes = self.tokens.remove(name).ok_or(Refusal::NoSuchRule)?;
                hashes.iter().for_each(|hash| _ = self.token_names.remove(hash));
                Some(AccessChange::TokensRemoved { name: name.to_owned() })
            }
            AccessOp::SetSessionQuota { id, sessions_max } => {
                let has_changed = self.session_quotas.set_quota(id, sessions_max)?;
                has_changed
                    .then(|| AccessChange::SessionQuotaSet { id: id.to_string(), sessions_max })
            }
            AccessOp::SetByteQuota { id, bytes_max } => {
                let has_changed = self.byte_quotas.set_quota(id, bytes_max)?;
                has_changed.then(|| AccessChange::ByteQuotaSet { id: id.to_string(), bytes_max })
            }
        })
    }

    /// Adds or replaces a rule. Returns `false` if an identical rule exists.
    fn allow(&mut self, id: IdRef<'_>, right: Right, name: &str) -> Result<bool, Refusal> {
        if !id.can_be_in_rules() {
            return Err(Refusal::InvalidName);
        }
        check_rule_name(name)?;
        if right == Right::Admin && name != EVERY_NAME {
            return Err(Refusal::InvalidName);
        }
        let ids = self.rules.entry(id.scheme.into()).or_default();
        let names = ids.entry(id.id.into()).or_default();
        let earlier = names.insert(name.into(), right);
        if earlier.is_none() {
            self.rule_count += 1;
            if self.rule_count > ACCESS_RULES_MAX {
                return Err(Refusal::limit(Limit::AccessRules));
            }
        }
        Ok(earlier != Some(right))
    }

    fn withdraw(&mut self, id: IdRef<'_>, name: &str) -> Result<(), Refusal> {
        let ids = self.rules.get_mut(id.scheme).ok_or(Refusal::NoSuchRule)?;
        let names = ids.get_mut(id.id).ok_or(Refusal::NoSuchRule)?;
        names.remove(name).ok_or(Refusal::NoSuchRule)?;
        self.rule_count -= 1;
        if names.is_empty() {
            ids.remove(id.id);
        }
        if ids.is_empty() {
            self.rules.remove(id.scheme);
        }
        Ok(())
    }

    fn add_token(&mut self, name: &str, hash: TokenSum, is_only: bool) -> Result<(), Refusal> {
        let id = IdRef { scheme: super::TOKEN_SCHEME, id: name };
        if !id.can_be_in_rules() || self.token_names.contains_key(&hash) {
            return Err(Refusal::InvalidName);
        }
        if !self.tokens.contains_key(name) && self.tokens.len() >= ACCESS_TOKENS_MAX {
            return Err(Refusal::limit(Limit::AccessTokens));
        }
        let hashes = self.tokens.entry(name.into()).or_default();
        let kept = if is_only { 0 } else { TOKENS_PER_NAME_MAX - 1 };
        let ended = hashes.len().saturating_sub(kept);
        for hash in hashes.drain(..ended) {
            self.token_names.remove(&hash);
        }
        hashes.push(hash);
        self.token_names.insert(hash, name.into());
        Ok(())
    }
}

/// Checks that a rule's name is a lock name, a znode path or [`EVERY_NAME`].
///
/// # Errors
///
/// Fails if the name is invalid or too long.
pub fn check_rule_name(name: &str) -> Result<(), Refusal> {
    if name.len() > LOCK_NAME_BYTES_MAX {
        return Err(Refusal::limit(Limit::LockNameBytes));
    }
    if name.starts_with('/') {
        return check_znode_path(name).map_err(|_| Refusal::InvalidName);
    }
    check_lock_name(name)
}
