//! Reports the holder of a lock, and waits for it to change.

use futures_util::StreamExt;
use lockkeeper_api::detached::{Observe, Observed};
use lockkeeper_core::{Right, check_lock_name};
use lockkeeper_node::Unavailable;
use tokio::time::sleep_until;

use super::queue::{WAIT_BYTES, out_of_memory};
use super::{Call, Result};
use crate::auth::Need;

impl Call<'_> {
    pub(super) async fn observe(&self, request: &Observe) -> Result<Observed> {
        let (name, wait) = (&*request.name, self.wait(request.wait_ms));
        check_lock_name(name).map_err(|refusal| self.refused(&refusal, None))?;
        self.authorize(Need::On(Right::Read, name)).await?;
        self.node.read_index().await?;
        let is_known = || self.holder(name).map_or(0, |it| it.token) == request.token;
        if !wait.is_zero() && is_known() {
            let _memory = self.server.memory.reserve_wait(WAIT_BYTES).ok_or_else(out_of_memory)?;
            let mut events = self.connection.events(name);
            tokio::select! {
                () = async { while is_known() && events.next().await.is_some() {} } => {}
                () = sleep_until(self.arrived + wait) => {}
                () = self.node.await_cut_off() => return Err(Unavailable::CutOff.into()),
            }
        }
        // The rules may have changed meanwhile.
        self.authorize(Need::On(Right::Read, name)).await?;
        Ok(Observed { cluster: self.cluster(), holder: self.holder(name) })
    }
}
