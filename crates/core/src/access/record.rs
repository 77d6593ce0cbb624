//! Snapshot records for access rules, access tokens, quotas and the audit history.

use serde::{Deserialize, Serialize};

use super::{Access, AccessRecord, Right, RuleView, TokenSum};
use crate::IdRef;

/// A snapshot record of the access control state. `Version` is written first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AccessPart<'a> {
    /// The number of changes applied so far.
    Version(u64),
    /// A rule's identity, right and name.
    Rule(#[serde(borrow)] IdRef<'a>, Right, &'a str),
    /// A client name and its access token hashes, oldest first.
    Tokens(&'a str, Vec<TokenSum>),
    /// An audit history entry. Entries are written oldest first.
    Change(AccessRecord),
    /// An identity and its session quota. Only snapshots of version 5 and later contain quotas.
    SessionQuota(#[serde(borrow)] IdRef<'a>, u32),
    /// An identity and its byte quota.
    ByteQuota(#[serde(borrow)] IdRef<'a>, u64),
}

impl Access {
    /// Returns the snapshot records of the access control state. There are no records if that state
    /// has never been changed.
    pub(crate) fn parts(&self) -> impl Iterator<Item = AccessPart<'_>> {
        let version = (!self.is_unused()).then_some(AccessPart::Version(self.version()));
        let rules =
            self.rules().map(|RuleView { id, right, name }| AccessPart::Rule(id, right, name));
        let tokens = self.0.tokens.iter();
        let tokens = tokens.map(|(name, hashes)| AccessPart::Tokens(name, hashes.clone()));
        let changes = self.changes().cloned().map(AccessPart::Change);
        let quotas = self.0.session_quotas.iter();
        let quotas = quotas.map(|(id, sessions_max)| AccessPart::SessionQuota(id, sessions_max));
        let bytes = self.0.byte_quotas.iter();
        let quotas = quotas.chain(bytes.map(|(id, max)| AccessPart::ByteQuota(id, max)));
        version.into_iter().chain(rules).chain(tokens).chain(changes).chain(quotas)
    }

    /// Adds a record from a snapshot.
    ///
    /// # Errors
    ///
    /// Returns a description if the record is invalid.
    pub(crate) fn add_part(&mut self, part: AccessPart<'_>) -> Result<(), &'static str> {
        let is_valid = match part {
            AccessPart::Version(version) => {
                self.set_version(version);
                true
            }
            AccessPart::Rule(id, right, name) => self.add_rule(id, right, name),
            AccessPart::Tokens(name, hashes) => self.add_tokens(name, &hashes),
            AccessPart::Change(change) => self.add_change(change),
            AccessPart::SessionQuota(id, sessions_max) => self.add_session_quota(id, sessions_max),
            AccessPart::ByteQuota(id, bytes_max) => self.add_byte_quota(id, bytes_max),
        };
        if is_valid { Ok(()) } else { Err("invalid access control record") }
    }
}
