//! Access control: rules, access tokens, quotas and an audit history of recent changes.
//!
//! A rule grants an identity a [`Right`] on a name and its descendants. Matching is by whole
//! segments, so a rule for `deploy` covers `deploy/prod` but not `deploy2`. [`EVERY_NAME`] covers
//! all names. Rules are additive and unordered, and there are no deny rules. A new cluster has no
//! rules.
//!
//! A name is a lock name, or a znode path if it starts with a slash. Names are compared byte for
//! byte.
//!
//! The server configuration determines whether rules are enforced. See
//! [`Command::Checked`](crate::Command::Checked).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{FeatureLevel, IdRef, SessionId, StateMachine};

mod authorize;
mod change;
mod id;
mod keys;
mod quota;
mod record;
mod waiters;

pub(crate) use authorize::{may_use_tree, releases};
pub use change::{AccessChange, AccessOp, AccessRecord, check_rule_name};
pub(crate) use id::Ids;
pub use id::{SUPER_SCHEME, TOKEN_SCHEME};
pub use quota::{ByteQuotaView, QuotaView};
pub(crate) use quota::{ChargeRecord, Charges, OverQuota, Payer, SessionCounts};
pub(crate) use record::AccessPart;

use id::ANYONE;

/// An access right. Each right includes the rights listed before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Right {
    /// Allows reading locks and znodes.
    Read,
    /// Allows acquiring locks, and creating, modifying and deleting znodes.
    Write,
    /// Allows revoking other clients' locks and bypassing znode ACLs.
    Operate,
    /// Allows changing the membership, taking backups and changing access rules. This right can be
    /// granted only on [`EVERY_NAME`].
    Admin,
}

/// The wildcard rule name, which covers all locks, all znodes and cluster-wide operations.
pub const EVERY_NAME: &str = "*";

/// The name on which `read` allows `/metrics`, and nothing else.
pub const METRICS_NAME: &str = "@metrics";

/// The SHA-256 hash of an access token's secret. The secret itself is never stored.
pub type TokenSum = [u8; 32];

/// The access rules, access tokens and audit history. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access(Arc<Table>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Table {
    /// The rules, indexed by scheme and then by identity.
    rules: BTreeMap<Box<str>, BTreeMap<Box<str>, Names>>,
    rule_count: usize,
    /// The access token hashes of each client name, oldest first.
    tokens: BTreeMap<Box<str>, Vec<TokenSum>>,
    token_names: BTreeMap<TokenSum, Box<str>>,
    /// The maximum number of sessions of each identity that has a quota.
    session_quotas: quota::PerIdentity<u32>,
    /// The maximum number of stored bytes of each identity that has a quota.
    byte_quotas: quota::PerIdentity<u64>,
    /// The number of changes applied so far.
    version: u64,
    /// The most recent changes, oldest first.
    changes: VecDeque<AccessRecord>,
}

type Names = BTreeMap<Box<str>, Right>;

/// An access rule, as returned by a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleView<'a> {
    /// The identity that the rule applies to.
    pub id: IdRef<'a>,
    /// The right that the rule grants.
    pub right: Right,
    /// The name that the rule covers, along with all names below it.
    pub name: &'a str,
}

/// The access tokens of one client, as returned by a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenView<'a> {
    /// The client's name.
    pub name: &'a str,
    /// The number of valid access tokens.
    pub count: usize,
}

impl StateMachine {
    /// Returns the access rules and access tokens.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Returns whether access rules apply to a session.
    #[must_use]
    pub fn is_checked(&self, session: SessionId) -> bool {
        self.ids(session).is_some()
    }

    /// Returns the authenticated identity of a session's client, formatted as in access rules, or
    /// `None` if the client is anonymous. The session may have ended with the latest command.
    #[must_use]
    pub fn proved_id(&self, session: SessionId) -> Option<String> {
        let ids = self.recent_session(session)?.ids.as_ref()?;
        client_identity(ids.iter()).map(|id| id.to_string())
    }

    /// Returns whether `ids` could belong to the client that opened `session`. This is the case if
    /// `ids` and the session have an identity in common, if the session is anonymous, or if access
    /// rules do not apply to the session.
    #[must_use]
    pub fn can_be_client(&self, session: SessionId, ids: &[IdRef<'_>]) -> bool {
        let Some(own) = self.ids(session) else { return true };
        client_identity(own.iter()).is_none()
            || own.iter().any(|id| identifies_client(id) && ids.contains(&id))
    }

    /// Returns whether a session's client has authenticated as `id`.
    #[must_use]
    pub fn has_proved(&self, session: SessionId, id: IdRef<'_>) -> bool {
        self.ids(session).is_some_and(|ids| ids.iter().any(|own| own == id))
    }

    /// Like [`Access::knows`], under the rules of the current feature level.
    pub(crate) fn knows(&self, ids: &[IdRef<'_>]) -> bool {
        match self.feature_level >= FeatureLevel::METRICS_ONLY {
            true => self.access.knows(ids.iter().copied()),
            false => self.access.has_rule(ids.iter().copied(), |_, _| true),
        }
    }

    fn ids(&self, session: SessionId) -> Option<&Ids> {
        self.sessions.get(&session)?.ids.as_ref()
    }
}

impl Access {
    /// Returns whether a client with identities `ids` has `right` on `name`. Rules for `anyone` are
    /// included.
    #[must_use]
    pub fn allows<'a>(
        &self,
        ids: impl IntoIterator<Item = IdRef<'a>>,
        right: Right,
        name: &str,
    ) -> bool {
        self.rule(ids, right, name).is_some()
    }

    /// Returns the rule that grants `right` on `name` to a client with identities `ids`. If several
    /// rules match, the rule with the longest name is chosen, and a tie is resolved in favour of
    /// the earliest identity. For a superuser, the result is an implicit admin rule on all names.
    #[must_use]
    pub fn rule<'s, 'a: 's>(
        &'s self,
        ids: impl IntoIterator<Item = IdRef<'a>>,
        right: Right,
        name: &str,
    ) -> Option<RuleView<'s>> {
        let of_id = |id: IdRef<'a>| {
            if id.scheme == SUPER_SCHEME {
                return Some(RuleView { id, right: Right::Admin, name: EVERY_NAME });
            }
            let (name, right) = most_specific_rule(self.names(id)?, right, name)?;
            Some(RuleView { id, right, name })
        };
        let best = |best: Option<RuleView<'s>>, rule: RuleView<'s>| match best {
            Some(best) if specificity(best.name) >= specificity(rule.name) => Some(best),
            _ => Some(rule),
        };
        ids.into_iter().chain([ANYONE]).filter_map(of_id).fold(None, best)
    }

    /// Returns whether a client with identities `ids` has any right besides reading the metrics.
    #[must_use]
    pub fn knows<'a>(&self, ids: impl IntoIterator<Item = IdRef<'a>>) -> bool {
        self.has_rule(ids, |name, right| (name, right) != (METRICS_NAME, Right::Read))
    }

    /// Returns whether a client with identities `ids` is a superuser, or has a rule that `counts`.
    fn has_rule<'a>(
        &self,
        ids: impl IntoIterator<Item = IdRef<'a>>,
        counts: impl Fn(&str, Right) -> bool,
    ) -> bool {
        ids.into_iter().chain([ANYONE]).any(|id| {
            let mut rules = self.names(id).into_iter().flatten();
            id.scheme == SUPER_SCHEME || rules.any(|(name, right)| counts(name, *right))
        })
    }

    /// Returns whether a client with identities `ids` has a right on a descendant of the znode at
    /// `path`. Such a client is allowed to see that `path` exists, because ZooKeeper clients check
    /// the ancestors of their own znodes.
    #[must_use]
    pub fn leads_below<'a>(&self, ids: impl IntoIterator<Item = IdRef<'a>>, path: &str) -> bool {
        let below = if path == "/" { path.to_owned() } else { format!("{path}/") };
        let leads = |id: IdRef<'a>| {
            self.names(id).is_some_and(|names| {
                names
                    .range::<str, _>((Bound::Included(&*below), Bound::Unbounded))
                    .next()
                    .is_some_and(|(name, _)| name.starts_with(&below))
            })
        };
        ids.into_iter().chain([ANYONE]).any(leads)
    }

    /// Returns the client name of the access token with the given hash.
    #[must_use]
    pub fn token_name(&self, hash: &TokenSum) -> Option<&str> {
        self.0.token_names.get(hash).map(|name| &**name)
    }

    /// Returns the number of changes applied to the rules, access tokens and quotas.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.0.version
    }

    /// Iterates over all rules, ordered by identity and then by name.
    pub fn rules(&self) -> impl Iterator<Item = RuleView<'_>> {
        self.0.rules.iter().flat_map(|(scheme, ids)| {
            ids.iter().flat_map(move |(id, names)| {
                let id = IdRef { scheme, id };
                names.iter().map(move |(name, right)| RuleView { id, right: *right, name })
            })
        })
    }

    /// Iterates over the clients that have access tokens, in name order.
    pub fn tokens(&self) -> impl Iterator<Item = TokenView<'_>> {
        let tokens = self.0.tokens.iter();
        tokens.map(|(name, hashes)| TokenView { name, count: hashes.len() })
    }

    /// Iterates over the most recent changes, oldest first.
    pub fn changes(&self) -> impl DoubleEndedIterator<Item = &AccessRecord> {
        self.0.changes.iter()
    }

    fn names(&self, id: IdRef<'_>) -> Option<&Names> {
        self.0.rules.get(id.scheme)?.get(id.id)
    }

    /// Returns whether the rules and access tokens have never been changed.
    pub(crate) fn is_unused(&self) -> bool {
        self.0.version == 0
    }
}

/// Searches the rules of one identity, and returns the most specific rule that grants `right` on
/// `name`.
fn most_specific_rule<'a>(names: &'a Names, right: Right, name: &str) -> Option<(&'a str, Right)> {
    let rule = |name: &str| {
        let (name, allowed) = names.get_key_value(name)?;
        (*allowed >= right).then_some((&**name, *allowed))
    };
    if name == EVERY_NAME {
        return rule(EVERY_NAME);
    }
    let above = name.rmatch_indices('/').map(|(at, _)| if at == 0 { "/" } else { &name[..at] });
    // Skip prefixes that are longer than any rule name can be.
    std::iter::once(name)
        .chain(above)
        .filter(|name| name.len() <= crate::LOCK_NAME_BYTES_MAX)
        .find_map(rule)
        .or_else(|| rule(EVERY_NAME))
}

/// Returns how specific a rule's name is. Longer names are more specific, and the wildcard is the
/// least specific.
fn specificity(name: &str) -> usize {
    if name == EVERY_NAME { 0 } else { name.len() }
}

/// Returns the first identity that identifies a specific client.
pub fn client_identity<'a>(ids: impl IntoIterator<Item = IdRef<'a>>) -> Option<IdRef<'a>> {
    ids.into_iter().find(|id| identifies_client(*id))
}

/// Returns whether `id` identifies a specific client. IP addresses, `super` and `anyone` do not.
fn identifies_client(id: IdRef<'_>) -> bool {
    !matches!(id.scheme, "ip" | "world" | SUPER_SCHEME)
}

#[cfg(test)]
mod tests;
