//! Keeps run-once records private.
//!
//! A record's own ACL decides who can read it, but the ACL of its directory decides who can delete
//! it, and so make its job run again. A private record therefore needs a directory that is closed
//! to anonymous clients.

use lockkeeper_wire::jute::{Acl, Acls, ErrorCode, Op, Reply, Request, SetAcl, perms};

use super::ZooKeeper;
use super::session::Session;
use super::znodes::{ANYONE, CREATOR, is_hidden, unexpected_response};
use crate::backends::{BackendError, Stored};

/// The permissions on the directory that allow forging or deleting a record.
const CHANGE: i32 = perms::CREATE | perms::DELETE | perms::ADMIN;

impl ZooKeeper {
    /// Writes a record that only this account, and those that the directory names, can read. An
    /// open directory is closed first.
    pub(super) async fn write_private(
        &self,
        session: &Session,
        parts: Vec<Op<'_>>,
        path: &str,
        stored: &Stored,
    ) -> Result<bool, BackendError> {
        let directory = self.records_directory();
        let response = session.call(&Request::GetAcl(Some(&directory))).await?;
        let (current, stat) = match (response.header.err, response.reply()) {
            (ErrorCode::OK, Ok(Reply::AclStat(acl, stat))) => (acl, stat),
            (ErrorCode::OK, _) => return Err(unexpected_response()),
            (error, _) => return self.not_written(&directory, error),
        };
        let named = current.iter().filter(|acl| acl.id != ANYONE && !is_hidden(acl));
        let acl: Vec<_> = named.chain([Acl { perms: perms::ALL, id: CREATOR }]).collect();
        if current.iter().any(|acl| acl.id == ANYONE && acl.perms & CHANGE != 0) {
            let (path, version) = (Some(directory.as_str()), stat.aversion);
            let close = Request::SetAcl(SetAcl { path, acl: Acls::of(acl.clone()), version });
            match session.call(&close).await?.header.err {
                ErrorCode::OK => tracing::info!(directory, "removed world:anyone from the ACL"),
                ErrorCode::NO_AUTH => return Err(cannot_close(&directory)),
                error => return self.not_written(&directory, error),
            }
        }
        self.write_with_acl(session, parts, path, stored, acl).await
    }

    /// Builds the error for a record or a records directory whose ACL denies access.
    pub(super) fn records_denied(&self, path: &str) -> BackendError {
        BackendError::Denied(format!(
            "{path}: the znode's ACL denies access to this user; check user and password_file. \
             Run-once records are private unless they were stored with the URL option \
             acl=inherit. To admit another account or a new password, add it to the ACLs of {} \
             and its children. On Lockkeeper servers, also check that an access rule allows \
             writing this path, with its leading slash",
            self.records_directory()
        ))
    }
}

fn cannot_close(directory: &str) -> BackendError {
    BackendError::Denied(format!(
        "{directory}: anonymous clients can change run-once records, and this user lacks the admin \
         permission to prevent that. Replace world:anyone in the znode's ACL with your accounts, \
         or give every account the URL option acl=inherit"
    ))
}
