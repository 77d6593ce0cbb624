//! The `bench` command, which generates load and measures a cluster's performance.
//!
//! Every workload uses the client library, as an application would. Latency is measured in the
//! caller, from call to return, on a single clock. Percentiles come from histograms with three
//! significant digits. If the servers' process IDs are given, their CPU and memory use is read from
//! `/proc`.
//!
//! A load generator and servers on the same machine compete for its cores. Compare systems as a
//! ratio within one run on one machine, and do not compare results from different days.

mod bystander;
mod contended;
mod crowd;
mod failover;
mod hold;
mod idle;
mod once;
mod overload;
mod paced;
mod processes;
mod report;
mod uncontended;

use anyhow::{Context, Result};
use clap::ValueEnum;
use lockkeeper::Client;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Handle;

use self::processes::Processes;
use self::report::Report;
use crate::args::{Bench, Global, Output, Workload};
use crate::connect::target::Target;
use crate::output::exit::Failure;

/// Runs a workload against each URL and prints the results.
pub(crate) async fn run(global: &Global, bench: Bench) -> Result<u8, Failure> {
    raise_file_limit();
    let url = Target::of(global)?.url();
    for url in std::iter::once(&url).chain(&bench.against) {
        measure(&bench, url, global.output == Output::Json).await?;
    }
    Ok(0)
}

/// Raises the open file limit to its maximum, because each session needs a socket.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    // If this fails, the first session over the limit reports the error.
    let _ = setrlimit(Resource::Nofile, raised);
}

async fn measure(bench: &Bench, url: &str, as_json: bool) -> Result<()> {
    anyhow::ensure!(
        bench.workers > 0 && bench.sessions > 0,
        "--workers and --sessions must be at least 1"
    );
    let processes = Processes::new(&bench.pids)?;
    let mut report = match bench.workload {
        Workload::Uncontended => uncontended::run(bench, url, &processes).await?,
        Workload::Contended => contended::run(bench, url, &processes).await?,
        Workload::Paced => paced::run(bench, url).await?,
        Workload::Once => once::run(bench, url).await?,
        Workload::Replay => once::replay(bench, url).await?,
        Workload::OnceFill => once::fill(bench, url).await?,
        Workload::Hold => hold::run(bench, url, &processes).await?,
        Workload::Idle => idle::run(bench, url, &processes).await?,
        Workload::Failover => failover::run(bench, url, &processes).await?,
        Workload::Overload => overload::run(bench, url, &processes).await?,
        Workload::Crowd => crowd::run(bench, url).await?,
        Workload::Bystander => return bystander::run(bench, url).await,
    };
    if !bench.against.is_empty() {
        report.figure("service", url.split_once("://").map_or("", |(scheme, _)| scheme));
    }
    report.print(as_json)
}

impl Bench {
    /// Opens the sessions and distributes them round-robin over the servers in `url`.
    async fn connect(&self, url: &str) -> Result<Vec<Client>> {
        let endpoints = Endpoints::parse(url);
        let mut clients = Vec::with_capacity(self.sessions);
        for session in 0..self.sessions {
            let client = Client::builder()
                .url(endpoints.starting_with(session))
                .ttl(self.ttl)
                // Run the client on the workers' thread, so that a response needs no thread switch.
                .runtime(Handle::current())
                .connect()
                .await
                .with_context(|| format!("cannot open session {session} of {}", self.sessions))?;
            clients.push(client);
        }
        Ok(clients)
    }

    /// Creates a report that contains only the run's parameters.
    fn report(&self) -> Report {
        let name = self.workload.to_possible_value().map(|value| value.get_name().to_owned());
        Report::new(name.unwrap_or_default(), self.workers, self.sessions)
    }
}

/// A parsed URL whose server list can be rotated, to distribute sessions over the servers.
struct Endpoints {
    /// The part before the addresses: the scheme and any access token.
    head: String,
    addresses: Vec<String>,
    /// The part after the addresses: the path and options of a backend URL.
    rest: String,
}

impl Endpoints {
    fn parse(url: &str) -> Self {
        let Some((scheme, rest)) = url.split_once("://") else {
            let (head, addresses) = (String::new(), vec![url.to_owned()]);
            return Self { head, addresses, rest: String::new() };
        };
        let (addresses, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (token, addresses) = addresses.split_at(addresses.rfind('@').map_or(0, |at| at + 1));
        let addresses = addresses.split(',').map(str::to_owned).collect();
        Self { head: format!("{scheme}://{token}"), addresses, rest: rest.to_owned() }
    }

    fn starting_with(&self, first: usize) -> String {
        let mut addresses = self.addresses.clone();
        addresses.rotate_left(first % self.addresses.len());
        format!("{}{}{}", self.head, addresses.join(","), self.rest)
    }
}

#[cfg(test)]
mod tests {
    use super::Endpoints;

    #[test]
    fn endpoint_list_is_rotated_to_start_at_the_given_index() {
        let endpoints = Endpoints::parse("lockkeeper://a:1,b:2,c:3");
        assert_eq!(endpoints.starting_with(0), "lockkeeper://a:1,b:2,c:3");
        assert_eq!(endpoints.starting_with(1), "lockkeeper://b:2,c:3,a:1");
        assert_eq!(endpoints.starting_with(5), "lockkeeper://c:3,a:1,b:2");
        let secure = Endpoints::parse("lockkeeper://token@a,b");
        assert_eq!(secure.starting_with(1), "lockkeeper://token@b,a");
        let other = Endpoints::parse("zookeeper://a,b/locks?tls=/c,d");
        assert_eq!(other.starting_with(1), "zookeeper://b,a/locks?tls=/c,d");
        assert_eq!(Endpoints::parse("embedded:").starting_with(3), "embedded:");
    }
}
