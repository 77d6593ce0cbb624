//! The `cluster` and `status` commands, which show cluster health and manage members and backups.

mod restore;
mod stores;
mod unretire;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use lockkeeper::views::{Cluster, ClusterInfo, Member};
use lockkeeper::{Admin, printable_url};
use tokio::time::{sleep, timeout};

use crate::args::{ClusterCommand, Global, Output};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::json;
use crate::output::restore_grace;
use crate::output::text::{Printable, count, span};
use crate::output::{self, Rows, stderr_line};

pub(crate) async fn run(global: &Global, command: ClusterCommand) -> Result<u8, Failure> {
    match &command {
        ClusterCommand::Restore(flags) => return restore::run(flags).await,
        ClusterCommand::Unretire { data_dir } => return unretire::run(data_dir),
        _ => {}
    }
    let client = Target::of(global)?.connect(global).await?;
    let admin = client.admin();
    match command {
        ClusterCommand::Status => print_members(global, &client).await?,
        ClusterCommand::Add { members, learner } => add(admin, &members, learner).await?,
        ClusterCommand::Remove { id } => remove(admin, id).await?,
        ClusterCommand::Transfer { id } => {
            admin.transfer_leadership(id).await?;
            match admin.cluster_status().await?.leader {
                Some(leader) => output::line(format!("server {leader} is the leader"))?,
                None => output::line(
                    "leadership was transferred; the responding server does not know the new \
                     leader yet",
                )?,
            }
        }
        ClusterCommand::OnceLimit { size } => {
            admin.set_once_limit(size).await?;
            let used = admin.cluster().await.ok().and_then(|it| it.once_store);
            let usage = used.map(|it| format!("; it uses {}", json::text::usage(it.bytes, size)));
            output::line(format!("the store's limit is set{}", usage.unwrap_or_default()))?;
        }
        ClusterCommand::Snapshot { file } if file.as_os_str() == "-" => {
            if io::stdout().is_terminal() {
                let what = "cannot write a binary backup to a terminal";
                return Err(
                    Failure::new(Reason::Usage, what).advise("Specify a file, or use a pipe.")
                );
            }
            output::make_private()?;
            let backup = admin.backup().await?;
            let mut out = io::stdout().lock();
            out.write_all(&backup)?;
            out.flush()?;
        }
        ClusterCommand::Snapshot { file } => {
            // Check the path first, so that the servers do not create a backup unnecessarily.
            if file.symlink_metadata().is_ok() {
                return Err(not_saved(&file, &io::ErrorKind::AlreadyExists.into()));
            }
            let backup = admin.backup().await?;
            save(&file, &backup).map_err(|error| not_saved(&file, &error))?;
            if !global.quiet {
                output::line(format!("wrote {} bytes to {}", backup.len(), file.display()))?;
            }
        }
        ClusterCommand::EndSilence { .. } => {
            admin.end_silence().await?;
            output::line("the restore grace period has ended; the cluster now grants locks")?;
        }
        ClusterCommand::Restore(_) | ClusterCommand::Unretire { .. } => {}
    }
    Ok(0)
}

async fn print_members(global: &Global, client: &lockkeeper::Client) -> Result<(), Failure> {
    let cluster = require_complete(client.admin().probe_cluster().await?)?;
    match global.output {
        Output::Json => output::document(&json::Cluster::from(&cluster))?,
        Output::Table => {
            summary(&cluster)?;
            feature_level(&cluster)?;
            members(&cluster)?;
        }
    }
    Ok(())
}

/// Converts the error from a membership change to a `Failure`. Adds a recovery hint if the cluster
/// has no quorum.
fn not_changed(error: lockkeeper::Error) -> Failure {
    let is_without_majority = matches!(error, lockkeeper::Error::NoQuorum { .. });
    let failure = Failure::from(error);
    if is_without_majority {
        return failure.advise(
            "Nothing was changed. Restart the other servers. If their data is lost, use \
             --from-data to restore from this server's data (see `lockkeeper cluster restore \
             --help`).",
        );
    }
    failure
}

/// How long to wait for the responding server to apply a membership change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval between progress messages while a new member catches up.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

async fn add(admin: Admin<'_>, members: &[(u64, String)], learner: bool) -> Result<(), Failure> {
    let ids: Vec<u64> = members.iter().map(|(id, _)| *id).collect();
    if learner {
        for (id, address) in members {
            change_with_progress(admin, &[*id], async || admin.add_learner(*id, address).await)
                .await?;
            output::line(format!("server {id} at {address} was added as a learner"))?;
        }
        return Ok(());
    }
    if let [(id, address)] = members {
        change_with_progress(admin, &ids, async || admin.add_member(*id, address).await).await?;
        output::line(format!("server {id} at {address} is now a voter"))?;
    } else {
        change_with_progress(admin, &ids, async || admin.add_members(members).await).await?;
        let ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
        output::line(format!("servers {} are now voters", ids.join(", ")))?;
    }
    advise(admin, &ids).await
}

/// Performs a membership change, and prints progress while the servers in `ids` catch up. If the
/// request times out in the meantime, it is retried. Retrying is safe because the request is
/// idempotent.
async fn change_with_progress(
    admin: Admin<'_>,
    ids: &[u64],
    change: impl AsyncFn() -> Result<(), lockkeeper::Error>,
) -> Result<(), Failure> {
    loop {
        let mut changing = pin!(change());
        let changed = loop {
            tokio::select! {
                changed = &mut changing => break changed,
                () = sleep(PROGRESS_INTERVAL) => {
                    print_progress(admin, ids).await;
                }
            }
        };
        match changed {
            Err(lockkeeper::Error::Unknown { .. }) if print_progress(admin, ids).await => {}
            changed => return changed.map_err(not_changed),
        }
    }
}

/// Prints the replication progress of the servers in `ids` that are not voters yet. Returns `false`
/// if there are none.
async fn print_progress(admin: Admin<'_>, ids: &[u64]) -> bool {
    let Ok(cluster) = admin.cluster_status().await else { return false };
    let is_copying = |it: &&Member| !it.is_voter && ids.contains(&it.node);
    let mut copying = cluster.members.iter().filter(is_copying).peekable();
    let is_any = copying.peek().is_some();
    for member in copying {
        let log = log_of(&cluster, member);
        let log = log.map_or_else(String::new, |log| format!(" (log: {log})"));
        // A failed write to stderr cannot be reported.
        stderr_line(&format!("lockkeeper: replicating data to server {}{log}", member.node));
    }
    is_any
}

async fn remove(admin: Admin<'_>, id: u64) -> Result<(), Failure> {
    admin.remove_member(id).await.map_err(not_changed)?;
    output::line(format!("server {id} was removed from the cluster and can be stopped"))?;
    let voters = voters_after(admin, |voters| voters.iter().all(|it| it.node != id)).await;
    voters.map_or(Ok(()), |voters| print_member_list(&voters))
}

/// Returns the voters once the responding server has applied a change. Returns `None` if that
/// fails, because the change has been made, and only the hints are missing.
async fn voters_after(
    admin: Admin<'_>,
    is_applied: impl Fn(&[Member]) -> bool,
) -> Option<Vec<Member>> {
    let known = async {
        loop {
            let mut voters = admin.cluster_status().await.ok()?.members;
            voters.retain(|member| member.is_voter);
            if is_applied(&voters) {
                return Some(voters);
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(APPLY_TIMEOUT, known).await.ok()?
}

fn print_member_list(voters: &[Member]) -> Result<(), Failure> {
    let list = voters.iter().map(|it| format!("{}={}", it.node, Printable(&it.peer_address)));
    let list = list.collect::<Vec<_>>().join(",");
    output::line(format!("Update the configuration of all servers: --cluster {list}"))
}

/// Prints what the operator should do next after adding servers.
async fn advise(admin: Admin<'_>, ids: &[u64]) -> Result<(), Failure> {
    let all_vote = |voters: &[Member]| ids.iter().all(|id| voters.iter().any(|it| it.node == *id));
    let Some(voters) = voters_after(admin, all_vote).await else { return Ok(()) };
    if voters.len() == 2 {
        output::line(
            "The cluster now has two voters and cannot grant locks if either fails. Add a third.",
        )?;
    }
    output::line("Add the client address of each new server to the URL of all clients.")?;
    output::line(
        "Use the following list instead of --join. Without it, server 1 could bootstrap a second \
         cluster after losing its data.",
    )?;
    print_member_list(&voters)
}

/// Runs `status`, which prints a short summary of cluster health.
pub(crate) async fn status(global: &Global) -> Result<u8, Failure> {
    let target = Target::of(global)?;
    let client = target.connect(global).await?;
    let cluster = require_complete(client.admin().probe_cluster().await?)?;
    match global.output {
        Output::Json => output::document(&json::Cluster::from(&cluster))?,
        Output::Table => {
            output::line(Printable(&printable_url(&target.url())))?;
            summary(&cluster)?;
            super::inspect::explain::print_count(&client).await?;
        }
    }
    Ok(0)
}

/// Fails if access rules have hidden part of the cluster status. The hidden counters are set to
/// zero, so printing them would be misleading.
fn require_complete(cluster: ClusterInfo) -> Result<ClusterInfo, Failure> {
    if !cluster.is_partial {
        return Ok(cluster);
    }
    let what = "permission denied: this client may not see the whole cluster";
    let advice = "`health`, `explain NAME` and `once check --all` work with any permission. For \
                  this command, an administrator can run: lockkeeper access allow NAME read '*'.";
    Err(Failure::new(Reason::Denied, what).advise(advice))
}

fn summary(cluster: &ClusterInfo) -> Result<(), Failure> {
    let waits = cluster.waits_for.as_ref().filter(|_| cluster.leader.is_none());
    let waits = waits.map_or_else(String::new, |what| format!("; {}", Printable(what)));
    if cluster.cluster_id.is_empty() {
        return output::line(format!(
            "server {} has not joined a cluster yet{waits}",
            cluster.node
        ));
    }
    let voters = cluster.members.iter().filter(|member| member.is_voter).count();
    let leader = cluster.leader.map_or_else(
        || "no leader is known".to_owned(),
        |leader| format!("server {leader} leads (term {})", cluster.term),
    );
    let servers = count(voters as u64, "voting server");
    output::line(format!("cluster {}: {servers}; {leader}", cluster.cluster_id))?;
    if cluster.leader.is_none() {
        output::alert(
            "WARNING: this server grants no locks, and its counts may be old; see `lockkeeper \
             explain`",
        )?;
    }
    if let Some(what) = &cluster.expired_certificate {
        let (node, what) = (cluster.node, Printable(what));
        output::alert(format!(
            "WARNING: new TLS connections to server {node} fail, because {what}"
        ))?;
    }
    for server in cluster.servers.iter().filter(|server| server.is_down == Some(true)) {
        output::alert(format!(
            "WARNING: server {} is down, or server {} cannot reach it at {}",
            server.member.node,
            cluster.node,
            Printable(&server.member.peer_address)
        ))?;
    }
    output::line(format!(
        "{} held, {} waiting, on {}; {}",
        count(cluster.hold_count, "lock"),
        cluster.waiter_count,
        count(cluster.lock_count, "name"),
        count(cluster.session_count, "session"),
    ))?;
    stores::describe(cluster).try_for_each(output::line)?;
    if let Some(grace) = &cluster.silence {
        let sentence = restore_grace::describe(grace);
        match grace.old_cluster {
            Some(_) => output::line(sentence)?,
            None => output::line(format!(
                "{sentence}; to end the grace period early, run {}",
                restore_grace::END_GRACE_COMMAND
            ))?,
        }
    }
    output::line(format!(
        "server {} responded: version {}, revision {}{waits}",
        cluster.node,
        Printable(&cluster.version),
        cluster.revision
    ))
}

fn feature_level(cluster: &ClusterInfo) -> Result<(), Failure> {
    let (level, supported) = (cluster.feature_level, cluster.supported_feature_level);
    if cluster.cluster_id.is_empty() {
        Ok(())
    } else if level < supported {
        output::line(format!(
            "feature level {level}; will rise to {supported} when all members are running and \
             support that level"
        ))
    } else {
        output::line(format!("feature level {level}"))
    }
}

fn members(cluster: &ClusterInfo) -> Result<(), Failure> {
    let mut rows = Rows::new(&[">SERVER", "ROLE", "PEER ADDRESS", ">HEARD", ">ROUND TRIP", "LOG"]);
    let is_leading = cluster.leader == Some(cluster.node);
    for server in &cluster.servers {
        let member = &server.member;
        let role = match (member.is_leader, member.is_voter) {
            (true, _) => "leader",
            (false, true) if server.leader_priority == Some(0) => "witness",
            (false, true) => "follower",
            (false, false) => "learner",
        };
        let last_contact = match member.heard_ago {
            _ if member.node == cluster.node => "answers".to_owned(),
            Some(ago) => format!("{} ago", span(ago)),
            None if is_leading => "never".to_owned(),
            None => String::new(),
        };
        let role = if server.is_down == Some(true) { format!("{role}, DOWN") } else { role.into() };
        let address = Printable(&member.peer_address).to_string();
        let unknown = if is_leading { "unknown" } else { "" };
        let log = log_of(cluster, member).unwrap_or_else(|| unknown.to_owned());
        let round_trip = server.round_trip.map_or_else(String::new, milliseconds);
        let cells = vec![member.node.to_string(), role, address, last_contact, round_trip, log];
        rows.add_alert_if(server.is_down == Some(true), cells);
    }
    rows.print("  ")?;
    if let Some(preference) = preference(cluster) {
        output::line(preference)?;
    }
    if let Some(load) = load(cluster) {
        output::line(load)?;
    }
    match cluster.leader {
        Some(leader) if !is_leading && cluster.members.len() > 2 => output::line(format!(
            "Only the leader, server {leader}, knows the logs and round-trip times of all \
             members. Query it for details."
        )),
        _ => Ok(()),
    }
}

fn milliseconds(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1_000.0)
}

/// Describes the preferred leader if the voters' priorities differ. Only the leader knows all
/// priorities.
fn preference(cluster: &ClusterInfo) -> Option<String> {
    let voters = cluster.servers.iter().filter(|server| server.member.is_voter);
    let mut priorities: Vec<(u32, u64)> =
        voters.map(|it| Some((it.leader_priority?, it.member.node))).collect::<Option<_>>()?;
    priorities.sort_unstable_by_key(|&(priority, node)| (std::cmp::Reverse(priority), node));
    let &(greatest, _) = priorities.first()?;
    let best: Vec<String> = priorities
        .iter()
        .take_while(|(priority, _)| *priority == greatest)
        .map(|(_, node)| node.to_string())
        .collect();
    if best.len() == priorities.len() {
        return None;
    }
    let is_leading = cluster.leader.is_some_and(|leader| best.contains(&leader.to_string()));
    let or = best.join(" or ");
    let why = format!(
        "Server {or} is the preferred leader, with the highest leader_priority ({greatest})"
    );
    Some(match is_leading {
        true => format!("The leader has the highest leader_priority ({greatest})."),
        false => {
            format!(
                "{why}. It will become the leader after it has stayed reachable and caught up with \
                 the log."
            )
        }
    })
}

/// Describes each server's share of the requests, and names the server that would be a faster
/// leader. Only the leader collects these statistics.
fn load(cluster: &ClusterInfo) -> Option<String> {
    let shares = cluster.servers.iter().filter_map(|server| {
        let percent = server.request_percent.filter(|percent| *percent > 0)?;
        Some(format!("{percent}% through server {}", server.member.node))
    });
    let shares = shares.collect::<Vec<_>>().join(", ");
    if shares.is_empty() || cluster.servers.len() < 2 {
        return None;
    }
    let better = cluster.servers.iter().find(|server| server.is_better_leader);
    let recommendation = better.map_or_else(String::new, |server| {
        let node = server.member.node;
        format!(
            " Latency would be lower with server {node} as the leader. Leadership will move there \
             if this load persists."
        )
    });
    Some(format!("Recent requests: {shares}.{recommendation}"))
}

/// Describes how much of the log a member has stored. Returns `None` unless the responding server
/// is the leader and the member has responded during its term.
fn log_of(cluster: &Cluster, member: &Member) -> Option<String> {
    let newest = cluster.members.iter().filter_map(|member| member.matched_index).max()?;
    let missing = newest - member.matched_index?;
    Some(match missing {
        0 => "complete".to_owned(),
        _ => format!("lacks {missing} of {newest} entries"),
    })
}

/// Writes a new file durably. The file gets its final name only when it is complete, so a failure
/// leaves no partial file that would block a retry.
fn save(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let directory = parent.unwrap_or_else(|| Path::new("."));
    // Like a server's snapshots, the temporary file is readable only by its owner.
    let mut temporary =
        tempfile::Builder::new().prefix(".lockkeeper-backup-").tempfile_in(directory)?;
    // One large fsync would delay the log of a server that uses the same disk.
    for chunk in bytes.chunks(2 << 20) {
        temporary.write_all(chunk)?;
        temporary.as_file().sync_data()?;
    }
    temporary.as_file().sync_all()?;
    temporary.persist_noclobber(path).map_err(|failed| failed.error)?;
    File::open(directory)?.sync_all()
}

fn not_saved(path: &Path, error: &io::Error) -> Failure {
    let advice = match error.kind() {
        io::ErrorKind::AlreadyExists => "A backup never overwrites a file. Choose another name.",
        io::ErrorKind::StorageFull => {
            "No file was created. Free some space, or choose another disk."
        }
        _ => "No file was created.",
    };
    let why = match error.kind() {
        io::ErrorKind::AlreadyExists => "the file already exists".to_owned(),
        _ => error.to_string(),
    };
    let what = format!("cannot write the backup to {}: {why}", path.display());
    Failure::new(Reason::Io, what).advise(advice)
}
