//! Reads the users and roles of the source cluster, and converts them to changes for the new one.
//!
//! The etcd API does not return password hashes. A user whose password is not supplied is created
//! with a hash that matches no password.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockkeeper_core::{KeyRange, Permission, UserOp};
use lockkeeper_node::Random;
use lockkeeper_wire::etcd::{self as wire, permission::Type};
use tonic::Code;

use super::EtcdImportError as Error;
use super::client::{Client, is_login_failure};
use crate::protocols::etcd::auth::password_hash::{self, LOCKED};

/// Password hashes by user name.
pub(super) type Hashes<'a> = BTreeMap<&'a str, Vec<u8>>;

/// The authentication state of the source.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Users {
    pub(super) is_enabled: bool,
    /// The roles of each user.
    pub(super) users: BTreeMap<String, Vec<String>>,
    /// The permissions of each role, by the start and end of the key range.
    pub(super) roles: BTreeMap<String, BTreeMap<(Bytes, Bytes), Permission>>,
}

impl Users {
    pub(super) async fn read(client: &mut Client<'_>) -> Result<Self, Error> {
        let mut read = Self { is_enabled: is_enabled(client).await?, ..Self::default() };
        let list: wire::AuthUserListResponse =
            client.call("/etcdserverpb.Auth/UserList", wire::AuthUserListRequest {}).await?;
        for name in list.users {
            let request = wire::AuthUserGetRequest { name: name.clone() };
            let user: wire::AuthUserGetResponse =
                client.call("/etcdserverpb.Auth/UserGet", request).await?;
            read.users.insert(name, user.roles);
        }
        let list: wire::AuthRoleListResponse =
            client.call("/etcdserverpb.Auth/RoleList", wire::AuthRoleListRequest {}).await?;
        for name in list.roles {
            let request = wire::AuthRoleGetRequest { role: name.clone() };
            let role: wire::AuthRoleGetResponse =
                client.call("/etcdserverpb.Auth/RoleGet", request).await?;
            read.roles.insert(name, permissions(role.perm));
        }
        Ok(read)
    }

    /// Hashes the supplied passwords. If authentication is enabled, the source must accept each of
    /// them, so that a typing error is found before the source is shut down.
    pub(super) async fn hash<'a>(
        &self,
        client: &mut Client<'_>,
        passwords: impl Iterator<Item = &'a (String, String)>,
        random: &dyn Random,
    ) -> Result<Hashes<'a>, Error> {
        let mut hashes = Hashes::new();
        for (name, password) in passwords {
            if !self.users.contains_key(name) {
                return Err(Error::Invalid(format!("etcd has no user {name:?}")));
            }
            match client.authenticate(name, password).await {
                Ok(_) => {}
                Err(status) if is_login_failure(&status) => {
                    return Err(Error::Invalid(format!("etcd rejected the password of {name:?}")));
                }
                Err(status) => return Err(status.into()),
            }
            let salt = u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
            let hash = password_hash::create(password, salt.to_le_bytes());
            hashes.insert(name, hash);
        }
        Ok(hashes)
    }

    /// Returns the changes that recreate this state. `secret` signs the new cluster's auth tokens.
    pub(super) fn changes<'a>(
        &'a self,
        hashes: &'a Hashes<'_>,
        secret: &'a [u8],
    ) -> Vec<UserOp<'a>> {
        let mut changes = Vec::new();
        for (role, permissions) in &self.roles {
            changes.push(UserOp::AddRole { role });
            changes.extend(permissions.iter().map(|((start, end), &permission)| UserOp::Allow {
                role,
                range: KeyRange { start, end },
                permission,
            }));
        }
        for (user, roles) in &self.users {
            let password = Some(hashes.get(user.as_str()).map_or(LOCKED, Vec::as_slice));
            changes.push(UserOp::AddUser { user, password });
            changes.extend(roles.iter().map(|role| UserOp::GrantRole { user, role }));
        }
        changes.extend(self.is_enabled.then_some(UserOp::Enable { secret }));
        changes
    }
}

/// Returns whether authentication is enabled. Only an explicit response counts as disabled.
async fn is_enabled(client: &mut Client<'_>) -> Result<bool, Error> {
    match client.call("/etcdserverpb.Auth/AuthStatus", wire::AuthStatusRequest {}).await {
        Ok(wire::AuthStatusResponse { enabled, .. }) => Ok(enabled),
        // etcd 3.4 lacks this call. Its error for a login without a name reveals the setting.
        Err(status) if status.code() == Code::Unimplemented => {
            match client.authenticate("", "").await {
                Ok(token) => Ok(token.is_some()),
                Err(status) if is_login_failure(&status) => Ok(true),
                Err(status) => Err(status.into()),
            }
        }
        Err(status) => Err(status.into()),
    }
}

/// Converts a role's permissions. etcd may list a range twice, and then grants both permissions.
fn permissions(listed: Vec<wire::Permission>) -> BTreeMap<(Bytes, Bytes), Permission> {
    let mut permissions = BTreeMap::new();
    for wire::Permission { perm_type, key, range_end } in listed {
        let permission = match Type::try_from(perm_type) {
            Ok(Type::Read) => Permission::Read,
            Ok(Type::Write) => Permission::Write,
            Ok(Type::Readwrite) => Permission::ReadWrite,
            // etcd stores an unknown type, but grants nothing for it.
            Err(_) => continue,
        };
        let combined = permissions.entry((key, range_end)).or_insert(permission);
        if *combined != permission {
            *combined = Permission::ReadWrite;
        }
    }
    permissions
}
