//! Reads the records of run-once keys, by name or with a filter.

use lockkeeper::views::{FillingSpace, Once, OnceState};
use lockkeeper::{Client, Error, RefusedCode};
use lockkeeper_api::jobs::JobHealth;

use crate::args::{Age, Global};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, with_name};
use crate::output::json::RestorePeriod;
use crate::output::text::{Printable, local_time, now_ms};

/// The number of keys fetched per request.
const PAGE: u32 = 1_000;

#[derive(Clone, Copy, Default)]
pub(super) struct Filter<'a> {
    pub(super) prefix: &'a str,
    /// The key after which the list starts.
    pub(super) after: Option<&'a str>,
    /// Whether to include completed one-time keys.
    pub(super) all: bool,
    /// Whether to list only interrupted keys.
    pub(super) interrupted: bool,
    /// Whether to list only completed one-time keys. Requires `all`.
    pub(super) completed: bool,
    /// Whether to list only the keys whose expired records still take up space.
    pub(super) expired: bool,
    /// Whether to list only the keys that need attention.
    pub(super) with_problems: bool,
    /// The moment before which unrepaired times are ignored.
    pub(super) since_ms: u64,
    /// The latest attempt must have started before this time, in milliseconds since the Unix epoch.
    pub(super) before_ms: Option<u64>,
}

/// Returns the time before which a selected attempt must have started. An age is measured on the
/// clock that has stamped the records, if any key has the prefix.
pub(super) async fn cutoff_ms(
    client: &Client,
    prefix: &str,
    age: Age,
) -> Result<Option<u64>, Error> {
    let Some(older_than) = age.older_than else {
        return Ok(age.before.map(|time| u64::try_from(time.as_millisecond()).unwrap_or(0)));
    };
    let page = client.admin().list_onces(prefix, None, false, 1).await?;
    let now_ms = page.items.first().map_or_else(now_ms, |job| job.now_stamp_ms);
    Ok(Some(now_ms.saturating_sub(lockkeeper_api::ms(older_than))))
}

/// The result of [`list`].
pub(super) struct Listed {
    pub(super) jobs: Vec<JobHealth>,
    /// The keys whose records are unreadable, whatever the filter.
    pub(super) damaged: Vec<String>,
    pub(super) more: bool,
    pub(super) restore: Option<RestorePeriod>,
    pub(super) filling: Vec<FillingSpace>,
}

/// Returns the first `max` matching keys.
pub(super) async fn list(
    client: &Client,
    filter: &Filter<'_>,
    max: usize,
) -> Result<Listed, Error> {
    let mut jobs = Vec::new();
    let listed = visit(client, filter, max, |job| jobs.push(job)).await?;
    Ok(Listed { jobs, ..listed })
}

/// Like [`list`], but passes each job to `consume` instead of returning it.
pub(super) async fn visit(
    client: &Client,
    filter: &Filter<'_>,
    max: usize,
    mut consume: impl FnMut(JobHealth),
) -> Result<Listed, Error> {
    let Filter { prefix, all, interrupted, completed, expired, with_problems, .. } = *filter;
    let Filter { before_ms, since_ms, .. } = *filter;
    let matches = |JobHealth { job, problems, .. }: &JobHealth| {
        (!interrupted || job.state == OnceState::Interrupted)
            && (!completed || (job.state == OnceState::Done && !job.is_recurring()))
            && (!with_problems || !problems.is_empty())
            && before_ms.is_none_or(|before_ms| job.begun_stamp_ms < before_ms)
    };

    let mut count = 0;
    let mut damaged = Vec::new();
    let mut after = filter.after.map(str::to_owned);
    loop {
        let page = match expired {
            true => client.admin().list_expired_onces(prefix, after.as_deref(), PAGE).await?,
            false => {
                client.admin().list_onces_with_history(prefix, after.as_deref(), !all, PAGE).await?
            }
        };
        damaged.extend(page.damaged);
        after = page.items.last().filter(|_| page.more).map(|key| key.name.clone());
        let restore = page.doubt.map(RestorePeriod::from);
        let health = |job| health(job, restore).since(since_ms);
        for job in page.items.into_iter().map(health).filter(matches) {
            count += 1;
            if count <= max {
                consume(job);
            }
        }
        if after.is_none() || count > max {
            let more = count > max;
            return Ok(Listed { jobs: Vec::new(), damaged, more, restore, filling: page.filling });
        }
    }
}

/// Judges a job by its store's clock, because this machine's may be wrong.
pub(super) fn health(job: Once, restore: Option<RestorePeriod>) -> JobHealth {
    let now_ms = Some(job.now_stamp_ms).filter(|at| *at > 0).unwrap_or_else(now_ms);
    JobHealth::of(job, restore, now_ms)
}

/// Returns a job that must have a record, and the cluster's restore period.
pub(super) async fn get(
    global: &Global,
    client: &Client,
    name: &str,
) -> Result<(JobHealth, Option<RestorePeriod>), Failure> {
    match (client.admin().get_once(name).await?, restore_period(global, client, name).await?) {
        (Some(job), restore) => Ok((health(job, restore), restore)),
        (None, Some(restore)) => Err(unknown(name).advise(restore.describe(local_time))),
        (None, None) => Err(unknown(name)),
    }
}

/// Returns whether a request has failed because the key's record is unreadable.
pub(super) fn is_damaged(error: &Error) -> bool {
    matches!(error, Error::Refused(refused) if refused.code == RefusedCode::Damaged)
}

/// Says that a key's record is unreadable, and how to delete it.
pub(super) fn damage(name: &str) -> String {
    format!(
        "{}: the record is damaged, so the job cannot run. Check its own logs for completed work, \
         and then run `{}`.",
        Printable(name),
        line(&with_name(&["once", "forget"], name, &[]))
    )
}

pub(super) fn unknown(name: &str) -> Failure {
    let what = format!("{}: no record exists for this key", Printable(name));
    Failure::new(Reason::NotFound, what)
        .advise(format!("`{}` lists all recorded keys.", line(&["once", "ls", "--all"])))
}

/// Returns the period for which run records may be missing after a restore, if any.
/// `prefix` only limits the cost of the query.
pub(super) async fn restore_period(
    global: &Global,
    client: &Client,
    prefix: &str,
) -> Result<Option<RestorePeriod>, Failure> {
    // The other backends record no restores, and a list can make them scan all their keys.
    let url = Target::of(global)?.url();
    let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
    if ["etcd", "zookeeper", "consul"].iter().any(|backend| scheme.starts_with(backend)) {
        return Ok(None);
    }
    Ok(client.admin().list_onces(prefix, None, false, 1).await?.doubt.map(Into::into))
}
