//! The permission checks that have their own conditions or messages.

use lockkeeper_core::{Access, ConsulOp, ConsulVerb, Right, StateMachine};

use super::call::Call;
use super::error::{Error, Result};
use crate::auth::denial::{compose, shorten};
use crate::auth::{METRICS, Need, Principal};

impl Call<'_> {
    /// Checks the permission for an operation.
    pub(super) async fn admit_op(&self, op: &ConsulOp<'_>) -> Result<()> {
        let (right, name) = op.requirement();
        let verb = match op.verb {
            ConsulVerb::GetTree => "read",
            ConsulVerb::DeleteTree => "delete",
            _ => return self.admit(Need::On(right, name)).await,
        };
        let denial = |access: &Access, client: &Principal| {
            if client.has(access, Need::On(right, name)) {
                return None;
            }
            let (who, prefix) = (client.name(), shorten(op.key));
            let action = format!("{verb} all keys that start with {prefix:?}");
            if prefix.ends_with('/') || !client.has(access, Need::On(right, op.key)) {
                return Some(compose(who.as_deref(), &action, right, &shorten(name)));
            }
            let below = format!("{prefix}/");
            Some(format!(
                "the client may not {action}; to {verb} only the keys below it, use the prefix \
                 {below:?}"
            ))
        };
        self.admit_unless(denial).await
    }

    /// Checks that the client may create a session. A metrics scraper may not, because a session
    /// without a TTL would outlive its access token. The state machine accepts any client with a
    /// rule, because the replicas of all releases must decide alike.
    pub(super) async fn admit_session(&self) -> Result<()> {
        self.admit(Need::AnyRight).await?;
        let denial = |access: &Access, client: &Principal| {
            let is_scraper = client.has(access, Need::On(Right::Read, METRICS))
                && !client.has(access, Need::Everywhere(Right::Read))
                && client.rules(access).all(|it| (it.right, it.name) == (Right::Read, METRICS));
            let action = "create a session";
            is_scraper.then(|| compose(client.name().as_deref(), action, Right::Write, "KEY"))
        };
        self.admit_unless(denial).await
    }

    /// Like [`Self::admit`], for a condition that returns the reason for a denial.
    async fn admit_unless(
        &self,
        denial: impl Fn(&Access, &Principal) -> Option<String>,
    ) -> Result<()> {
        let check = |state: &StateMachine| {
            self.caller.check_with(state, |client| denial(state.access(), client))
        };
        if self.query(check).is_ok() {
            return Ok(());
        }
        self.read_index().await?;
        let checked = self.query(check).inspect_err(|why| self.caller.record_denial(why));
        checked.map_err(|why| Error::denied(&why))
    }
}
