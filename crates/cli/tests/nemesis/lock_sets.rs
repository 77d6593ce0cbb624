//! A worker task that acquires overlapping sets of the locks that HTTP clients also use.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper::{Client, Guard};
use lockkeeper_core::{Mode, Token};
use lockkeeper_sim::{Attempt, GiveUp, Observation};
use tokio::time::sleep;

use crate::clock;
use crate::rng::TestRng;
use crate::worker::{Worker, deadline, emit};

pub(crate) const NAMES: [&str; 4] = ["set/a", "set/b", "set/c", "set/d"];

pub(crate) async fn run(worker: Arc<Worker>, url: String, mut rng: TestRng) {
    let client = Client::builder().url(url).ttl(Duration::from_secs(3)).connect_lazy().unwrap();
    while !worker.is_stopped() {
        use_set(&worker, &client, &mut rng).await;
        sleep(rng.millis(50, 300)).await;
    }
    client.close().await;
}

/// The library may change sessions during a call, so each call is recorded as a separate client.
async fn use_set(worker: &Worker, client: &Client, rng: &mut TestRng) {
    let (mut names, id) = (NAMES, worker.client_id());
    rng.shuffle(&mut names);
    let (names, limit) = (&names[..2 + rng.below(2) as usize], rng.millis(100, 1_500));
    emit(clock::now(), &Observation::Opened { client: id, session: None });
    let request = |name: &&str| {
        let (attempt, lock, mode) = (worker.attempt(), (*name).to_owned(), Mode::Exclusive);
        emit(clock::now(), &Observation::Requested { attempt, client: id, lock, mode, wait: true });
        attempt
    };
    let attempts: Vec<Attempt> = names.iter().map(request).collect();
    let guards = match rng.percent(50) {
        true => client.lock_all(names.to_vec()).wait_at_most(limit).acquire().await,
        false => {
            client.lock_any(names.to_vec()).wait_at_most(limit).acquire().await.map(|it| vec![it])
        }
    };
    let (mut guards, mut held) = (guards.unwrap_or_default(), Vec::<(Attempt, Guard)>::new());
    for (name, attempt) in names.iter().zip(attempts) {
        let Some(at) = guards.iter().position(|guard| guard.name() == *name) else {
            emit(clock::now(), &Observation::GaveUp { attempt, why: GiveUp::Unknown });
            continue;
        };
        emit(clock::now(), &Observation::Held { attempt, token: Token(guards[at].token()) });
        held.push((attempt, guards.swap_remove(at)));
    }
    sleep(rng.millis(0, 50)).await;
    for (attempt, guard) in held {
        worker.write(guard.name(), Mode::Exclusive, guard.token()).await;
        let now = clock::now();
        emit(now, &Observation::Lost { attempt, since: now.min(deadline(&guard)) });
    }
    emit(clock::now(), &Observation::Ended { client: id });
}
