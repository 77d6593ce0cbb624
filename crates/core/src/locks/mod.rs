//! Named read-write locks and semaphores, with FIFO queues and fencing tokens.

mod commands;
mod lock;
mod name;
mod pending_grants;
#[cfg(test)]
mod total_tests;
mod view;

pub(crate) use commands::Acquire;
pub(crate) use lock::{Hold, Lock, Ticket, TotalRule, Waiter};
pub use name::check_lock_name;
pub use view::{HoldView, LockEntry, LockView, WaiterView};
