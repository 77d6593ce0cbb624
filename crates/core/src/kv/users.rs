//! etcd users and roles. They apply in addition to Lockkeeper's [access rules](crate::Access).
//!
//! Permissions are not checked until etcd authentication is enabled. After that, a command on keys
//! is rejected unless it is sent [on behalf of a user](crate::Command::AsKeyUser).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{KeyOp, KeyRange, KeyTxn, Keys};
use crate::SessionId;
use crate::model::octets;

/// The name of the etcd administrator user and role.
const ROOT: &str = "root";

/// The maximum encoded size of all users and roles, in bytes. The size is limited because every
/// change copies all users and roles.
const BYTES_MAX: usize = 1 << 20;

/// The etcd users and roles. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyUsers(Arc<Table>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Table {
    is_on: bool,
    /// The authentication revision, which increases with each change to users or roles.
    revision: u64,
    /// The key that signs etcd authentication tokens.
    secret: Box<[u8]>,
    users: BTreeMap<Box<str>, User>,
    roles: BTreeMap<Box<str>, Role>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct User {
    /// The password hash, or `None` if the user cannot log in with a password.
    password: Option<Box<[u8]>>,
    /// The revision at which the password was last changed. An authentication token that was issued
    /// for a different revision is invalid.
    changed: u64,
    roles: BTreeSet<Box<str>>,
}

/// The permissions of a role, indexed by the start and end of each key range.
type Role = BTreeMap<(Box<[u8]>, Box<[u8]>), Permission>;

/// The permission that an etcd role has on a key range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Permission {
    /// Allows reading the keys.
    Read,
    /// Allows writing the keys.
    Write,
    /// Allows reading and writing the keys.
    ReadWrite,
}

impl Default for Table {
    fn default() -> Self {
        let (secret, users, roles) = (Box::default(), BTreeMap::new(), BTreeMap::new());
        Self { is_on: false, revision: 1, secret, users, roles }
    }
}

/// A change to etcd users or roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserOp<'a> {
    /// Enables etcd authentication.
    Enable {
        /// A random key for signing authentication tokens.
        #[serde(serialize_with = "octets::all")]
        secret: &'a [u8],
    },
    /// Disables etcd authentication.
    Disable,
    /// Creates a user.
    AddUser {
        /// The user name.
        user: &'a str,
        /// The password hash, or `None` for a user without a password.
        #[serde(serialize_with = "octets::serialize", deserialize_with = "octets::deserialize")]
        password: Option<&'a [u8]>,
    },
    /// Deletes a user.
    DeleteUser {
        /// The user name.
        user: &'a str,
    },
    /// Changes a user's password.
    SetPassword {
        /// The user name.
        user: &'a str,
        /// The new password hash.
        #[serde(serialize_with = "octets::serialize", deserialize_with = "octets::deserialize")]
        password: Option<&'a [u8]>,
    },
    /// Grants a role to a user.
    GrantRole {
        /// The user name.
        user: &'a str,
        /// The role name.
        role: &'a str,
    },
    /// Revokes a role from a user.
    RevokeRole {
        /// The user name.
        user: &'a str,
        /// The role name.
        role: &'a str,
    },
    /// Creates a role.
    AddRole {
        /// The role name.
        role: &'a str,
    },
    /// Deletes a role and revokes it from all users.
    DeleteRole {
        /// The role name.
        role: &'a str,
    },
    /// Grants a permission to a role, replacing any permission on the same key range.
    Allow {
        /// The role name.
        role: &'a str,
        /// The keys that the permission covers.
        #[serde(borrow)]
        range: KeyRange<'a>,
        /// The permission to grant.
        permission: Permission,
    },
    /// Revokes a permission from a role.
    Forbid {
        /// The role name.
        role: &'a str,
        /// The key range, exactly as it was granted.
        #[serde(borrow)]
        range: KeyRange<'a>,
    },
}

/// The reason why an etcd user was denied access, or why a change to users or roles failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserError {
    /// Authentication is enabled, but the command has no user.
    NoUser,
    /// The user lacks the required permission.
    NotAllowed,
    /// The user has been deleted, or its password has changed since it logged in.
    OldUser,
    /// The `root` user does not exist.
    NoRoot,
    /// The `root` user does not have the `root` role.
    NoRootRole,
    /// The user already exists.
    UserExists,
    /// The user does not exist.
    NoSuchUser,
    /// The role already exists.
    RoleExists,
    /// The role does not exist.
    NoSuchRole,
    /// The role is not granted to the user.
    RoleNotGranted,
    /// The role has no permission on the given key range.
    NotPermitted,
    /// The change would remove the `root` user or role while authentication is enabled.
    LastRoot,
    /// The users and roles would exceed their size limit.
    TooMany,
}

impl KeyUsers {
    /// Returns whether etcd authentication is enabled.
    #[must_use]
    pub fn are_checked(&self) -> bool {
        self.0.is_on
    }

    /// Returns the authentication revision, which increases with each change to users or roles.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.0.revision
    }

    /// Returns the key that signs authentication tokens. The key is empty until authentication is
    /// enabled for the first time.
    #[must_use]
    pub fn secret(&self) -> &[u8] {
        &self.0.secret
    }

    /// Iterates over the names of all users.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        self.0.users.keys().map(|name| &**name)
    }

    /// Iterates over the names of all roles.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        self.0.roles.keys().map(|name| &**name)
    }

    /// Returns a user's roles, or `None` if the user does not exist.
    #[must_use]
    pub fn roles_of(&self, user: &str) -> Option<impl Iterator<Item = &str>> {
        Some(self.0.users.get(user)?.roles.iter().map(|role| &**role))
    }

    /// Returns a user's password hash and the revision at which the password was last changed.
    #[must_use]
    pub fn password(&self, user: &str) -> Option<(Option<&[u8]>, u64)> {
        let user = self.0.users.get(user)?;
        Some((user.password.as_deref(), user.changed))
    }

    /// Returns whether the user exists and was created without a password.
    #[must_use]
    pub fn is_passwordless(&self, user: &str) -> bool {
        matches!(self.password(user), Some((None, _)))
    }

    /// Returns a role's permissions, or `None` if the role does not exist.
    #[must_use]
    pub fn permissions(
        &self,
        role: &str,
    ) -> Option<impl Iterator<Item = (KeyRange<'_>, Permission)>> {
        let role = self.0.roles.get(role)?;
        Some(role.iter().map(|((start, end), allowed)| (KeyRange { start, end }, *allowed)))
    }

    /// Returns whether users and roles have never been changed.
    pub(crate) fn is_unused(&self) -> bool {
        *self.0 == Table::default()
    }

    /// Encodes the users and roles for a snapshot.
    pub(crate) fn write(&self) -> Vec<u8> {
        postcard::to_vec(&*self.0).expect("encoding etcd users cannot fail")
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        Some(Self(Arc::new(postcard::from_bytes(bytes).ok()?)))
    }

    /// Applies a change atomically.
    ///
    /// # Errors
    ///
    /// Returns a [`UserError`] if the change is invalid or exceeds the size limit.
    pub(crate) fn change(&mut self, op: &UserOp<'_>) -> Result<(), UserError> {
        let mut table = (*self.0).clone();
        table.change(op)?;
        // Enabling authentication changes no permissions, so it does not advance the revision.
        table.revision += u64::from(!matches!(op, UserOp::Enable { .. }));
        let adds = matches!(
            op,
            UserOp::AddUser { .. }
                | UserOp::AddRole { .. }
                | UserOp::GrantRole { .. }
                | UserOp::Allow { .. }
        );
        if adds && postcard::to_vec(&table).map_or(0, |bytes| bytes.len()) > BYTES_MAX {
            return Err(UserError::TooMany);
        }
        self.0 = Arc::new(table);
        Ok(())
    }

    /// Returns whether the user has the `root` role.
    #[must_use]
    pub fn is_root(&self, user: &str) -> bool {
        self.0.users.get(user).is_some_and(|user| user.roles.contains(ROOT))
    }

    /// Returns whether `user` may execute both branches of a transaction. Attaching a key to a
    /// lease also requires write permission on the lease's other keys.
    pub(crate) fn may_run(&self, user: &str, txn: &KeyTxn<'_>, keys: &Keys) -> bool {
        let mut leases = BTreeSet::new();
        self.is_root(user)
            || self.may_run_ops(user, txn, &mut leases)
                && leases
                    .iter()
                    .all(|lease| self.may_use_lease(user, *lease, Permission::Write, keys))
    }

    /// Returns whether `user` has the permission `wanted` on all keys of a lease. The cost depends
    /// on the number of the user's permissions, not on the number of keys.
    #[must_use]
    pub fn may_use_lease(
        &self,
        user: &str,
        lease: SessionId,
        wanted: Permission,
        keys: &Keys,
    ) -> bool {
        let mut ranges = self.ranges(user, wanted);
        ranges.sort_by_key(|allowed| allowed.start);
        // Keys are visited in order, so a range that has been passed is never needed again.
        let passed = std::cell::Cell::new(0);
        self.is_root(user)
            || keys.is_lease_covered(lease, |key| {
                let at = ranges[passed.get()..].iter().position(|allowed| allowed.contains(key))?;
                passed.set(passed.get() + at);
                Some(ranges[passed.get()].end.to_vec())
            })
    }

    /// Checks the permissions on the keys that a transaction names, and collects the leases to
    /// which it attaches keys.
    fn may_run_ops(&self, user: &str, txn: &KeyTxn<'_>, leases: &mut BTreeSet<SessionId>) -> bool {
        let may_read = |range| self.may(user, range, Permission::Read);
        let may_write = |range| self.may(user, range, Permission::Write);
        txn.conditions.iter().all(|condition| may_read(condition.range))
            && txn.then.iter().chain(&txn.otherwise).all(|op| match op {
                KeyOp::Select(select) => may_read(select.range),
                KeyOp::Put(put) => {
                    let range = KeyRange::one(put.key);
                    leases.extend(put.lease.filter(|lease| *lease != SessionId(0)));
                    may_write(range) && (!put.wants_previous || may_read(range))
                }
                KeyOp::Delete { range, wants_previous } => {
                    may_write(*range) && (!wants_previous || may_read(*range))
                }
                KeyOp::Txn(inner) => self.may_run_ops(user, inner, leases),
            })
    }

    /// Returns the key ranges on which the user's roles grant the permission `wanted`.
    fn ranges(&self, user: &str, wanted: Permission) -> Vec<KeyRange<'_>> {
        let roles = self.0.users.get(user).into_iter().flat_map(|user| &user.roles);
        let permissions = roles.filter_map(|role| self.0.roles.get(role)).flatten();
        permissions
            .filter(|(_, allowed)| **allowed == Permission::ReadWrite || **allowed == wanted)
            .map(|((start, end), _)| KeyRange { start, end })
            .collect()
    }

    /// Returns whether the user's roles, taken together, grant the permission `wanted` on every key
    /// in `range`.
    fn may(&self, user: &str, range: KeyRange<'_>, wanted: Permission) -> bool {
        if !self.0.users.contains_key(user) {
            return false;
        }
        let mut ranges = self.ranges(user, wanted);
        if range.is_one() {
            return ranges.iter().any(|allowed| allowed.contains(range.start));
        }
        ranges.sort_by_key(|allowed| allowed.start);
        // All keys of the range before `reached` are covered.
        let mut reached = range.start.to_vec();
        for allowed in
            ranges.iter().filter(|allowed| allowed.start <= range.start || !allowed.is_one())
        {
            if allowed.start > &*reached {
                break;
            }
            let range_end = match allowed.end {
                KeyRange::OPEN => return true,
                b"" => [allowed.start, b"\0"].concat(),
                end => end.to_vec(),
            };
            reached = reached.max(range_end);
        }
        range.end != KeyRange::OPEN && range.end <= &*reached
    }
}

impl Table {
    fn change(&mut self, op: &UserOp<'_>) -> Result<(), UserError> {
        // A table.
        match *op {
            UserOp::Enable { secret } => {
                let root = self.users.get(ROOT).ok_or(UserError::NoRoot)?;
                if !root.roles.contains(ROOT) {
                    return Err(UserError::NoRootRole);
                }
                if !self.is_on {
                    (self.is_on, self.secret) = (true, secret.into());
                }
            }
            UserOp::Disable => self.is_on = false,
            UserOp::AddUser { user, password } => {
                if self.users.contains_key(user) {
                    return Err(UserError::UserExists);
                }
                let (password, changed) = (password.map(Into::into), self.revision);
                let roles = BTreeSet::new();
                self.users.insert(user.into(), User { password, changed, roles });
            }
            UserOp::DeleteUser { user } => {
                self.keep_root(user == ROOT)?;
                self.users.remove(user).ok_or(UserError::NoSuchUser)?;
            }
            UserOp::SetPassword { user, password } => {
                let changed = self.revision;
                let user = self.user(user)?;
                (user.password, user.changed) = (password.map(Into::into), changed);
            }
            UserOp::GrantRole { user, role } => {
                let exists = role == ROOT || self.roles.contains_key(role);
                let user = self.user(user)?;
                if !exists {
                    return Err(UserError::NoSuchRole);
                }
                user.roles.insert(role.into());
            }
            UserOp::RevokeRole { user, role } => {
                self.keep_root(user == ROOT && role == ROOT)?;
                let was_granted = self.user(user)?.roles.remove(role);
                was_granted.then_some(()).ok_or(UserError::RoleNotGranted)?;
            }
            UserOp::AddRole { role } => {
                if self.roles.contains_key(role) {
                    return Err(UserError::RoleExists);
                }
                self.roles.insert(role.into(), Role::new());
            }
            UserOp::DeleteRole { role } => {
                self.keep_root(role == ROOT)?;
                self.roles.remove(role).ok_or(UserError::NoSuchRole)?;
                for user in self.users.values_mut() {
                    user.roles.remove(role);
                }
            }
            UserOp::Allow { role, range, permission } => {
                let role = self.roles.get_mut(role).ok_or(UserError::NoSuchRole)?;
                role.insert((range.start.into(), range.end.into()), permission);
            }
            UserOp::Forbid { role, range } => {
                let role = self.roles.get_mut(role).ok_or(UserError::NoSuchRole)?;
                let range = (range.start.into(), range.end.into());
                role.remove(&range).ok_or(UserError::NotPermitted)?;
            }
        }
        Ok(())
    }

    fn user(&mut self, name: &str) -> Result<&mut User, UserError> {
        self.users.get_mut(name).ok_or(UserError::NoSuchUser)
    }

    /// Rejects removing the `root` user or role while authentication is enabled.
    fn keep_root(&self, is_root: bool) -> Result<(), UserError> {
        if self.is_on && is_root { Err(UserError::LastRoot) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::apply;
    use crate::{Command, FeatureLevel, StateMachine};

    fn range<'a>(start: &'a str, end: &'a str) -> KeyRange<'a> {
        KeyRange { start: start.as_bytes(), end: end.as_bytes() }
    }

    #[test]
    fn passwordless_user_can_be_given_a_password_only_at_the_base_feature_level() {
        for (to, stays) in [(FeatureLevel::BASE, false), (FeatureLevel::VERSIONED_PASSWORDS, true)]
        {
            let (mut state, user) = (StateMachine::default(), "ann");
            apply(&mut state, &Command::ChangeKeyUsers(UserOp::AddUser { user, password: None }));
            apply(&mut state, &Command::RaiseFeatureLevel { to });
            let change = UserOp::SetPassword { user, password: Some(b"hash") };
            apply(&mut state, &Command::ChangeKeyUsers(change));
            assert_eq!(state.key_users().is_passwordless(user), stays);
        }
    }

    #[test]
    fn lease_permission_check_agrees_with_checking_each_key() {
        let (mut users, lease, wanted) = (KeyUsers::default(), SessionId(7), Permission::Write);
        let mut change = |op| users.change(&op).unwrap();
        change(UserOp::AddUser { user: "ann", password: None });
        change(UserOp::AddRole { role: "one" });
        change(UserOp::GrantRole { user: "ann", role: "one" });
        for (start, end) in [("a", "d"), ("b", ""), ("b", "c"), ("c", "e"), ("f", ""), ("x", "\0")]
        {
            change(UserOp::Allow { role: "one", range: range(start, end), permission: wanted });
        }
        let names = ["0", "a", "b", "c", "d", "e", "f", "f0", "y"];
        for subset in 0..1 << names.len() {
            let mut keys = Keys::default();
            for (_, key) in names.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1) {
                keys.attach(lease, &key.as_bytes().into());
            }
            let expected =
                keys.of_lease(lease).all(|it| users.may("ann", KeyRange::one(it), wanted));
            assert_eq!(users.may_use_lease("ann", lease, wanted, &keys), expected, "{subset}");
        }
    }

    #[test]
    fn permissions_of_several_roles_are_combined() {
        let mut users = KeyUsers::default();
        let mut change = |op| users.change(&op).unwrap();
        change(UserOp::AddUser { user: "ann", password: None });
        for (role, ranges) in [("one", [("a", "c"), ("x", "")]), ("two", [("c", "e"), ("f", "\0")])]
        {
            change(UserOp::AddRole { role });
            change(UserOp::GrantRole { user: "ann", role });
            for (start, end) in ranges {
                let (range, permission) = (range(start, end), Permission::Read);
                change(UserOp::Allow { role, range, permission });
            }
        }
        let may = |start, end| users.may("ann", range(start, end), Permission::Read);
        for (start, end) in [("a", ""), ("a", "c"), ("a", "e"), ("b", "d"), ("f", "\0"), ("g", "h")]
        {
            assert!(may(start, end), "{start} {end}");
        }
        for (start, end) in [("0", ""), ("e", ""), ("a", "e0"), ("a", "\0"), ("d", "g"), ("0", "a")]
        {
            assert!(!may(start, end), "{start} {end}");
        }
        assert!(!users.may("ann", range("a", ""), Permission::Write));
        assert!(!users.may("bob", range("a", ""), Permission::Read));
    }
}
