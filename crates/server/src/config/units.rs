//! Parses durations and sizes with their units.

use std::time::Duration;

/// Maximum duration, chosen so that adding it to an instant cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(366 * 24 * 3_600);

/// Parses a duration with its unit, such as `10s`, `200ms` or `1h 30m`.
///
/// # Errors
///
/// Returns a description of the problem and the expected format.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    if text.parse::<f64>().is_ok() {
        return Err(format!("a duration needs a unit; write \"{text}s\" or \"{text}ms\""));
    }
    let duration = humantime::parse_duration(text).map_err(|error| {
        format!("{error}; expected a duration such as \"10s\", \"200ms\" or \"5m\"")
    })?;
    if duration > DURATION_MAX {
        return Err("the duration is more than a year; use a shorter one".to_owned());
    }
    Ok(duration)
}

/// Parses a size with its unit, such as `64MiB`. A number without a unit is in bytes.
///
/// # Errors
///
/// Returns a description of the expected format.
pub fn bytes(text: &str) -> Result<u64, String> {
    const UNITS: [(&str, u32); 6] =
        [("", 0), ("B", 0), ("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40)];

    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let unit = text[digits.len()..].trim();
    let shift = UNITS.into_iter().find_map(|(name, shift)| (name == unit).then_some(shift));
    let number = digits.trim().parse::<u64>().ok();
    shift.zip(number).and_then(|(shift, number)| number.checked_mul(1 << shift)).ok_or_else(|| {
        "expected a size such as \"64MiB\" (the units are KiB, MiB and GiB)".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_require_a_unit() {
        assert_eq!(duration("200ms"), Ok(Duration::from_millis(200)));
        assert_eq!(duration("1h 30m"), Ok(Duration::from_secs(5_400)));
        for bare in ["10", "0", "1.5"] {
            let error = duration(bare).unwrap_err();
            assert!(error.contains(&format!("\"{bare}s\" or \"{bare}ms\"")), "{error}");
        }
        for wrong in ["", "10 parsecs", "-1s", "s"] {
            assert!(duration(wrong).unwrap_err().contains("\"10s\""), "{wrong}");
        }
    }

    #[test]
    fn sizes_accept_an_optional_unit() {
        assert_eq!(bytes("4096"), Ok(4_096));
        assert_eq!(bytes("64MiB"), Ok(64 << 20));
        assert_eq!(bytes("1 GiB"), Ok(1 << 30));
        for wrong in ["", "MiB", "64MB", "-1", "1.5GiB", "99999999999GiB"] {
            assert!(bytes(wrong).unwrap_err().contains("\"64MiB\""), "{wrong}");
        }
    }
}
