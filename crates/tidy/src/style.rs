//! Size limits and forbidden markers in the Rust sources. Generated files are exempt.

use std::ops::Range;
use std::path::Path;

use crate::files;

const COLUMNS_MAX: usize = 100;
const FUNCTION_LINES_MAX: usize = 70;
const FILE_LINES_MAX: usize = 900;

// The markers are concatenated so that this file does not match them.
const TO_DO_MARKERS: [&str; 3] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X:")];
const IGNORE_MARKER: &str = concat!("#[ig", "nore");

pub(crate) fn check(violations: &mut Vec<String>) {
    for path in files::find(Path::new("crates"), "rs") {
        check_source(&files::read(&path), |index, message| {
            violations.push(format!("{}:{}: {message}", path.display(), index + 1));
        });
    }
}

fn check_source(text: &str, mut report: impl FnMut(usize, &str)) {
    let lines: Vec<&str> = text.lines().collect();
    if lines.first().is_some_and(|line| line.contains("@generated")) {
        return;
    }
    if lines.len() > FILE_LINES_MAX && !text.contains("// Long because: ") {
        report(0, &format!("a file over {FILE_LINES_MAX} lines needs `// Long because: …`"));
    }
    for (index, line) in lines.iter().enumerate() {
        if line.chars().count() > COLUMNS_MAX {
            report(index, &format!("the line is wider than {COLUMNS_MAX} columns"));
        }
        if TO_DO_MARKERS.iter().any(|marker| line.contains(marker)) {
            report(index, "sources must not contain to-do markers");
        }
        if line.contains(IGNORE_MARKER) {
            report(index, "do not ignore tests; assert the known behaviour instead");
        }
    }
    for body in functions_of(text).into_iter().filter(|body| body.len() > FUNCTION_LINES_MAX) {
        if !lines[body.clone()].iter().any(|line| line.trim().starts_with("// A table")) {
            let message = format!(
                "the function has {} lines; shorten it to {FUNCTION_LINES_MAX}, or mark a table \
                 with `// A table.`",
                body.len()
            );
            report(body.start, &message);
        }
    }
}

/// Returns the line range of each function. Assumes rustfmt formatting: a function ends at the
/// first `}` with the same indentation as its `fn`. A declaration without a body ends at `);` or
/// `) -> T;`.
fn functions_of(text: &str) -> Vec<Range<usize>> {
    let lines: Vec<&str> = text.lines().collect();
    let starts = (0..lines.len()).filter(|&at| is_function(lines[at]));
    let length_from = |start: usize| {
        let line = lines[start];
        if line.ends_with([';', '}']) {
            return Some(1);
        }
        let indent = &line[..line.len() - line.trim_start().len()];
        let is_end = |line: &&str| {
            let code = line.strip_prefix(indent).unwrap_or_default();
            code == "}" || code.starts_with(')') && code.ends_with(';')
        };
        lines[start..].iter().position(is_end).map(|at| at + 1)
    };
    starts.filter_map(|start| Some(start..start + length_from(start)?)).collect()
}

/// Returns whether a line starts a function, which is the case if only qualifiers precede `fn`.
fn is_function(line: &str) -> bool {
    let qualifiers = ["pub", "pub(crate)", "pub(super)", "const", "async", "unsafe"];
    let mut words = line.split_whitespace().skip_while(|word| qualifiers.contains(word));
    words.next() == Some("fn")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_scanner_finds_the_line_range_of_each_function() {
        let text = concat!(
            "impl X {\n    pub fn a() {\n        b();\n    }\n\n    fn c() -> u8 { 1 }\n\n",
            "    fn d(\n        e: u8,\n    ) {\n        e\n    }\n}\n",
        );
        assert_eq!(functions_of(text), [1..4, 5..6, 7..12]);
    }
}
