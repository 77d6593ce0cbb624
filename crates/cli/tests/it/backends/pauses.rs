//! Pauses on the etcd and ZooKeeper backends.

use std::io::{Read, Write, copy};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::spawn;

use jiff::{SignedDuration, Timestamp};
use lockkeeper_test_support::wait::TIMEOUT;

use crate::home::{Finished, Home, Running, wait_for};

/// The options with which a call of a paused job exits with 0.
const CALL: &str = "--input a --replayed-exit-code 0 --no-store-output";

/// A backend, and direct access to the pauses that it stores.
pub(super) struct Store<'a> {
    pub(super) url: &'a str,
    pub(super) address: &'a str,
    /// Returns the number of jobs with pauses.
    pub(super) count: &'a dyn Fn() -> usize,
    /// Overwrites the pauses of a key with text that is not JSON.
    pub(super) damage: &'a dyn Fn(&str),
    /// Deletes only the record of a key.
    pub(super) delete_record: &'a dyn Fn(&str),
}

pub(super) fn check(store: &Store<'_>) {
    let home = Home::new();
    check_lifecycle(&home, store);
    check_running_job(&home, store);
    check_delayed_writes(&home, store);
    check_leftovers(&home, store);
}

impl Store<'_> {
    fn run(&self, home: &Home, line: &str) -> Finished {
        let words: Vec<_> = line.split(' ').collect();
        Finished::run(home.command(&words).env("LOCKKEEPER_URL", self.url))
    }

    /// Starts a command whose first request with the text `marker` is delayed until the returned
    /// sender is dropped.
    fn stall(&self, home: &Home, line: &str, marker: &'static str) -> (Running, mpsc::Sender<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = self.url.replace(self.address, &listener.local_addr().unwrap().to_string());
        let ((reached, has_reached), (resume, resumed)) = (mpsc::channel(), mpsc::channel());
        let gate = Arc::new(Mutex::new(Some((reached, resumed))));
        let address = self.address.to_owned();
        spawn(move || {
            for client in listener.incoming().flatten() {
                let (server, gate) = (TcpStream::connect(&address).unwrap(), Arc::clone(&gate));
                spawn(move || forward(client, server, marker, &gate));
            }
        });

        let words: Vec<_> = line.split(' ').collect();
        let command = home.spawn_command(home.command(&words).env("LOCKKEEPER_URL", url));
        has_reached.recv_timeout(TIMEOUT).expect("the request is sent");
        (command, resume)
    }
}

/// Reports that the marked request has arrived, and then waits.
type Gate = Mutex<Option<(mpsc::Sender<()>, mpsc::Receiver<()>)>>;

fn forward(mut client: TcpStream, mut server: TcpStream, marker: &str, gate: &Gate) {
    let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
    to.set_nodelay(true).and_then(|()| from.set_nodelay(true)).unwrap();
    spawn(move || copy(&mut from, &mut to));

    let mut buffer = vec![0; 1 << 16];
    while let Ok(count @ 1..) = client.read(&mut buffer) {
        let is_marked = String::from_utf8_lossy(&buffer[..count]).contains(marker);
        let gate = gate.lock().unwrap().take_if(|_| is_marked);
        if let Some((reached, resumed)) = gate {
            reached.send(()).unwrap();
            let _ = resumed.recv();
        }
        if server.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = server.shutdown(Shutdown::Both);
}

fn in_hours(hours: i64) -> String {
    format!("{:.0}", Timestamp::now() + SignedDuration::from_hours(hours))
}

fn check_lifecycle(home: &Home, store: &Store<'_>) {
    let run = |line: &str| store.run(home, line);
    let call = format!("once p/a --every 1s {CALL} --");
    run(&format!("{call} true")).assert(0, &[]);
    run("once p/a-b --keep 1d -- true").assert(0, &[]);

    run(&format!("once pause p/a --from {} --until {}", in_hours(1), in_hours(2))).assert(0, &[]);
    assert_eq!((store.count)(), 1);
    run("once resume p/a").assert(0, &[]);
    assert_eq!((store.count)(), 0);

    run(&format!("once pause p/a --until {} --reason freeze", in_hours(1))).assert(0, &[]);
    wait_for("the job is due", || {
        let called = run(&format!("{call} false"));
        called.assert(0, &[]);
        called.stderr.contains("paused").then_some(())
    });
    let listing = run("once ls --all p/ -o json").stdout;
    assert!(listing.contains("freeze") && !listing.contains("pauses-"), "{listing}");
    assert!(listing.contains("p/a-b") && !listing.contains("\\tpauses"), "{listing}");

    run("once resume p/a").assert(0, &[]);
    run(&format!("{call} false")).assert(1, &[]);
    run("once forget p/a --yes").assert(0, &[]);
    assert_eq!((store.count)(), 0);
}

/// Neither a pause nor damage to it affects the run in progress.
fn check_running_job(home: &Home, store: &Store<'_>) {
    let run = |line: &str| store.run(home, line);
    for key in ["running", "damaged"] {
        let script = format!("echo $$ > {key}; until [ -e {key}.end ]; do sleep 0.02; done");
        let call = ["once", key, "--url", store.url, "--every", "1d", "--", "sh", "-c", &script];
        let mut job = home.spawn(&call);
        home.wait_for_number(key);

        run(&format!("once pause {key} --until {}", in_hours(1))).assert(0, &[]);
        if key == "damaged" {
            (store.damage)(key);
        }
        home.touch(&format!("{key}.end"));
        job.assert(0, &[]);
    }

    run("once check running").assert(0, &[]);
    run("once check --all").assert(65, &["lockkeeper once forget damaged"]);
    run(&format!("once damaged --every 1d {CALL} -- false")).assert(65, &["[LK-DAMAGED]"]);
    run("once forget damaged --yes").assert(0, &[]);
    run("once forget running --yes").assert(0, &[]);
    assert_eq!((store.count)(), 0);
}

fn check_delayed_writes(home: &Home, store: &Store<'_>) {
    let run = |line: &str| store.run(home, line);
    let planned = |hours, reason: &str| {
        let (from, until) = (in_hours(hours), in_hours(hours + 1));
        format!("once pause late --from {from} --until {until} --reason {reason}")
    };
    let call = format!("once late --every 1s {CALL} --");

    // The call has read no pauses, or earlier ones, when the job is paused.
    run(&format!("{call} true")).assert(0, &[]);
    wait_for("the job is due", || (run("once check late").code != Some(0)).then_some(()));
    for has_pauses in [false, true] {
        if has_pauses {
            run("once resume late").assert(0, &[]);
            run(&planned(2, "first")).assert(0, &[]);
        }
        let (mut job, resume) = store.stall(home, &format!("{call} false"), r#""open":"#);
        run(&format!("once pause late --until {}", in_hours(1))).assert(0, &[]);
        drop(resume);
        job.assert(0, &["paused"]);
    }

    let (mut pause, resume) = store.stall(home, &planned(4, "second"), r#""periods":"#);
    run(&planned(6, "third")).assert(0, &[]);
    drop(resume);
    pause.assert(0, &["first", "second", "third"]);
}

/// The pauses of a record that release 0.5.0 has deleted do not pause the key's next job.
fn check_leftovers(home: &Home, store: &Store<'_>) {
    (store.delete_record)("late");
    store.run(home, "once late --every 1d -- false").assert(1, &[]);
    assert_eq!((store.count)(), 0);

    store.run(home, "once other --every 1d -- true").assert(0, &[]);
    store.run(home, &format!("once pause late --until {}", in_hours(1))).assert(0, &[]);
    (store.delete_record)("late");
    wait_for("a sweep deletes the pauses", || {
        store.run(home, "once other --every 1d --force -- true").assert(0, &[]);
        ((store.count)() == 0).then_some(())
    });
}
