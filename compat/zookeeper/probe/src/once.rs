//! Run-once jobs with the fewest ZooKeeper requests: a `create` claims the key, and a conditional
//! `setData` records the completion.

use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::client::{Client, Greeting};
use crate::jute::Out;
use crate::load::{SETTLE, open_acl};

const CREATE: i32 = 1;
const SET_DATA: i32 = 5;
const CLOSE_SESSION: i32 = -11;

/// Measures `workers` workers, each with its own connection. The znode `/load` must exist.
pub fn jobs_per_second(ports: &[u16], workers: usize, duration: Duration) -> Result<f64, String> {
    let run = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let begin = Instant::now() + SETTLE;
    let start = |worker: usize| {
        let (port, prefix) = (ports[worker % ports.len()], format!("/load/{run:x}-{worker}"));
        thread::spawn(move || work(port, &prefix, begin, begin + duration))
    };
    let mut jobs = 0;
    for worker in (0..workers).map(start).collect::<Vec<_>>() {
        jobs += worker.join().map_err(|_| "a worker panicked")??;
    }
    Ok(f64::from(jobs) / duration.as_secs_f64())
}

fn work(port: u16, prefix: &str, begin: Instant, end: Instant) -> Result<u32, String> {
    let mut client = Client::connect(port, &Greeting::default())
        .map_err(|error| format!("cannot open a session: {error:?}"))?;
    let mut jobs = 0;
    for number in (0_u64..).take_while(|_| Instant::now() < end) {
        let path = format!("{prefix}-{number}");
        let (mut claim, mut complete) = (Out::default(), Out::default());
        claim.string(&path).buffer(Some(b"running"));
        open_acl(&mut claim);
        claim.i32(0);
        complete.string(&path).buffer(Some(b"done")).i32(0);
        for (opcode, request) in [(CREATE, claim), (SET_DATA, complete)] {
            match client.ask(opcode, &request.0) {
                Ok((0, _)) => {}
                other => return Err(format!("cannot write {path}: {other:?}")),
            }
        }
        jobs += u32::from((begin..end).contains(&Instant::now()));
    }
    let _ = client.ask(CLOSE_SESSION, &[]);
    Ok(jobs)
}
