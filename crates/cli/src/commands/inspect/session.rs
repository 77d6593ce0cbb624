//! The `session ls`, `session show` and `session end` commands.

use lockkeeper::views::SessionDetails;
use lockkeeper::{Client, SessionId};

use super::api;
use crate::args::{Confirmation, Global, Output, SessionCommand};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::line;
use crate::output::json;
use crate::output::prompt::confirm;
use crate::output::text::{Printable, count, local_time, mode, span};
use crate::output::{self, Rows};

/// The number of sessions fetched per request.
const PAGE: u32 = 1_000;

pub(crate) async fn run(global: &Global, command: SessionCommand) -> Result<u8, Failure> {
    let client = Target::of(global)?.connect(global).await?;
    match command {
        SessionCommand::Ls { max } => list(global, &client, max).await?,
        SessionCommand::Show { id } => show(global, &client, id).await?,
        SessionCommand::End { id: Some(id), consent, reason, .. } => {
            end(&client, id, consent, &reason).await?
        }
        // The argument parser requires an identity if there is no session ID.
        SessionCommand::End { id: None, identity, consent, .. } => {
            end_all(&client, &identity.unwrap_or_default(), consent).await?;
        }
    }
    Ok(0)
}

async fn list(global: &Global, client: &Client, max: usize) -> Result<(), Failure> {
    let (mut sessions, mut more) = (Vec::new(), true);
    while more && sessions.len() < max {
        let after = sessions.last().map(|session: &SessionDetails| session.id);
        let page = client.admin().sessions(after, PAGE).await?;
        more = page.more && !page.items.is_empty();
        sessions.extend(page.items);
    }
    more |= sessions.len() > max;
    sessions.truncate(max);
    if global.output == Output::Json {
        let total = (!more).then_some(sessions.len());
        let sessions = sessions.iter().map(Into::into).collect();
        return output::document(&json::Sessions { sessions, total, more });
    }
    if sessions.is_empty() {
        return if global.quiet { Ok(()) } else { output::line("there are no sessions") };
    }
    let mut rows = Rows::new(&["SESSION", "WHO", "PROGRAM", "SINCE", "LEASE", ">ITEMS"]);
    for session in &sessions {
        rows.add_alert_if(
            session.is_revoked,
            vec![
                session.id.to_string(),
                match &session.proven {
                    Some(id) => format!("{}: {}", Printable(id), session.owner),
                    None => session.owner.to_string(),
                },
                Printable(&session.owner.program).to_string(),
                local_time(session.opened_stamp_ms),
                json::Session::from(session).lease().replace("never expires", "NEVER EXPIRES"),
                session.item_count.to_string(),
            ],
        );
    }
    rows.print("")?;
    if more {
        output::line(format!("… output limited to {max} sessions; raise --max to see more"))?;
    }
    Ok(())
}

async fn show(global: &Global, client: &Client, id: SessionId) -> Result<(), Failure> {
    let session = find(client, id).await?;
    match global.output {
        Output::Json => output::document(&json::Session::from(&session)),
        Output::Table => print_text(&session),
    }
}

async fn find(client: &Client, id: SessionId) -> Result<SessionDetails, Failure> {
    client.admin().session(id).await?.ok_or_else(|| {
        Failure::new(Reason::NotFound, format!("there is no session {id}")).advise(format!(
            "The session may have ended. `{}` lists the live sessions.",
            line(&["session", "ls"])
        ))
    })
}

fn print_text(session: &SessionDetails) -> Result<(), Failure> {
    output::line(format!("session {} of {}", session.id, session.owner))?;
    let mut rows = Rows::new(&[]);
    let mut add = |what: &str, value: String| rows.add(vec![what.to_owned(), value]);
    if let Some(id) = &session.proven {
        add("identity", Printable(id).to_string());
    }
    if !session.owner.program.is_empty() {
        add("program", Printable(&session.owner.program).to_string());
    }
    add("since", local_time(session.opened_stamp_ms));
    add(
        "lease",
        match session.ttl.is_zero() {
            true => "never expires; only its client or an operator can end it".to_owned(),
            false => json::Session::from(session).lease(),
        },
    );
    rows.print("  ")?;
    items(session)
}

/// Prints the locks that a session holds or waits for.
fn items(session: &SessionDetails) -> Result<(), Failure> {
    if session.holds.is_empty() && session.waits.is_empty() {
        return output::line("the session holds no locks and has no queued requests");
    }
    let mut rows = Rows::new(&["LOCK", "MODE", "STATE", ">FOR"]);
    for hold in &session.holds {
        let state = format!("held, token {}", hold.token);
        let lock = Printable(&hold.lock).to_string();
        rows.add(vec![lock, mode(hold.mode), state, span(hold.held)]);
    }
    for wait in &session.waits {
        let state = format!("waiting, place {}", wait.place);
        let lock = Printable(&wait.lock).to_string();
        rows.add(vec![lock, mode(wait.mode), state, span(wait.waited)]);
    }
    rows.print("  ")?;
    let shown = session.holds.len() + session.waits.len();
    let all = usize::try_from(session.item_count).unwrap_or(usize::MAX);
    if all > shown { output::line(format!("  … and {} more", all - shown)) } else { Ok(()) }
}

async fn end(
    client: &Client,
    id: SessionId,
    consent: Confirmation,
    reason: &str,
) -> Result<(), Failure> {
    let (now, dry_run) = (consent.now, true);
    let request = json::EndSession { id: id.to_string(), now, reason: String::new(), dry_run };
    api::print_preview(&api::preview(client, "end-session", &request).await?)?;
    if !confirm(consent, "End this session?")? {
        return Ok(());
    }
    client.admin().revoke_session_with_reason(id, consent.now, reason).await?;
    // The session has been revoked, whether or not this query succeeds.
    let has_ended = now || matches!(client.admin().session(id).await, Ok(None));
    output::line(if has_ended { "ended" } else { "asked to end" })
}

async fn end_all(client: &Client, identity: &str, consent: Confirmation) -> Result<(), Failure> {
    let (admin, shown) = (client.admin(), Printable(identity));
    let found = admin.count_sessions_of(identity).await?;
    if found.count == 0 {
        return output::line(format!("{shown} has no sessions"));
    }
    output::line(format!("{shown} has {}", count(found.count, "session")))?;
    let ttl = span(found.longest_ttl);
    output::line(if consent.now {
        format!(
            "The sessions will lose their locks immediately. Mutual exclusion is not guaranteed \
             for up to {ttl}, because the clients may not notice until then."
        )
    } else {
        format!(
            "The sessions can no longer be renewed. Each ends when its client closes it or its TTL \
             expires, after {ttl} at the latest. To end them immediately, use --now."
        )
    })?;
    // The server counts a session without a TTL as one that lasts for centuries.
    if !consent.now && found.longest_ttl.as_secs() > u32::MAX.into() {
        output::line("Consul sessions without a TTL end immediately.")?;
    }
    if !confirm(consent, "End these sessions?")? {
        return Ok(());
    }
    let revoked = admin.revoke_sessions_of(identity, consent.now).await.map_err(|error| {
        Failure::from(error).advise("Some sessions may have been revoked. Run the command again.")
    })?;
    let outcome = if consent.now { "ended" } else { "asked to end" };
    output::line(format!("{} {outcome}", count(revoked.count, "session")))
}
