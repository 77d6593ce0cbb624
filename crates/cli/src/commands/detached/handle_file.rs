//! Stores and reads the secret handle of a detached lock.
//!
//! The servers forget an ended handle, so only its file shows whether a lock was lost. A file with
//! just a handle means that the lock was granted and has not been released.
//!
//! If `acquire` finds the file in use, two runs share it, and either may call `release` next. A
//! marker file beside it then keeps one run from releasing the other's lock.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use lockkeeper_api::detached::{HANDLE_PREFIX, Handle};

use crate::args::HandleSource;
use crate::output::exit::{Failure, Reason};
use crate::output::hints;

const VARIABLE: &str = "LOCKKEEPER_HANDLE";

/// A longer file is not a handle file.
const BYTES_MAX: u64 = 256;

/// The line that follows the handle until the lock is granted.
const WAITING: &str = "waiting";

/// The contents of a handle file.
pub(super) struct Stored {
    pub(super) handle: Handle,
    /// Whether `acquire` has reported a grant, so that work may depend on the lock.
    pub(super) is_granted: bool,
}

/// A handle file that no other `acquire` is using.
pub(super) struct HandleFile {
    file: File,
    path: PathBuf,
    /// Whether the marker existed before the file was opened, and so concerns an earlier handle.
    was_shared: bool,
}

impl HandleFile {
    /// Opens or creates the file, and keeps its contents. Returns `None` if `acquire` is using it.
    pub(super) fn open(path: &Path) -> Result<Option<Self>, Failure> {
        let (mut options, was_shared) = (File::options(), marker(path).exists());
        let file = options.read(true).write(true).create(true).mode(0o600).open(path);
        let file = file.map_err(|error| failure(path, &error))?;
        if !file.metadata()?.is_file() {
            let what = format!("{} is not a regular file", path.display());
            return Err(Failure::new(Reason::Usage, what));
        }
        // Some network file systems have no locks.
        let is_busy = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        Ok((!is_busy).then(|| Self { file, path: path.to_owned(), was_shared }))
    }

    /// Removes all traces of an earlier handle, which has ended.
    pub(super) fn reset(&self) -> Result<(), Failure> {
        if self.was_shared {
            // If the marker remains, `release` reports it.
            let _ = fs::remove_file(marker(&self.path));
        }
        self.clear()
    }

    /// Returns the stored handle. Fails if the file has other contents, which must not be replaced.
    pub(super) fn handle(&self) -> Result<Option<Handle>, Failure> {
        Ok(read_from(&self.file, &self.path)?.map(|stored| stored.handle))
    }

    pub(super) fn write_waiting(&self, Handle { handle }: &Handle) -> Result<(), Failure> {
        let text = format!("{handle}\n{WAITING}\n");
        let write = || {
            self.file.set_permissions(Permissions::from_mode(0o600))?;
            self.file.write_all_at(text.as_bytes(), 0)
        };
        write().map_err(|error| failure(&self.path, &error))?;
        self.truncate(text.len())
    }

    /// Removes the line after `handle`, which must be the handle of the last write.
    pub(super) fn mark_granted(&self, Handle { handle }: &Handle) -> Result<(), Failure> {
        self.truncate(handle.len() + 1)
    }

    pub(super) fn clear(&self) -> Result<(), Failure> {
        self.truncate(0)
    }

    fn truncate(&self, bytes: usize) -> Result<(), Failure> {
        let truncated = self.file.set_len(bytes as u64).and_then(|()| self.file.sync_all());
        truncated.map_err(|error| failure(&self.path, &error))
    }
}

/// Empties the file of a released handle, unless a later `acquire` has stored another one.
pub(super) fn forget(source: &HandleSource, released: &Handle) -> Result<(), Failure> {
    let Some(path) = path_of(source).filter(|path| path.is_file()) else { return Ok(()) };
    let Some(file) = HandleFile::open(path)? else { return Ok(()) };
    match file.handle()? {
        Some(stored) if stored.handle == released.handle => file.clear(),
        _ => Ok(()),
    }
}

/// Records that another run is using the file, and returns the error for `acquire`.
pub(super) fn mark_shared(path: &Path, usage: &str) -> Failure {
    let marker = marker(path);
    match File::create_new(&marker) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            let what =
                format!("{} {usage}, and cannot be marked as shared: {error}", path.display());
            Failure::new(Reason::Usage, what).advise("Give each run its own handle file.")
        }
        _ => shared(path, usage),
    }
}

/// Fails if the handle in the file may belong to another run than the caller.
pub(super) fn require_unshared(source: &HandleSource) -> Result<(), Failure> {
    let Some(path) = path_of(source).filter(|path| marker(path).exists()) else { return Ok(()) };
    Err(shared(path, "was used by two runs at once, so its lock was not released"))
}

fn shared(path: &Path, what: &str) -> Failure {
    let (marker, path) = (marker(path), path.to_string_lossy());
    let release = hints::line(&["release", "--handle-file", &path]);
    Failure::new(Reason::Usage, format!("{path} {what}")).advise(format!(
        "Give each run its own handle file. If no run needs that lock any more, delete {}, and \
         run `{release}`.",
        marker.display()
    ))
}

fn marker(path: &Path) -> PathBuf {
    path.with_added_extension("shared")
}

fn path_of(source: &HandleSource) -> Option<&Path> {
    source.handle_file.as_ref().filter(|it| !it.is_empty()).map(Path::new)
}

/// Returns the handle for `renew` or `release`, or `None` if its file is empty.
pub(super) fn read(source: &HandleSource) -> Result<Option<Stored>, Failure> {
    let Some(path) = path_of(source) else {
        let text = std::env::var_os(VARIABLE).unwrap_or_default();
        let missing = format!("no handle: use --handle-file, or set {VARIABLE}");
        let handle = parse(text.as_encoded_bytes(), VARIABLE)?;
        return handle.map(Some).ok_or_else(|| Failure::new(Reason::Usage, missing));
    };
    read_from(&File::open(path).map_err(|error| failure(path, &error))?, path)
}

fn read_from(file: &File, path: &Path) -> Result<Option<Stored>, Failure> {
    let mut bytes = Vec::new();
    file.take(BYTES_MAX).read_to_end(&mut bytes).map_err(|error| failure(path, &error))?;
    parse(&bytes, &path.to_string_lossy())
}

/// Returns `None` for blank text. The error does not quote the text, which may be a secret.
fn parse(bytes: &[u8], source: &str) -> Result<Option<Stored>, Failure> {
    let text = encoding_rs::UTF_8.decode(bytes).0;
    let text = text.trim();
    let (handle, is_granted) =
        text.strip_suffix(WAITING).map_or((text, true), |it| (it.trim(), false));
    match handle.strip_prefix(HANDLE_PREFIX) {
        _ if text.is_empty() => Ok(None),
        Some(rest) if rest.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            Ok(Some(Stored { handle: Handle { handle: handle.to_owned() }, is_granted }))
        }
        _ => Err(Failure::new(Reason::Usage, format!("{source} does not contain a handle"))),
    }
}

fn failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Reason::Io, format!("cannot use the handle file {}: {error}", path.display()))
}
