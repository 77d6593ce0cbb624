//! Per-identity quotas for sessions. Quotas for stored data are in [`bytes`].
//!
//! A session counts towards every identity that it is authenticated as. The counts are derived from
//! the session table, so a snapshot stores only the quotas. A quota is checked only when a session
//! gains an identity. It therefore never prevents a renewal, a release or an expiry.

mod bytes;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

pub use bytes::ByteQuotaView;
pub(crate) use bytes::{ChargeRecord, Charges, OverQuota, Payer};

use super::{Ids, identifies_client};
use crate::collections::Pages;
use crate::{ACCESS_QUOTAS_MAX, IdRef, Limit, Refusal, StateMachine};

/// A session quota and its usage, as returned by a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaView<'a> {
    /// The identity that the quota applies to.
    pub id: IdRef<'a>,
    /// The maximum number of sessions.
    pub sessions_max: u32,
    /// The number of live sessions. It exceeds the maximum if the quota was set after they opened.
    pub sessions: u32,
}

/// A map from identities to numbers. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct PerIdentity<N>(Pages<(Arc<str>, Arc<str>), N>);

impl<N: Copy + Eq> PerIdentity<N> {
    fn get(&self, id: IdRef<'_>) -> Option<N> {
        self.0.get(order(id)).map(|(_, number)| *number)
    }

    /// Sets or removes the number of an identity, and returns its previous number.
    fn set(&mut self, id: IdRef<'_>, number: Option<N>) -> Option<N> {
        match number {
            Some(number) => self.0.insert((id.scheme.into(), id.id.into()), number, order(id)),
            None => self.0.remove(order(id)).map(|(_, number)| number),
        }
    }

    /// Sets or removes a quota. Returns `false` if that changes nothing.
    pub(super) fn set_quota(&mut self, id: IdRef<'_>, max: Option<N>) -> Result<bool, Refusal> {
        if !id.can_own_sessions() {
            return Err(Refusal::InvalidName);
        }
        let earlier = self.set(id, max);
        if self.0.len() > ACCESS_QUOTAS_MAX {
            return Err(Refusal::limit(Limit::AccessQuotas));
        }
        Ok(earlier != max)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (IdRef<'_>, N)> {
        self.0.iter().map(|((scheme, id), number)| (IdRef { scheme, id }, *number))
    }
}

impl<N: Copy + Eq> PartialEq for PerIdentity<N> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<N: Copy + Eq> Eq for PerIdentity<N> {}

fn order(sought: IdRef<'_>) -> impl Fn(&(Arc<str>, Arc<str>)) -> Ordering {
    move |(scheme, id)| (&**scheme, &**id).cmp(&(sought.scheme, sought.id))
}

/// The number of live sessions of each identity. Identities without sessions are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionCounts(PerIdentity<u32>);

impl SessionCounts {
    fn of(&self, id: IdRef<'_>) -> u32 {
        self.0.get(id).unwrap_or(0)
    }

    /// Counts a session that has the identities `ids`.
    pub(crate) fn add(&mut self, ids: Option<&Ids>) {
        for id in counted(ids.into_iter().flat_map(Ids::iter)) {
            self.0.set(id, Some(self.of(id) + 1));
        }
    }

    /// Stops counting a session that was added with the identities `ids`.
    pub(crate) fn remove(&mut self, ids: Option<&Ids>) {
        for id in counted(ids.into_iter().flat_map(Ids::iter)) {
            self.0.set(id, Some(self.of(id) - 1).filter(|count| *count > 0));
        }
    }
}

/// Iterates over the distinct identities that can have a quota, in order.
fn counted<'a>(ids: impl Iterator<Item = IdRef<'a>>) -> impl Iterator<Item = IdRef<'a>> {
    let ids = ids.filter(|id| identifies_client(*id));
    let distinct: BTreeSet<_> = ids.map(|id| (id.scheme, id.id)).collect();
    distinct.into_iter().map(|(scheme, id)| IdRef { scheme, id })
}

impl IdRef<'_> {
    /// Returns whether this is a valid identity of a specific client, which `anyone` is not.
    #[must_use]
    pub fn can_own_sessions(self) -> bool {
        self.can_be_in_rules() && identifies_client(self)
    }
}

impl StateMachine {
    /// Iterates over the session quotas, ordered by identity.
    pub fn session_quotas(&self) -> impl Iterator<Item = QuotaView<'_>> {
        self.access.0.session_quotas.iter().map(|(id, sessions_max)| QuotaView {
            id,
            sessions_max,
            sessions: self.session_counts.of(id),
        })
    }

    /// Checks that a session may change its identities from `current` to `wanted`. `current` is
    /// `None` for a new session.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::LimitReached`] if an additional identity has reached its quota.
    pub(crate) fn check_session_quotas(
        &self,
        current: Option<&Ids>,
        wanted: Option<&Ids>,
    ) -> Result<(), Refusal> {
        for id in counted(wanted.into_iter().flat_map(Ids::iter)) {
            if let Some(max) = self.access.0.session_quotas.get(id)
                && self.session_counts.of(id) >= max
                && !current.is_some_and(|current| current.iter().any(|own| own == id))
            {
                return Err(Refusal::LimitReached { limit: Limit::SessionQuota, max: max.into() });
            }
        }
        Ok(())
    }

    /// Counts the sessions of each identity, in time linear in the number of sessions.
    pub(crate) fn count_sessions(&self) -> SessionCounts {
        let mut counts = SessionCounts::default();
        self.sessions.iter().for_each(|(_, session)| counts.add(session.ids.as_ref()));
        counts
    }
}

#[cfg(test)]
mod tests;
