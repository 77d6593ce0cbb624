//! The `man` command, which writes a manual page for each command.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

use crate::args::Cli;
use crate::output::exit::{Failure, Reason};

pub(crate) fn run(directory: &Path) -> Result<u8, Failure> {
    fs::create_dir_all(directory)
        .and_then(|()| write_pages(&program(), directory))
        .map_err(|error| Failure::new(Reason::Io, format!("{}: {error}", directory.display())))?;
    Ok(0)
}

fn program() -> Command {
    let mut program = Cli::with_help().disable_help_subcommand(true);
    program.build();
    program
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set())
}

/// Returns the command lines and the descriptions of the examples of a command and its subcommands.
fn examples(command: &Command) -> impl Iterator<Item = (&'static str, &'static str)> {
    let name = format!("{} ", command.get_bin_name().unwrap_or_else(|| command.get_name()));
    let mut lines = include_str!("examples.txt").lines().map(str::trim);
    std::iter::from_fn(move || lines.next().zip(lines.next()))
        .filter(move |(line, _)| format!("{line} ").starts_with(&name))
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    // The short help of a command may have an example, which its page would repeat.
    let page = Man::new(command.clone().after_help(None));
    let mut file = File::create(directory.join(page.get_filename()))?;
    page.render(&mut file)?;
    let mut sections = Roff::new();
    sections.control("SH", ["EXAMPLES"]);
    for (line, description) in examples(command) {
        sections.control("TP", []).text([bold(line)]).text([roman(description)]);
    }
    if command.get_name() != "lockkeeper" {
        sections.control("SH", ["SEE ALSO"]).text([bold("lockkeeper"), roman("(1)")]);
    }
    sections.to_writer(&mut file)?;
    visible_subcommands(command).try_for_each(|command| write_pages(command, directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_an_example() {
        let program = program();
        let mut commands = vec![&program];
        while let Some(command) = commands.pop() {
            assert!(examples(command).next().is_some(), "{:?}", command.get_bin_name());
            commands.extend(visible_subcommands(command));
        }
    }

    #[test]
    fn every_example_is_a_valid_command_line() {
        for (line, _) in examples(&program()) {
            // Every second part is in quotes.
            let words = line.split('\'').enumerate().flat_map(|(index, part)| match index % 2 {
                0 => part.split_whitespace().collect(),
                _ => vec![part],
            });
            let words: Vec<_> = words.map(Into::into).collect();
            Cli::parse_words(&words).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}
