//! Lays out the durations of a job's recent runs as bars.

use lockkeeper_api::text::span_ms;
use lockkeeper_api::{Once, PastRun, Time};

use super::html::time_ms;

/// The size of the drawing, in SVG units.
const WIDTH: usize = 1_000;
const HEIGHT: u64 = 100;

/// The drawing has room for this many runs.
const RUNS_MAX: usize = 20;

/// The height of a run whose duration is unknown or very short.
const BAR_MIN: u64 = 4;

/// A drawing with one bar for each run, oldest first.
pub(super) struct Durations {
    pub(super) bars: Vec<Bar>,
    /// The duration that fills the height.
    pub(super) longest: String,
}

pub(super) struct Bar {
    pub(super) x: usize,
    pub(super) y: u64,
    pub(super) height: u64,
    pub(super) class: &'static str,
    pub(super) title: String,
}

fn time(text: &str) -> u64 {
    text.parse::<Time>().map_or(0, |time| time.0)
}

/// Returns how long a run took or has been running. Other attempts have no recorded end.
pub(super) fn duration_ms(run: &PastRun, now_ms: u64) -> Option<u64> {
    let end = run.done.as_deref().map(time).or_else(|| (run.state == "running").then_some(now_ms));
    Some(end.filter(|_| !run.is_marked)?.saturating_sub(time(&run.begun)))
}

impl Durations {
    /// Returns `None` unless the job has several runs, and one of them has a duration.
    pub(super) fn new(job: &Once, now_ms: u64) -> Option<Self> {
        let longest = job.runs.iter().filter_map(|run| duration_ms(run, now_ms)).max()?.max(1);
        let bar = |(index, run): (usize, &PastRun)| {
            let ms = duration_ms(run, now_ms);
            let height = (ms.unwrap_or(0) * HEIGHT / longest).max(BAR_MIN);
            let took = ms.map(|ms| format!(", {}", span_ms(ms))).unwrap_or_default();
            let title = format!("{}: {}{took}", time_ms(time(&run.begun)), run.describe());
            let class = match run.state {
                "running" => "now",
                "done" => "held",
                _ => "lost",
            };
            Bar { x: index * WIDTH / RUNS_MAX, y: HEIGHT - height, height, class, title }
        };
        let bars = job.runs.iter().enumerate().map(bar).collect();
        (job.runs.len() > 1).then(|| Self { bars, longest: span_ms(longest) })
    }
}
