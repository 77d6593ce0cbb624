//! The `once` command, which runs a job once per key, and its administrative subcommands.

pub(crate) mod admin;
mod bulk;
mod check;
mod input;
mod key_list;
mod listing;
mod mark_times;
pub(crate) mod options;
mod pause;
mod repair;
#[cfg(linux)]
mod replay;
mod resolve;
#[cfg(linux)]
pub(crate) mod run;
mod set_schedule;
mod show;
mod spool;
mod timing;
