//! Compares the output that a page shows with the output of the command.

/// A line that stands for any number of omitted lines.
const ELLIPSIS: &str = "...";

pub(super) fn has_content(shown: &str) -> bool {
    shown.split_whitespace().any(|word| word != ELLIPSIS)
}

/// Returns whether `shown` consists of all lines of `stdout` and some lines of `stderr`, each in
/// order. A page can omit lines of `stderr`, because progress messages depend on the load.
pub(super) fn matches(shown: &str, stdout: &str, stderr: &str) -> bool {
    interleaves(&normalize(shown), &normalize(stdout), &normalize(stderr))
}

fn interleaves(shown: &[String], stdout: &[String], stderr: &[String]) -> bool {
    let Some((line, rest)) = shown.split_first() else { return stdout.is_empty() };
    if line == ELLIPSIS {
        return (0..=stdout.len()).any(|omitted| interleaves(rest, &stdout[omitted..], stderr));
    }
    if stdout.first() == Some(line) && interleaves(rest, &stdout[1..], stderr) {
        return true;
    }
    let found = stderr.iter().position(|it| it == line);
    found.is_some_and(|at| interleaves(rest, stdout, &stderr[at + 1..]))
}

/// Masks the values that differ between runs. Also removes blank lines and alignment, because the
/// width of a column depends on those values.
fn normalize(text: &str) -> Vec<String> {
    text.lines().map(normalize_line).filter(|line| !line.is_empty()).collect()
}

fn normalize_line(line: &str) -> String {
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    let (mut masked, mut rest) = (String::new(), line.as_str());
    while !rest.is_empty() {
        let (word, after) = rest.split_at(word_length(rest));
        rest = after;
        let unit = after.strip_prefix(' ').map_or("", |next| &next[..word_length(next)]);
        if consists_of_digits_and(".", word) && ["ms", "s"].contains(&unit) {
            masked.push_str("<duration>");
            rest = &after[1 + unit.len()..];
        } else {
            masked.push_str(&mask(&masked, word));
        }
    }
    masked
}

/// Returns the length of the word, number or time at the start of `text`, or else of one character.
fn word_length(text: &str) -> usize {
    let Some(first) = text.chars().next() else { return 0 };
    if !first.is_alphanumeric() {
        return first.len_utf8();
    }
    let is_inside = |it: char| {
        it.is_alphanumeric()
            || first.is_ascii_digit() && ":.".contains(it)
            || text.starts_with("lk1_") && "_-…".contains(it)
    };
    let end = text.find(|it| !is_inside(it)).unwrap_or(text.len());
    text[..end].trim_end_matches([':', '.']).len()
}

/// Returns a placeholder if `word` varies. `prelude.sh` fixes the host name, the date and the hour,
/// so they are not masked, and neither are scheduled times such as `03:00`.
fn mask(before: &str, word: &str) -> String {
    let is_number = consists_of_digits_and("", word);
    let labels = ["pid ", "process ", "term ", "wrote "];
    let is_time = consists_of_digits_and(":TZ", word);
    let clock: Vec<_> = word.split(':').filter(|_| is_time).collect();
    let kind = match clock[..] {
        [_, "00", "00Z"] => return word.to_owned(),
        [hour, _, _] => hour,
        [minutes, _] if minutes == "0" || !minutes.starts_with('0') => "duration",
        _ if consists_of_digits_and("dhms", word) && word.ends_with(['m', 's']) => "duration",
        _ if is_number && labels.iter().any(|it| before.ends_with(it)) => "number",
        // Fencing tokens, session IDs and cluster IDs.
        _ if word.len() >= 16 && word.chars().all(|it| it.is_ascii_hexdigit()) => "id",
        _ if word.starts_with("lk1_") => "access token",
        _ => return word.to_owned(),
    };
    format!("<{kind}>")
}

fn consists_of_digits_and(others: &str, word: &str) -> bool {
    word.starts_with(|it: char| it.is_ascii_digit())
        && word.chars().all(|it| it.is_ascii_digit() || others.contains(it))
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn varying_values_match() {
        for (shown, printed) in [
            ("token=1842851647885316.", "token=1842851647746060."),
            ("e82aac5793663573  (pid 67)", "1144533038412345 (pid 1067)"),
            ("at 09:30:12: 8 ms, 0 s, 27ms", "at 09:31:02: 1.5 s, 1:02, 2s"),
            ("lk1_a-b_c@host", "lk1_xyz-@host"),
            ("2027-01-11T03:00:05Z", "2027-01-11T03:01:00Z"),
            ("a\n...\nd", "a\nb\nc\nd"),
        ] {
            assert!(matches(shown, printed, ""), "{shown}");
        }
    }

    #[test]
    fn other_differences_do_not_match() {
        for (shown, printed) in [
            ("exit code 65", "exit code 75"),
            ("token 1842851647885316", "token 0"),
            ("2027-01-11T03:00:00Z", "2027-01-12T03:00:00Z"),
            ("2027-01-11T03:00:00Z", "2027-01-11T03:00:05Z"),
            ("03:00 UTC", "03:30 UTC"),
            ("at 09:30:12", "at 10:30:12"),
            ("kept for 15d", "kept for 1d"),
            ("completed", "completed, OVERDUE"),
            ("a", "a\nb"),
            ("a\nb", "b\na"),
            ("a\n...\nd", "a\nb"),
        ] {
            assert!(!matches(shown, printed, ""), "{shown}");
        }
    }

    #[test]
    fn stderr_must_contain_the_shown_messages() {
        assert!(matches("replayed\na", "a", "waiting\nreplayed"));
        assert!(!matches("replayed\na", "a", "waiting"));
    }
}
