//! The problems of the servers themselves: members that are down or unfit, clocks, certificates
//! and settings.

use std::time::SystemTime;

use lockkeeper_api::text::{Printable, span, span_ms};
use lockkeeper_api::{Cause, Problem};
use lockkeeper_node::{Defect, ServerHealth, Status};

use super::problems::problem;
use super::{Inspector, Scope};

/// Without a probe, the leader reports a member as down after this long without a message.
const SILENT_MS: u64 = 5_000;

/// A clock that differs from the cluster's by this much is a problem.
const SKEW_MS_MAX: u64 = 2_000;

const RENEWAL_ADVICE: &str = "Replace the certificate's file. The server loads it within 2 s.";

impl Inspector {
    /// Describes this server's certificate if it has expired and clients must use it.
    pub(crate) fn expired_certificate(&self) -> Option<String> {
        self.tls.as_ref().filter(|_| self.requires_tls)?.now().expired(SystemTime::now())
    }

    /// Returns the problems that only this server can know.
    pub(super) fn own_problems(&self) -> Vec<(Cause, Problem)> {
        let (status, mut found) = (self.node.status(), Vec::new());
        let (id, now) = (status.id, SystemTime::now());
        let mut add = |cause, title: String, why: String, advice: &str| {
            let (why, advice) = (vec![Printable(&why).to_string()], advice.to_owned());
            found.push((cause, Problem { why, advice, server: Some(id), ..problem(cause, title) }));
        };
        let setup = self.tls.as_ref().map(|tls| tls.now());
        if let Some(what) = setup.as_ref().and_then(|setup| setup.expired(now)) {
            let title = format!("The certificate of server {id} has expired");
            let why = format!("New TLS connections fail, because {what}.");
            add(Cause::CertificateExpired, title, why, RENEWAL_ADVICE);
        } else if let Some(what) = setup.and_then(|setup| setup.expiring(now)) {
            let title = format!("A certificate of server {id} needs renewal");
            add(Cause::CertificateExpiring, title, format!("The {what}."), RENEWAL_ADVICE);
        }
        if let Some(mean) = status.slow_fsync {
            let why = format!("Its latest log writes took {} on average.", span(mean));
            let advice = "Each grant waits for the disks of a majority. Check the volume's I/O \
                          limits, and what else uses the disk.";
            add(Cause::SlowDisk, format!("The disk of server {id} is slow"), why, advice);
        }
        if self.bootstraps_alone && status.members.len() > 1 {
            let members = status.members.iter().map(|it| &it.member);
            let list: Vec<_> = members.map(|it| format!("{}={}", it.id, it.peer_address)).collect();
            let why = "If it loses its disk while the other servers cannot reach it, it starts a \
                       second cluster, and a lock can have two holders.";
            let advice = format!(
                "Set `cluster` (--cluster) to {} on that server, and restart it.",
                Printable(&list.join(","))
            );
            let title = format!("Server {id} has no member list");
            add(Cause::NoMemberList, title, why.to_owned(), &advice);
        }
        found
    }
}

impl Scope {
    /// Returns the problems of this server, and the members that are down. With `probe`, this
    /// server connects to the other members. Otherwise, only the leader reports them.
    pub(super) async fn server_problems(&self, probe: bool) -> Vec<(Cause, Problem)> {
        if !self.may_see_all() {
            return Vec::new();
        }
        let (inspector, mut found) = (&self.inspector, self.inspector.own_problems());
        let status = inspector.node.status();
        for health in inspector.node.health() {
            found.extend(of_defect(health).into_iter().chain(of_clock(health)));
        }
        // With an expired certificate, this server cannot connect to any member.
        let down = match probe && inspector.expired_certificate().is_none() {
            true => inspector.node.unreachable_members(self.time_left()).await,
            false => silent_members(&status),
        };
        let members = status.members.iter().map(|it| &it.member).filter(|it| down.contains(&it.id));
        found.extend(members.map(|member| {
            let address = Printable(&member.peer_address);
            let title = format!("Server {} is down or unreachable", member.id);
            let advice = "Check its process, its network and its certificate.";
            let problem = Problem {
                why: vec![format!("Server {} cannot reach it at {address}.", status.id)],
                advice: advice.to_owned(),
                command: ["cluster", "status"].map(str::to_owned).into(),
                ..problem(Cause::ServerDown, title)
            };
            (Cause::ServerDown, problem)
        }));
        found
    }
}

fn of_defect(ServerHealth { id, defect, .. }: ServerHealth) -> Option<(Cause, Problem)> {
    let defect = defect.filter(|defect| defect.prevents_readiness())?;
    let advice = match defect {
        Defect::LowSpace => "Free space on that server. It stops when its disk is full.",
        _ => "Check that server's disk and network.",
    };
    let problem = Problem {
        why: vec![format!("It reports: {}.", defect.description())],
        advice: advice.to_owned(),
        command: ["cluster", "status"].map(str::to_owned).into(),
        ..problem(Cause::ServerUnfit, format!("Server {id} is unfit"))
    };
    Some((Cause::ServerUnfit, problem))
}

fn of_clock(ServerHealth { id, clock_skew_ms, .. }: ServerHealth) -> Option<(Cause, Problem)> {
    let skew = span_ms(Some(clock_skew_ms.unsigned_abs()).filter(|ms| *ms >= SKEW_MS_MAX)?);
    let direction = if clock_skew_ms > 0 { "ahead of" } else { "behind" };
    let problem = Problem {
        why: vec![format!("It is {skew} {direction} the median of the voters' clocks.")],
        advice: "Check the time synchronization on that server.".to_owned(),
        ..problem(Cause::ClockSkew, format!("The clock of server {id} is wrong"))
    };
    Some((Cause::ClockSkew, problem))
}

fn silent_members(status: &Status) -> Vec<u64> {
    let others = status.members.iter().filter(|it| it.member.id != status.id);
    let silent = others.filter(|it| it.heard_ms_ago.is_none_or(|ms| ms >= SILENT_MS));
    silent.map(|it| it.member.id).filter(|_| status.leader == Some(status.id)).collect()
}
