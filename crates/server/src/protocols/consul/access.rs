//! The permission checks that have their own conditions or messages.

use lockkeeper_core::{Access, ConsulOp, ConsulVerb, StateMachine};

use super::call::Call;
use super::error::{Error, Result};
use crate::auth::denial::{compose, shorten};
use crate::auth::{Need, Principal};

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
