//! Builds the command lines that are suggested in hints. Each one can be pasted into a shell
//! unchanged.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::OnceLock;

use lockkeeper::printable_url;
use lockkeeper_api::text::command;
pub(crate) use lockkeeper_api::text::{ShellWord, with_name};

use crate::args::Global;

/// The `--url` or `--local` arguments to add to suggested command lines.
static SERVERS: OnceLock<Vec<String>> = OnceLock::new();

/// Stores the arguments that a suggested command needs in order to use the same servers as this
/// process.
///
/// `LOCKKEEPER_URL` is turned into a `--url` argument only if stderr is not a terminal. Someone who
/// reads the hint in a log file or an email may not have that variable set.
pub(crate) fn init_server_args(global: &Global) {
    let variable = || env::var("LOCKKEEPER_URL").ok().filter(|url| !url.is_empty());
    let is_read_elsewhere = !global.local && !io::stderr().is_terminal();
    let url = global.url.clone().or_else(|| variable().filter(|_| is_read_elsewhere));
    // Never print an access token. Users who are allowed to use it have it in their environment.
    // A URL file in `/proc` belongs to an enclosing `lockkeeper`, and disappears with it.
    let url = url.filter(|url| !has_token(url) && !url.starts_with("file:/proc/"));
    let url = url.map(|url| vec!["--url".to_owned(), url]);
    let local = global.local.then(|| vec!["--local".to_owned()]);
    SERVERS.get_or_init(|| url.or(local).unwrap_or_default());
}

fn has_token(url: &str) -> bool {
    printable_url(url) != url
}

/// Returns a `lockkeeper` command line that uses the same servers as this process.
pub(crate) fn line(words: &[&str]) -> String {
    command(words, servers())
}

/// Returns the options that select the same servers as this process.
pub(crate) fn servers() -> &'static [String] {
    SERVERS.get().map_or(&[], Vec::as_slice)
}

/// Returns the arguments for an option. A value with a leading hyphen must be attached to it.
pub(crate) fn option(name: &str, value: &str) -> Vec<String> {
    match value.starts_with('-') {
        true => vec![format!("{name}={value}")],
        false => vec![name.to_owned(), value.to_owned()],
    }
}

/// Returns a hint that suggests running `lockkeeper` itself under `sudo`. It is shown if the
/// command runs as another user and therefore cannot be signalled.
///
/// The suggested command line includes the URL and the program's full path, because `sudo` drops
/// `LOCKKEEPER_URL` and may use a different `PATH`.
pub(crate) fn sudo_hint(command: &[OsString], url: &str) -> String {
    let words: Vec<_> = command.iter().map(|word| word.to_string_lossy()).collect();
    let is_local = url == "embedded:";
    let (Some((first, rest)), false) = (words.split_first(), is_local) else {
        return "Locks acquired with --local apply to one user only. Connect to a cluster with \
                --url, and run lockkeeper as the same user as the command."
            .to_owned();
    };
    let is_sudo = Path::new(&**first).file_name() == Some(OsStr::new("sudo"));
    if !is_sudo || rest.first().is_none_or(|word| word.starts_with('-')) {
        return match has_token(url) {
            true => "Run lockkeeper as the same user as the command, with LOCKKEEPER_URL set."
                .to_owned(),
            false => {
                format!(
                    "Run lockkeeper as the same user as the command, with --url {}.",
                    ShellWord(url)
                )
            }
        };
    }
    let program = env::current_exe().unwrap_or_else(|_| "lockkeeper".into());
    let arguments = env::args_os().skip(1).take_while(|word| word != "--");
    let variable = if has_token(url) { "--preserve-env=LOCKKEEPER_URL " } else { "" };
    let program = program.to_string_lossy();
    let mut line =
        format!("To let lockkeeper stop the command, run: sudo {variable}{}", ShellWord(&program));
    let mut add = |word: &str| line.push_str(&format!(" {}", ShellWord(word)));
    let mut names_servers = false;
    for argument in arguments {
        let argument = argument.to_string_lossy();
        names_servers |= argument.starts_with("--url");
        add(&argument);
    }
    if !names_servers && variable.is_empty() {
        ["--url", url].into_iter().for_each(&mut add);
    }
    add("--");
    rest.iter().for_each(|word| add(word));
    line
}
