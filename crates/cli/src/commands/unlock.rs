//! The `unlock` command, which shows a lock's holder and next waiter, and then revokes the hold.

use std::io::{self, IsTerminal};
use std::ops::Deref;
use std::time::Duration;

use lockkeeper::views::{Hold, LockInfo};
use lockkeeper::{Client, Error};
use lockkeeper_api::DETACHED_LABEL;
use tokio::time::timeout;

use crate::args::{Confirmation, Global, Unlock};
use crate::commands::inspect::{api, who};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, with_name};
use crate::output::prompt::confirm;
use crate::output::text::{Printable, describe_holder, session, span};
use crate::output::{self, json};

/// How much longer than the TTL to wait for the lock to be released. The margin is needed because
/// the cluster expires a session shortly after its lease ends.
const EXPIRY_MARGIN: Duration = Duration::from_secs(5);

/// The maximum number of holders and waiters fetched to select the hold.
const PREVIEW_MAX: u32 = 1_000;

pub(crate) async fn run(global: &Global, flags: Unlock) -> Result<u8, Failure> {
    let client = Target::of(global)?.connect(global).await?;
    let backend = client.promises().engine;
    if backend != "lockkeeper" {
        let what =
            format!("cannot revoke a lock on {backend}: `unlock` requires a Lockkeeper server");
        let advice = "Stop the holder's process instead, which `lockkeeper who` shows. It then \
                      stops its command and releases the lock.";
        return Err(Failure::new(Reason::Unsupported, what).advise(advice));
    }
    let lock = client.admin().lock(&flags.name, PREVIEW_MAX).await?;
    let hold = choose(&flags, lock.as_ref())?;
    let (name, if_token, now) = (flags.name.clone(), hold.token, flags.consent.now);
    let request = json::Unlock { name, if_token, now, reason: String::new(), dry_run: true };
    api::print_preview(&api::preview(&client, "unlock", &request).await?)?;
    if confirm(flags.consent, "Revoke this lock?")? {
        revoke(&client, hold, &flags).await?;
    }
    Ok(0)
}

/// Selects the hold to revoke.
fn choose<'a>(flags: &Unlock, lock: Option<&'a LockInfo>) -> Result<&'a Hold, Failure> {
    let name = Printable(&flags.name);
    let holds = lock.map_or(&[][..], |lock| &lock.holders);
    let Some(oldest) = holds.first() else {
        let what = format!("{name} is not held");
        return Err(Failure::new(Reason::StaleToken, what));
    };
    if let Some(clients) = lock.and_then(|lock| who::clients(lock.protocol)) {
        let what = format!(
            "cannot revoke {name}: the lock is used by {clients}, which do not support revocation"
        );
        let advice = format!(
            "Nothing was changed. To release the lock, end the holder's session: `{}`.",
            line(&["session", "end", &session(oldest.session, oldest.znode.as_deref())])
        );
        return Err(Failure::new(Reason::Usage, what).advise(advice));
    }
    let by = format!("the lock is held by {}, token {}", describe_holder(oldest), oldest.token);
    // `--if-token` is optional for a dry run, or if the user confirms the hold interactively.
    let is_shown = flags.consent.dry_run || !flags.consent.yes && io::stdin().is_terminal();
    let only = (is_shown && holds.len() == 1).then_some(oldest.token);
    let Some(token) = flags.if_token.or(only) else {
        let what = format!("--if-token is required to revoke {name}: {by}");
        let advice = format!(
            "Specify the fencing token, so that a newer hold is not revoked by mistake: `{}`.",
            line_with_token(flags, oldest.token)
        );
        return Err(Failure::new(Reason::Usage, what).advise(advice));
    };
    holds.iter().map(Deref::deref).find(|hold| hold.token == token).ok_or_else(|| {
        let what = format!("{name} has no current hold with token {token}: {by}");
        Failure::new(Reason::StaleToken, what).advise("Nothing was changed.")
    })
}

/// Returns this command's line with `--if-token` added.
fn line_with_token(flags: &Unlock, token: u64) -> String {
    let (token, reason) = (token.to_string(), format!("--reason={}", flags.reason));
    let Confirmation { yes, dry_run, now } = flags.consent;
    let has_reason = !flags.reason.is_empty();
    let options = [(yes, "--yes"), (dry_run, "--dry-run"), (now, "--now"), (has_reason, &reason)];
    let mut words = vec!["--if-token", &token];
    words.extend(options.into_iter().filter_map(|(is_set, option)| is_set.then_some(option)));
    line(&with_name(&["unlock"], &flags.name, &words))
}

/// Revokes a hold and waits until the lock is released.
async fn revoke(client: &Client, hold: &Hold, flags: &Unlock) -> Result<(), Failure> {
    // Start the watch before the revocation, so that the release event is not missed.
    let mut events = client.admin().watch(&hold.lock).await?;
    client
        .admin()
        .revoke_with_reason(&hold.lock, hold.token, flags.consent.now, &flags.reason)
        .await?;
    if is_detached(hold) && !flags.consent.now {
        let (name, left) = (Printable(&hold.lock), remaining(hold));
        return output::line(format!(
            "{name}: revoked, and released in {left}, or one TTL after a leader change. If its \
             work has ended, add --now"
        ));
    }
    let released = async {
        loop {
            let event = events.next().await?;
            if event.token == Some(hold.token)
                && matches!(event.event.as_str(), "released" | "lost")
            {
                return Ok::<_, Error>(event);
            }
        }
    };
    let name = Printable(&hold.lock);
    match timeout(hold.ttl + EXPIRY_MARGIN, released).await {
        Ok(Ok(event)) if event.event == "released" => {
            output::line(format!("{name}: released by its holder"))
        }
        Ok(Ok(event)) => output::line(format!("{name}: revoked ({})", event.reason)),
        Ok(Err(_)) | Err(_) => output::line(format!(
            "{name}: revocation requested, but the lock has not been released yet (see `{}`)",
            line(&with_name(&["who"], &hold.lock, &[]))
        )),
    }
}

fn is_detached(hold: &Hold) -> bool {
    hold.owner.labels.iter().any(|(key, _)| key == DETACHED_LABEL)
}

fn remaining(hold: &Hold) -> String {
    span(hold.lease_left.unwrap_or(hold.ttl))
}
