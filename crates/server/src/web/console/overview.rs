//! The pages about the whole cluster: its problems and its members.

use askama::Template;
use lockkeeper_api::{Cluster, Explanation, HistoryEntry, Link, Problem, text};

use super::paging::{Address, Pager};
use super::{Frame, REFRESH, SHORT_ROWS, show};
use crate::inspect::{Result, Scope};
use crate::web::{Response, html};

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    frame: Frame,
    explanation: Explanation,
    pager: Pager,
    cluster: Cluster,
    queues: Queues,
    /// One more than are shown, if there are more.
    incidents: Vec<HistoryEntry>,
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct ClusterPage {
    frame: Frame,
    cluster: Cluster,
}

/// The locks that have waiters.
#[derive(Default)]
pub(super) struct Queues {
    pub(super) rows: Vec<Link>,
    pub(super) pager: Pager,
}

impl Queues {
    pub(super) async fn load(scope: &Scope, address: &Address) -> Result<Self> {
        let window = address.fields.window("queues", SHORT_ROWS)?;
        let (rows, total) = scope.longest_queues(window).await?;
        Ok(Self { pager: address.pager("queues", window, rows.len(), total), rows })
    }
}

/// Groups the problems that share a card, because they concern one name and are equally urgent.
pub(super) fn cards(problems: &[Problem]) -> Vec<Vec<&Problem>> {
    let mut cards: Vec<Vec<&Problem>> = Vec::new();
    for problem in problems {
        let is_related = |it: &Problem| {
            it.lock.is_some()
                && (&it.lock, it.needs_action) == (&problem.lock, problem.needs_action)
        };
        match cards.iter_mut().find(|card| is_related(card[0])) {
            Some(card) => card.push(problem),
            None => cards.push(vec![problem]),
        }
    }
    cards
}

/// Returns the hold that a problem's command would revoke.
pub(super) fn suspect(problem: &Problem) -> Option<&Link> {
    problem.chain.get(problem.suspect?)
}

pub(super) async fn problems(scope: &Scope, frame: Frame, address: &Address) -> Result<Response> {
    let window = address.fields.window("problems", 0)?;
    let explanation = scope.explain_all(window.skip).await?;
    let (shown, total) = (explanation.problems.len(), explanation.problem_count);
    let pager = address.pager("problems", window, shown, total);
    let incidents = scope.incidents(SHORT_ROWS + 1).await.unwrap_or_default();
    // The analysis has just been made, or was recent enough.
    let mut scope = scope.clone();
    scope.age_max = REFRESH;
    let (queues, cluster) = (Queues::load(&scope, address).await?, scope.cluster(false).await);
    show(&OverviewPage { frame, explanation, pager, cluster, queues, incidents })
}

pub(super) async fn cluster(scope: &Scope, frame: Frame) -> Result<Response> {
    show(&ClusterPage { frame, cluster: scope.cluster(true).await })
}
