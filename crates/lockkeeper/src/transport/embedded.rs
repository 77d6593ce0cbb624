//! The location and startup of the current user's embedded node.
//!
//! The node is part of the `lockkeeper` binary, not of this library. To use an `embedded:` URL when
//! the node is not running, a program must provide a [`Starter`].

use std::fmt;
use std::fs::{self, File};
use std::future::Future;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use crate::error::Error;

/// The maximum length of the path in a Unix socket address on Linux, in bytes.
const SOCKET_BYTES_MAX: usize = 107;

const IS_LINUX: bool = cfg!(all(target_os = "linux", not(lockkeeper_portable)));

/// Starts the embedded node when its socket has no listener.
pub trait Starter: Send + Sync + fmt::Debug + 'static {
    /// Starts the node, and returns when it is listening or has failed to start. The client may
    /// call this method whenever the node is unreachable.
    fn start(&self) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>>;
}

/// Returns the directory of the current user's embedded node. It has mode 0700, because any process
/// with access to it can acquire this user's locks.
///
/// The path is `~/.local/state/lockkeeper/embedded-<machine id>`, unless the same directory exists
/// under `XDG_STATE_HOME`, or `HOME` is not set. It includes the machine ID because a home
/// directory can be shared between machines. On systems other than Linux, that ID is `local`.
///
/// # Errors
///
/// [`Error::Config`] if neither `XDG_STATE_HOME` nor `HOME` is set, or if there is no machine ID.
pub fn directory() -> Result<PathBuf, Error> {
    match locations()? {
        (Some(default), xdg) => Ok(xdg.filter(|xdg| xdg.exists()).unwrap_or(default)),
        (None, Some(xdg)) => Ok(xdg),
        (None, None) => {
            let what = "the embedded server needs a directory: set HOME or XDG_STATE_HOME";
            Err(Error::Config(what.to_owned()))
        }
    }
}

/// Returns the candidates for [`directory`]: the one under `HOME`, and the one under
/// `XDG_STATE_HOME`. The `lockkeeper` program links one to the other.
///
/// # Errors
///
/// [`Error::Config`] if there is no machine ID.
pub fn locations() -> Result<(Option<PathBuf>, Option<PathBuf>), Error> {
    let name = format!("lockkeeper/embedded-{}", machine_id()?);
    let path =
        |variable| std::env::var_os(variable).map(PathBuf::from).filter(|it| it.is_absolute());
    let default = path("HOME").map(|home| home.join(".local/state").join(&name));
    Ok((default, path("XDG_STATE_HOME").map(|state| state.join(&name))))
}

/// The Unix socket on which the embedded node listens, inside [`directory`].
///
/// # Errors
///
/// The same errors as [`directory`].
pub fn socket_path() -> Result<PathBuf, Error> {
    Ok(directory()?.join("socket"))
}

/// A name for a Unix socket that fits into a socket address. It is valid while this value exists.
///
/// A long home directory makes [`socket_path`] too long. On Linux, the socket is then named through
/// a descriptor of its directory.
#[doc(hidden)]
#[derive(Debug)]
pub struct ShortPath {
    /// The path to bind or connect to.
    pub path: PathBuf,
    _directory: Option<File>,
}

impl ShortPath {
    /// Shortens `socket` if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the directory of a long path cannot be opened.
    pub fn new(socket: &Path) -> io::Result<Self> {
        let is_long = IS_LINUX && socket.as_os_str().len() > SOCKET_BYTES_MAX;
        let Some((parent, name)) = socket.parent().zip(socket.file_name()).filter(|_| is_long)
        else {
            return Ok(Self { path: socket.to_owned(), _directory: None });
        };
        let directory = File::open(parent)?;
        let path = Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name);
        Ok(Self { path, _directory: Some(directory) })
    }
}

/// Checks that the socket's directory is private to the current user, so that no other user can be
/// listening on the socket.
pub(crate) fn check_owner(socket: &Path) -> Result<(), String> {
    let Some(directory) = socket.parent() else { return Ok(()) };
    // A missing directory is safe, because it cannot contain a socket.
    let Ok(metadata) = fs::metadata(directory) else { return Ok(()) };
    let is_ours = metadata.uid() == rustix::process::geteuid().as_raw();
    if !is_ours || metadata.mode() & 0o077 != 0 {
        let name = directory.display();
        return Err(format!("{name} must be owned by you and have mode 0700 (chmod 700 {name})"));
    }
    Ok(())
}

fn machine_id() -> Result<String, Error> {
    // A Mac has no machine ID file, and its host name changes with the network. Another directory
    // would be another server, which would grant held locks and repeat completed jobs.
    if !IS_LINUX {
        return Ok("local".to_owned());
    }
    for path in ["/etc/machine-id", "/var/lib/dbus/machine-id"] {
        let id = fs::read_to_string(path).unwrap_or_default();
        let id = id.trim();
        if !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(id.to_owned());
        }
    }
    // Containers and some systems have no machine ID file. Fall back to the host name to
    // distinguish machines that share a home directory.
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if name.is_empty() || name.contains('/') {
        let what = "the embedded server needs a machine ID: /etc/machine-id is missing or empty";
        return Err(Error::Config(what.to_owned()));
    }
    Ok(format!("host-{name}"))
}
