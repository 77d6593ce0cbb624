//! The `server` and `dev` commands, which run a server until a signal arrives or a fatal error
//! occurs.

pub(crate) mod as_etcd;
pub(crate) mod embedded;
mod systemd;

use std::ffi::OsString;
use std::io;

use lockkeeper_node::{Environment, Member};
use lockkeeper_server::{
    ConfigError, ConsulKeys, LogFormat, Server, ServerConfig, Settings, StartError, ZooKeeperKeys,
};

use crate::args::{self, Global};
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::logs;
use crate::process::signals::Signals;

/// Runs a server, or only validates its configuration with `--check`.
pub(crate) async fn run(global: &Global, flags: args::Server) -> Result<u8, Failure> {
    let check = flags.check;
    let file = flags.config.clone();
    let config = ServerConfig::load(file.as_deref(), std::env::vars_os(), settings(global, flags))?;
    if let Some(what) = std::env::vars_os().find_map(misspelt) {
        return Err(Failure::new(Reason::Config, what));
    }
    if check {
        logs::parse(&config.log_level)?;
        config.check_data_dir()?;
        output::line("the configuration is valid")?;
        return Ok(0);
    }
    require_linux()?;
    let _logs = logs::start(&config.log_level, config.log_format == LogFormat::Json)?;
    let served = serve(config, async |server| {
        tokio::spawn(systemd::report(server.node().clone()));
        Ok(())
    });
    served.await.map(|()| 0)
}

/// Rejects a production server on other systems, whose disks, clocks and networks are untested.
fn require_linux() -> Result<(), Failure> {
    if cfg!(linux) {
        return Ok(());
    }
    Err(Failure::new(Reason::Unsupported, "a production server requires Linux")
        .advise("For development and tests, run `lockkeeper dev`."))
}

fn misspelt((variable, value): (OsString, OsString)) -> Option<String> {
    lockkeeper_server::misspelt_variable(variable.to_str()?, &value.to_string_lossy())
}

/// Runs a single development server in a temporary directory, which is deleted on exit.
pub(crate) async fn run_dev(global: &Global, flags: args::Dev) -> Result<u8, Failure> {
    // A killed server leaves its directory behind, and process IDs repeat in containers.
    let prefix = format!("lockkeeper-dev-{}-", std::process::id());
    let directory = tempfile::TempDir::with_prefix(prefix)?.keep();
    let is_etcd = flags.etcd;
    let flags = args::Server {
        data_dir: Some(directory.clone()),
        listen: Some(flags.listen),
        zookeeper: flags.zookeeper,
        etcd: flags.etcd,
        consul: flags.consul,
        // Use any free peer port, so that several development servers can run on one machine.
        listen_peer: Some("127.0.0.1:0".to_owned()),
        ..args::Server::default()
    };
    let config = ServerConfig::development(settings(global, flags))?;
    let _logs = logs::start(&config.log_level, config.log_format == LogFormat::Json)?;
    let served = serve(config, async |server| {
        let url = server.addresses().join(",");
        eprint(&format!(
            "lockkeeper: development server started; its data is deleted when it exits.\n\
             \x20 In another terminal:\n\
             \x20   export LOCKKEEPER_URL=lockkeeper://{url}\n\
             \x20   lockkeeper lock hello -- sleep 10\n\
             \x20 Console: http://{url}/"
        ))?;
        if let Some(address) = server.address_of("zookeeper_listen") {
            eprint(&format!("\x20 For ZooKeeper clients: {address}"))?;
        }
        if let Some(address) = server.address_of("consul_listen") {
            eprint(&format!("\x20 For Consul clients: export CONSUL_HTTP_ADDR={address}"))?;
        }
        if is_etcd {
            eprint(&format!("\x20 For etcd clients: {url}"))?;
        }
        Ok(())
    })
    .await;
    std::fs::remove_dir_all(&directory)?;
    served.map(|()| 0)
}

/// Serves until a signal arrives, the idle timeout expires or a fatal error occurs. Calls
/// `on_start` once clients can connect.
pub(crate) async fn serve(
    config: ServerConfig,
    on_start: impl AsyncFnOnce(&Server) -> io::Result<()>,
) -> Result<(), Failure> {
    let mut signals = Signals::for_server()?;
    // A removed member must exit, because etcd clients keep using any server that accepts their
    // connections.
    let ends_when_removed = config.as_etcd.is_some();
    let is_embedded = config.ends_when_idle_for.is_some();
    let server = Server::start(config, Environment::system()).await?;
    on_start(&server).await?;
    tokio::select! {
        signal = signals.next() => tracing::info!(signal = signal.as_raw(), "stopping"),
        () = server.idle() => tracing::info!("stopping after the idle timeout"),
        () = server.removed(), if ends_when_removed => {
            tracing::warn!("stopping because this member was removed from the cluster");
        }
        fault = server.fault() => {
            tracing::error!(%fault, "stopping because of a fatal error");
            return Err(Failure::new(reason_of_fault(&fault), fault.to_string()));
        }
    }
    // An embedded server may have inherited the socket of its client's unit.
    if !is_embedded {
        systemd::notify("STOPPING=1");
    }
    server.stop().await;
    Ok(())
}

fn settings(global: &Global, flags: args::Server) -> Settings {
    let member = |(id, peer_address)| Member { id, peer_address };
    let cluster: Vec<_> = flags.cluster.into_iter().map(member).collect();
    Settings {
        id: flags.id,
        data_dir: flags.data_dir,
        listen: flags.listen,
        advertise: flags.advertise,
        listen_peer: flags.listen_peer,
        advertise_peer: flags.advertise_peer,
        cluster: Some(cluster).filter(|cluster| !cluster.is_empty()),
        join: flags.join.then_some(true),
        insecure: flags.insecure.then_some(true),
        tls: flags.tls,
        zookeeper: ZooKeeperKeys { listen: flags.zookeeper, ..ZooKeeperKeys::default() },
        etcd: flags.etcd.then_some(true),
        consul: ConsulKeys { listen: flags.consul, ..ConsulKeys::default() },
        log_level: global.log.clone(),
        log_format: global.log_format.map(Into::into),
        ..Settings::default()
    }
}

impl From<args::LogFormat> for LogFormat {
    fn from(format: args::LogFormat) -> Self {
        match format {
            args::LogFormat::Text => Self::Text,
            args::LogFormat::Json => Self::Json,
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::new(Reason::Config, error.to_string())
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        let reason = match &error {
            StartError::Config(_) => Reason::Config,
            StartError::Listen { .. } => Reason::Listen,
            StartError::Node(error) => reason_of(error),
            StartError::Tls { .. } => Reason::Config,
            StartError::Boot(_) | StartError::Http(_) | StartError::TlsThread(_) => Reason::Io,
        };
        Self::new(reason, error.to_string())
    }
}

impl From<lockkeeper_node::StartError> for Failure {
    fn from(error: lockkeeper_node::StartError) -> Self {
        Self::new(reason_of(&error), error.to_string())
    }
}

const fn reason_of(error: &lockkeeper_node::StartError) -> Reason {
    use lockkeeper_node::StartError as E;
    match error {
        E::InUse(_) => Reason::InUse,
        E::ForeignDirectory { .. } | E::Config(_) => Reason::Config,
        E::Listen { .. } => Reason::Listen,
        E::Io(_) => Reason::Io,
        E::Fault(fault) => reason_of_fault(fault),
    }
}

const fn reason_of_fault(fault: &lockkeeper_node::Fault) -> Reason {
    match fault {
        // The systemd unit does not restart a server after this exit code.
        lockkeeper_node::Fault::Retired { .. } => Reason::Config,
        _ => Reason::Fault,
    }
}

fn eprint(text: &str) -> io::Result<()> {
    use io::Write;
    writeln!(io::stderr(), "{text}")
}
