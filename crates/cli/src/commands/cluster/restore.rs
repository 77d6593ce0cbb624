//! The `cluster restore` command, which creates a new cluster from a backup or from surviving data
//! directories.

use std::time::Duration;

use lockkeeper_node::{Backup, ClusterId, Environment, Member, NodeConfig, OldClients};

use crate::args::Restore;
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::ShellWord;
use crate::output::restore_grace::END_GRACE_COMMAND;
use crate::output::text::{Printable, duration, local_time, now_ms};

/// Creates the data directory and prints the next steps.
pub(crate) async fn run(flags: &Restore) -> Result<u8, Failure> {
    let environment = Environment::system();
    let backup = read(flags, &environment).await?;
    let retired = clusters_to_retire(backup.cluster(), flags)?;
    let members = backup.members();
    let id = flags.id.or_else(|| backup.servers_read().first().copied()).unwrap_or(1);
    check_gone(&members, &left(&backup, id), flags)?;
    check_not_running(&backup.running_members(&environment).await)?;
    let known = backup.longest_lease();
    let clients = match flags.clients_are_stopped {
        true => OldClients::Stopped,
        false => OldClients::LeaseAtMost(flags.longest_lease),
    };
    let config = NodeConfig::new(id, flags.data_dir.clone());
    let restored = backup.retiring(retired.clone()).restore(&config, &environment, clients)?;
    output::line(format!(
        "{} now contains the data for the first server of the new cluster {}",
        flags.data_dir.display(),
        restored.cluster
    ))?;
    output::line(how_to_start(&members, id, flags))?;
    for old in retired {
        output::line(format!(
            "The new cluster retires cluster {old}: its servers stop permanently on contact, \
             unless they run release 0.3.0 or earlier."
        ))?;
    }
    if restored.is_clock_behind {
        output::line(
            "This machine's clock is behind the fencing tokens in the backup. New tokens start \
             2^40 higher, but restoring the same backup again would repeat them. Correct the clock \
             before you restore it again.",
        )?;
    }
    if let OldClients::LeaseAtMost(lease) = clients {
        print_grace_period(lease, config.ttl_max, known)?;
    }
    output::line(
        "When the cluster is running:\n  \
         - Access rules and access tokens are those of the backup, so tokens that were revoked \
         later work again. Review `lockkeeper access ls`, and repeat later changes.\n  \
         - The pauses of jobs are those of the backup, so repeat later pauses and resumes.\n  \
         - `once` jobs that may have run since the backup exit with code 65. Check them, and then \
         run `lockkeeper once trust`. The metric lockkeeper_once_needs_trust is 1 until then.",
    )?;
    Ok(0)
}

/// Reads the backup file, or the most recent state in the `--from-data` directories.
async fn read(flags: &Restore, environment: &Environment) -> Result<Backup, Failure> {
    let Some(file) = &flags.file else {
        let (backup, from) = Backup::from_data_dirs(&flags.from_data, environment).await?;
        output::line(format!(
            "using the most recent state, from {}; that directory is not modified",
            from.display()
        ))?;
        return Ok(backup);
    };
    let failed = |error| Failure::new(Reason::Io, format!("{}: {error}", file.display()));
    Ok(Backup::read(&std::fs::read(file).map_err(failed)?)?)
}

/// Returns the clusters that the new cluster retires. Except in a drill, they include the `old`
/// cluster, whose servers could otherwise return and grant the same locks.
fn clusters_to_retire(old: Option<ClusterId>, flags: &Restore) -> Result<Vec<ClusterId>, Failure> {
    let mut retired = flags.retire.clone();
    match old.filter(|old| !flags.drill && !retired.contains(old)) {
        None => {}
        Some(old) if !flags.from_data.is_empty() => retired.push(old),
        Some(old) => {
            let what = format!("the backup is from cluster {old}, which --retire does not name");
            return Err(Failure::new(Reason::Usage, what).advise(format!(
                "Nothing was restored. To replace that cluster permanently, use --retire {old}. To \
                 test the backup, use --drill."
            )));
        }
    }
    Ok(retired)
}

/// Returns the instructions for starting the new cluster. The restored server reuses the peer
/// address of the old member with the same ID.
fn how_to_start(members: &[Member], id: u64, flags: &Restore) -> String {
    let Restore { data_dir, .. } = flags;
    let own = members.iter().find(|member| member.id == id && !member.peer_address.is_empty());
    let listen = own.map_or_else(String::new, |own| {
        // On its own machine, a host name often resolves to a loopback address.
        let is_ip = own.peer_address.parse::<std::net::SocketAddr>().is_ok();
        let flag = if is_ip { "--listen-peer" } else { "--advertise-peer" };
        format!(" {flag} {}", ShellWord(&own.peer_address))
    });
    let data_dir = data_dir.to_string_lossy();
    let data_dir = ShellWord(&data_dir);
    format!(
        "Start the server with its old configuration and these options: `lockkeeper server --id \
         {id} --data-dir {data_dir}{listen}`. Then start the other servers with empty \
         data directories and either their old `cluster` setting or --join, and add them with \
         `lockkeeper cluster add`. If any server, including this one, has moved, use its new \
         address instead."
    )
}

fn print_grace_period(
    lease: Option<Duration>,
    ttl_max: Duration,
    known: Duration,
) -> Result<(), Failure> {
    let grace_period = lease.unwrap_or(ttl_max);
    let until = now_ms() + u64::try_from(grace_period.as_millis()).unwrap_or(u64::MAX);
    let length = duration(grace_period);
    let until = local_time(until);
    let known = match known.is_zero() {
        true => "The backup has no session with a TTL.".to_owned(),
        false => format!("The longest TTL in the backup is {}.", duration(known)),
    };
    let (qualifier, shorter) = match lease {
        Some(_) => (
            "",
            " If a later session or detached lock had a longer TTL than --longest-lease, its lock \
             could be granted twice, so restore again with that TTL.",
        ),
        None => (
            " (or for the server's `ttl_max`, if configured)",
            " If no later session had a longer TTL, you can shorten the period by restoring with \
             --longest-lease.",
        ),
    };
    output::line(format!(
        "The new cluster grants no locks for {length} after it starts{qualifier}. If you start it \
         now, that is until {until}. Clients of the old cluster may still hold locks during this \
         restore grace period. {known}{shorter} When all old \
         clients are stopped, end the period with {END_GRACE_COMMAND}."
    ))
}

/// Returns the IDs of the old members that do not have to be listed in `--gone`. These are the
/// members whose data directories were read. When restoring from a backup file, the only such
/// member is the one that the restored server replaces.
fn left(backup: &Backup, id: u64) -> Vec<u64> {
    match backup.servers_read() {
        [] => vec![id],
        read => read.to_vec(),
    }
}

/// Checks that `--gone` lists every member of the old cluster that is not in `left`.
fn check_gone(members: &[Member], left: &[u64], flags: &Restore) -> Result<(), Failure> {
    let others = members.iter().filter(|member| !left.contains(&member.id));
    let all: Vec<_> = others.clone().map(|member| member.id.to_string()).collect();
    let all = all.join(",");
    if flags.gone.is_empty() {
        if flags.from_data.is_empty() || all.is_empty() {
            return Ok(());
        }
        let what = "--from-data requires --gone, to confirm that the other old servers are stopped";
        let advice = format!("Stop all other servers permanently, then add --gone {all}.");
        return Err(Failure::new(Reason::Usage, what).advise(advice));
    }
    let forgotten: Vec<_> = others.filter(|member| !flags.gone.contains(&member.id)).collect();
    let unknown = flags.gone.iter().find(|id| members.iter().all(|member| member.id != **id));
    if let Some(id) = unknown {
        let what = format!("--gone {id}: the old cluster had no server {id}");
        return Err(Failure::new(Reason::Usage, what)
            .advise(format!("Its members were: {}.", listed(members))));
    }
    let Some(first) = forgotten.first() else { return Ok(()) };
    let what = format!(
        "--gone does not list server {}, which was also a member of the old cluster",
        first.id
    );
    let what = Failure::new(Reason::Usage, what);
    Err(what.advise(format!("Stop all other servers permanently, then use --gone {all}.")))
}

/// Fails if a server of the old cluster is still running, because both clusters would grant the
/// same locks.
fn check_not_running(running: &[Member]) -> Result<(), Failure> {
    if running.is_empty() {
        return Ok(());
    }
    let what = format!(
        "the old cluster (or a cluster restored from it) is still running: {} responded",
        listed(running)
    );
    Err(Failure::new(Reason::Membership, what).advise(
        "Both clusters would grant the same locks. Stop those servers permanently first. To \
         inspect a backup, restore it on a machine that cannot reach them. Servers with TLS \
         cannot be identified, so also stop empty replacements until the restore has finished.",
    ))
}

fn listed(members: &[Member]) -> String {
    let name =
        |member: &Member| format!("server {} at {}", member.id, Printable(&member.peer_address));
    members.iter().map(name).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_does_not_require_the_gone_flag_for_servers_with_a_data_directory() {
        let member = |id| Member { id, peer_address: format!("server{id}:2380") };
        let members = [1, 2, 3].map(member);
        let is_accepted = |left: &[u64], gone: &[u64]| {
            let flags = Restore {
                file: None,
                from_data: vec!["old".into()],
                data_dir: "new".into(),
                id: None,
                clients_are_stopped: true,
                longest_lease: None,
                gone: gone.to_vec(),
                retire: Vec::new(),
                drill: false,
            };
            check_gone(&members, left, &flags).is_ok()
        };
        assert!(is_accepted(&[2], &[1, 3]) && is_accepted(&[2, 3], &[1]));
        assert!(
            !is_accepted(&[2], &[3]) && !is_accepted(&[2], &[]) && !is_accepted(&[2], &[1, 3, 4])
        );
    }
}
