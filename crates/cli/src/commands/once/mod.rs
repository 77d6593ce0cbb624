//! The `once` command, which runs a job once per key, and its administrative subcommands.

pub(crate) mod admin;
mod mark_done;
pub(crate) mod options;
mod replay;
pub(crate) mod run;
