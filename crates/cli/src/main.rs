//! The `lockkeeper` program, which runs commands under locks, administers clusters and runs
//! servers.
//!
//! `main` parses the command line, runs one subcommand, and converts its result to an exit code.
//! Each of these modules depends only on those listed after it:
//!
//! - [`commands`] implements the subcommands.
//! - [`process`] runs a command under a lock, with a supervisor process and a guardian process.
//! - [`connect`] selects the servers and starts the embedded server.
//! - [`output`] formats results, progress and errors, and defines the exit codes.
//! - [`args`] defines the command line.
//! - [`platform`] has the calls that differ between systems.
//!
//! **Invariant.** Except for the commands that run a server or create its data directory, every
//! command accesses a cluster only as a client.

#![cfg_attr(
    not(linux),
    expect(dead_code, unused_imports, reason = "only Linux runs a command under a lock")
)]

mod args;
mod commands;
mod connect;
mod output;
mod platform;
mod process;

use std::env;
use std::process::ExitCode;

use clap::CommandFactory;
use clap::error::{ContextKind, ErrorKind};

use crate::args::{Cli, Command, OnceCommand};
use crate::commands::inspect::{explain, history, ls, session, watch, who};
use crate::commands::server::{as_etcd, embedded};
use crate::commands::{
    access, bench, cert, cluster, demo, detached, etcd, fence, gateway, health, import, lock, once,
    server, ui, unlock,
};
use crate::connect::target::{self, Target};
use crate::output::exit::{Failure, Reason};
use crate::output::{hints, logs, stderr_line};
#[cfg(linux)]
use crate::process::{guardian::SupervisorFds, relay, supervisor, witness};

fn main() -> ExitCode {
    #[cfg(linux)]
    let role = env::args_os().next().unwrap_or_default();
    #[cfg(linux)]
    if role == relay::RELAY {
        return relay::run();
    } else if role == witness::PARENT {
        return witness::run_parent().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if let Some(arguments) = as_etcd::arguments() {
        return exit_code(block_on(as_etcd::run(arguments)));
    }
    if let Err(error) = target::hide_token() {
        stderr_line(&format!(
            "lockkeeper: cannot hide the URL's access token from the process list: {error}"
        ));
        return ExitCode::from(Reason::Internal.exit_code());
    }
    let cli = match Cli::parse_words(&env::args_os().collect::<Vec<_>>()) {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(error),
    };
    hints::init_server_args(&cli.global);
    #[cfg(linux)]
    if let Some(holding) = cli.command.holding().filter(|_| role != supervisor::GUARDIAN) {
        return supervisor::run(holding);
    }
    exit_code(run(cli))
}

/// Runs a command on a single-threaded runtime. Clients mostly wait, and a node is designed to run
/// on one thread.
fn block_on(command: impl Future<Output = Result<u8, Failure>>) -> Result<u8, Failure> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(command)
}

fn exit_code(outcome: Result<u8, Failure>) -> ExitCode {
    match outcome {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            failure.print();
            ExitCode::from(failure.exit_code())
        }
    }
}

fn run(cli: Cli) -> Result<u8, Failure> {
    let Cli { global, command } = cli;
    #[cfg(linux)]
    let fds = command.holding().map(|_| SupervisorFds::receive()).transpose()?;
    // Servers take their log settings from their own configuration.
    let is_server = matches!(command, Command::Server(_) | Command::Dev(_) | Command::EmbeddedNode);
    // A command that needs a URL reports a missing or invalid one itself.
    let url = || match &command {
        Command::Gateway(args::Gateway { backend: Some(url), .. }) => url.clone(),
        _ => Target::of(&global).map(|target| target.url()).unwrap_or_default(),
    };
    let _logs = if is_server { None } else { logs::start_for_client(&global, &url())? };
    block_on(async {
        #[cfg(linux)]
        let hold = async |request| {
            let missing = || std::io::Error::other("only the guardian process can hold a lock");
            lock::run(&global, request, fds.ok_or_else(missing)?).await
        };
        #[cfg(not(linux))]
        let hold = async |request| lock::reject(request);
        match command {
            Command::Lock(flags) => hold(flags.try_into()?).await,
            Command::Try(flags) => hold(flags.try_into()?).await,
            Command::Sem(flags) => hold(flags.into()).await,
            Command::Rw(flags) => hold(flags.into()).await,
            Command::Once(flags) => match flags.command {
                Some(OnceCommand::Retry(retry)) => hold(retry.into()).await,
                Some(command) => once::admin::run(&global, command).await,
                None => hold((*flags).try_into()?).await,
            },
            Command::Acquire(flags) => detached::acquire(&global, &flags).await,
            Command::Renew(flags) => detached::renew(&global, &flags).await,
            Command::Release(flags) => detached::release(&global, &flags).await,
            Command::Ls(flags) => ls::run(&global, flags).await,
            Command::Who(flags) => who::run(&global, flags).await,
            Command::Explain(flags) => explain::run(&global, flags).await,
            Command::History(flags) => history::run(&global, flags).await,
            Command::Ui(flags) => ui::run(&global, flags).await,
            Command::Watch(flags) => watch::run(&global, flags).await,
            Command::Session(command) => session::run(&global, command).await,
            Command::Unlock(flags) => unlock::run(&global, flags).await,
            Command::Access(command) => access::run(&global, command).await,
            Command::Cluster(command) => cluster::run(&global, command).await,
            Command::Status => cluster::status(&global).await,
            Command::Health => health::run(&global).await,
            Command::Fence { database } => fence::run(database),
            Command::Gateway(flags) => gateway::run(&global, flags).await,
            Command::Etcd(command) => etcd::run(&global, command).await,
            Command::ZooKeeper(command) => import::run(command).await,
            Command::Bench(flags) => bench::run(&global, flags).await,
            Command::Demo => demo::run().await,
            Command::Cert(command) => cert::run(command),
            Command::Server(flags) => server::run(&global, flags).await,
            Command::Dev(flags) => server::run_dev(&global, flags).await,
            Command::Completion { shell } => completion(shell),
            Command::Man { directory } => commands::man::run(&directory),
            Command::EmbeddedNode => embedded::run().await,
            Command::StartEmbedded => embedded::start(),
        }
    })
}

fn completion(shell: clap_complete::Shell) -> Result<u8, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "lockkeeper", &mut script);
    output::line(String::from_utf8_lossy(&script).trim_end()).map(|()| 0)
}

/// Prints either a command-line error with a hint, or the help text that the user requested.
/// Returns the exit code.
fn report_parse_error(mut error: clap::Error) -> ExitCode {
    let holds = ["lock", "try", "sem", "rw", "once"];
    let command = arguments().find(|word| holds.contains(&word.as_str()));
    if command.is_some() {
        // clap suggests passing the value after `--`, but here `--` introduces the command to run.
        error.remove(ContextKind::Suggested);
    }
    let wrong = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let guess = arguments().skip_while(|word| word != "once").nth(1).and_then(|word| {
        once::options::option_advice(&word, &wrong)
            .or_else(|| once::options::subcommand_advice(&word))
    });
    let reserved = once::options::reserved_key_advice().filter(|_| error.use_stderr());
    if error.use_stderr() {
        stderr_line(output::without_secrets(&error.to_string()).trim_end());
    } else {
        let _ = error.print();
    }
    if let Some(advice) = reserved {
        stderr_line(&advice);
    }
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => return ExitCode::SUCCESS,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {}
        ErrorKind::UnknownArgument
            if command.as_deref() == Some("try") && ["--wait", "-w"].contains(&&*wrong) =>
        {
            let code = Reason::Usage.code();
            stderr_line(&format!(
                "`try` does not wait. To wait for the lock, use `lock --wait`. [{code}]"
            ));
        }
        ErrorKind::UnknownArgument if has_unquoted_schedule() => stderr_line(&format!(
            "Put the schedule in quotes: --schedule '0 3 * * *'. [{}]",
            Reason::Usage.code()
        )),
        ErrorKind::UnknownArgument | ErrorKind::ArgumentConflict if guess.is_some() => {
            stderr_line(&format!("{} [{}]", guess.unwrap_or_default(), Reason::Usage.code()));
        }
        // Users may omit `--`, because `flock` and `env` do not require it.
        ErrorKind::UnknownArgument if command.is_some() => stderr_line(&format!(
            "Put the command to run after two dashes: lockkeeper {} NAME -- CMD. [{}]",
            command.as_deref().unwrap_or("lock"),
            Reason::Usage.code()
        )),
        _ => stderr_line(&format!("[{}]", Reason::Usage.code())),
    }
    ExitCode::from(Reason::Usage.exit_code())
}

/// Returns whether the value of `--schedule` is a single field, because the shell has split it.
fn has_unquoted_schedule() -> bool {
    let words: Vec<_> = arguments().take_while(|word| word != "--").collect();
    let value = words.windows(2).find_map(|pair| match &*pair[0] {
        "--schedule" => Some(&*pair[1]),
        word => word.strip_prefix("--schedule="),
    });
    value.is_some_and(|value| !value.starts_with('@') && !value.contains(char::is_whitespace))
}

/// Returns the command-line arguments. Unlike [`env::args`], it does not panic on invalid UTF-8.
fn arguments() -> impl Iterator<Item = String> {
    env::args_os().map(|word| word.to_string_lossy().into_owned())
}
