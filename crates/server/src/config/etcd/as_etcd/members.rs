//! Derives the node ID and the cluster membership from etcd member names and URLs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use lockkeeper_node::{Environment, Member, member_in};

use super::flags::Flags;
use crate::config::Settings;
use crate::config::etcd::url::Url;

/// Returns the `id`, `cluster` and `join` settings for the member `name` with peer URL `own`.
///
/// Initial members are numbered in name order, so each server may list them in any order. An
/// existing data directory keeps its node ID.
pub(super) fn settings(
    flags: &Flags,
    name: &str,
    own: &Url,
    data_dir: &Path,
) -> Result<Settings, String> {
    let is_existing = flags.get("initial-cluster-state", |state| match state {
        "new" | "existing" => Ok(state == "existing"),
        _ => Err("expected new or existing".to_owned()),
    })?;
    let joining = |id| Settings { id: Some(id), join: Some(true), ..Settings::default() };
    let first_start = match is_existing {
        Some(true) => Ok(joining(own.joining_id())),
        _ => bootstrap_settings(flags, name, own),
    };
    check_directory(flags, name, own, data_dir)?;
    match member_in(data_dir, &*Environment::system().disk) {
        Some(id) if !first_start.as_ref().is_ok_and(|it| it.id == Some(id)) => Ok(joining(id)),
        _ => first_start,
    }
}

/// Rejects a data directory that could cause a lock to be granted twice. Such directories result
/// from following the usual etcd procedures: keeping existing etcd data, or restoring a backup on
/// several members.
fn check_directory(flags: &Flags, name: &str, own: &Url, data_dir: &Path) -> Result<(), String> {
    let has = |part| fs::read_dir(data_dir.join(part)).is_ok_and(|mut all| all.next().is_some());
    let shown = data_dir.display();
    if data_dir.join("member").is_dir() && (has("log") || has("snapshots")) {
        return Err(format!(
            "{shown} contains Lockkeeper's data, and also a `member` directory that etcd created. \
             Neither program sees the other's keys or locks. If etcd was started here by mistake, \
             stop its clients, move {shown}/member elsewhere and start again: Lockkeeper's data is \
             intact. If etcd has the current data, copy it with `lockkeeper etcd import`"
        ));
    }
    if data_dir.join("member").is_dir() {
        return Err(format!(
            "{shown} contains etcd data, which Lockkeeper cannot read: starting with this \
             directory would lose the keys and grant locks that are already held. While etcd is \
             running, copy its data to a new directory with `lockkeeper etcd import`"
        ));
    }
    let is_just_restored = has("snapshots") && !has("log");
    if is_just_restored
        && flags.get("initial-cluster", initial_members)?.is_some_and(|it| it.len() > 1)
    {
        return Err(format!(
            "{shown} was restored or imported as a single-member cluster. If several members \
             started from such directories, each would grant the same locks. Start ONE of them, \
             using --initial-cluster {name}={own} for its first start. Add the others with \
             `etcdctl member add`, and start them with empty directories and \
             --initial-cluster-state existing"
        ));
    }
    Ok(())
}

fn bootstrap_settings(flags: &Flags, name: &str, own: &Url) -> Result<Settings, String> {
    let alone = || BTreeMap::from([(name.to_owned(), own.clone())]);
    // Configuration files often repeat etcd's default, which means this server regardless of its
    // name.
    let is_given = flags.text("initial-cluster") != Some("default=http://localhost:2380");
    let initial_members =
        flags.get("initial-cluster", initial_members)?.filter(|_| is_given).unwrap_or_else(alone);
    let Some((id, (_, listed))) = (1..).zip(&initial_members).find(|(_, (its, _))| *its == name)
    else {
        return Err(format!("--initial-cluster does not list this server's --name, {name:?}"));
    };
    let spelt_out = |url: &Url| url.to_string().replace("//localhost:", "//127.0.0.1:");
    if spelt_out(listed) != spelt_out(own) {
        return Err(format!(
            "--initial-cluster has {name}={listed}, but --initial-advertise-peer-urls is {own}: \
             use the same URL in both"
        ));
    }
    let member = |(id, url): (_, Url)| Member { id, peer_address: url.address };
    let members: Vec<_> = (1..).zip(initial_members.into_values()).map(member).collect();
    let cluster = Some(members).filter(|members| members.len() > 1);
    Ok(Settings { id: Some(id), cluster, join: Some(false), ..Settings::default() })
}

fn initial_members(list: &str) -> Result<BTreeMap<String, Url>, String> {
    let mut initial_members = BTreeMap::new();
    for initial_member in list.split(',').filter(|initial_member| !initial_member.trim().is_empty())
    {
        let (name, url) = initial_member.split_once('=').ok_or("expected NAME=URL,NAME=URL,…")?;
        if initial_members.insert(name.trim().to_owned(), Url::parse(url)?).is_some() {
            return Err(format!("{name} is listed twice, but a member can have only one peer URL"));
        }
    }
    Ok(initial_members)
}
