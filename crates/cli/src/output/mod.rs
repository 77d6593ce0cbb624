//! Writes results to stdout as tables or JSON, and messages to stderr.

pub(crate) mod exit;
pub(crate) mod hints;
pub(crate) mod logs;
pub(crate) mod progress;
pub(crate) mod prompt;
pub(crate) mod restore_grace;
pub(crate) mod text;

use std::fmt::{Display, Write as _};
use std::io::{self, BufWriter, IsTerminal, Write};

use clap::builder::styling::AnsiColor;
use comfy_table::presets::NOTHING;
use comfy_table::{CellAlignment, ContentArrangement, Table};
pub(crate) use lockkeeper_api as json;
use rustix::fs::{FileType, Mode, fchmod, fstat};
use serde::Serialize;

use crate::output::exit::{Failure, Reason};
use crate::output::text::{PrintableLines, is_printable};

/// Prints a line to stdout and flushes it. Characters that could control a terminal are escaped.
pub(crate) fn line(what: impl Display) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    // Stdout is line-buffered, so formatting into it would make a system call for each line.
    out.write_all(format!("{}\n", PrintableLines(&what.to_string())).as_bytes())?;
    Ok(out.flush()?)
}

fn lines(rows: &[String]) -> Result<(), Failure> {
    if rows.is_empty() { Ok(()) } else { line(rows.join("\n")) }
}

/// Like [`line`], in red if stdout is a terminal that allows colour.
pub(crate) fn alert(what: impl Display) -> Result<(), Failure> {
    let (mut out, red) = (anstream::stdout().lock(), AnsiColor::Red.on_default());
    writeln!(out, "{red}{}{red:#}", PrintableLines(&what.to_string()))?;
    Ok(out.flush()?)
}

/// Makes stdout accessible only to its owner, if it is a regular file. A command that prints a
/// secret calls this first, so that a failure leaves no unused secret behind.
pub(crate) fn make_private() -> Result<(), Failure> {
    let mode = fstat(io::stdout()).map_err(io::Error::from)?.st_mode;
    let is_shared = Mode::from_raw_mode(mode).intersects(Mode::RWXG | Mode::RWXO);
    if !is_shared || FileType::from_raw_mode(mode) != FileType::RegularFile {
        return Ok(());
    }
    fchmod(io::stdout(), Mode::RUSR | Mode::WUSR).map_err(|error| {
        let what = format!("cannot make the output file private, so nothing was written: {error}");
        Failure::new(Reason::Io, what)
            .advise("Run `chmod 600` on the file as its owner and try again, or use a pipe.")
    })
}

/// Prints a line to stderr in one write, so that it stays intact if several processes share a log.
/// Write errors are ignored because they cannot be reported.
pub(crate) fn stderr_line(line: &str) {
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Hides access tokens and handles, which an error repeats if they were passed in the wrong place.
pub(crate) fn without_secrets(text: &str) -> String {
    let is_secret = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    ["lk1_", lockkeeper_api::detached::HANDLE_PREFIX].iter().fold(
        text.to_owned(),
        |text, prefix| {
            let mut parts = text.split(prefix);
            let start = parts.next().unwrap_or_default().to_owned();
            parts.fold(start, |shown, part| {
                let rest = part.trim_start_matches(is_secret);
                format!("{shown}{prefix}{}{rest}", if rest == part { "" } else { "…" })
            })
        },
    )
}

/// Writes the stored output of a command. Another client may have stored it, so it is escaped on a
/// terminal. Files and pipes receive the exact bytes.
pub(crate) fn stored(mut out: impl Write + IsTerminal, bytes: &[u8]) -> io::Result<()> {
    match out.is_terminal() {
        true => write!(out, "{}", PrintableLines(&String::from_utf8_lossy(bytes)))?,
        false => out.write_all(bytes)?,
    }
    out.flush()
}

/// Prints a value as pretty-printed JSON.
pub(crate) fn document(what: &impl Serialize) -> Result<(), Failure> {
    let mut out = PrintableJson(BufWriter::new(io::stdout().lock()));
    serde_json::to_writer_pretty(&mut out, what).map_err(io::Error::from)?;
    writeln!(out)?;
    Ok(out.flush()?)
}

/// Applies [`printable_json`] to a stream. `serde_json` never splits a character between writes.
struct PrintableJson<W>(W);

impl<W: Write> Write for PrintableJson<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(printable_json(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Prints a value as JSON on a single line.
pub(crate) fn object(what: &impl Serialize) -> Result<(), Failure> {
    line(printable_json(&serde_json::to_string(what).map_err(io::Error::from)?))
}

/// Escapes the unprintable characters that JSON permits in strings. The value does not change.
fn printable_json(json: &str) -> String {
    let mut printable = String::with_capacity(json.len());
    for c in json.chars() {
        match c == '\n' || is_printable(c) {
            true => printable.push(c),
            false => _ = write!(printable, "\\u{:04x}", u32::from(c)),
        }
    }
    printable
}

/// A borderless table with optional headings. A leading `>` in a heading right-aligns the column.
pub(crate) struct Rows {
    table: Table,
    is_right: Vec<bool>,
    /// Whether each line, including the headings, needs attention.
    is_alert: Vec<bool>,
}

impl Rows {
    pub(crate) fn new(headings: &[&str]) -> Self {
        let mut table = Table::new();
        table.load_style(NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        if !headings.is_empty() {
            table.set_header(headings.iter().map(|heading| heading.trim_start_matches('>')));
        }
        let is_right = headings.iter().map(|heading| heading.starts_with('>')).collect();
        Self { table, is_right, is_alert: vec![false; headings.len().min(1)] }
    }

    pub(crate) fn add(&mut self, cells: Vec<String>) {
        self.add_alert_if(false, cells);
    }

    /// Adds a row, which is highlighted if it needs attention.
    pub(crate) fn add_alert_if(&mut self, is_alert: bool, cells: Vec<String>) {
        self.table.add_row(cells);
        self.is_alert.push(is_alert);
    }

    /// Prints the table, with `indent` before each row.
    pub(crate) fn print(mut self, indent: &str) -> Result<(), Failure> {
        for (index, column) in self.table.column_iter_mut().enumerate() {
            column.set_padding((0, 2));
            if self.is_right.get(index).is_some_and(|is_right| *is_right) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        let rows = self.table.lines().map(|row| format!("{indent}{}", row.trim_end()));
        let mut plain = Vec::new();
        for (index, row) in rows.enumerate() {
            if self.is_alert.get(index) == Some(&true) {
                lines(&std::mem::take(&mut plain))?;
                alert(row)?;
            } else {
                plain.push(row);
            }
        }
        lines(&plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_printable_and_keeps_its_value() {
        let text = "a\n\u{1b}\u{7f}\u{9b}\u{202e}ä";
        let json = printable_json(&serde_json::to_string(text).unwrap());
        assert!(json.chars().all(is_printable), "{json:?}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }

    #[test]
    fn printable_lines_keep_only_line_breaks_and_tabs() {
        let shown = PrintableLines("a\tb\r\nc\rd\u{1b}[2J\n\u{7}").to_string();
        assert_eq!(shown, "a\tb\r\nc\\rd\\u{1b}[2J\n\\u{7}");
    }
}
