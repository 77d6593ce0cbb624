//! The resource that the demo's nightly batch job writes to: a table of truck assignments.

use anyhow::{Result, bail};
use parking_lot::Mutex;

/// A table protected by fencing. It stores the highest fencing token that it has seen and rejects
/// writes with lower tokens.
#[derive(Default)]
pub(crate) struct Trucks {
    rows: Mutex<Rows>,
}

#[derive(Default)]
struct Rows {
    newest_token: u64,
    nights: Vec<u8>,
}

impl Trucks {
    /// Records the truck assignment of a night.
    ///
    /// # Errors
    ///
    /// Fails if an earlier write had a higher fencing token.
    pub(crate) fn assign(&self, night: u8, token: u64) -> Result<()> {
        let mut rows = self.rows.lock();
        if token < rows.newest_token {
            bail!("token {token} is older than {}", rows.newest_token);
        }
        rows.newest_token = token;
        rows.nights.push(night);
        Ok(())
    }

    /// Returns the night of each assignment, in order.
    pub(crate) fn nights(&self) -> Vec<u8> {
        self.rows.lock().nights.clone()
    }
}
