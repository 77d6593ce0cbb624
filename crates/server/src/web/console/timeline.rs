//! Lays out the holds of one page of the history as bars.

use lockkeeper_api::{History, Time};

use crate::web::html;

/// Positions are thousandths of the width.
const WIDTH: u64 = 1_000;

/// Each bar is at least this wide, so that a short hold is visible.
const BAR_MIN: u64 = 3;

/// A drawing of holds and gaps.
pub(super) struct Timeline {
    pub(super) bars: Vec<Bar>,
    /// The start, the middle and the end.
    pub(super) scale: [Time; 3],
}

pub(super) struct Bar {
    /// The start and the width, as percentages.
    pub(super) x: String,
    pub(super) width: String,
    pub(super) class: &'static str,
    /// The text in the bar, as far as it fits.
    pub(super) label: String,
    pub(super) title: String,
}

impl Timeline {
    /// Returns `None` if there are no holds.
    pub(super) fn new(history: &History, now: u64) -> Option<Self> {
        let holds = || history.entries.iter().filter(|entry| entry.token.is_some());
        let end = holds().map(|it| it.until.map_or(now, |time| time.0)).max()?;
        let oldest = holds().filter_map(|it| it.since.or(it.until)).min().map_or(end, |it| it.0);
        let start = oldest.min(end.saturating_sub(1_000));
        let x = |time: u64| (time.clamp(start, end) - start) * WIDTH / (end - start).max(1);
        let percent = |x: u64| format!("{}.{}%", x / 10, x % 10);
        let bar = |from: u64, to: u64, class, label, title| {
            let left = x(from).min(WIDTH - BAR_MIN);
            let width = percent(x(to).saturating_sub(left).max(BAR_MIN));
            Bar { x: percent(left), width, class, label, title }
        };
        let gaps = history.gaps.iter().filter(|gap| !gap.is_short_only && gap.to.0 > start);
        let gaps = gaps.map(|gap| {
            bar(gap.from.map_or(0, |it| it.0), gap.to.0, "gap", String::new(), html::gap(gap))
        });
        let holds = holds().rev().map(|entry| {
            let until = entry.until.map_or(end, |time| time.0);
            let class = match entry.until {
                None => "now",
                Some(_) if entry.is_incident() => "lost",
                Some(_) => "held",
            };
            let title = format!("{}: {}", entry.client(), entry.outcome());
            bar(entry.since.map_or(until, |time| time.0), until, class, entry.client(), title)
        });
        let scale = [start, start.midpoint(end), end].map(Time);
        Some(Self { bars: gaps.chain(holds).collect(), scale })
    }
}
