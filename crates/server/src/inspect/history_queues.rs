//! Schedules searches of the history, so that one client's searches cannot delay a diagnosis.

use tokio::sync::OwnedMutexGuard;

use crate::scans::ScanQueue;

/// On whose behalf the history is searched.
#[derive(Clone, Copy)]
pub(super) enum Searcher {
    /// `explain` and the console's overview, which read only a few files.
    Diagnosis,
    /// A client that may read all locks.
    Unlimited,
    /// A text search, or a client that may read only some locks. It may parse every file.
    Limited,
}

#[derive(Default)]
pub(super) struct HistoryQueues {
    diagnosis: ScanQueue,
    clients: ScanQueue,
    /// Lets only one limited client at a time wait in `clients`.
    limited: ScanQueue,
}

impl HistoryQueues {
    /// Waits until a search may run.
    pub(super) async fn turn(&self, searcher: Searcher) -> OwnedMutexGuard<()> {
        match searcher {
            Searcher::Diagnosis => self.diagnosis.turn().await,
            Searcher::Unlimited => self.clients.turn().await,
            Searcher::Limited => {
                let _first = self.limited.turn().await;
                self.clients.turn().await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn others_wait_for_at_most_two_searches_of_limited_clients() {
        let queues = HistoryQueues::default();
        let turn = |searcher| Box::pin(queues.turn(searcher));
        let running = turn(Searcher::Limited).now_or_never().unwrap();
        let mut waiting: Vec<_> = (0..20).map(|_| turn(Searcher::Limited)).collect();
        waiting.push(turn(Searcher::Unlimited));
        assert!(waiting.iter_mut().all(|it| it.now_or_never().is_none()));
        assert!(turn(Searcher::Diagnosis).now_or_never().is_some());
        drop(running);
        assert!(waiting.remove(0).now_or_never().is_some());
        assert!((&mut waiting[0]).now_or_never().is_none());
        assert!(waiting.pop().unwrap().now_or_never().is_some());
    }
}
