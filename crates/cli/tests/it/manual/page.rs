//! Converts a page of the manual to a shell script and the output that it must print.
//!
//! The `sh` blocks of a page run in order, in one shell, and must succeed. A `text` block that
//! directly follows one is its output. Comments in the page control the test:
//!
//! - `<!-- setup: COMMANDS -->` runs hidden commands, which can use the functions in `prelude.sh`.
//! - `<!-- exit code: N -->` sets the expected exit code of the next block.
//! - `<!-- not tested: REASON -->` skips the next block.

use super::output;

/// Precedes the output of each step, on both streams.
const SEPARATOR: char = '\x1e';

pub(super) struct Page {
    steps: Vec<Step>,
}

struct Step {
    line: usize,
    commands: String,
    exit_code: u8,
    shown: Option<String>,
}

impl Page {
    /// Fails if the page shows no output, or shows output that belongs to no command.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut steps: Vec<Step> = Vec::new();
        let mut lines = text.lines().map(str::trim).zip(1..);
        let (mut exit_code, mut skips_block, mut follows_commands) = (0, false, false);
        while let Some((opening, line)) = lines.find(|(text, _)| !text.is_empty()) {
            let may_be_output = std::mem::take(&mut follows_commands);
            if let Some(comment) = opening.strip_prefix("<!--") {
                let comment = read_until("-->", comment, &mut lines)?;
                match comment.trim().split_once(':') {
                    Some(("setup", commands)) => steps.push(Step::new(line, commands, 0)),
                    Some(("exit code", code)) => {
                        exit_code = code.trim().parse().map_err(|e| format!("line {line}: {e}"))?;
                    }
                    Some(("not tested", _)) => skips_block = true,
                    _ => return Err(format!("line {line}: unknown comment")),
                }
            } else if let Some(language) = opening.strip_prefix("```") {
                let block = read_until("```", "", &mut lines)?;
                let exit_code = std::mem::take(&mut exit_code);
                if std::mem::take(&mut skips_block) {
                    continue;
                }
                match (language, steps.last_mut()) {
                    ("sh", _) => {
                        steps.push(Step::new(line, &block, exit_code));
                        follows_commands = true;
                    }
                    ("text", Some(step)) if may_be_output && output::has_content(&block) => {
                        step.shown = Some(block);
                    }
                    ("text" | "console" | "", _) => {
                        return Err(format!("line {line}: the block cannot be checked"));
                    }
                    _ => {}
                }
            }
        }
        if steps.iter().all(|step| step.shown.is_none()) {
            return Err("the page shows no output".to_owned());
        }
        Ok(Self { steps })
    }

    pub(super) fn script(&self) -> String {
        let mut lines = vec![include_str!("prelude.sh").to_owned()];
        for Step { line, commands, exit_code, .. } in &self.steps {
            lines.push(format!("printf {SEPARATOR}; printf {SEPARATOR} >&2"));
            lines.push(format!("step {line} {exit_code} '{}'", commands.replace('\'', r"'\''")));
        }
        lines.join("\n")
    }

    /// Describes each example whose output differs from what [`Self::script`] printed.
    pub(super) fn differences(&self, stdout: &str, stderr: &str) -> Vec<String> {
        let mut printed = stdout.split(SEPARATOR).zip(stderr.split(SEPARATOR)).skip(1);
        let difference = |Step { line, shown, .. }: &Step| {
            let Some((stdout, stderr)) = printed.next() else {
                return Some(format!("line {line} did not run"));
            };
            let shown = shown.as_ref()?;
            (!output::matches(shown, stdout, stderr))
                .then(|| format!("line {line} shows:{shown}stdout:\n{stdout}stderr:\n{stderr}"))
        };
        self.steps.iter().filter_map(difference).collect()
    }
}

impl Step {
    fn new(line: usize, commands: &str, exit_code: u8) -> Self {
        Self { line, commands: commands.to_owned(), exit_code, shown: None }
    }
}

/// Returns `first` and the following lines, up to an `end` that terminates a line.
fn read_until<'a>(
    end: &str,
    first: &str,
    lines: &mut impl Iterator<Item = (&'a str, usize)>,
) -> Result<String, String> {
    let mut text = first.to_owned();
    while !text.ends_with(end) {
        text.push('\n');
        text.push_str(lines.next().ok_or_else(|| format!("a closing {end} is missing"))?.0);
    }
    text.truncate(text.len() - end.len());
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::Page;

    const EXAMPLE: &str = "```sh\necho a\n```\n\n```text\na\n```\n";

    #[test]
    fn page_with_missing_or_unchecked_output_is_rejected() {
        for text in [
            "```sh\ntrue\n```",
            "```sh\ntrue\n```\n```text\n...\n```",
            &format!("{EXAMPLE}```sh\ntrue\n```\nProse.\n```text\nb\n```"),
            &format!("{EXAMPLE}<!-- not tested: slow -->\n{EXAMPLE}"),
            &format!("<!-- steup: true -->\n{EXAMPLE}"),
        ] {
            assert!(Page::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn each_example_must_print_its_own_output() {
        let page = Page::parse(&EXAMPLE.repeat(2)).unwrap();
        assert_eq!(page.differences("\x1ea\n\x1ea\n", "\x1e\x1e").len(), 0);
        assert_eq!(page.differences("\x1ea\na\n\x1e", "\x1e\x1e").len(), 2);
        assert_eq!(page.differences("\x1ea\n", "\x1e").len(), 1);
    }
}
