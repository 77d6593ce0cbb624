//! One page of the history, for one name or for all.

use jiff::civil::DateTime;
use jiff::tz::Offset;
use lockkeeper_api::{History, Time};

use super::paging::{Address, Pager};
use super::timeline::Timeline;
use crate::history::Query;
use crate::inspect::{Error, Result, Scope, Selection};
use crate::web::Fields;

const MINUTE_MS: u64 = 60_000;

pub(super) struct Past {
    pub(super) history: std::result::Result<History, String>,
    /// `None` unless the page shows holds of one name.
    pub(super) timeline: Option<Timeline>,
    /// The requested minute.
    pub(super) at: Option<Time>,
    pub(super) only_incidents: bool,
    pub(super) url: String,
    /// It has no total, because counting would read every file.
    pub(super) pager: Pager,
}

impl Past {
    pub(super) async fn load(
        scope: &Scope,
        address: &Address,
        name: Option<&str>,
        size: usize,
    ) -> Result<Self> {
        let (fields, now) = (&address.fields, scope.now_ms());
        let at = minute(fields)?;
        let (since, until) = at.map_or((0, u64::MAX), |at| (at.0, at.0 + MINUTE_MS - 1));
        let after = fields.value("before", "taken from a link of the console")?;
        let only_incidents = fields.get("incidents").is_some();
        let query = Query { since, until, after, only_incidents, ..Query::latest(size) };
        let contains = fields.text("q").trim().to_owned();
        let history = match since <= now {
            true => {
                let selection = Selection { contains, only_holds: at.is_some() };
                scope.history(name, query, selection).await.map_err(|error| error.details.message)
            }
            false => Err("that time is in the future".to_owned()),
        };
        let older = history.as_ref().ok().and_then(|it| it.next.as_deref());
        let pager = Pager {
            first: after.map(|_| address.with(&[("before", "")])),
            next: older.map(|older| address.with(&[("before", older)])),
            ..Pager::default()
        };
        let drawn = history.as_ref().ok().filter(|_| name.is_some());
        let timeline = drawn.and_then(|history| Timeline::new(history, now));
        Ok(Self { history, timeline, at, only_incidents, url: address.with(&[]), pager })
    }
}

/// Parses the field `at`. If the viewer has chosen local time, `offset` has its minutes from UTC.
fn minute(fields: &Fields) -> Result<Option<Time>> {
    let Some(at) = fields.get("at").filter(|at| !at.is_empty()) else { return Ok(None) };
    let minutes: i16 = fields.value("offset", "a number of minutes")?.unwrap_or(0);
    let parse =
        || Offset::from_seconds(i32::from(minutes) * 60)?.to_timestamp(at.parse::<DateTime>()?);
    let time =
        parse().map_err(|_| Error::bad_request("the time must look like 2026-01-31T03:00"))?;
    Ok(Some(time.into()))
}
