//! The client library for Lockkeeper, a distributed lock service.
//!
//! Acquire a lock, run work under it, and release it. A lock can be lost during the work, for
//! example because of a network partition, a system suspend or a revocation. The library then
//! cancels the work and returns an error with the reason.
//!
//! ```no_run
//! # async fn deploy(token: u64) -> std::io::Result<()> { Ok(()) }
//! use lockkeeper::Client;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::connect("lockkeeper://db1,db2,db3").await?;
//!     let guard = client.lock("deploy/prod").acquire().await?;
//!     // The first `?` handles lock errors, and the second handles errors from the work.
//!     guard.run(|lease| deploy(lease.token())).await??;
//!     client.close().await;
//!     Ok(())
//! }
//! ```
//!
//! Add the crate as a `path` or `git` dependency. Async programs also need `tokio`, and synchronous
//! programs can use the [`blocking`] module. The library runs on Unix.
//!
//! # Guarantees
//!
//! - **Mutual exclusion.** A guard is lost on the client before the cluster can grant the lock to
//!   another client. The client measures its deadline from when it sent the last heartbeat that a
//!   majority confirmed, and subtracts a safety margin of 2% of the TTL plus 10 ms. Its clock keeps
//!   running during suspend. This is tested on Linux, and documented but untested on Apple systems.
//! - **Fairness.** Requests are granted in the order in which they reached the cluster.
//! - **At-most-once execution.** If a response is lost, the client retransmits the request with the
//!   same number. A retransmission never acquires a lock twice or releases a newer hold.
//! - **Cancel safety.** Dropping an acquire future at any point removes the request from the queue.
//!   Dropping a guard releases its lock, even if `main` returns immediately afterwards.
//!
//! A process that is paused past its deadline can still act briefly after it resumes, and a write
//! that is already in flight can arrive late. Use the [fencing token](Lease::token) to guard
//! against both. The token increases with every grant, so the protected resource can reject any
//! token that is smaller than the largest one it has seen. For read-modify-write, store the token
//! in the resource before reading.
//!
//! # Timeouts
//!
//! [`LockRequest::wait_at_most`] applies even if the servers do not respond. The error
//! distinguishes a busy lock from an unavailable cluster, as in this web handler:
//!
//! ```no_run
//! # fn respond(status: u16) {}
//! # async fn charge(token: u64) {}
//! # async fn example(client: lockkeeper::Client) {
//! use std::time::Duration;
//! use lockkeeper::Error;
//!
//! let request = client.lock("customer/7").wait_at_most(Duration::from_millis(500));
//! let charged = match request.acquire().await {
//!     Ok(guard) => guard.run(|lease| charge(lease.token())).await,
//!     Err(error) => Err(error),
//! };
//! match charged {
//!     Ok(()) => respond(200),
//!     Err(Error::TimedOut { .. }) => respond(409), // another client holds the lock
//!     Err(error) if error.outcome_is_unknown() => respond(500), // may have been charged
//!     Err(error) if error.is_retryable() => respond(503), // safe to retry
//!     Err(_) => respond(500),
//! }
//! # }
//! ```
//!
//! Without a timeout, `acquire` waits indefinitely. [`LockRequest::on_wait`] reports the queue
//! position, and [`LockRequest::on_notice`] reports outages. [`LockRequest::try_acquire`] does not
//! wait for the lock. [`LockRequest::shared`] requests a read lock, and [`LockRequest::permits`]
//! requests semaphore permits. [`Client::lock_all`] acquires several locks without risk of
//! deadlock.
//!
//! Locks are not reentrant: a client that requests a lock it already holds waits for itself. Use
//! [`Guard::reenter`] to get a second guard. Bind each guard to a named variable, because `let _ =
//! …` releases the lock immediately.
//!
//! # Protecting work from cancellation
//!
//! When an HTTP client disconnects, a web server drops the handler's future, including its work and
//! guard. To let the work finish, run it in a separate task or thread. The lock stays held until
//! the work completes:
//!
//! ```no_run
//! # async fn charge(token: u64) -> u64 { token }
//! # fn render_pdf() {}
//! # async fn example(client: lockkeeper::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let guard = client.lock("customer/7").acquire().await?;
//! let id = tokio::spawn(guard.run(|lease| charge(lease.token()))).await??;
//!
//! let guard = client.lock("printer").acquire().await?;
//! guard.run_blocking(|_| render_pdf()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Guard::try_run`] combines lock errors and work errors in one type. [`Guard::run_or_interrupt`]
//! also returns the result of work that finished after the lock was lost.
//!
//! # Leader election
//!
//! [`LockRequest::keep_running`] waits for the lock, runs the work while the lock is held, and
//! rejoins the queue if the lock is lost.
//!
//! # Sharing a client
//!
//! Most programs need only one [`Client`]. It is cheap to clone and can be shared between runtimes
//! and threads. Its clones share one connection and one session, so their locks are lost together.
//! A session can hold or wait for up to 10,000 locks. Use several clients if you need more locks or
//! different TTLs.
//!
//! Use [`Client::connect_lazy`] if a service may start before its lock servers, and
//! [`Client::close_when_idle`] for a graceful shutdown. [`Client::stats`] provides metrics. The
//! client logs one warning when no server is available, and one message when it recovers.
//!
//! # Testing
//!
//! The `lockkeeper-testing` crate starts a real server inside a test in about 50 ms:
//! `Client::connect(TestServer::start().url())`. The server does not follow tokio's paused clock,
//! so do not pause time in tests that use locks. `examples/axum` and `examples/actix` are complete
//! services with tests.
//!
//! # Holding a guard without `run`
//!
//! If you hold a guard directly, you must check for the loss of the lock yourself. Call
//! [`Lease::check`] in loops (it performs no I/O), select on [`Lease::lost`] alongside other
//! futures, or call [`Lease::confirm`] before an action that must not happen twice.
//!
//! ```no_run
//! # async fn step() -> bool { false }
//! # async fn example(guard: lockkeeper::Guard) -> Result<(), lockkeeper::Error> {
//! loop {
//!     tokio::select! {
//!         reason = guard.lost() => return Err(lockkeeper::Error::Lost(reason)),
//!         () = guard.revoked() => break, // an operator revoked the lock, so stop
//!         more = step() => if !more { break },
//!     }
//! }
//! guard.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Sessions and leases
//!
//! All locks of a [`Client`] and its clones belong to one *session*, which the first lock request
//! opens. A background thread renews the session with a heartbeat every third of its *TTL*
//! ([`ClientBuilder::ttl`], 10 s by default). The *lease* is the resulting period in which the
//! client may act as a holder.
//!
//! If its server fails, the client resumes the session on another server and keeps its locks.
//! While renewals are overdue, a guard is [suspended](State::Suspended): the lock is still held,
//! but will be lost unless a server responds soon. If no heartbeat is confirmed for a full TTL, the
//! session and all its locks are lost, and the next lock request opens a new session.
//!
//! Choose a TTL that is longer than a leader election, so that locks survive a failover. With the
//! default timers, replacing a silent leader takes 1 to 2 s.
//!
//! **Invariant.** The client never guesses the outcome of a request, and never reports a lock as
//! held after its own deadline.

mod admin;
mod backends;
pub mod blocking;
mod client;
mod error;
mod heartbeat;
mod lock;
mod once;
mod session;
mod settings;
mod stats;
mod transport;

pub use admin::access::{
    Access, AccessChange, AccessLogEntry, AccessRule, ByteQuota, Right, SessionQuota,
    SessionSummary,
};
pub use admin::http::HttpResponse;
#[cfg(feature = "schedule")]
pub use admin::mark::Mark;
pub use admin::{Admin, Page, Watch};
pub use backends::Promises;
#[doc(hidden)]
pub use backends::gateway::Gateway;
pub use client::{Client, ClientBuilder, end_session};
#[doc(inline)]
pub use error::{Error, LossReason, Refused, RefusedCode};
pub use lock::acquire::Notice;
pub use lock::all::LockAllRequest;
pub use lock::any::LockAnyRequest;
pub use lock::guard::{Guard, Lease, Released};
pub use lock::request::LockRequest;
pub use lock::run::Interrupted;
#[doc(inline)]
pub use lockkeeper_types::views;
pub use once::{Attempt, Begun, OnceRequest, Undecided};
#[cfg(feature = "schedule")]
#[doc(inline)]
pub use once::{Dialect, Schedule};
pub use session::SessionInfo;
pub use session::clock;
pub use session::lease::State;
pub use stats::Stats;
pub use transport::embedded::Starter;
#[doc(hidden)]
pub use transport::path::typed_path;
pub use transport::url::printable_url;
pub use transport::{embedded, network};
#[doc(inline)]
pub use views::{Mode, Owner, QueueView, SessionId};
