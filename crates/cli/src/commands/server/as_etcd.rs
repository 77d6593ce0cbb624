//! Runs a server with etcd's command-line flags, when the program is invoked as `etcd` or with
//! `--as etcd`.

use std::env;
use std::ffi::OsString;
use std::path::Path;

use lockkeeper_node::NodeHandle;
use lockkeeper_server::{EtcdCommand, LogFormat};

use crate::commands::server;
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::logs;

/// The log line that etcd's tools wait for at startup.
const READY: &str = "ready to serve client requests";

/// Returns the etcd arguments, or `None` if the program was not invoked as etcd.
pub(crate) fn arguments() -> Option<Vec<OsString>> {
    match &env::args_os().collect::<Vec<_>>()[..] {
        [program, rest @ ..] if Path::new(program).ends_with("etcd") => Some(rest.to_vec()),
        [_, flag, rest @ ..] if flag == "--as=etcd" => Some(rest.to_vec()),
        [_, flag, name, rest @ ..] if flag == "--as" && name == "etcd" => Some(rest.to_vec()),
        _ => None,
    }
}

/// Runs the server until a signal arrives or a fatal error occurs.
pub(crate) async fn run(arguments: Vec<OsString>) -> Result<u8, Failure> {
    let (config, warnings) =
        match read(arguments).map_err(|why| Failure::new(Reason::Config, why))? {
            EtcdCommand::Print(text) => return output::line(text).map(|()| 0),
            EtcdCommand::Serve { config, warnings } => (*config, warnings),
        };
    server::require_linux()?;
    let _logs = logs::start(&config.log_level, config.log_format == LogFormat::Json)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let served = server::serve(config, async |server| {
        tokio::spawn(announce(server.node().clone()));
        Ok(())
    });
    served.await.map(|()| 0)
}

fn read(arguments: Vec<OsString>) -> Result<EtcdCommand, String> {
    let text = |it: OsString| {
        it.into_string().map_err(|it| format!("{} is not valid UTF-8", it.display()))
    };
    let is_ours = |name: &OsString| {
        ["ETCD_", "LOCKKEEPER_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix))
    };
    let variables = env::vars_os().filter(|(name, _)| is_ours(name));
    let variables = variables.map(|(name, value)| Ok((text(name)?, text(value)?)));
    let variables = variables.collect::<Result<Vec<_>, String>>()?;
    EtcdCommand::read(&arguments.into_iter().map(text).collect::<Result<Vec<_>, _>>()?, &variables)
}

/// Logs the ready message and notifies systemd once the server can serve keys. etcd's systemd units
/// use `Type=notify`.
async fn announce(node: NodeHandle) {
    let is_served = node.key_news().wait_for(|news| news.is_listed).await.is_ok();
    if !is_served || node.readiness().wait_for(|now| now.is_ready).await.is_err() {
        return;
    }
    tracing::info!("{READY}");
    server::systemd::notify("READY=1");
}
