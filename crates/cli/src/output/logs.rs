//! Sets up logging to stderr.
//!
//! A dedicated thread writes the log, so that a full pipe or a stalled disk cannot block a node.
//! Lines are dropped when that thread's queue is full.

use std::fmt::Display;
use std::io::{self, IsTerminal};

use tracing_appender::non_blocking::{NonBlocking, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

use crate::args::{Global, LogFormat};
use crate::output::exit::{Failure, Reason};

/// A guard that keeps the log writer running. When dropped, it waits briefly for queued lines to be
/// written.
pub(crate) type Logs = WorkerGuard;

const BACKEND_WARNINGS: &str = "error,lockkeeper::backends=warn";

/// Starts logging for a client command. If no filter is set, only the warnings of an external
/// backend are logged, such as the reason why it rejects renewals.
pub(crate) fn start_for_client(global: &Global, url: &str) -> Result<Option<Logs>, Failure> {
    let as_json = global.log_format == Some(LogFormat::Json);
    // Treat an empty variable, which is common in systemd unit files, as unset.
    let filter = global.log.clone().filter(|filter| !filter.is_empty());
    let is_external = ["etcd:", "zookeeper:", "consul:"].iter().any(|it| url.starts_with(it));
    let default = (is_external && !global.quiet).then(|| BACKEND_WARNINGS.to_owned());
    filter.or(default).as_ref().map(|filter| start(filter, as_json)).transpose()
}

/// Parses a log filter. The filter is either a single level, which applies to Lockkeeper's own
/// modules, or a list of per-module levels.
pub(crate) fn parse(text: &str) -> Result<EnvFilter, Failure> {
    let wrong = |reason: &dyn Display| {
        Failure::new(Reason::Config, format!("invalid log filter {text:?}: {reason}"))
    };
    let mut directives = lockkeeper_server::log_filter(text).map_err(|reason| wrong(&reason))?;
    // Limit openraft to errors unless the filter names it, because it warns about every heartbeat
    // while a server is down. Disable `raft_inner`, which logs errors at every clean shutdown. It
    // also returns those errors to the node, which logs the ones that matter.
    if directives != "off" && !directives.contains("openraft") {
        directives.push_str(",openraft=error,openraft::raft::raft_inner=off");
    }
    directives.parse().map_err(|error: ParseError| wrong(&error))
}

/// Starts logging to stderr with the given filter.
pub(crate) fn start(filter: &str, as_json: bool) -> Result<Logs, Failure> {
    let filter = parse(filter)?;
    let (writer, guard) = NonBlocking::new(io::stderr());
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(writer);
    if as_json {
        logs.json().flatten_event(true).init()
    } else {
        logs.init()
    }
    Ok(guard)
}
