//! The `explain` command, which shows the root causes of problems.

use lockkeeper::Client;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{api, who};
use crate::args::{Explain, Global, Output};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::json::{Explanation, Problem};
use crate::output::text::{Printable, count};
use crate::output::{self, hints};

pub(crate) async fn run(global: &Global, flags: Explain) -> Result<u8, Failure> {
    flags.name.iter().try_for_each(|name| who::check_name(name))?;
    let client = Target::of(global)?.connect_for_query(global).await?;
    let fields = [("name", flags.name), ("skip", flags.skip.map(|skip| skip.to_string()))];
    let mut document: Value = api::get(&client, &api::target("explain", &fields)).await?;
    let mut explanation = Explanation::deserialize(&document)
        .map_err(|error| Failure::new(Reason::Protocol, format!("invalid response: {error}")))?;
    let skip = flags.skip.unwrap_or(0) as usize;
    let (is_whole, end) = (explanation.lock.is_none(), skip + explanation.problems.len());
    let omitted = explanation.problem_count.saturating_sub(end);
    if is_whole && skip == 0 && add_other_servers(&client, &document, &mut explanation).await {
        let Explanation { summary, problems, problem_count, action_count, .. } = &explanation;
        [document["summary"], document["problems"]] = [json!(summary), json!(problems)];
        [document["problem_count"], document["action_count"]] =
            [json!(problem_count), json!(action_count)];
    }
    let needs_action = explanation.action_count > 0;
    if global.output == Output::Json {
        output::document(&document)?;
    } else if needs_action || !is_whole || !global.quiet {
        output::line(&explanation.summary)?;
        explanation.problems.iter().try_for_each(print)?;
        if omitted > 0 {
            let rest = hints::line(&["explain", "--skip", &end.to_string()]);
            output::line(format!("\n… and {omitted} more; see `{rest}`"))?;
        }
        if explanation.is_truncated {
            output::line("\nThe analysis is partial, because too many locks or jobs need it.")?;
        }
    }
    if !is_whole {
        return Ok(0);
    }
    if explanation.is_partial && client.admin().cluster().await?.is_partial {
        let what = "the servers and some names were not inspected: this client may not read `*`";
        let denial = Failure::new(Reason::Denied, what)
            .advise("An administrator can run: lockkeeper access allow NAME read '*'.");
        let reason = if needs_action { Reason::CheckFailed } else { Reason::Denied };
        return Err(denial.with_exit_code(reason.exit_code()));
    }
    Ok(if needs_action { Reason::CheckFailed.exit_code() } else { 0 })
}

/// Prints how many problems need attention, if there are any and the server reports them quickly.
pub(crate) async fn print_count(client: &Client) -> Result<(), Failure> {
    match api::get_optional::<Explanation>(client, &api::target("explain", &[])).await {
        Some(all) if all.action_count > 0 => {
            output::line(format!("{}; see `{}`", all.summary, hints::line(&["explain"])))
        }
        _ => Ok(()),
    }
}

/// Adds the problems that only the other servers in the URL know, such as those of their
/// certificates. Returns whether there are any.
async fn add_other_servers(client: &Client, first: &Value, all: &mut Explanation) -> bool {
    let target = api::target("explain", &[("scope", Some("server".to_owned()))]);
    let (mut asked, mut added) = (vec![first["server"].clone()], Vec::new());
    for response in client.admin().http_get_from_all(&target).await {
        let Ok(own) = api::parse::<Value>(&response) else { continue };
        if !asked.contains(&own["server"]) {
            asked.push(own["server"].clone());
            added.extend(Explanation::deserialize(own).into_iter().flat_map(|it| it.problems));
        }
    }
    let (count, at) = (added.len(), all.problems.iter().take_while(|it| it.lock.is_none()).count());
    all.problems.splice(at..at, added);
    (all.problem_count, all.action_count) = (all.problem_count + count, all.action_count + count);
    all.summary = Explanation::summarize(all.action_count, all.is_truncated);
    count > 0
}

pub(crate) fn print(problem: &Problem) -> Result<(), Failure> {
    let lock = problem.lock.as_ref().map(|lock| format!("{}: ", Printable(lock)));
    let blocked = match problem.blocked_count {
        0 => String::new(),
        waiters => format!("; blocks {}", count(waiters.into(), "waiter")),
    };
    let heading = if problem.needs_action { output::alert } else { output::line };
    heading(format!("\n{}{}{blocked}", lock.unwrap_or_default(), problem.title))?;
    let also = problem.blocked.iter().map(|link| Printable(&link.holder.lock).to_string());
    let also = also.reduce(|all, name| format!("{all}, {name}"));
    let also = also.map(|names| format!("It also blocks the holders of {names}."));
    for (at, sentence) in problem.why.iter().chain(&also).enumerate() {
        output::line(format!("  {:<5}{sentence}", if at == 0 { "why" } else { "" }))?;
    }
    output::line(format!("  do   {}", problem.advice))?;
    for command in
        [&problem.command].into_iter().chain(&problem.repairs).filter(|it| !it.is_empty())
    {
        let words: Vec<_> = command.iter().map(String::as_str).collect();
        output::line(format!("       {}", hints::line(&words)))?;
    }
    Ok(())
}
