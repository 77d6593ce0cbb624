//! Pauses and resumes recurring jobs, without their locks.

use lockkeeper_jobs::PauseChange;
use lockkeeper_wire::native::{self, refused::Code, response::Body};

use super::Shared;
use super::responses::{now_ms, rejection};
use crate::backends::once::Record;
use crate::backends::{Backend, BackendError};

/// How often one request reads the pauses while other clients change them or the record.
const READS_MAX: usize = 10;

impl<E: Backend> Shared<E> {
    /// Applies a change until it has no further effect. A run that has started just before the
    /// first write thereby counts as seen, and not as one that ignored the pause.
    pub(super) async fn change_pauses(
        &self,
        session: u64,
        name: &str,
        change: PauseChange<'_>,
    ) -> Result<Body, BackendError> {
        let reject = |code, why: &str| Ok(rejection(code, format!("lock {name:?}: {why}")));
        let (now_ms, mut backoff) = (now_ms(), self.backoff());
        let mut written = None;

        for _ in 0..READS_MAX {
            self.backend.sync(session).await?;
            let stored = self.backend.read(session, name, false).await?;
            let old = &stored.pauses.value;
            if written.as_ref().is_some_and(|written| written != old) {
                // Repeating this change would undo a later one.
                break;
            }

            let record = Record::parse(stored.value.as_deref());
            let new = match record.and_then(|it| it.change_pauses(old.as_deref(), change, now_ms)) {
                Ok(new) if new == *old => return Ok(Body::Done(native::Done {})),
                Ok(new) => new,
                Err(_) if written.is_some() => break,
                Err((code, why)) => return reject(code, &why),
            };
            match self.backend.write_pauses(name, &stored, new.as_deref()).await? {
                true => written = Some(new),
                false => backoff.pause().await,
            }
        }

        match written {
            Some(_) => Ok(Body::Done(native::Done {})),
            None => reject(Code::Busy, "the record was modified concurrently; try again"),
        }
    }
}
