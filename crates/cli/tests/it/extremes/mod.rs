//! Tests that no number in a request can crash or exhaust a server, or break a reader of its state.
//!
//! The numeric fields come from the OpenAPI document and from `native.proto`. Each must occur in
//! a script of valid requests, so a new request needs a script. A case runs a script on a new key,
//! with extreme values in one request. The later requests then meet the stored values.
//!
//! Every field gets each of its extremes. `SEED` selects the request that carries it, and the
//! combinations of fields.

mod cases;
mod http;
mod native;

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, SystemTime};

use lockkeeper_sim::Rng;
use lockkeeper_test_support::cluster::Cluster;
use rustix::process::{Resource, Rlimit, prlimit};
use serde_json::{Value, json};

use self::cases::{Case, Field, Script};
use crate::home::LOCKKEEPER;

/// The limit on the server's data segment. An allocation beyond it aborts the server.
const MEMORY_BYTES_MAX: u64 = 512 << 20;

/// The server's CPU time for one case. Unlike a response time, it does not depend on the load.
const CPU_TIME_MAX: Duration = Duration::from_secs(2);

/// The number of keys that are also read one by one.
const SHOWN_KEYS: usize = 20;

/// A connection to the server, in one protocol.
trait Client {
    fn connect(server: &Cluster) -> Self;

    /// Sends a request, and stores the handles and tokens of its response in `variables`. Returns
    /// the response as an error if the request was rejected. Panics if the server has failed.
    fn send(&mut self, request: &str, body: Value, variables: &mut Variables)
    -> Result<(), String>;
}

/// The values that replace the strings of the form `$name` in a script.
type Variables = BTreeMap<String, Value>;

#[test]
fn extreme_numbers_in_http_requests_do_not_harm_the_server() {
    check::<http::Http>(&http::fields(), &http::scripts());
}

#[test]
fn extreme_numbers_in_native_requests_do_not_harm_the_server() {
    check::<native::Native>(&native::fields(), &native::scripts());
}

fn check<C: Client>(fields: &[Field], scripts: &[Script]) {
    let seed = std::env::var("SEED").map_or(1, |text| text.parse().expect("SEED is a number"));
    let mut rng = Rng::new(seed);
    let server = start();
    let cases = cases::generate(fields, scripts, &mut rng);
    for (case, number) in cases.iter().zip(1..) {
        // The test harness prints this only after a failure.
        eprintln!("seed {seed}, key job/{number}: {case}");
        let before = cpu_time(&server);
        run::<C>(&server, case, number);
        let used = cpu_time(&server) - before;
        assert!(used < CPU_TIME_MAX, "the server used {used:?} of CPU time");
    }
    read_state(&server, &mut rng);
    // A debug build survives a panic in a task, but a release build aborts.
    assert_eq!(server.log(1).lines().find(|line| line.contains("panicked at")), None);
    server.assert_lock_works();
}

/// Starts a server with limited memory. With TLS, it has an admin socket, which may change the
/// access rules. `--insecure` lets the other requests use plaintext.
fn start() -> Cluster {
    let mut server = Cluster::new(LOCKKEEPER);
    let tls = server.directory().join("tls.pem").display().to_string();
    server.run_at(&server.url_of(&[1]), &["cert", "new", &tls]).assert(0, &[]);
    server.start(1, &["--tls", &tls, "--insecure"]);
    server.wait_for_leader(1);
    server.allow_anyone();
    for (resource, max) in [(Resource::Data, MEMORY_BYTES_MAX), (Resource::Core, 0)] {
        let limit = Rlimit { current: Some(max), maximum: Some(max) };
        prlimit(Some(server.pid(1)), resource, limit).expect("the limit is set");
    }
    server
}

fn run<C: Client>(server: &Cluster, case: &Case<'_>, number: u64) {
    let mut client = C::connect(server);
    let mut variables = case.script.variables.clone();
    variables.insert("$name".to_owned(), json!(format!("job/{number}")));
    variables.insert("$session".to_owned(), json!(number));
    variables.insert("$peer".to_owned(), json!(server.peer(1)));
    for (request, mut body) in case.steps() {
        variables.insert("$now".to_owned(), json!(now_ms()));
        substitute(&mut body, &variables);
        let outcome = client.send(request, body, &mut variables);
        // Otherwise, the script's extremes would be rejected without being used.
        assert!(outcome.is_ok() || !case.is_valid(), "{request} was rejected: {outcome:?}");
    }
}

fn substitute(value: &mut Value, variables: &Variables) {
    match value {
        Value::String(name) if name.starts_with('$') => {
            // The request that provides a variable may have been rejected.
            *value = variables.get(name).cloned().unwrap_or_else(|| json!(1));
        }
        Value::Array(items) => items.iter_mut().for_each(|it| substitute(it, variables)),
        Value::Object(fields) => fields.values_mut().for_each(|it| substitute(it, variables)),
        _ => {}
    }
}

/// Reads what the cases have stored, through the HTTP API, the console and the command line.
fn read_state(server: &Cluster, rng: &mut Rng) {
    let run = |line: &str| {
        let finished = server.run(&Vec::from_iter(line.split(' ')));
        // `check` and `explain` report the failed jobs in their exit codes.
        assert!(matches!(finished.code, Some(0 | 65)), "{line}: {finished:?}");
        finished.stdout
    };
    let listed: Value = serde_json::from_str(&run("once ls --all -o json")).expect("JSON");
    let jobs = listed["onces"].as_array().expect("a list of jobs");
    let keys: Vec<_> = jobs.iter().map(|job| job["key"].as_str().expect("a key")).collect();
    for line in ["once ls --all", "once check --all --since 7d", "explain", "ls", "session ls"] {
        run(line);
    }
    run("status");
    run("history");
    let shown: Vec<_> = (0..SHOWN_KEYS).map(|_| rng.pick(&keys)).collect();
    for key in &shown {
        run(&format!("once show {key}"));
    }
    let lists =
        ["jobs", "locks", "sessions", "history"].map(|it| format!("api/v1/{it}?limit=1000"));
    let pages = ["", "jobs", "locks", "sessions", "cluster", "metrics", "api/v1/explain"];
    let of_keys = shown.iter().map(|key| format!("lock?name={key}"));
    for path in lists.into_iter().chain(pages.map(str::to_owned)).chain(of_keys) {
        let response = server.get(1, &format!("/{path}")).unwrap_or_default();
        assert!(response.starts_with("HTTP/1.1 200"), "/{path}: {response}");
    }
}

fn cpu_time(server: &Cluster) -> Duration {
    let pid = server.pid(1).as_raw_pid();
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the server's status");
    let (_, fields) = stat.rsplit_once(") ").expect("a process name");
    // These are utime and stime, in units of 10 ms.
    let ticks = fields.split(' ').skip(11).take(2).map(|it| it.parse::<u64>().expect("a number"));
    Duration::from_millis(10 * ticks.sum::<u64>())
}

fn now_ms() -> u64 {
    lockkeeper_types::once::millis(SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970"))
}
