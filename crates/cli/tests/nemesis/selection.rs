//! Selects tests with the command-line arguments of the standard test harness.

use std::os::unix::process::parent_id;
use std::{env, fs};

/// The name prefixes of the tests that are long or need separately built programs. Such a test runs
/// only if a filter starts with its prefix. `CONFORMANCE_PYTHON` also enables its suite.
const OPT_IN: [&str; 6] =
    ["nemesis", "lasting_faults", "crash_loop", "datacentres", "payments_with", "conformance"];

/// The arguments that determine which tests run.
#[derive(Default)]
pub(crate) struct Selection<'a> {
    filters: Vec<&'a str>,
    skipped: Vec<&'a str>,
    is_exact: bool,
}

impl<'a> Selection<'a> {
    pub(crate) fn parse(arguments: &'a [String]) -> Self {
        let mut selection = Self::default();
        let mut arguments = arguments.iter().map(String::as_str);
        while let Some(argument) = arguments.next() {
            match argument {
                "--exact" => selection.is_exact = true,
                "--skip" => selection.skipped.extend(arguments.next()),
                "--format" | "--color" | "--test-threads" | "--logfile" | "-Z" => {
                    arguments.next();
                }
                filter if !filter.starts_with('-') => selection.filters.push(filter),
                option => selection.skipped.extend(option.strip_prefix("--skip=")),
            }
        }
        selection
    }

    pub(crate) fn includes(&self, test: &str) -> bool {
        let is_selected = match self.filters.is_empty() {
            true => is_enabled("", test),
            false => self.filters.iter().any(|filter| self.selects(filter, test)),
        };
        is_selected && !self.skipped.iter().any(|filter| self.matches(filter, test))
    }

    /// Returns the first filter that selects none of `tests`.
    pub(crate) fn unmatched_filter(&self, tests: &[&str]) -> Option<&str> {
        self.filters.iter().copied().find(|it| !tests.iter().any(|test| self.selects(it, test)))
    }

    fn selects(&self, filter: &str, test: &str) -> bool {
        self.matches(filter, test) && is_enabled(filter, test)
    }

    fn matches(&self, filter: &str, test: &str) -> bool {
        if self.is_exact { test == filter } else { test.contains(filter) }
    }
}

fn is_enabled(filter: &str, test: &str) -> bool {
    // This matrix takes minutes, so only `clients/conformance/run.sh` enables it.
    if test.starts_with("conformance::addresses") && env::var_os("CONFORMANCE_ALL_PAIRS").is_none()
    {
        return false;
    }
    match OPT_IN.into_iter().find(|prefix| test.starts_with(prefix)) {
        Some("conformance") if env::var_os("CONFORMANCE_PYTHON").is_some() => true,
        prefix => prefix.is_none_or(|prefix| filter.starts_with(prefix)),
    }
}

/// Returns whether the parent process is Cargo without a `--test` option. Cargo then passes the
/// filters to every test binary, so they may be meant for another one.
pub(crate) fn filters_apply_to_all_targets() -> bool {
    let line = fs::read_to_string(format!("/proc/{}/cmdline", parent_id())).unwrap_or_default();
    let mut words = line.split(['\0', '=']);
    words.next().is_some_and(|program| program.ends_with("cargo")) && words.all(|it| it != "--test")
}
