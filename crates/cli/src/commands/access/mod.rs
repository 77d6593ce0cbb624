//! The `access` commands, which manage access rules, access tokens and quotas.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};

use lockkeeper::views::HolderInfo;
use lockkeeper::{
    Access, AccessChange, AccessLogEntry, AccessRule, Client, RefusedCode, SessionId,
};

use self::file::Rule;
use self::rules::{EVERY_NAME, check_name, command_of, describe_rule, name_or_default, right_name};
use crate::args::{AccessCommand, Global, Output, Permission, Quota, Quotas, Right, Token};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{ShellWord, line, option};
use crate::output::text::{Printable, count, local_time, span};
use crate::output::{self, Rows, stderr_line};

mod file;
mod json;
mod rules;

/// The maximum number of valid access tokens per client.
const TOKENS_MAX: u32 = 2;

/// The maximum number of times that `withdraw --end` lists an identity's locks and ends their
/// sessions.
const END_ROUNDS_MAX: usize = 100;

pub(crate) async fn run(global: &Global, command: AccessCommand) -> Result<u8, Failure> {
    let client = Target::of(global)?.connect(global).await?;
    match command {
        AccessCommand::Ls => list(global, &client.admin().access().await?)?,
        AccessCommand::Token(token) => create_token(&client, token).await?,
        AccessCommand::Allow { id, what: Permission { right, name } } => {
            check_name(name.as_deref())?;
            let rule = AccessRule { id, right: right.into(), name: name_or_default(right, name)? };
            let message = format!("{} may {}", Printable(&rule.id), describe_rule(&rule));
            client.admin().change_access(&[AccessChange::Allow(rule)], None).await?;
            output::line(message)?;
        }
        AccessCommand::Withdraw { id, name, end } => withdraw(&client, id, name, end).await?,
        AccessCommand::Quota(quotas) => set_quotas(&client, quotas).await?,
        AccessCommand::Test { id, what: Permission { right, name } } => {
            return test(&client, &id, right, &name_or_default(right, name)?).await;
        }
        AccessCommand::Log => log(global, &client.admin().access().await?.log)?,
        AccessCommand::Apply { file, dry_run, without_admin } => {
            apply(&client, &file::read(&file)?, dry_run, without_admin).await?
        }
    }
    Ok(0)
}

fn list(global: &Global, access: &Access) -> Result<(), Failure> {
    if global.output == Output::Json {
        return output::document(&json::Access::from(access));
    }
    if access.rules.is_empty() {
        output::line(
            "# there are no rules: only local administrators on the server machines have access",
        )?;
    } else {
        let mut rows = Rows::new(&["# ID", "RIGHT", "NAME"]);
        for AccessRule { id, right, name } in &access.rules {
            rows.add(vec![
                ShellWord(id).to_string(),
                right_name(*right).to_owned(),
                ShellWord(name).to_string(),
            ]);
        }
        rows.print("")?;
    }
    let token = |(name, count): &(String, u32)| match count {
        1 => name.clone(),
        count => format!("{name} ({count})"),
    };
    let tokens: Vec<_> = access.tokens.iter().map(token).collect();
    if !tokens.is_empty() {
        output::line(format!("# tokens: {}", tokens.join(", ")))?;
    }
    for quota in &access.session_quotas {
        let (id, max) = (Printable(&quota.id), count(quota.sessions_max.into(), "session"));
        output::line(format!("# quota: {id} uses {} of {max}", quota.sessions))?;
    }
    for quota in &access.byte_quotas {
        let (id, max) = (Printable(&quota.id), count(quota.bytes_max, "byte"));
        output::line(format!("# quota: {id} stores {} of {max}", quota.bytes))?;
    }
    if !access.is_enforced {
        output::line(
            "# this server does not enforce access rules: it runs with --insecure or without --tls",
        )?;
    }
    Ok(())
}

async fn set_quotas(client: &Client, quotas: Quotas) -> Result<(), Failure> {
    let Quotas { id, sessions, bytes } = quotas;
    let (mut changes, mut messages) = (Vec::new(), Vec::new());
    if let Some(Quota(sessions_max)) = sessions {
        changes.push(AccessChange::SetSessionQuota { id: id.clone(), sessions_max });
        messages.push(match sessions_max {
            Some(max) => format!("may have {}", count(max.into(), "session")),
            None => "has no session quota".to_owned(),
        });
    }
    if let Some(Quota(bytes_max)) = bytes {
        changes.push(AccessChange::SetByteQuota { id: id.clone(), bytes_max });
        messages.push(match bytes_max {
            Some(max) => format!("may store {}", count(max, "byte")),
            None => "has no byte quota".to_owned(),
        });
    }
    client.admin().change_access(&changes, None).await?;
    output::line(format!("{} {}", Printable(&id), messages.join(" and ")))
}

async fn create_token(client: &Client, token: Token) -> Result<(), Failure> {
    let Token { name, right, on, only, end_older } = token;
    check_name(on.as_deref())?;
    let rules = match right {
        Some(right) => vec![(right.into(), name_or_default(right, on)?)],
        None => Vec::new(),
    };
    if !only && !end_older {
        let tokens = client.admin().access().await?.tokens;
        if tokens.iter().any(|(of, count)| *of == name && *count >= TOKENS_MAX) {
            let what = format!("{name} already has the maximum of {TOKENS_MAX} access tokens");
            return Err(Failure::new(Reason::Usage, what).advise(
                "Use --end-older to revoke the older token, or --only to revoke both. Clients \
                 that use a revoked token can no longer renew their locks.",
            ));
        }
    }
    output::make_private()?;
    let url = client.admin().new_token(&name, only, &rules).await?;
    // On a terminal, add `export` so that the line can be pasted into a shell and reach its child
    // processes.
    let export = if io::stdout().is_terminal() { "export " } else { "" };
    output::line(format!("{export}LOCKKEEPER_URL={url}"))?;
    if rules.is_empty() && !client.admin().access().await?.rules.iter().any(|it| it.id == name) {
        stderr_line(&format!(
            "{name} has no permissions yet. Grant one with: {}",
            line(&["access", "allow", &name, "write", "NAME"])
        ));
    }
    Ok(())
}

/// The message for an administrator who has withdrawn their own `admin` permission.
const NO_ADMINISTRATOR: &str = "You are no longer an administrator. To create one, run as root on \
                                a server machine: lockkeeper --url unix:DATA_DIR/admin.sock access \
                                token NAME admin";

/// Returns the changes that remove either a single rule, or all of an identity's rules and access
/// tokens.
async fn withdrawals(
    client: &Client,
    id: &str,
    name: Option<&str>,
) -> Result<Vec<AccessChange>, Failure> {
    let rule = |name: &str| AccessChange::Withdraw { id: id.to_owned(), name: name.to_owned() };
    if let Some(name) = name {
        return Ok(vec![rule(name)]);
    }
    let access = client.admin().access().await?;
    let own = access.rules.iter().filter(|rule| rule.id == id);
    let has_token = access.tokens.iter().any(|(name, _)| name == id);
    let tokens = has_token.then(|| AccessChange::RemoveTokens(id.to_owned()));
    Ok(own.map(|own| rule(&own.name)).chain(tokens).collect())
}

async fn withdraw(
    client: &Client,
    id: String,
    name: Option<String>,
    end: bool,
) -> Result<(), Failure> {
    let admin = client.admin();
    let changes = withdrawals(client, &id, name.as_deref()).await?;
    if changes.is_empty() && !end {
        let what = format!("{} has no rules and no access tokens", Printable(&id));
        return Err(Failure::new(Reason::NotFound, what));
    }
    let changes = match admin.change_access(&changes, None).await {
        Ok(()) => changes,
        // The rule was already withdrawn, but `--end` must still end the sessions.
        Err(lockkeeper::Error::Refused(refused))
            if refused.code == RefusedCode::NotFound && end =>
        {
            Vec::new()
        }
        Err(lockkeeper::Error::Refused(refused)) if refused.code == RefusedCode::NotFound => {
            let on = name.as_deref().unwrap_or_default();
            let what = format!("{} has no rule for {}", Printable(&id), Printable(on));
            let advice = format!("See `{}`.", line(&["access", "ls"]));
            return Err(Failure::new(Reason::NotFound, what).advise(advice));
        }
        Err(error) => return Err(error.into()),
    };
    for change in &changes {
        let what = match change {
            AccessChange::Withdraw { name, .. } => format!("its rule for {}", ShellWord(name)),
            _ => "its tokens".to_owned(),
        };
        output::line(format!("withdrawn from {}: {what}", Printable(&id)))?;
    }
    let scope = name.as_deref().unwrap_or(EVERY_NAME);
    let held = match admin.held_by(&id, scope).await {
        // The administrator has just withdrawn their own permission.
        Err(lockkeeper::Error::Refused(refused)) if refused.code == RefusedCode::NotAllowed => {
            return output::line(NO_ADMINISTRATOR);
        }
        held => held?,
    };
    if !held.is_empty() {
        output::line(format!("{} still holds these locks:", Printable(&id)))?;
        show_held(&held)?;
        if end {
            end_holders(client, &id, scope, held).await?;
        } else {
            output::line(
                "The client can release these locks but cannot acquire new ones. To end its \
                 sessions now, use --end.",
            )?;
        }
    }
    // This is only a hint, so its failure must not fail the command.
    if name.is_none()
        && let Ok(left) = admin.count_sessions_of(&id).await
        && left.count > 0
    {
        let (left, command) = (count(left.count, "session"), end_all_command(&id));
        output::line(format!("{} still has {left}. To end them all: {command}", Printable(&id)))?;
    }
    Ok(())
}

fn end_all_command(id: &str) -> String {
    let identity = option("--identity", id);
    line(&Vec::from_iter(["session", "end"].into_iter().chain(identity.iter().map(String::as_str))))
}

/// Ends the sessions in `held`, and repeats until the identity holds no lock under `scope`. One
/// round may not suffice: the list has a size limit, and a freed lock may pass to another session
/// of the same identity.
async fn end_holders(
    client: &Client,
    id: &str,
    scope: &str,
    mut held: Vec<HolderInfo>,
) -> Result<(), Failure> {
    let admin = client.admin();
    for _ in 0..END_ROUNDS_MAX {
        let sessions: BTreeSet<_> = held.iter().map(|held| held.session.0).collect();
        for session in sessions.into_iter().map(SessionId) {
            match admin.revoke_session(session, true).await {
                // The session has already ended.
                Err(lockkeeper::Error::Refused(refused))
                    if refused.code == RefusedCode::UnknownSession => {}
                ended => ended?,
            }
            output::line(format!("session {session} ended"))?;
        }
        held = admin.held_by(id, scope).await?;
        if held.is_empty() {
            return Ok(());
        }
    }
    let what = format!("{} still holds locks under {}", Printable(id), Printable(scope));
    let advice = format!("To end all of its sessions: {} --now", end_all_command(id));
    Err(Failure::new(Reason::Busy, what).advise(advice))
}

fn show_held(held: &[HolderInfo]) -> Result<(), Failure> {
    let mut rows = Rows::new(&["LOCK", "TOKEN", ">FOR", "SESSION"]);
    for hold in held {
        rows.add(vec![
            Printable(&hold.lock).to_string(),
            hold.token.to_string(),
            span(hold.held),
            hold.session.to_string(),
        ]);
    }
    rows.print("  ")
}

async fn test(client: &Client, id: &str, right: Right, name: &str) -> Result<u8, Failure> {
    let rule = client.admin().test_access(id, right.into(), name).await?;
    let requested = AccessRule { id: id.to_owned(), right: right.into(), name: name.to_owned() };
    let what = match &*requested.name {
        EVERY_NAME => describe_rule(&requested),
        name => format!("{} {}", right_name(requested.right), Printable(name)),
    };
    match rule {
        Some(AccessRule { id: of, right, name }) => {
            let (of, name, right) = (ShellWord(&of), ShellWord(&name), right_name(right));
            output::line(format!(
                "yes: {} may {what}, by the rule {of} {right} {name}",
                Printable(id)
            ))?;
            Ok(0)
        }
        None => {
            output::line(format!("no: no rule lets {} {what}", Printable(id)))?;
            Ok(Reason::Denied.exit_code())
        }
    }
}

fn log(global: &Global, entries: &[AccessLogEntry]) -> Result<(), Failure> {
    if global.output == Output::Json {
        return output::document(&entries.iter().map(json::Change::from).collect::<Vec<_>>());
    }
    if entries.is_empty() {
        return output::line("the access log is empty");
    }
    let mut rows = Rows::new(&["WHEN", "WHO", "WHAT"]);
    for AccessLogEntry { stamp_ms, by, change, .. } in entries {
        let by = if by.is_empty() { "a server's own machine" } else { by };
        rows.add(vec![local_time(*stamp_ms), Printable(by).to_string(), command_of(change)]);
    }
    rows.print("")
}

async fn apply(
    client: &Client,
    wanted: &[Rule],
    dry_run: bool,
    without_admin: bool,
) -> Result<(), Failure> {
    let access = client.admin().access().await?;
    let has_admin =
        |rules: &[Rule]| rules.iter().any(|rule| rule.right == lockkeeper::Right::Admin);
    if !without_admin && has_admin(&access.rules) && !has_admin(wanted) {
        let what = "the file leaves no administrator, so nothing was changed";
        return Err(Failure::new(Reason::Usage, what).advise(
            "Add a line such as: me admin '*'. If this is intended, use --without-admin.",
        ));
    }
    let changes = file::changes(&access.rules, wanted);
    for change in &changes {
        output::line(command_of(change))?;
    }
    if changes.is_empty() {
        return output::line("the rules already match the file");
    }
    if dry_run {
        return output::line("Nothing was changed (--dry-run).");
    }
    client.admin().change_access(&changes, Some(access.version)).await?;
    output::line(format!("{} made", count(changes.len() as u64, "change")))
}
