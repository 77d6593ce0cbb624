//! The rules of run-once jobs, for every store: Lockkeeper's state machine, etcd and ZooKeeper.
//!
//! Each job has a key, whose [`Record`] stores who started the job, whether it completed, and its
//! result. While a client runs a job, it holds the lock that has the key's name. The store checks
//! that lock, reads the record, applies a rule and writes the record back.
//!
//! ```text
//!               begin               end(Done)
//!   no record ─────────▶ running ──────────────▶ done
//!       ▲                 │   ▲                    │
//!       └───end(Undone)───┘   │ again              │ retention expires
//!                         │   │                    ▼
//!          its hold ended ▼   │                 no record
//!                       interrupted
//! ```
//!
//! - **Unknown outcomes are never guessed.** If an attempt ends without reporting an outcome, the
//!   run counts as interrupted until a client or operator resolves it. The interruption is inferred
//!   from the fact that the latest attempt no longer holds its lock.
//! - **Retention uses the store's own clock**, which never runs fast.
//! - **Only scheduling uses wall clocks.** They determine whether a periodic run is due. See
//!   `interval.rs` for intervals, `calendar.rs` for calendar schedules, `tracking.rs` for
//!   catch-up runs, `backlog.rs` for the times that need them, and `pause.rs` for skipped times.
//!
//! **Invariant.** This crate reads no clock and performs no I/O. Its serializable types are part
//! of the log and snapshot formats, so their fields and variants keep their order. A change of
//! behaviour needs a new variant of [`Rules`].

mod attempts;
mod backlog;
mod calendar;
mod error;
mod history;
mod ids;
mod interval;
pub mod limits;
pub mod octets;
mod pause;
mod record;
mod request;
mod resolve;
mod retention;
mod store;
pub mod timeline;
mod tracking;
mod view;

pub use attempts::Decision;
pub use backlog::{Backlog, Repairs, Summary, TimeRange};
pub use calendar::{
    Calendar, EARLY_MS_MAX, RunKind, ScheduleCheck, ScheduledTimes, earliest_ms, late_ms_max,
};
pub use error::{Error, Limit};
pub use history::{Details, PastRun, RunOutcome};
pub use ids::{Stamp, Token};
pub use interval::{Schedule, requested_ms, spacing_ms, tolerance_ms};
pub use pause::{BadPause, Pause, PauseChange, Pauses};
pub use record::{DoneRun, Failure, OpenRun, Record, Run, StoredOutput};
pub use request::{Again, Begin, Begun, Call, End, Holder, Output};
pub use resolve::{Mark, Operator, ScheduledTime};
pub use store::{RestoreGap, Rules, Store};
pub use tracking::Tracking;
pub use view::{History, Query, Status, View};
