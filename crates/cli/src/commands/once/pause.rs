//! `once pause` and `once resume`.

use lockkeeper::views::{Once, Pause};
use lockkeeper::{Client, Error, RefusedCode};
use lockkeeper_types::once::timeline::Stamp;
use serde_json::json;

use super::{listing, timing};
use crate::args::{self, Global, Output};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, with_name};
use crate::output::text::{self, Printable, rfc3339, system_time};

pub(super) async fn pause(global: &Global, flags: &args::Pause) -> Result<(), Failure> {
    let name = &*flags.name;
    let client = Target::of(global)?.connect_for_query(global).await?;
    let job = recurring_job(global, &client, name).await?;

    let time = |option: &str, text: &str| timing::time_in_zone(option, text, zone(&job));
    let from = flags.from.as_deref().map(|text| time("--from", text)).transpose()?;
    let until = time("--until", &flags.until)?;
    let paused = client.admin().pause(name, from, until, &flags.reason).await;
    paused.map_err(|error| explain(name, error))?;

    report(global, &client, name, &[]).await
}

pub(super) async fn resume(global: &Global, name: &str) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let job = recurring_job(global, &client, name).await?;

    client.admin().resume(name).await.map_err(|error| explain(name, error))?;

    report(global, &client, name, &Vec::from_iter(remaining(&job))).await
}

async fn recurring_job(global: &Global, client: &Client, name: &str) -> Result<Once, Failure> {
    let register = line(&with_name(&["once", "set-schedule"], name, &["--schedule", "CRON"]));
    if client.admin().get_once(name).await?.is_none() {
        let advice = format!("Check the key. Register a job that has not run with `{register}`.");
        return Err(listing::unknown(name).advise(advice));
    }

    let job = listing::get(global, client, name).await?.0.job;
    if job.is_recurring() {
        return Ok(job);
    }
    let what = "nothing was changed: only a job with a schedule or an interval has pauses";
    Err(Failure::new(Reason::Usage, what).about(name))
}

fn explain(name: &str, error: Error) -> Failure {
    match &error {
        Error::Refused(refused) if refused.code == RefusedCode::BadRequest => {
            let failure = Failure::new(Reason::Usage, error.to_string());
            let show = line(&with_name(&["once", "show"], name, &[]));
            failure.advise(format!("Nothing was changed. `{show}` lists the job's pauses."))
        }
        _ => error.into(),
    }
}

/// Returns the zone in which the job's times are read and shown.
fn zone(job: &Once) -> &str {
    job.schedule.as_ref().map_or("local", |schedule| &schedule.zone)
}

/// Iterates over the present and the planned pauses.
fn remaining(job: &Once) -> impl Iterator<Item = &Pause> {
    job.pauses.iter().filter(|pause| pause.until_stamp_ms > job.now_stamp_ms)
}

/// Prints the pauses that the command has ended, those that remain, and the next run.
async fn report(
    global: &Global,
    client: &Client,
    name: &str,
    ended: &[&Pause],
) -> Result<(), Failure> {
    let read = listing::get(global, client, name).await;
    let (health, _) = read.map_err(|it| it.advise("The change itself was stored."))?;
    let job = &health.job;
    let next = health.timeline(|timeline| timeline.next_run_from(Stamp(job.now_stamp_ms)));
    let next = system_time(next.0 / 1_000 * 1_000);

    if global.output == Output::Json {
        let json = |pause: &Pause| {
            let [from, until] = [pause.from_stamp_ms, pause.until_stamp_ms].map(rfc3339);
            json!({ "from": from, "until": until, "reason": pause.reason })
        };
        return output::document(&json!({
            "key": name,
            "pauses": Vec::from_iter(remaining(job).map(json)),
            "ended": Vec::from_iter(ended.iter().copied().map(json)),
            "next": text::utc_seconds(next),
        }));
    }
    if global.quiet {
        return Ok(());
    }

    let shown = Printable(name);
    for pause in ended {
        let verb = if pause.from_stamp_ms <= job.now_stamp_ms { "ended" } else { "cancelled" };
        output::line(format!("{shown}: {verb} the pause {}", describe(job, pause)))?;
    }
    for pause in remaining(job) {
        output::line(format!("{shown}: paused {}", describe(job, pause)))?;
    }
    if ended.is_empty() && remaining(job).next().is_none() {
        output::line(format!("{shown}: not paused"))?;
    }
    if job.running_for.is_some() && remaining(job).next().is_some() {
        output::line("The run that is in progress continues.")?;
    }
    output::line(format!("next run: {}", text::scheduled_time(next, zone(job))))
}

/// Formats a pause as `from TIME until TIME (REASON)`.
pub(super) fn describe(job: &Once, pause: &Pause) -> String {
    let time = |ms| text::scheduled_time(system_time(ms / 1_000 * 1_000), zone(job));
    let period = format!("from {} until {}", time(pause.from_stamp_ms), time(pause.until_stamp_ms));
    match &*pause.reason {
        "" => period,
        reason => format!("{period} ({})", Printable(reason)),
    }
}
