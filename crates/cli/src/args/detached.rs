//! Arguments of `acquire`, `renew` and `release`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::lock::WaitOptions;
use super::values::duration;

#[derive(Args, Debug)]
pub(crate) struct Acquire {
    /// Lock name, such as deploy/prod
    pub(crate) name: String,

    /// How long the lock stays held without `renew`, from 10s to the servers' ttl_max
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub(crate) ttl: Duration,

    /// File in which to store the secret handle for `renew` and `release`
    #[arg(long, value_name = "FILE", env = "LOCKKEEPER_HANDLE_FILE", hide_env_values = true)]
    pub(crate) handle_file: PathBuf,

    /// Acquire a shared (read) lock instead of an exclusive one
    #[arg(short, long)]
    pub(crate) shared: bool,

    #[command(flatten)]
    pub(crate) waiting: WaitOptions,

    /// Exit code if the lock is busy
    #[arg(short = 'E', long, value_name = "N", default_value_t = 75)]
    pub(crate) conflict_exit_code: u8,

    /// Description of the work, shown to waiters and in the output of `who`
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub(crate) purpose: String,
}

#[derive(Args, Debug)]
pub(crate) struct HandleSource {
    /// File that `acquire` has written. Without a file, LOCKKEEPER_HANDLE must contain the handle
    #[arg(long, value_name = "FILE", env = "LOCKKEEPER_HANDLE_FILE", hide_env_values = true)]
    pub(crate) handle_file: Option<OsString>,
}
