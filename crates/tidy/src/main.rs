//! Checks the source style, layering and links of the repository in the current directory.
//!
//! **Invariant.** This package uses only the standard library, so it runs before any other package
//! is compiled.

mod contents;
mod files;
mod imports;
mod layering;
mod links;
mod packages;
mod style;

use std::process::ExitCode;

#[expect(clippy::print_stderr, reason = "the violations are the program's output")]
fn main() -> ExitCode {
    let mut violations = Vec::new();
    for check in [style::check, packages::check, layering::check, links::check, contents::check] {
        check(&mut violations);
    }
    for violation in &violations {
        eprintln!("{violation}");
    }
    if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
