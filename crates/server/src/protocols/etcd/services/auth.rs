//! The etcd Auth service, which manages users and roles.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lockkeeper_core::{Command, KeyRange, KeyUsers, Permission, StateMachine, UserError, UserOp};
use lockkeeper_tls::Token;
use lockkeeper_wire::etcd::{self as wire, permission::Type};
use tonic::{Code, Status};

use super::static_checks;
use crate::auth::denial::shorten;
use crate::protocols::etcd::auth::password_hash::{self, BCRYPT_COSTS, LOCKED};
use crate::protocols::etcd::auth::permissions::{Denied, Need};
use crate::protocols::etcd::auth::tokens::Tokens;
use crate::protocols::etcd::transport::call::Call;
use crate::protocols::etcd::{convert, errors};

/// The error that etcd returns when a user without a password tries to log in. etcd also returns it
/// when `hashedPassword` is not valid base64.
const NO_PASSWORD_USER: &str =
    "auth: authentication failed, password was given for no password user";

type Done = Result<wire::AuthResponse, Status>;

async fn change(call: &Call, op: UserOp<'_>) -> Done {
    call.execute(&Command::ChangeKeyUsers(op)).await?;
    Ok(wire::AuthResponse { header: call.header_now() })
}

/// Reads the current etcd users and roles.
async fn users(call: &Call, need: Need<'_>) -> Result<KeyUsers, Status> {
    call.query(need, |state| state.key_users().clone()).await
}

pub(crate) async fn enable(call: Call, _: wire::AuthEnableRequest) -> Done {
    let secret: Vec<u8> = (0..4).flat_map(|_| call.etcd.random.next_u64().to_le_bytes()).collect();
    change(&call, UserOp::Enable { secret: &secret }).await
}

pub(crate) async fn disable(call: Call, _: wire::AuthDisableRequest) -> Done {
    change(&call, UserOp::Disable).await
}

pub(crate) async fn status(
    call: Call,
    _: wire::AuthStatusRequest,
) -> Result<wire::AuthStatusResponse, Status> {
    let users = users(&call, Need::Everything).await?;
    let (enabled, auth_revision) = (users.are_checked(), users.revision());
    Ok(wire::AuthStatusResponse { header: call.header_now(), enabled, auth_revision })
}

/// Exchanges a user name and password for an auth token.
pub(crate) async fn authenticate(
    call: Call,
    request: wire::AuthenticateRequest,
) -> Result<wire::AuthenticateResponse, Status> {
    let users = users(&call, Need::Nothing).await?;
    // Accept a Lockkeeper access token as the password, for clients that cannot send a token
    // directly.
    if let Ok(token) = request.password.parse::<Token>() {
        let hash = token.secret_sum();
        let is_its =
            |state: &StateMachine, _| state.access().token_name(&hash) == Some(&*request.name);
        if call.caller.has_rules() && call.etcd.node.query(is_its) {
            let (header, token) = (call.header_now(), request.password);
            return Ok(wire::AuthenticateResponse { header, token });
        }
    }
    if !users.are_checked() {
        return Err(errors::status(Code::FailedPrecondition, "authentication is not enabled"));
    }
    let wire::AuthenticateRequest { name, password } = request;
    let (stored, changed) = users.password(&name).unwrap_or((Some(LOCKED), 0));
    let stored = stored.ok_or_else(|| Status::unknown(NO_PASSWORD_USER))?.to_vec();
    if !run_hashing(&call, move || password_hash::verify(&password, &stored)).await? {
        let status = errors::invalid("authentication failed, invalid user ID or password");
        let reason = format!("wrong password, or no such etcd user: {:?}", shorten(&name));
        return Err(call.deny(Denied { status, reason }));
    }
    let token = Tokens::issue(users.secret(), &(name, changed), call.etcd.clock.wall_ms());
    Ok(wire::AuthenticateResponse { header: call.header_now(), token })
}

/// Runs a password hash computation on a separate thread, so that it does not block the node.
async fn run_hashing<T: Send + 'static>(
    call: &Call,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let permit = Arc::clone(&call.etcd.hashing).acquire_owned().await;
    let done = call.etcd.node.run_blocking(move || {
        // The work continues if the client cancels the call.
        let _permit = permit;
        work()
    });
    done.await.map_err(|why| errors::unavailable(&why))
}

/// Converts a request's `hashedPassword` field to the form in which it is stored.
fn import_hash(encoded: &str) -> Result<Vec<u8>, Status> {
    // Go's decoder skips line breaks, and `base64` wraps text of this length.
    let hash = STANDARD.decode(encoded.replace(['\r', '\n'], ""));
    let hash = hash.map_err(|_| Status::unknown(NO_PASSWORD_USER))?;
    password_hash::import_bcrypt(hash.trim_ascii_end()).ok_or_else(|| {
        let (min, max) = BCRYPT_COSTS.into_inner();
        errors::invalid(&format!(
            "hashedPassword must be the base64 of a bcrypt hash with a cost of {min} to {max}"
        ))
    })
}

async fn hash(call: &Call, password: String) -> Result<Vec<u8>, Status> {
    let mut salt = [0; 16];
    salt[..8].copy_from_slice(&call.etcd.random.next_u64().to_le_bytes());
    salt[8..].copy_from_slice(&call.etcd.random.next_u64().to_le_bytes());
    run_hashing(call, move || password_hash::create(&password, salt)).await
}

pub(crate) async fn add_user(call: Call, request: wire::AuthUserAddRequest) -> Done {
    let wire::AuthUserAddRequest { name, password, options, hashed_password } = request;
    if name.is_empty() {
        return Err(errors::invalid("user name is empty"));
    }
    let password = match options.unwrap_or_default().no_password {
        true => None,
        // etcd discards the hash here, and accepts the empty password for the new user.
        false if password.is_empty() && !hashed_password.is_empty() => {
            Some(import_hash(&hashed_password)?)
        }
        false => Some(hash(&call, password).await?),
    };
    change(&call, UserOp::AddUser { user: &name, password: password.as_deref() }).await
}

pub(crate) async fn delete_user(call: Call, request: wire::AuthUserDeleteRequest) -> Done {
    change(&call, UserOp::DeleteUser { user: &request.name }).await
}

pub(crate) async fn change_password(
    call: Call,
    request: wire::AuthUserChangePasswordRequest,
) -> Done {
    let wire::AuthUserChangePasswordRequest { name, password, hashed_password } = request;
    // The state machine keeps passwordless users passwordless.
    let stored = if !password.is_empty() {
        hash(&call, password).await?
    } else if !hashed_password.is_empty() {
        import_hash(&hashed_password)?
    } else {
        LOCKED.to_vec()
    };
    change(&call, UserOp::SetPassword { user: &name, password: Some(&stored) }).await
}

pub(crate) async fn grant_role(call: Call, request: wire::AuthUserGrantRoleRequest) -> Done {
    change(&call, UserOp::GrantRole { user: &request.user, role: &request.role }).await
}

pub(crate) async fn revoke_role(call: Call, request: wire::AuthUserRevokeRoleRequest) -> Done {
    change(&call, UserOp::RevokeRole { user: &request.name, role: &request.role }).await
}

/// Returns a user's roles. Users may query their own account without admin permission.
pub(crate) async fn get_user(
    call: Call,
    request: wire::AuthUserGetRequest,
) -> Result<wire::AuthUserGetResponse, Status> {
    let is_own = call.user.as_ref().is_some_and(|(user, _)| *user == request.name);
    let need = if is_own { Need::AnyRight } else { Need::Everything };
    let users = users(&call, need).await?;
    let roles = users.roles_of(&request.name);
    let roles = roles.ok_or_else(|| errors::of_user(UserError::NoSuchUser))?;
    let roles = roles.map(str::to_owned).collect();
    Ok(wire::AuthUserGetResponse { header: call.header_now(), roles })
}

pub(crate) async fn list_users(
    call: Call,
    _: wire::AuthUserListRequest,
) -> Result<wire::AuthUserListResponse, Status> {
    let users = users(&call, Need::Everything).await?;
    let users = users.users().map(str::to_owned).collect();
    Ok(wire::AuthUserListResponse { header: call.header_now(), users })
}

pub(crate) async fn add_role(call: Call, request: wire::AuthRoleAddRequest) -> Done {
    if request.name.is_empty() {
        return Err(errors::invalid("role name is empty"));
    }
    change(&call, UserOp::AddRole { role: &request.name }).await
}

pub(crate) async fn delete_role(call: Call, request: wire::AuthRoleDeleteRequest) -> Done {
    change(&call, UserOp::DeleteRole { role: &request.role }).await
}

/// Returns a role's permissions. Users may query their own roles without admin permission.
pub(crate) async fn get_role(
    call: Call,
    request: wire::AuthRoleGetRequest,
) -> Result<wire::AuthRoleGetResponse, Status> {
    let users = users(&call, Need::AnyRight).await?;
    let own = call.user.as_ref().and_then(|(user, _)| users.roles_of(user));
    if !own.is_some_and(|mut own| own.any(|role| role == request.role)) {
        call.query(Need::Everything, |_| ()).await?;
    }
    let allowed = users.permissions(&request.role);
    let allowed = allowed.ok_or_else(|| errors::of_user(UserError::NoSuchRole))?;
    let perm = allowed.map(|(range, allowed)| {
        let kind = match allowed {
            Permission::Read => Type::Read,
            Permission::Write => Type::Write,
            Permission::ReadWrite => Type::Readwrite,
        };
        let bytes = bytes::Bytes::copy_from_slice;
        let (key, range_end) = (bytes(range.start), bytes(range.end));
        wire::Permission { perm_type: kind.into(), key, range_end }
    });
    Ok(wire::AuthRoleGetResponse { perm: perm.collect(), header: call.header_now() })
}

pub(crate) async fn list_roles(
    call: Call,
    _: wire::AuthRoleListRequest,
) -> Result<wire::AuthRoleListResponse, Status> {
    let users = users(&call, Need::Everything).await?;
    let roles = users.roles().map(str::to_owned).collect();
    Ok(wire::AuthRoleListResponse { header: call.header_now(), roles })
}

pub(crate) async fn allow(call: Call, request: wire::AuthRoleGrantPermissionRequest) -> Done {
    let allowed = request.perm.ok_or_else(|| errors::invalid("permission not given"))?;
    let permission = match static_checks::known(allowed.perm_type, "permission type")? {
        Type::Read => Permission::Read,
        Type::Write => Permission::Write,
        Type::Readwrite => Permission::ReadWrite,
    };
    let range = convert::range(&allowed.key, &allowed.range_end);
    if range.start.is_empty() || !range.contains(range.start) {
        return Err(errors::invalid("invalid auth management"));
    }
    change(&call, UserOp::Allow { role: &request.name, range, permission }).await
}

pub(crate) async fn forbid(call: Call, request: wire::AuthRoleRevokePermissionRequest) -> Done {
    let range = KeyRange { start: &request.key, end: &request.range_end };
    change(&call, UserOp::Forbid { role: &request.role, range }).await
}
