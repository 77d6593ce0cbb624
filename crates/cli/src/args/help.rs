//! Groups the commands and the options of `once` in the help, with the common ones first.

use std::fmt::Write as _;

use clap::{Arg, Command};

/// The headings of the commands.
const COMMANDS: [(&str, &[&str]); 7] = [
    ("Run a command", &["lock", "once", "try", "sem", "rw"]),
    (
        "Inspect and repair",
        &["status", "explain", "ls", "who", "history", "watch", "ui", "unlock", "session"],
    ),
    ("Hold a lock across several commands", &["acquire", "renew", "release"]),
    ("Try it out", &["demo", "dev", "bench"]),
    ("Operate a cluster", &["server", "cluster", "access", "cert", "health"]),
    ("Integrate and migrate", &["fence", "gateway", "etcd", "zookeeper"]),
    ("Help", &["completion", "man", "help"]),
];

/// The headings of the options of `once`.
const ONCE_OPTIONS: [(&str, &[&str]); 6] = [
    ("Common options", &["schedule", "tz", "every", "max_hold", "again"]),
    ("Scheduling", &["start_delay", "self_repairing", "dialect", "force"]),
    (
        "Record and output",
        &["input", "keep", "no_store_output", "replayed_exit_code", "truncated_exit_code"],
    ),
    ("Waiting", &["wait", "no_wait", "conflict_exit_code", "progress", "purpose"]),
    ("Holding the lock", &["ttl", "wait_for", "until_signal"]),
    ("Stopping the command", &["signal", "grace", "on_lost"]),
];

const EXAMPLES: &str = "
  lockkeeper lock deploy -- ./deploy.sh                         One host at a time
  lockkeeper once nightly --schedule '0 3 * * *' -- ./job.sh    Once for each 03:00
  lockkeeper explain                                            List all problems";

const ONCE_EXAMPLES: &str = "
  lockkeeper once nightly --schedule '0 3 * * *' -- ./job.sh    Once for each 03:00
  lockkeeper once charge/order-42 --keep 90d -- ./charge.sh     Once for this key
  lockkeeper once check --all                                   Report problems of any job
  lockkeeper once retry nightly -- ./job.sh                     Repair a failed or missed run";

pub(super) fn arrange(program: Command) -> Command {
    // clap has no headings for subcommands, so the template lists them.
    let (heading, literal) =
        (program.get_styles().get_header(), program.get_styles().get_literal());
    let start = |examples: &str| {
        format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{heading}Examples:{heading:#}{examples}\n"
        )
    };
    let (mut template, once_template) = (start(EXAMPLES), start(ONCE_EXAMPLES));
    for (title, names) in COMMANDS {
        let _ = writeln!(template, "\n{heading}{title}:{heading:#}");
        for name in names {
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or_else(|| "Print a command's help".into(), ToString::to_string);
            let _ = writeln!(template, "  {literal}{name:<10}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{heading}Global options:{heading:#}\n{{options}}{{after-help}}");
    let hide = |option: Arg| option.hide(true);
    program.help_template(template).mut_subcommands(|command| match command.get_name() {
        "once" => group_options(command)
            .mut_arg("until_signal", hide)
            .mut_subcommands(|command| match command.get_name() {
                "retry" => command.mut_arg("until_signal", hide),
                _ => command,
            })
            .help_template(format!("{once_template}\n{{all-args}}{{after-help}}")),
        _ => command,
    })
}

fn group_options(once: Command) -> Command {
    let all = ONCE_OPTIONS.iter().flat_map(|(title, ids)| ids.iter().map(move |id| (*title, id)));
    all.enumerate().fold(once, |once, (position, (title, id))| {
        once.mut_arg(id, |option| option.help_heading(title).display_order(position))
    })
}

#[cfg(test)]
mod tests {
    use crate::args::Cli;

    #[test]
    fn every_command_and_every_option_of_once_has_a_group() {
        let program = Cli::with_help();
        for command in program.get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            assert!(super::COMMANDS.iter().any(|(_, names)| names.contains(&name)), "{name}");
        }
        for option in program.find_subcommand("once").unwrap().get_arguments() {
            assert!(option.is_positional() || option.get_help_heading().is_some(), "{option:?}");
        }
    }
}
