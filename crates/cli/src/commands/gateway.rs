//! The `gateway` command, which serves an external backend on a Unix socket.
//!
//! There is no TCP listener. A session cannot move to another gateway, and two gateways in one URL
//! could lead to different clusters.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use lockkeeper::Gateway;
use lockkeeper::network::Connection;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::args::{self, Global};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::process::signals::Signals;

/// Further clients wait until a connection closes.
const CONNECTIONS_MAX: usize = 1_024;
/// The pause after `accept` has failed, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn run(global: &Global, flags: args::Gateway) -> Result<u8, Failure> {
    // A service manager signals the application and its gateway together, and the application may
    // still have to record the outcome of a job.
    let mut signals = Signals::for_gateway()?;
    if flags.backend.is_some() && (global.url.is_some() || global.local) {
        return Err(Failure::new(Reason::Usage, "give the URL only once"));
    }
    let url = flags.backend.map_or_else(|| Target::of(global).map(|it| it.url()), Ok)?;
    let gateway = Arc::new(Gateway::new(&url)?);
    let listener = listen(&flags.socket, flags.allow_group)?;
    output::line(format_args!("listening on unix:{}", flags.socket.display()))?;
    let stop = async {
        match flags.child {
            true => drop(tokio::io::copy(&mut tokio::io::stdin(), &mut tokio::io::sink()).await),
            false => drop(signals.next().await),
        }
    };
    serve(&listener, gateway, stop).await;
    let _ = fs::remove_file(&flags.socket);
    if let Some(directory) = flags.socket.parent().filter(|_| flags.child) {
        let _ = fs::remove_dir(directory);
    }
    Ok(0)
}

fn listen(socket: &Path, allow_group: bool) -> Result<UnixListener, Failure> {
    // The socket has its mode from the start, so that no other user can connect in between.
    umask(Mode::from_raw_mode(if allow_group { 0o117 } else { 0o177 }));
    lockkeeper_server::bind_unix(socket).map_err(|error: io::Error| {
        Failure::new(Reason::Config, format!("cannot listen on {}: {error}", socket.display()))
    })
}

/// Serves until `stop` has completed and no client is connected.
async fn serve(listener: &UnixListener, gateway: Arc<Gateway>, stop: impl Future<Output = ()>) {
    let (mut stop, mut is_stopping, mut connections) = (pin!(stop), false, JoinSet::new());
    while !(is_stopping && connections.is_empty()) {
        tokio::select! {
            () = &mut stop, if !is_stopping => is_stopping = true,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                let Ok((stream, _)) = accepted else {
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                };
                let ((reader, writer), gateway) = (stream.into_split(), Arc::clone(&gateway));
                let connection = Connection { reader: Box::new(reader), writer: Box::new(writer) };
                connections.spawn(async move { gateway.serve(connection).await });
            }
        }
    }
}
