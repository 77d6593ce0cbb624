//! Checks the paths and ports of a configuration, without creating or changing anything.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{self, Path, PathBuf};

use lockkeeper_wire::HostPort;

use super::listeners;
use super::{ConfigError, ServerConfig};
use crate::net::listeners::ListenerSpec;

/// Maximum length of a Unix socket path, in bytes.
const SOCKET_BYTES_MAX: usize = 107;

/// Rejects paths and ports that would prevent startup or overwrite a file.
pub(super) fn check(config: &ServerConfig) -> Result<(), ConfigError> {
    let data_dir = &config.node.data_dir;
    let wrong = |key, path: &Path, reason: &str| {
        let (value, reason) = (path.display().to_string(), reason.to_owned());
        Err(ConfigError::Place { key, value, reason })
    };
    // The nearest existing parent decides whether the rest can be created.
    let nearest = data_dir.ancestors().find_map(|path| fs::metadata(path).ok());
    if nearest.is_some_and(|nearest| !nearest.is_dir()) {
        return wrong(
            "data_dir",
            data_dir,
            "the path or one of its parents is a file; use a directory",
        );
    }
    let sockets =
        [("listen_unix", config.listen_unix.clone()), ("admin_socket", config.admin_socket())];
    for (key, path) in sockets.into_iter().filter_map(|(key, path)| Some((key, path?))) {
        if path.as_os_str().len() > SOCKET_BYTES_MAX {
            let reason = "a Unix socket path cannot exceed 107 bytes; use a shorter path";
            return wrong(key, &path, reason);
        }
        if fs::symlink_metadata(&path).is_ok_and(|file| !file.file_type().is_socket()) {
            let reason = "the path exists and is not a socket; remove it or use another path";
            return wrong(key, &path, reason);
        }
    }
    let specs = listeners::specs(config);
    let address =
        |(_, spec): &(_, ListenerSpec)| Some((spec.setting, spec.host_port()?.to_owned()));
    let (own, others): (Vec<_>, Vec<_>) =
        specs.iter().partition(|(_, spec)| spec.protocol.is_none());
    let own = own.into_iter().filter_map(address);
    let peer = config.node.listen_peer.clone().map(|address| ("listen_peer", address));
    let addresses: Vec<_> = own.chain(peer).chain(others.into_iter().filter_map(address)).collect();
    for (position, (key, address)) in addresses.iter().enumerate() {
        // Port 0 means any free port.
        let has_port = HostPort::parse(address).is_some_and(|it| it.port > 0);
        let duplicate = addresses[..position].iter().find(|(_, other)| other == address);
        if let (true, Some((other, _))) = (has_port, duplicate) {
            let reason =
                format!("`{other}` has the same address; each listener needs its own port");
            return Err(ConfigError::Place { key, value: address.clone(), reason });
        }
    }
    Ok(())
}

/// Rejects a missing data directory, unless the server may create it.
pub(super) fn check_data_dir(config: &ServerConfig) -> Result<(), ConfigError> {
    let configured = &config.node.data_dir;
    // Opening the directory reports other errors.
    if !matches!(configured.try_exists(), Ok(false)) {
        return Ok(());
    }

    // Collecting the components drops a trailing slash, which would hide a symbolic link.
    let absolute = path::absolute(configured).unwrap_or_else(|_| configured.clone());
    let path: PathBuf = absolute.components().collect();
    if let Some((link, target)) = path.ancestors().find_map(dangling_link) {
        return Err(ConfigError::DanglingDataDir { path, link, target });
    }

    if config.creates_data_dir { Ok(()) } else { Err(ConfigError::UncreatedDataDir { path }) }
}

/// Returns `path` and its target, if `path` is a symbolic link whose target does not exist.
fn dangling_link(path: &Path) -> Option<(PathBuf, PathBuf)> {
    let target = fs::read_link(path).ok().filter(|_| !path.exists())?;
    Some((path.to_owned(), path.parent()?.join(target)))
}
