//! Passes the server URL to a command without putting an access token into its environment.
//!
//! Jobs print their environment, in debug output and crash reports. A URL with an access token is
//! therefore passed as `file:PATH`. The file exists only in the guardian's memory, so it needs no
//! writable directory, and disappears however the guardian exits. The kernel lets only processes
//! of the same user open it.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process;

use lockkeeper::printable_url;
use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};

/// The URL that a command receives in `LOCKKEEPER_URL`.
pub(crate) enum CommandUrl {
    /// A URL without a secret.
    Public(String),
    /// The file that contains the URL. The command can read it until this value is dropped.
    Private(File),
}

impl CommandUrl {
    pub(crate) fn new(url: String) -> io::Result<Self> {
        if printable_url(&url) == url {
            return Ok(Self::Public(url));
        }
        let mut file = File::from(memfd_create("lockkeeper-url", MemfdFlags::CLOEXEC)?);
        fchmod(&file, Mode::RUSR)?;
        writeln!(file, "{url}")?;
        Ok(Self::Private(file))
    }

    /// Returns the value of the variable.
    pub(crate) fn variable(&self) -> String {
        match self {
            Self::Public(url) => url.clone(),
            Self::Private(file) => format!("file:/proc/{}/fd/{}", process::id(), file.as_raw_fd()),
        }
    }
}
