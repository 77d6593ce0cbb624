//! Lays out the holds of a period as bars.

use lockkeeper_api::History;

use super::html::time_ms;

/// The width of the drawing, in SVG units.
const WIDTH: u64 = 1_000;

/// Each bar is at least this wide, so that a short hold is visible.
const BAR_MIN: u64 = 3;

/// A drawing of holds and gaps.
pub(super) struct Timeline {
    pub(super) bars: Vec<Bar>,
    /// The labels of the start, the middle and the end.
    pub(super) scale: [String; 3],
}

pub(super) struct Bar {
    pub(super) x: u64,
    pub(super) width: u64,
    pub(super) class: &'static str,
    pub(super) title: String,
}

impl Timeline {
    /// Draws the part of the period from `since` to `now` that `history` covers. The drawing starts
    /// shortly before the oldest entry, so that a young lock fills it.
    pub(super) fn new(history: &History, since: u64, now: u64) -> Self {
        let holds = || history.entries.iter().filter(|entry| entry.token.is_some());
        let oldest = holds().filter_map(|it| it.since.or(it.until)).min().map_or(since, |it| it.0);
        let since =
            since.max(oldest.saturating_sub(now.saturating_sub(oldest) / 20)).min(now - 1_000);
        let x = |time: u64| (time.clamp(since, now) - since) * WIDTH / (now - since);
        let bar = |from: u64, to: u64, class, title| {
            let start = x(from).min(WIDTH - BAR_MIN);
            Bar { x: start, width: x(to).saturating_sub(start).max(BAR_MIN), class, title }
        };
        let gaps = history.gaps.iter().filter(|gap| !gap.is_short_only && gap.to.0 > since);
        let gaps =
            gaps.map(|it| bar(it.from.map_or(0, |it| it.0), it.to.0, "gap", it.describe(time_ms)));
        let holds = holds().rev().map(|entry| {
            let until = entry.until.map_or(now, |time| time.0);
            let class = match (&*entry.event, &*entry.reason) {
                ("held", _) => "now",
                (_, "" | "closed") if entry.revoked_by.is_none() => "held",
                _ => "lost",
            };
            let title = format!("{}: {}", entry.client(), entry.outcome());
            bar(entry.since.map_or(until, |time| time.0), until, class, title)
        });
        let scale = [since, since.midpoint(now), now].map(time_ms);
        Self { bars: gaps.chain(holds).collect(), scale }
    }
}
