//! Golden scripts for the leadership policy, which are in `tests/leadership`.
//!
//! A script starts with `server ID PRIORITY`, in a cluster of three with the default timers. Each
//! further line is a command, followed by the policy's output with its time in milliseconds. Run
//! the test with `UPDATE=1` to rewrite the output, and review the difference.

use std::fmt::Write;
use std::{env, fs};

use super::*;
use crate::Timers;

const START: Monotonic = Monotonic(100_000_000_000);

/// A policy and the node around it.
struct Script {
    policy: Policy,
    now: Monotonic,
    view: View,
    hears_leader: bool,
    is_linked: bool,
    syncing_since: Option<Monotonic>,
    state: String,
    output: String,
}

impl Script {
    fn new(id: NodeId, priority: u32) -> Self {
        let view = View {
            voters: vec![1, 2, 3],
            failure_timeout: Duration::from_secs(1),
            round_trip_max: Duration::from_millis(40),
            has_quorum: true,
            ..View::default()
        };
        Self {
            policy: Policy::new(Settings { id, priority, timers: Timers::LAN }, START),
            now: START,
            view,
            hears_leader: false,
            is_linked: true,
            syncing_since: None,
            state: "timer off".to_owned(),
            output: String::new(),
        }
    }

    fn print(&mut self, text: &str) {
        writeln!(self.output, "  {} {text}", self.now.since(START).as_millis()).unwrap();
    }

    fn poll(&mut self) {
        let (now, view) = (self.now, &mut self.view);
        view.has_active_leader = self.hears_leader;
        if self.hears_leader {
            (view.leader_contact, view.led_at) = (Some(now), Some(now));
        }
        if self.is_linked {
            view.linked_at = now;
        }
        view.sync_age = now.since(self.syncing_since.unwrap_or(now));
        for action in self.policy.poll(now, view) {
            self.print(&format!("{action:?}"));
            self.policy.handle(now, Event::CampaignStarted);
        }
        let fitness = self.policy.fitness();
        let state = format!(
            "timer {}{}{}",
            if self.policy.allows_election_timer(now) { "on" } else { "off" },
            fitness.defect().map(|defect| format!(", {defect:?}")).unwrap_or_default(),
            if fitness.redirects() { ", redirects" } else { "" },
        );
        if state != self.state {
            self.print(&state);
            self.state = state;
        }
    }

    /// Executes a command. The server ID 0 stands for none.
    fn execute(&mut self, command: &str, [first, second]: [u64; 2]) {
        let (time, view) = (Duration::from_millis(first), &mut self.view);
        let (server, is_set) = (Some(first).filter(|id| *id > 0), first > 0);
        let mut report = |event| self.policy.handle(self.now, event);
        match command {
            "admitted" => report(Event::Admitted(time)),
            "refused" => report(Event::LeaderRefused(first)),
            "split" => report(Event::VoteSplit(first)),
            "candidate-lags" => report(Event::CandidateLags),
            "saving-vote" => report(Event::SavingVote),
            "vote-saved" => report(Event::VoteSaved(time)),
            "vote-saved-again" => report(Event::VoteSavedAgain(time)),
            "busy" => report(Event::Busy(time)),
            "successor" | "packets-lost-successor" => {
                let reaches_quorum = command == "successor";
                report(Event::Surveyed(SurveyResult { reaches_quorum, successor: server }));
            }
            "packets-arrive" => report(Event::PacketsTested(is_set)),
            "step-down-ended" => report(Event::StepDownEnded),
            "preference-ended" => report(Event::PreferenceEnded),
            "faster" => report(Event::FasterLeader(first)),
            "leader" => (view.leader, view.term, self.hears_leader) = (server, second, is_set),
            "heartbeats" => self.hears_leader = is_set,
            "leader-reconnects" => view.leader_reconnects += 1,
            "quorum" => view.has_quorum = is_set,
            "linked" => self.is_linked = is_set,
            "low-space" => view.is_low_on_space = is_set,
            "syncing" => self.syncing_since = is_set.then_some(self.now),
            "append" => view.appended = Some(first),
            "commit" => view.committed = Some(first),
            "connects" => {
                view.reachable.retain(|voter| voter.id != first);
                let priority = second.try_into().unwrap();
                view.reachable.push(Voter { id: first, priority, reconnects: self.now.0 });
            }
            "vote" => {
                let decision = self.policy.vote(self.now, view, (first, second));
                self.print(&format!("{decision:?}"));
            }
            "pause" => self.now = self.now.plus(time),
            "wait" => {
                let until = self.now.plus(time);
                while self.policy.deadline() < until {
                    self.now = self.policy.deadline();
                    self.poll();
                }
                self.now = until;
            }
            _ => panic!("unknown command: {command}"),
        }
        self.poll();
    }
}

fn run(text: &str) -> String {
    let (mut script, mut output) = (Script::new(1, 1), String::new());
    for line in text.lines().filter(|line| !line.starts_with(' ')) {
        writeln!(output, "{line}").unwrap();
        let mut words = line.split_whitespace();
        let Some(command) = words.next().filter(|word| *word != "#") else { continue };
        let numbers = [(); 2].map(|()| words.next().map_or(0, |word| word.parse().expect(line)));
        match command {
            "server" => script = Script::new(numbers[0], numbers[1].try_into().unwrap()),
            _ => script.execute(command, numbers),
        }
        output += &std::mem::take(&mut script.output);
    }
    output
}

#[test]
fn policy_follows_the_golden_scripts() {
    for name in ["campaign", "step_down", "preference"] {
        let path = format!("{}/tests/leadership/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        let expected = fs::read_to_string(&path).unwrap();
        let actual = run(&expected);
        if env::var_os("UPDATE").is_some() {
            fs::write(&path, actual).unwrap();
            continue;
        }
        let line = 1 + actual.lines().zip(expected.lines()).take_while(|(a, b)| a == b).count();
        assert!(actual == expected, "{path}:{line} differs; the output is:\n{actual}");
    }
}
