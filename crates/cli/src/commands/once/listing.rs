//! Lists the run-once keys that match a filter.

use lockkeeper::views::{Once, OnceState, Onces};
use lockkeeper::{Client, Error};

use crate::args::Age;
use crate::output::text::now_ms;

/// The number of keys fetched per request.
const PAGE: u32 = 1_000;

pub(super) struct Filter<'a> {
    pub(super) prefix: &'a str,
    /// Whether to include completed one-time keys.
    pub(super) all: bool,
    /// Whether to list only interrupted keys.
    pub(super) interrupted: bool,
    /// The latest attempt must have started before this time, in milliseconds since the Unix epoch.
    pub(super) before_ms: Option<u64>,
}

/// Returns the time before which a selected attempt must have started.
pub(super) fn cutoff_ms(age: Age) -> Option<u64> {
    let relative = age.older_than.map(|age| u128::from(now_ms()).saturating_sub(age.as_millis()));
    let absolute = age.before.map(|time| u64::try_from(time.as_millisecond()).unwrap_or(0));
    absolute.or_else(|| u64::try_from(relative?).ok())
}

/// Returns the first `max` matching keys.
pub(super) async fn list(client: &Client, filter: &Filter<'_>, max: usize) -> Result<Onces, Error> {
    let Filter { prefix, all, interrupted, before_ms } = *filter;
    let matches = |key: &Once| {
        (!interrupted || key.state == OnceState::Interrupted)
            && before_ms.is_none_or(|before_ms| key.begun_stamp_ms < before_ms)
    };
    let (mut keys, mut after) = (Vec::new(), None::<String>);
    loop {
        let mut page = client.admin().list_onces(prefix, after.as_deref(), !all, PAGE).await?;
        after = page.items.last().filter(|_| page.more).map(|key| key.name.clone());
        keys.extend(page.items.drain(..).filter(matches));
        if after.is_none() || keys.len() > max {
            page.more = keys.len() > max;
            keys.truncate(max);
            page.items = keys;
            return Ok(page);
        }
    }
}
