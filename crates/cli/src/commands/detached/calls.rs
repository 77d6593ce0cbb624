//! Sends the requests of detached locks, and repeats them during an outage.

use std::io;
use std::time::Duration;

use lockkeeper::Client;
use lockkeeper_api::detached::Rejection;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use crate::args::{Global, Output};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::stderr_line;
use crate::output::text::Printable;

const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// How long the client tries to reach a server before it reports why it cannot.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct Servers {
    client: Client,
    is_quiet: bool,
}

/// A failed call.
pub(super) struct Rejected {
    pub(super) failure: Failure,
    /// The queue position, if the request is queued.
    pub(super) position: Option<u32>,
}

impl Servers {
    pub(super) fn of(global: &Global) -> Result<Self, Failure> {
        let target = Target::of(global)?;
        let client = target.client()?.connect_timeout(CONNECT_TIMEOUT).connect_lazy()?;
        let backend = client.promises().engine;
        if backend == "lockkeeper" {
            return Ok(Self { client, is_quiet: global.quiet || global.output == Output::Json });
        }
        let what = format!("detached locks require a Lockkeeper server, not {backend}");
        Err(Failure::new(Reason::Unsupported, what).advise("Use `lockkeeper lock NAME -- CMD`."))
    }

    /// Repeats a request until a server gives a definite response, or `until` has passed.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        route: &str,
        body: &impl Serialize,
        until: Option<Instant>,
    ) -> Result<T, Rejected> {
        let target = format!("/api/v1/{route}");
        let body =
            serde_json::to_vec(body).map_err(|error| Failure::from(io::Error::from(error)))?;
        let mut latest = Failure::new(Reason::Unavailable, "no server responded in time");
        let repeat = async {
            let mut may_report = !self.is_quiet;
            loop {
                let rejected = match self.call_once(&target, &body).await {
                    Err(rejected) => rejected,
                    response => return response,
                };
                match rejected.failure.reason {
                    Reason::UnknownOutcome => {}
                    _ if rejected.failure.is_outage() => {}
                    _ => return Err(rejected),
                }
                latest = rejected.failure;
                if latest.is_outage() && std::mem::take(&mut may_report) {
                    let why = Printable(latest.message());
                    stderr_line(&format!("lockkeeper: waiting for a server: {why}"));
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        let Some(until) = until else { return repeat.await };
        let response = timeout_at(until, repeat).await;
        // An earlier attempt may have taken effect, whatever the last one reports.
        response.unwrap_or_else(|_| Err(latest.advise("Check the URL and the servers.").into()))
    }

    async fn call_once<T: DeserializeOwned>(
        &self,
        target: &str,
        body: &[u8],
    ) -> Result<T, Rejected> {
        let response =
            self.client.admin().http_post_repeatable(target, body).await.map_err(Failure::from)?;
        let invalid = |error| Failure::new(Reason::Protocol, format!("invalid response: {error}"));
        match response.status {
            200 => Ok(serde_json::from_slice(&response.body).map_err(invalid)?),
            _ => {
                let Rejection { error, position, .. } =
                    serde_json::from_slice(&response.body).map_err(invalid)?;
                let reason = Reason::of_code(&error.code).unwrap_or(Reason::Protocol);
                let advice = match reason {
                    Reason::Busy => "To wait for the lock, omit -n, or use a longer --wait.",
                    _ => &error.advice,
                };
                Err(Rejected {
                    failure: Failure::new(reason, &error.message).advise(advice),
                    position,
                })
            }
        }
    }
}

impl From<Failure> for Rejected {
    fn from(failure: Failure) -> Self {
        Self { failure, position: None }
    }
}

impl From<Rejected> for Failure {
    fn from(rejected: Rejected) -> Self {
        rejected.failure
    }
}
