//! Generates `docs/reference/commands.md` from the clap definitions, and checks that it is current.

use std::{env, fs};

use clap::Command;
use clap::builder::Resettable;

use crate::args::Cli;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/commands.md");

const INTRODUCTION: &str = "\
# Command reference

This page is generated from the program's help. To update it, run \
`UPDATE=1 cargo test -p lockkeeper-cli --bin lockkeeper command_reference`.

The global options and exit codes under `lockkeeper` apply to every command.
";

/// Appends a section for `command`, then those of its visible subcommands.
fn render(page: &mut String, path: &str, command: &Command) {
    let mut own = command.clone().bin_name(path).term_width(100).disable_help_subcommand(true);
    if path.contains(' ') {
        own = own.after_long_help(Resettable::Reset);
    }
    page.push_str(&format!("\n## {path}\n\n```text\n"));
    for line in own.render_long_help().to_string().trim_end().lines() {
        page.push_str(line.trim_end());
        page.push('\n');
    }
    page.push_str("```\n");
    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        render(page, &format!("{path} {}", subcommand.get_name()), subcommand);
    }
}

#[test]
fn command_reference_page_matches_the_cli_help() {
    let mut page = INTRODUCTION.to_owned();
    render(&mut page, "lockkeeper", &Cli::with_help());
    if env::var_os("UPDATE").is_some() {
        fs::write(PAGE, &page).expect("write the page");
    }
    let committed = fs::read_to_string(PAGE).expect("read the page");
    assert!(committed == page, "{PAGE} is out of date; run this test with UPDATE=1");
}
