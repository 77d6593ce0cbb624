//! The task that polls the [leadership policy](crate::leadership) and executes its actions.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use crate::leadership::{Action, Defect, Event, Fitness, SurveyResult, View, Voter};
use crate::members::leadership_transfer;
use crate::node::Node;
use crate::node::watchdog::WARN_INTERVAL;
use crate::raft::peer::fitness;
use crate::{Monotonic, NodeId};

/// Runs until the node stops.
pub(super) async fn run(node: Arc<Node>) {
    let consensus = &node.consensus;
    let (mut roles, mut running) = (consensus.roles(), FuturesUnordered::new());
    let (mut published, mut warnings) = (Fitness::default(), Warnings::default());
    loop {
        let (now, view) = (node.context.now(), view(&node));
        let (actions, deadline) = consensus.with_policy(|it| (it.poll(now, &view), it.deadline()));
        for action in actions {
            warnings.log(&node, action, view.term);
            running.push(execute(&node, action));
        }
        publish(&node, std::mem::replace(&mut published, consensus.fitness()));
        tokio::select! {
            biased;
            Some(()) = running.next() => {}
            () = consensus.reported() => {}
            changed = roles.changed() => if changed.is_err() {
                return;
            },
            () = sleep(deadline.since(now)) => {}
        }
    }
}

fn view(node: &Node) -> View {
    let consensus = &node.consensus;
    if consensus.leading().is_none() {
        return consensus.view();
    }
    let (appended, committed) = {
        let metrics = consensus.raft().metrics();
        let metrics = metrics.borrow_watched();
        (metrics.last_log_index, metrics.cluster_committed.map(|id| id.index))
    };
    let others = consensus.other_voters();
    let forwarded_at = |voter| node.forwarded_at.lock().get(voter).copied().unwrap_or_default();
    let mut forwarded: Vec<_> = others.iter().map(forwarded_at).collect();
    forwarded.sort_unstable();
    let reachable = others.iter().filter(|&&id| consensus.is_reachable(id)).filter_map(|&id| {
        let priority = *node.admin.priorities.lock().get(&id)?;
        Some(Voter { id, priority, reconnects: consensus.presence.reconnects(id) })
    });
    View {
        has_quorum: consensus.has_quorum(),
        appended,
        committed,
        linked_at: forwarded.get(others.len() / 2).copied().unwrap_or_default(),
        reachable: reachable.collect(),
        ..consensus.view()
    }
}

async fn execute(node: &Node, action: Action) {
    let consensus = &node.consensus;
    consensus.report(match action {
        Action::EndLease(leader) => return consensus.end_lease(leader).await,
        Action::Campaign => {
            // openraft fails only if the node stops.
            let _ = consensus.raft().trigger().elect(true).await;
            let _ = consensus.raft().with_raft_state(|_| ()).await;
            Event::CampaignStarted
        }
        Action::Survey(_) => {
            // A witness that leads is better than an outage, and hands over when it can.
            let voters = leadership_transfer::ranked_voters(&node.admin);
            let (reaches_quorum, successor) = tokio::join!(
                fitness::reaches_quorum(consensus),
                fitness::find_successor(consensus, voters)
            );
            Event::Surveyed(SurveyResult { reaches_quorum, successor })
        }
        Action::TestPackets => Event::PacketsTested(fitness::reaches_quorum(consensus).await),
        Action::StepDown(to) => {
            tracing::warn!(to, "stepping down: transferring leadership");
            if let Err(error) = leadership_transfer::transfer_to_tested(&node.admin, to).await {
                tracing::warn!(to, ?error, "the leadership transfer was not confirmed");
            }
            Event::StepDownEnded
        }
        Action::Prefer(to) => {
            prefer(node, to).await;
            Event::PreferenceEnded
        }
    });
}

async fn prefer(node: &Node, to: NodeId) {
    let term = node.consensus.leading();
    if !fitness::is_fit(&node.consensus, to).await {
        tracing::warn!(
            to,
            "the preferred server cannot lead: check its disk, its links and the network's MTU"
        );
    } else if node.consensus.leading() == term {
        let own = node.context.config.leader_priority;
        let has_priority = node.admin.priorities.lock().get(&to) > Some(&own);
        let reason = if has_priority { "greatest priority" } else { "faster requests" };
        tracing::info!(to, reason, "transferring leadership to the preferred server");
        if let Err(error) = leadership_transfer::transfer(&node.admin, Some(to)).await {
            tracing::warn!(to, ?error, "failed to transfer leadership to the preferred server");
        }
    }
}

/// Logs a change of the fitness verdict, and starts or stops redirecting clients.
fn publish(node: &Node, before: Fitness) {
    let now = node.consensus.fitness();
    let description = now.defect().map_or("", Defect::description);
    if now.redirects() != before.redirects() {
        node.tracker.cut_off.send_replace(now.redirects());
        match now.redirects() {
            true => tracing::warn!("{description}: redirecting clients"),
            false => tracing::info!(
                "no longer redirecting clients: this server has recovered, or there is no leader"
            ),
        }
    } else if now.defect().is_some_and(|it| it.prevents_readiness() && !before.has(it)) {
        tracing::warn!("{description}");
    }
}

/// Logs the reasons for actions that repeat, at most once per term and [`WARN_INTERVAL`].
#[derive(Default)]
struct Warnings(Vec<(Action, u64, Monotonic)>);

impl Warnings {
    fn log(&mut self, node: &Node, action: Action, term: u64) {
        let now = node.context.now();
        self.0.retain(|&(_, logged_in, at)| logged_in == term && now.since(at) < WARN_INTERVAL);
        if self.0.iter().any(|&(logged, ..)| logged == action) {
            return;
        }
        self.0.push((action, term, now));
        match action {
            Action::EndLease(leader) => {
                tracing::warn!(leader, "leader timed out or exited: electing a new leader");
            }
            Action::Campaign if node.context.config.leader_priority == 0 => tracing::warn!(
                "no other server was elected leader: this witness is starting an election"
            ),
            Action::Survey(obstacle) => tracing::warn!("{}", obstacle.description()),
            _ => {}
        }
    }
}
