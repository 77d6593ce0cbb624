//! Runs one measurement against servers that are already running. It has the same
//! flags and output as `bench/driver`.

use std::time::Duration;

use crate::Flags;
use crate::client::{Client, Greeting};
use crate::jute::{In, Out};
use crate::load::{directory, measure, open_acl};

const CREATE: i32 = 1;
const CLOSE_SESSION: i32 = -11;
const NODE_EXISTS: i32 = -110;
const PERSISTENT: i32 = 0;
const EPHEMERAL_SEQUENTIAL: i32 = 3;

/// The number of create requests in flight.
const WINDOW: usize = 500;

pub fn run(flags: &Flags) -> Result<bool, String> {
    let ports = flags.numbers("ports", &[])?.into_iter().map(u16::try_from);
    let ports: Vec<u16> = ports.collect::<Result<_, _>>().map_err(|_| "invalid --ports")?;
    let first = *ports.first().ok_or("--ports is required")?;
    let mut client = Client::connect(first, &Greeting::default())
        .map_err(|error| format!("cannot open a session: {error:?}"))?;
    create(&mut client, &["/load".to_owned()], PERSISTENT)?;

    let held: Vec<_> = (0..flags.number("hold", 0)?).map(|it| format!("/load/{it:018}")).collect();
    if !held.is_empty() {
        create(&mut client, &held, PERSISTENT)?;
        let holders: Vec<_> = held.iter().map(|lock| format!("{lock}/lock-")).collect();
        return create(&mut client, &holders, EPHEMERAL_SEQUENTIAL).map(|()| true);
    }

    let workers = flags.number("workers", 1)? as usize;
    let duration = Duration::from_secs(flags.number("seconds", 3)?);
    if flags.number("once", 0)? == 1 {
        let _ = client.ask(CLOSE_SESSION, &[]);
        println!("{}", crate::once::jobs_per_second(&ports, workers, duration)?);
        return Ok(true);
    }
    let locks = if flags.number("contended", 0)? == 1 { 1 } else { workers };
    create(&mut client, &(0..locks).map(directory).collect::<Vec<_>>(), PERSISTENT)?;
    let _ = client.ask(CLOSE_SESSION, &[]);
    let connections = flags.number("connections", 1)? as usize;
    let (pairs, errors) = measure(&ports, connections, workers, locks, duration)?;
    if errors > 0 {
        return Err(format!("{errors} requests failed"));
    }
    println!("{}", pairs.len() as f64 / duration.as_secs_f64());
    Ok(true)
}

fn create(client: &mut Client, paths: &[String], mode: i32) -> Result<(), String> {
    for window in paths.chunks(WINDOW) {
        for path in window {
            let mut out = Out::default();
            out.i32(client.xid()).i32(CREATE).string(path).buffer(Some(b""));
            open_acl(&mut out);
            out.i32(mode);
            client.send(&out.0);
        }
        for path in window {
            // The error code follows the xid and the zxid.
            match client.frame().map(|frame| In(frame.get(12..)?).i32()) {
                Ok(Some(0 | NODE_EXISTS)) => {}
                other => return Err(format!("cannot create {path}: {other:?}")),
            }
        }
    }
    Ok(())
}
