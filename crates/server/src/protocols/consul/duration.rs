//! Durations in Go's syntax, such as `1h30m`, `15000ms` or `0.001s`.

const UNITS: [(&str, i128); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("\u{b5}s", 1_000),
    ("\u{3bc}s", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Parses a duration, and returns it in nanoseconds. Returns `None` if it is invalid or too long.
pub(super) fn parse(text: &str) -> Option<i64> {
    let (sign, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(0);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = 0_i64;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let &(_, unit) = UNITS.iter().find(|(name, _)| *name == unit)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.len() + fraction.len() == 0 || fraction.contains('.') {
            return None;
        }
        let value =
            |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<i64>().ok() };
        // Further digits are below one nanosecond.
        let fraction = &fraction[..fraction.len().min(18)];
        let scale = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
        let ns = i128::from(value(whole)?) * unit + i128::from(value(fraction)?) * unit / scale;
        total = total.checked_add(ns.try_into().ok()?)?;
        rest = tail;
        if rest.is_empty() {
            return Some(sign * total);
        }
    }
}

/// Formats milliseconds as Go does, such as `10s` or `24h0m0s`.
pub(super) fn format(ms: u128) -> String {
    let seconds = format!("{}.{:03}", ms / 1_000 % 60, ms % 1_000);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match (ms / 3_600_000, ms / 60_000 % 60) {
        (0, 0) if ms < 1_000 => format!("{ms}ms"),
        (0, 0) => format!("{seconds}s"),
        (0, minutes) => format!("{minutes}m{seconds}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_follow_go() {
        for (text, ms) in [("0", 0), ("15.000000s", 15_000), ("1h2m", 3_720_000), ("-.5s", -500)] {
            assert_eq!(parse(text), Some(ms * 1_000_000), "{text}");
        }
        for text in ["", "5", "s", ".s", "1.2.3s", "1d", "1s ", "1s5", "3000000h", "--1s"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(
            [200, 10_000, 90_500, 86_400_000].map(format),
            ["200ms", "10s", "1m30.5s", "24h0m0s"]
        );
    }

    #[test]
    fn parser_accepts_what_is_formatted_and_survives_any_combination_of_parts() {
        for ms in (1..100_000_000).step_by(99_991) {
            assert_eq!(parse(&format(ms)), Some(i64::try_from(ms).unwrap() * 1_000_000));
        }
        let parts = ["", "-", ".", "0", "9223372036854775807", "h", "\u{b5}", "s", "n"];
        for mut number in 0..parts.len().pow(5) {
            let next = |()| (parts[number % parts.len()], number /= parts.len()).0;
            let text = [(); 5].map(next).concat();
            assert!(parse(&text).is_none_or(|ns| ns >= 0 || text.starts_with('-')), "{text}");
        }
    }
}
