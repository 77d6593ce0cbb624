//! Makes the embedded server's directory the same with and without `XDG_STATE_HOME`.
//!
//! cron does not set that variable, but a login shell may. One of the two locations is therefore a
//! symbolic link to the other, which also leads released clients to the same server.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;

use lockkeeper::embedded::locations;

use crate::output::exit::{Failure, Reason};
use crate::output::text::Printable;

/// A link in the default directory to a separate directory under `XDG_STATE_HOME`. It lets a
/// process without that variable detect the conflict too.
const OTHER: &str = "other-server";

/// Links the two locations. Fails if both already hold a server.
pub(crate) fn unify() -> Result<(), Failure> {
    let (Some(default), xdg) = locations()? else { return Ok(()) };
    if let Some(target) = fs::read_link(&default).ok().filter(|_| !default.exists()) {
        // The linked directory was deleted. If this fails, starting the server reports an error.
        let _ = create(&target);
    }
    let other = match xdg {
        Some(xdg) => {
            // If the home directory is read-only, only the other location is used.
            let _ = link(&default, &xdg);
            xdg
        }
        None => default.join(OTHER),
    };
    let (Ok(one), Ok(other)) = (default.canonicalize(), other.canonicalize()) else {
        return Ok(());
    };
    if one != other {
        let _ = symlink(&other, one.join(OTHER));
        let shown = |path: &Path| path.to_string_lossy().into_owned();
        let what = format!(
            "there are two embedded servers, whose locks do not exclude each other: {} (without \
             XDG_STATE_HOME) and {} (with it)",
            Printable(&shown(&one)),
            Printable(&shown(&other))
        );
        return Err(Failure::new(Reason::Config, what).advise(
            "When neither is in use, replace the one whose run-once records you do not need with a \
             symbolic link to the other.",
        ));
    }
    Ok(())
}

fn create(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn link(default: &Path, xdg: &Path) -> io::Result<()> {
    let (target, link) = if xdg.exists() { (xdg, default) } else { (default, xdg) };
    if create(target).is_err() {
        // Keep using a writable `XDG_STATE_HOME`.
        return create(xdg);
    }
    link.parent().map_or(Ok(()), create)?;
    symlink(fs::canonicalize(target)?, link)
}
