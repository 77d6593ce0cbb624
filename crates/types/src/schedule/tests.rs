//! Tests of parsing, and of scheduled times against a minute-by-minute model of cron.

use super::*;

fn ms(time: &str) -> u64 {
    time.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap()
}

/// Returns the scheduled times between two instants, as `MM-DD HH:MM` in UTC.
fn times(expression: &str, zone: &str, start: &str, end: &str) -> Vec<String> {
    let times = Schedule::in_zone(expression, zone).unwrap().between(ms(start), ms(end));
    let time = |ms: u64| Timestamp::from_millisecond(ms.try_into().unwrap()).unwrap();
    times.into_iter().map(|ms| time(ms).strftime("%m-%d %H:%M").to_string()).collect()
}

/// Returns the scheduled days in February 2027, which starts on a Monday.
fn days(expression: &str) -> String {
    let times = times(expression, "UTC", "2027-02-01T00:00Z", "2027-02-28T23:59Z");
    times.iter().map(|time| &time[3..5]).collect::<Vec<_>>().join(" ")
}

#[test]
fn day_fields_follow_crontab() {
    for sunday in ["0 3 * * 0", "0 3 * * 7", "0 3 * * sun", "@weekly", " 0\t3  * FEB Sun\r\n"] {
        assert_eq!(days(sunday), "07 14 21 28", "{sunday}");
    }
    assert_eq!(days("0 3 * * 6-7"), "06 07 13 14 20 21 27 28");
    assert_eq!(days("30 4 1,15 * 5"), "01 05 12 15 19 26");
    assert_eq!(days("0 3 */10 * *"), "01 11 21");
    assert_eq!(days("0 3 30 2 1"), "01 08 15 22");
    // A field that starts with `*` counts as unrestricted, so both fields must match.
    assert_eq!(days("0 3 */2 * 1"), "01 15");
    assert_eq!(days("0 3 1-7 * */3"), "03 06 07");
    assert_eq!(days("@monthly"), "01");
}

#[test]
fn syntax_of_each_scheduler_is_accepted() {
    assert_eq!(days("0 3 * * 5-0"), days("0 3 * * fri-sun"));
    assert_eq!(days("0 3 * * 1,fri-0"), days("0 3 * * 0,1,5,6"));
    assert_eq!(days("'0 3 1 * *'"), "01");
    assert_eq!(days("CRON_TZ=UTC 0 3 1 * *"), "01");
    assert_eq!(days("0 3 ? * 1"), "01 08 15 22");
    assert_eq!(days("0 3 5/10 * *"), "05 15 25");
    assert_eq!(days("Kubernetes:0 3 */10 * 2"), "01 02 09 11 16 21 23");
    assert_eq!(days("cronie: 0 3 */10 * 1"), "01");
    let tokyo = Schedule::new("TZ=Asia/Tokyo @daily").unwrap();
    assert_eq!((tokyo.expression(), tokyo.zone()), ("@daily", "Asia/Tokyo"));
    let other = tokyo.in_dialect(Dialect::Kubernetes).unwrap();
    assert_eq!(other.expression(), "kubernetes: @daily");
    assert_eq!(other.in_dialect(Dialect::Cron).unwrap().expression(), "@daily");
}

#[test]
fn days_can_count_from_either_end_of_the_month() {
    for (expressions, expected) in [
        (&["0 3 L * *", "0 3 l * ?", "0 0 3 L * ?", "0 3 * * 7L", "0 3 * * sun#4"][..], "28"),
        (&["0 3 * * 5L", "0 3 * * fril", "0 0 3 * * 5l", "30 0 3 ? * FRIL"], "26"),
        (&["0 3 * * fri#1", "0 3 * * 5#1", "0 0 3 ? * FRI#1"], "05"),
        (&["0 3 1,L * *", "0 3 L * mon#1"], "01 28"),
        (&["0 3 * * 5#5"], ""),
    ] {
        expressions.iter().for_each(|it| assert_eq!(days(it), expected, "{it}"));
    }
    let schedule = Schedule::in_zone("45 0 3 L * *", "UTC").unwrap();
    let times = times_around(&schedule, ms("2028-03-01T00:00Z")).unwrap();
    assert_eq!(times.at_stamp_ms, ms("2028-02-29T03:00:45Z"));
}

#[test]
fn invalid_schedules_are_rejected_with_their_cause() {
    for (expression, cause) in [
        ("", "five fields"),
        ("0 3 * *", "five fields"),
        ("0 0 3 * * * 2027", "five fields"),
        ("0 3 * * * ./job", "the day of week field"),
        ("*/10 * * * * *", "a single second"),
        ("0 0 3 ? * 6L", "use names"),
        ("0 0 3 * * */2", "use names"),
        ("0 0 3 1-7 * fri", "restrict only one"),
        ("0 3 * * ? *", "omit a year"),
        ("@reboot", "@daily"),
        ("@nightly", "@daily"),
        ("60 3 * * *", "the minute field (0-59) is \"60\""),
        ("0 3 * * 8", "the day of week field (0-7) is \"8\""),
        ("*/0 3 * * *", "the minute field"),
        (
            "0 22-2 * * *",
            "the hour field (0-23) is \"22-2\": use *, values in that range, ascending",
        ),
        ("0 3 15W * *", "does not support \"15W\""),
        ("cron: 0 3 ? * 1", "does not support \"?\""),
        ("0~30 3 * * *", "--start-delay"),
        ("@every 1h", "--every"),
        ("kubernetes: 0 3 30 2 ?", "such a day"),
        ("CRON_TZ=Asia/Tokyo 0 3 * * *", "names the zone"),
        ("0 3 * * 1#6", "the day of week field"),
        ("0 3 30 2 *", "such a day"),
        ("Mon..Fri 03:00 UTC", "--dialect systemd"),
        ("systemd: 0 3 * * *", "the value of OnCalendar="),
        ("systemd: *:*/5", "the minute (0-59) is \"*/5\""),
        ("systemd: 2027-*-* 03:00", "some years"),
        ("systemd: *:*:0/10", "a single whole number"),
        ("systemd: 03:00:00.5", "a single whole number"),
        ("systemd: @1800000000", "a timestamp"),
        ("systemd: 03:00 CET", "abbreviation"),
        ("systemd: 03:00 Asia/Tokyo", "names the zone"),
        (&"0,".repeat(500), "at most 400 bytes"),
    ] {
        let error = Schedule::in_zone(expression, "UTC").unwrap_err().to_string();
        assert!(error.contains(cause), "{expression}: {error}");
    }
    for zone in ["", "Berlin", "UTC+2", "../etc/passwd", "Etc/Unknown"] {
        let error = Schedule::in_zone("@daily", zone).unwrap_err().to_string();
        assert!(error.contains("unknown time zone"), "{zone}: {error}");
    }
}

#[test]
fn arbitrary_expressions_are_rejected_or_have_times() {
    let parts =
        ["*", "*/7", "0", "7", "29", "2", "31", "1-5", "5-", ",", "1,", "/", "feb", "ß", "65536"];
    let mut seed = 1_u64;
    for _ in 0..3_000 {
        let mut part = || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let (index, is_simple) = (usize::try_from(seed >> 40).unwrap(), seed >> 62 > 0);
            parts[index % if is_simple { 6 } else { parts.len() }]
        };
        let expression = [(); 5].map(|()| part()).join(" ");
        if let Ok(schedule) = Schedule::in_zone(&expression, "UTC") {
            assert!(times_around(&schedule, ms("2027-01-01T00:00Z")).is_ok(), "{expression}");
        }
    }
}

#[test]
fn arbitrary_timer_expressions_are_rejected_or_have_times() {
    let parts = [
        "*",
        "1",
        "2",
        "1..9/4",
        "7/3",
        "2,12",
        "29",
        "31",
        "0",
        "",
        "..",
        "5..",
        "1/0",
        "*/2",
        "ß",
        "65535/65535",
        "0..65535",
        "65536",
        "@",
        "-",
        "~",
        ":",
        " ",
        "mon",
        "UTC",
    ];
    let shapes = ["_:_", "_-_", "_~_ _:_:_", "Mon _-_-_ _:_", "sat..sun,_ _~_", "___", "_ _"];
    let (mut seed, mut accepted) = (1_u64, 0);
    for shape in shapes.iter().cycle().take(3_000) {
        let mut part = || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let (index, is_simple) = (usize::try_from(seed >> 40).unwrap(), seed >> 62 > 0);
            parts[index % if is_simple { 8 } else { parts.len() }]
        };
        let fill = |c: char| if c == '_' { part().to_owned() } else { c.to_string() };
        let expression = format!("systemd: {}", shape.chars().map(fill).collect::<String>());
        let Ok(schedule) = Schedule::in_zone(&expression, "UTC") else { continue };

        // Other clients parse the stored expression.
        let stored = Schedule::in_zone(schedule.expression(), schedule.zone()).unwrap();
        let times = |it| times_around(it, ms("2027-01-01T00:00Z")).unwrap();
        assert_eq!(times(&stored), times(&schedule), "{expression}");
        accepted += 1;
    }
    assert!(accepted > 300, "{accepted}");
}

#[test]
fn timer_expression_can_name_its_zone() {
    let tokyo = Schedule::new("SystemD: 'Mon..Fri  03:00 Asia/Tokyo'").unwrap();
    assert_eq!((tokyo.expression(), tokyo.zone()), ("systemd: Mon..Fri 03:00", "Asia/Tokyo"));
    assert!(is_equivalent(&tokyo, "0 3 * * 1-5", "Asia/Tokyo", ms("2027-01-01T00:00Z")));
}

#[test]
fn daylight_saving_changes_follow_cron() {
    let spring = |it| times(it, "Europe/Berlin", "2027-03-27T23:30Z", "2027-03-28T02:00Z");
    assert_eq!(spring("30 2 * * *"), ["03-28 01:00"]);
    assert_eq!(spring("0,30 2,3 * * *"), ["03-28 01:00", "03-28 01:30"]);
    assert_eq!(spring("30 * * * *"), ["03-27 23:30", "03-28 00:30", "03-28 01:30"]);
    assert!(spring("*/30 2 * * *").is_empty());
    let autumn = |it| times(it, "Europe/Berlin", "2027-10-31T00:00Z", "2027-10-31T01:59Z");
    assert_eq!(autumn("30 2 * * *"), ["10-31 00:30"]);
    assert_eq!(autumn("30 * * * *"), ["10-31 00:30", "10-31 01:30"]);
    assert_eq!(autumn("@hourly"), ["10-31 00:00", "10-31 01:00"]);
}

#[test]
fn times_of_a_year_match_a_model_of_cron() {
    let (start, end) = (ms("2027-01-01T00:00Z"), ms("2028-01-01T00:00Z"));
    for zone in ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe", "Asia/Kathmandu"] {
        for expression in ["15 0,2,23 * * *", "0,15 */2 * * 0,6"] {
            let schedule = Schedule::in_zone(expression, zone).unwrap();
            let fields = &schedule.fields;
            let clock = |ms: u64| {
                schedule
                    .zone
                    .to_datetime(Timestamp::from_millisecond(ms.try_into().unwrap()).unwrap())
            };
            let matches = |time: jiff::civil::DateTime| {
                fields.matches(time.date())
                    && fields.hours.contains(&time.hour())
                    && fields.minutes.contains(&time.minute())
            };
            // cron remembers the latest time it has seen, and runs fixed jobs up to the clock.
            let (mut expected, mut seen) = (Vec::new(), clock(start - 900_000));
            for now in (start..=end).step_by(900_000) {
                let mut is_due = fields.follows_clock && matches(clock(now));
                while seen < clock(now) {
                    seen += Duration::from_secs(900);
                    is_due |= !fields.follows_clock && matches(seen);
                }
                expected.extend(is_due.then_some(now));
            }
            assert_eq!(schedule.between(start, end), expected, "{schedule}");
        }
    }
}

#[test]
fn call_belongs_to_the_latest_scheduled_time() {
    for (expression, started, expected) in [
        ("0 3 * * *", "2027-05-02T02:59:29Z", "2027-05-01T03:00Z"),
        ("0 3 * * *", "2027-05-02T02:59:30Z", "2027-05-02T03:00Z"),
        ("0 3 * * *", "2027-05-02T03:00:00Z", "2027-05-02T03:00Z"),
        ("0 3 * * *", "2027-05-02T23:00:00Z", "2027-05-02T03:00Z"),
        ("* * * * *", "2027-05-02T02:59:53Z", "2027-05-02T02:59Z"),
        ("* * * * *", "2027-05-02T02:59:54Z", "2027-05-02T03:00Z"),
        ("0 0 29 2 *", "2027-05-02T00:00:00Z", "2024-02-29T00:00Z"),
    ] {
        let schedule = Schedule::in_zone(expression, "UTC").unwrap();
        let times = times_around(&schedule, ms(started)).unwrap();
        assert_eq!(times.at_stamp_ms, ms(expected), "{expression} at {started}");
    }
}

#[test]
fn search_windows_are_short_and_cover_the_distance_without_gaps() {
    for distance_ms in [0, 1, HOUR_MS, HOUR_MS + 1, 10 * WEEK_MS, u64::MAX] {
        let mut next_ms = 0;
        for (near, far) in windows(distance_ms) {
            assert!(near == next_ms && far - near <= WEEK_MS, "{distance_ms}: {near} to {far}");
            next_ms = far + 1;
        }
        assert_eq!(next_ms - 1, distance_ms.min(SEARCH_MS_MAX));
    }
}

#[test]
fn search_finds_the_same_times_as_a_single_period() {
    for (zone, change) in [
        ("Europe/Berlin", "2027-10-31T01:00Z"),
        ("Australia/Lord_Howe", "2027-10-02T15:30Z"),
        // These changes repeat the end of a day, and skip a whole day.
        ("America/St_Johns", "2010-11-07T02:31Z"),
        ("Pacific/Apia", "2011-12-30T10:00Z"),
    ] {
        for expression in ["*/30 * * * *", "30 2,23 * * *", "0 0 * * 5"] {
            let schedule = Schedule::in_zone(expression, zone).unwrap();
            for offset_ms in [0, 1, HOUR_MS, 9 * HOUR_MS, WEEK_MS] {
                let (start, end) = (ms(change) - offset_ms, ms(change) + offset_ms);
                let all = schedule.between(start, end);
                assert_eq!(last_times(&schedule, (start, end), usize::MAX), all, "{schedule}");
                assert!(schedule.times_from(start).take(all.len()).eq(all), "{schedule}");
            }
        }
    }
}

#[test]
fn search_fails_at_both_ends_of_the_calendar() {
    for expression in ["* * * * *", "* * * 1 *", "@daily", "0 0 29 2 */7"] {
        let schedule = Schedule::in_zone(expression, "UTC").unwrap();
        for started_ms in [0, 59_999, ms("9999-12-30T22:00Z"), i64::MAX.unsigned_abs(), u64::MAX] {
            let error = times_around(&schedule, started_ms).unwrap_err().to_string();
            assert!(error.contains("has no times around"), "{expression}: {error}");
        }
    }
}

#[test]
fn schedules_are_equivalent_if_their_times_are_equal() {
    let own = Schedule::in_zone("0 3 * * *", "Europe/Berlin").unwrap();
    for (expression, zone, expected) in [
        ("00 03 * * 0-6", "Europe/Paris", true),
        ("0 2 * * *", "Europe/London", true),
        ("0 3 * * *", "CET-1CEST,M3.5.0,M10.5.0/3", true),
        ("0 3 * * *", "local", true),
        // These agree only in winter, or only on weekdays.
        ("0 2 * * *", "UTC", false),
        ("0 3 * * 1-5", "Europe/Berlin", false),
        ("nonsense", "UTC", false),
    ] {
        let actual = is_equivalent(&own, expression, zone, ms("2027-01-04T02:00Z"));
        assert_eq!(actual, expected, "{expression} ({zone})");
    }
}

/// The Java client has its own implementation, and is tested with the same files.
#[test]
fn times_match_the_shared_test_vectors() {
    let cron = include_str!("../../testdata/schedules.txt");
    let kubernetes = include_str!("../../testdata/schedules-kubernetes.txt");
    let systemd = include_str!("../../testdata/schedules-systemd.txt");
    let lines = [cron, kubernetes, systemd].into_iter().flat_map(str::lines);
    for line in lines.filter(|line| !line.starts_with('#')) {
        let [expression, zone, started_ms, expected] = line.split('|').collect::<Vec<_>>()[..]
        else {
            panic!("expected four columns: {line}");
        };
        let actual = Schedule::in_zone(expression, zone).map(|schedule| {
            let it = times_around(&schedule, started_ms.parse().unwrap()).unwrap();
            [it.previous_stamp_ms, it.at_stamp_ms, it.next_stamp_ms, it.after_next_stamp_ms]
                .map(|ms| ms.to_string())
                .join(" ")
        });
        assert_eq!(actual.as_deref().unwrap_or("invalid"), expected, "{line}");
    }
}

#[test]
fn cron_tz_conflicts_unless_it_gives_the_same_times() {
    let accepts = |expression, zone, value| {
        let schedule = Schedule::in_zone(expression, zone).unwrap();
        cron_tz_conflict(&schedule.with_cron_tz(value, ms("2027-01-01T00:00Z"))).is_none()
    };
    for value in ["", " ", "Etc/UTC", "utc", "GMT", "UTC0", "\"UTC\" ", ":UTC", "Local"] {
        assert!(accepts("0 3 * * *", "UTC", value), "{value}");
    }
    for value in ["europe/paris", ":/usr/share/zoneinfo/Europe/Rome", "CET-1CEST,M3.5.0,M10.5.0/3"]
    {
        assert!(accepts("0 3 * * *", "Europe/Berlin", value), "{value}");
    }
    for value in ["Asia/Tokyo", "Europe/London", "UTC+2", "Berlin"] {
        assert!(!accepts("0 3 * * *", "UTC", value), "{value}");
    }
    assert!(accepts("@hourly", "UTC", "Asia/Tokyo"));
    assert!(!accepts("@hourly", "UTC", "Asia/Kolkata"));
}

#[test]
fn conflicting_cron_tz_allows_only_calls_that_start_on_time() {
    let at_ms = ms("2027-01-04T03:00Z");
    for (value, conflicts) in [("Asia/Tokyo", true), ("Berlin", true), ("Etc/UTC", false)] {
        let parsed = Schedule::in_zone("0 3 * * *", "UTC").unwrap().with_cron_tz(value, at_ms);
        for schedule in [parsed.in_dialect(Dialect::Kubernetes).unwrap(), parsed] {
            for (start, delay_s, is_on_time) in [
                ("02:59:29", 0, false),
                ("02:59:30", 0, true),
                ("03:05:00", 0, true),
                ("03:05:01", 0, false),
                ("03:15:00", 600, true),
                ("18:00:00", 600, false),
            ] {
                let schedule = schedule.clone().with_start_delay(Duration::from_secs(delay_s));
                let call = Call::new(&schedule, ms(&format!("2027-01-04T{start}Z")));
                assert_eq!(call.is_ok(), is_on_time || !conflicts, "{value} {start}");
            }
            assert_eq!(Call::catch_up(&schedule, at_ms, at_ms).is_err(), conflicts);
        }
    }
}

#[test]
fn catch_up_requires_a_past_scheduled_time() {
    let schedule = Schedule::in_zone("0 3 * * *", "Europe/Berlin").unwrap();
    let call = |time| Call::catch_up(&schedule, ms(time), ms("2027-01-04T02:00Z"));
    assert!(call("2027-01-04T02:00Z").is_ok());
    for (time, cause) in [
        ("2027-01-05T02:00Z", "in the future"),
        ("2027-01-03T01:59:59Z", "is not a time"),
        ("2027-01-03T03:00Z", "2027-01-03 03:00 CET and 2027-01-04 03:00 CET"),
    ] {
        let error = call(time).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
