//! Reports the server's state to systemd, for units with `Type=notify`.

use std::ffi::OsStr;
use std::os::unix::net::UnixDatagram;
use std::{env, io};

use lockkeeper_node::NodeHandle;

use crate::platform;

const SOCKET: &str = "NOTIFY_SOCKET";

/// Sends `message` to the service manager, if there is one.
pub(super) fn notify(message: &str) {
    if let Some(socket) = env::var_os(SOCKET)
        && let Err(error) = send(&socket, message)
    {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// Reports that startup is complete, and then keeps the unit's status text current. Waiting for a
/// quorum first would make `systemctl start` time out on the first server of a cluster.
pub(super) async fn report(node: NodeHandle) {
    notify("READY=1");
    let mut readiness = node.readiness();
    while env::var_os(SOCKET).is_some() {
        let now = *readiness.borrow_and_update();
        notify(match (now.is_ready, now.is_silent) {
            (false, _) => "STATUS=waiting for a quorum",
            (true, true) => "STATUS=in the restore grace period",
            (true, false) => "STATUS=serving",
        });
        if readiness.changed().await.is_err() {
            return;
        }
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = platform::socket_address(socket)?;
    let sender = UnixDatagram::unbound()?;
    // This is the node's thread, which must not wait for systemd.
    sender.set_nonblocking(true)?;
    sender.send_to_addr(message.as_bytes(), &address).map(drop)
}
