//! A service that charges customers, and runs in several instances. A customer is charged by one
//! request at a time, whichever instance it went to.
//!
//! | request | what it shows |
//! |---|---|
//! | `POST /charge/{customer}/{amount}` | one lock, a limit, and work that outlives its request |
//! | `POST /move/{from}/{to}/{amount}` | several locks, in one order |
//! | `POST /report/{customer}` | work that blocks its thread, three at a time in all instances |
//! | `GET /metrics` | what the client counts |
//!
//! [`remind`] is done by one instance at a time. `main.rs` starts the service before its lock
//! servers, and stops it without tearing a lock away from a request.

mod accounts;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use lockkeeper::{Client, Error, Lease};

pub use accounts::{Accounts, TooLate};

/// How long a request waits for a customer that another one works on.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// What all requests share. One client is enough for thousands of them.
#[derive(Clone, Debug)]
pub struct Service {
    /// The locks.
    pub locks: Client,
    /// What they protect.
    pub accounts: Arc<Accounts>,
}

/// Why a request failed.
#[derive(Debug)]
pub enum Failure {
    /// The lock wasn't had, or was lost.
    Lock(Error),
    /// The work failed.
    TooLate,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Lock(error)
    }
}

impl From<TooLate> for Failure {
    fn from(_: TooLate) -> Self {
        Self::TooLate
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let error = match self {
            Self::Lock(error) => error,
            Self::TooLate => return StatusCode::CONFLICT.into_response(),
        };
        let status = match &error {
            // Another request works on this customer.
            Error::TimedOut { .. } | Error::Busy { .. } => StatusCode::CONFLICT,
            // It may have been charged: the client must look before it asks again.
            error if error.outcome_is_unknown() => StatusCode::INTERNAL_SERVER_ERROR,
            // No server said anything of the lock, and nothing was done.
            error if error.is_retryable() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, error.to_string()).into_response()
    }
}

/// The service's requests.
pub fn app(service: Service) -> Router {
    Router::new()
        .route("/charge/{customer}/{amount}", post(charge))
        .route("/move/{from}/{to}/{amount}", post(move_paid))
        .route("/report/{customer}", post(report))
        .route("/metrics", get(metrics))
        .with_state(service)
}

/// A request whose client hangs up is dropped, and what it does with it. A charge that was begun
/// must come to its end, so it is a task of its own.
async fn charge(
    State(Service { locks, accounts }): State<Service>,
    Path((customer, amount)): Path<(String, u64)>,
) -> Result<String, Failure> {
    let guard = locks.lock(format!("customer/{customer}")).wait_at_most(WAIT_MAX).acquire().await?;
    let charging = tokio::spawn(guard.try_run(async move |lease: Lease| {
        let paid = accounts.paid_for_update(&customer, lease.token()).await? + amount;
        accounts.set_paid(&customer, paid, lease.token()).await?;
        Ok::<_, Failure>(paid)
    }));
    match charging.await {
        Ok(charged) => Ok(charged?.to_string()),
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
}

/// Two requests that move money between the same customers, one each way, don't wait for each
/// other.
async fn move_paid(
    State(Service { locks, accounts }): State<Service>,
    Path((from, to, amount)): Path<(String, String, u64)>,
) -> Result<(), Failure> {
    let names = [&from, &to].map(|customer| format!("customer/{customer}"));
    let guards = locks.lock_all(names).wait_at_most(WAIT_MAX).acquire().await?;
    for (customer, is_giver) in [(&from, true), (&to, false)] {
        let name = format!("customer/{customer}");
        let guard = guards.iter().find(|guard| guard.name() == name);
        let Some(guard) = guard else { continue };
        // Held by hand, a lock is asked for before each step.
        guard.check()?;
        let paid = accounts.paid_for_update(customer, guard.token()).await?;
        let paid = if is_giver { paid.saturating_sub(amount) } else { paid + amount };
        accounts.set_paid(customer, paid, guard.token()).await?;
    }
    Ok(())
}

async fn report(
    State(Service { locks, accounts }): State<Service>,
    Path(customer): Path<String>,
) -> Result<String, Failure> {
    let paid = accounts.paid(&customer).await;
    let guard = locks.lock("reports").permits(1, 3).wait_at_most(WAIT_MAX).acquire().await?;
    // The lock is held until this has returned, also if the client hangs up before.
    let report = guard.run_blocking(move |_| render(&customer, paid)).await?;
    Ok(report)
}

/// Stands for something slow that can't be interrupted.
fn render(customer: &str, paid: u64) -> String {
    std::thread::sleep(Duration::from_millis(10));
    format!("{customer} has paid {paid}\n")
}

async fn metrics(State(service): State<Service>) -> String {
    let stats = service.locks.stats();
    format!(
        "locks_held {}\nlocks_waiting {}\nlocks_granted_total {}\nlock_sessions_lost_total {}\n",
        stats.held, stats.waiting, stats.granted, stats.sessions_lost
    )
}

/// Sends reminders for as long as this instance is the one that does, until `stop` is ready.
///
/// # Errors
///
/// Those of [`LockRequest::keep_running`](lockkeeper::LockRequest::keep_running).
pub async fn remind(
    locks: Client,
    send: impl Fn(u64),
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let work = async |lease: Lease| loop {
        send(lease.token());
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let _: Option<()> = locks.lock("leader/reminders").keep_running(stop, work).await?;
    Ok(())
}
