//! Keeps run-once records private, without changing an existing ACL.
//!
//! A record's own ACL decides who can read it, but the ACL of its directory decides who can delete
//! it, and so make its job run again. A private record therefore needs a directory that is closed
//! to anonymous clients. Other clients may depend on an open one, so only an operator closes it.

use lockkeeper_wire::jute::{Acl, Acls, Reply, perms};

use super::ZooKeeper;
use super::znodes::{ANYONE, CREATOR, is_hidden, unexpected_response};
use crate::backends::BackendError;

/// The permissions on the directory that allow forging or deleting a record.
const CHANGE: i32 = perms::CREATE | perms::DELETE | perms::ADMIN;

/// Returns the ACL of a record that only this account, and those that the directory names, can
/// read.
fn private<'a>(directory: &'a Acls<'a>) -> Vec<Acl<'a>> {
    let named = directory.iter().filter(|acl| acl.id != ANYONE && !is_hidden(acl));
    named.chain([Acl { perms: perms::ALL, id: CREATOR }]).collect()
}

impl ZooKeeper {
    /// Returns the ACL of a new record or of its pauses. `directory` is the reply with the ACL of
    /// their directory, if records are private. With `needs_closed`, an open directory is an error.
    pub(super) fn record_acl<'a>(
        &self,
        directory: Option<&'a Reply<'a>>,
        needs_closed: bool,
    ) -> Result<Vec<Acl<'a>>, BackendError> {
        let Some(directory) = directory else { return Ok(self.acl()) };
        let Reply::AclStat(directory, _) = directory else { return Err(unexpected_response()) };
        if needs_closed {
            self.require_closed(directory)?;
        }
        Ok(private(directory))
    }

    /// Fails if anonymous clients can change the records in a directory with this ACL.
    fn require_closed(&self, directory: &Acls<'_>) -> Result<(), BackendError> {
        if !directory.iter().any(|acl| acl.id == ANYONE && acl.perms & CHANGE != 0) {
            return Ok(());
        }

        Err(BackendError::Denied(format!(
            "{}: this account's run-once records are private, but anonymous clients can change \
             the records in this directory. To share it with its present clients, add the URL \
             option acl=inherit. If all its clients have accounts, you can instead replace \
             world:anyone with those accounts, using setAcl in zkCli.sh",
            self.records_directory()
        )))
    }

    /// Builds the error for a record or a records directory whose ACL denies access.
    pub(super) fn records_denied(&self, path: &str) -> BackendError {
        BackendError::Denied(format!(
            "{path}: the znode's ACL denies access to this user; check user and password_file. \
             Run-once records are private unless they were stored with the URL option \
             acl=inherit. To admit another account or a new password, add it to the ACLs of {} \
             and its children with setAcl. On Lockkeeper servers, also check that an access rule \
             allows writing this path, with its leading slash",
            self.records_directory()
        ))
    }
}
