//! Golden script tests for the state machine.
//!
//! A script in `testdata` is a list of blocks separated by blank lines. Each block contains
//! commands, a `---` line and the expected output. The output shows each command's reply, followed
//! by its events, indented. `UPDATE=1 cargo test -p lockkeeper-core --test it scripts` regenerates
//! the output; review the diff as carefully as code. `SCRIPT=fifo_order` runs only the scripts
//! whose path contains that text.
//!
//! ```text
//! @250                                     sets the timestamp to 250 ms
//! session a opens [secret=1] [ttl=10000] [host=… user=… program=… purpose=… labels=COUNT]
//! session a ends [closed|expired|revoked|forced|rebooted]
//! session a is revoked
//! a#1 acquires NAME [shared|permits=2/5] [nowait] [for=…] [floor=1]
//! a acquires NAME …                        without #1, a request uses the next number
//! a#2 reenters NAME token=1
//! a#2 releases 1
//! a#2 cancels 1
//! a begins 1 [input=…] [every=MS] [asked=MS] [keep=MS] [repeat|settled]
//! a finishes 1 [undone|failed=CODE] [result=…] [errors=…]
//! once NAME is forgotten token=1 | once is trusted
//! time passes MS
//! NAME is revoked token=1 [now]
//! session a resumes connection=7 [secret=1] [ttl=10000]
//! a does OP [; OP]… [as=jo] [connection=7] [enforce]
//!   create PATH [data=…] [null] [seq] [ephemeral] [container] [ttl=5] [acl=cdrwa@jo+r@anyone]
//!   delete PATH [version=1] | set PATH … | acl PATH … | check PATH … | fail ERROR
//! checked ID[,ID]… COMMAND                 applies the access rules to these IDs (`-`: none)
//! ID allows ID RIGHT NAME | ID withdraws ID NAME
//! ID adds token NAME sum=1 [only] | ID removes tokens of NAME
//! collect PATH
//! silence ends
//! restore [silent]
//! reload                                   writes and reads a snapshot
//! show node PATH | children PATH | ephemerals a | collectable | tree
//! show once NAME | onces [PREFIX] [noted] | access
//! show NAME | session a | locks [PREFIX] [after=NAME] [max=10] | sessions | counts
//! repeat 10 COMMAND                        with {i} = 1, 2, …; prints only the last result
//! ```
//!
//! Quote a word that contains special characters, using Rust escapes. `"x"*1025` repeats a string.
//! The low watermark (`floor`) defaults to 1, so that every reply stays cached.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

use lockkeeper_core::{
    AccessOp, AccessRecord, AclRef, Again, Begin, Begun, ClusterId, Command, End, EndReason, Event,
    IdRef, Mode, NodeAcl, NodeKind, Number, OnceView, Output, OwnerRef, Refusal, Reply, Request,
    Revision, Right, RuleView, SUPER_SCHEME, Schedule, Secret, SessionId, Silence, Stamp, Stat,
    StateMachine, Token, TokenView, TreeError, TreeOp, TreeReply,
};

#[test]
fn golden_scripts_match_expected_output() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let only = env::var("SCRIPT").unwrap_or_default();
    let mut scripts = scripts_below(&root);
    scripts.retain(|path| path.to_string_lossy().contains(&only));
    assert!(!scripts.is_empty(), "no script matches {only:?} in {}", root.display());
    let is_update = env::var_os("UPDATE").is_some();
    let mut differing = Vec::new();
    for path in scripts {
        let text = fs::read_to_string(&path).unwrap();
        let output = Runner::default().run(&text);
        if output == text {
            continue;
        }
        if is_update {
            fs::write(&path, &output).unwrap();
        }
        let line = text.lines().zip(output.lines()).take_while(|(was, is)| was == is).count() + 1;
        let actual = output.lines().nth(line - 1).unwrap_or("(the end)").to_owned();
        differing.push(format!("{}:{line}: actual output: {actual}", path.display()));
    }
    assert!(
        is_update || differing.is_empty(),
        "output differs; run with UPDATE=1 to accept it:\n{}",
        differing.join("\n")
    );
}

fn begin<'a>(options: &[&'a str], now_ms: u64) -> Begin<'a> {
    let number = |name: &str, default: u64| {
        option(options, name).map_or(default, |text| text.parse().expect("a number"))
    };
    let again = match options {
        _ if options.contains(&"repeat") => Again::Repeat,
        _ if options.contains(&"settled") => Again::Settled,
        _ => Again::Ask,
    };
    let now_ms = number("clock", now_ms);
    let asked = Stamp(number("asked", now_ms));
    let schedule = Schedule { asked, now: Stamp(now_ms), every_ms: number("every", 0) };
    let input = option(options, "input").unwrap_or_default().as_bytes();
    Begin { input, schedule, keep_ms: number("keep", 0), again }
}

fn end<'a>(options: &[&'a str]) -> End<'a> {
    let text = |name| option(options, name).unwrap_or_default().as_bytes();
    let output = Output { result: text("result"), errors: text("errors") };
    match option(options, "failed") {
        _ if options.contains(&"undone") => End::Undone,
        Some(code) => End::Failed { code: code.parse().expect("an exit code"), output },
        None => End::Done(output),
    }
}

fn scripts_below(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(scripts_below(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Runs one script against a new state machine.
#[derive(Default)]
struct Runner {
    machine: StateMachine,
    now_ms: u64,
    /// The client's identities while a `checked` command is running.
    checked: Option<String>,
    /// The latest request number of each session.
    numbers: BTreeMap<char, u64>,
}

impl Runner {
    /// Runs a script and returns its text with the actual output after each `---`.
    fn run(&mut self, script: &str) -> String {
        let mut output = String::new();
        for block in script.split("\n\n") {
            let block = block.trim_matches('\n');
            let (commands, has_outcome) = match block.split_once("\n---") {
                Some((commands, _)) => (commands, true),
                None => (block, false),
            };
            if !output.is_empty() {
                output.push('\n');
            }
            let mut outcome = String::new();
            for line in commands.lines() {
                writeln!(output, "{line}").unwrap();
                if !line.starts_with('#') {
                    outcome += &self.perform(line);
                    self.machine.check().unwrap_or_else(|violation| panic!("{line}: {violation}"));
                }
            }
            if has_outcome {
                write!(output, "---\n{outcome}").unwrap();
            } else {
                assert_eq!(outcome, "", "a block with an outcome needs a `---`: {block}");
            }
        }
        output
    }

    fn perform(&mut self, line: &str) -> String {
        let words = words_of(line);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        // A table.
        match words[..] {
            [at] if at.starts_with('@') => {
                self.now_ms = at[1..].parse().expect("milliseconds");
                String::new()
            }
            ["repeat", count, ..] => {
                let command = line.splitn(3, ' ').nth(2).unwrap();
                let count: usize = count.parse().unwrap();
                let each =
                    (1..=count).map(|i| self.perform(&command.replace("{i}", &i.to_string())));
                each.last().unwrap_or_default()
            }
            ["checked", ids, ..] => {
                self.checked = Some(ids.to_owned());
                let output = self.perform(line.splitn(3, ' ').nth(2).unwrap());
                self.checked = None;
                output
            }
            [by, "allows", of, right, name] => {
                let right = right_named(right);
                self.set_access(by, AccessOp::Allow { id: access_id(of), right, name })
            }
            [by, "withdraws", of, name] => {
                self.set_access(by, AccessOp::Withdraw { id: access_id(of), name })
            }
            [by, "adds", "token", name, ref options @ ..] => {
                let sum = [option(options, "sum").expect("sum=").parse().unwrap(); 32];
                self.set_access(
                    by,
                    AccessOp::AddToken { name, sum, is_only: options.contains(&"only") },
                )
            }
            [by, "removes", "tokens", "of", name] => {
                self.set_access(by, AccessOp::RemoveTokens { name })
            }
            ["reload"] => {
                let mut bytes = Vec::new();
                self.machine.write_snapshot(&mut bytes).unwrap();
                self.machine = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
                String::new()
            }
            ["restore", ref options @ ..] => {
                let lease_ms_max = self.machine.lease_ms_max();
                let grace = Silence { lease_ms_max, ..Silence::default() };
                let grace = (options == ["silent"]).then_some(grace);
                self.machine = self.machine.restored(ClusterId(2), grace, Stamp(self.now_ms));
                format!("revision {}\n", self.machine.revision().0)
            }
            ["show", ref what @ ..] => self.show(what),
            ["collect", path] => self.apply(path, &Command::CollectNode { path }),
            [sender, "does", ref ops @ ..] => self.tree_command(letter(sender), ops),
            ["revision", "rises", to] => {
                let to = Revision(to.parse().expect("a revision"));
                let output = self.apply("revision", &Command::RaiseRevision { to });
                format!("{output}revision {}\n", self.machine.revision().0)
            }
            ["silence", "passed", passed, "left", left] => {
                let [passed_ms, left_ms] = [passed, left].map(|ms| ms.parse().expect("a number"));
                self.apply("silence", &Command::NoteSilence { passed_ms, left_ms })
            }
            ["silence", "begins", "anew"] => {
                self.apply("silence", &Command::RenewSilence { left_ms: Some(60_000) })
            }
            ["time", "passes", passed] => {
                let passed_ms = passed.parse().expect("milliseconds");
                self.apply("time", &Command::PassTime { passed_ms })
            }
            ["once", "is", "trusted"] => self.apply("once", &Command::TrustOnce),
            ["once", name, "is", "forgotten", token] => {
                let if_token = Token(option(&[token], "token").unwrap().parse().unwrap());
                self.apply(name, &Command::ForgetOnce { name, if_token })
            }
            ["silence", "ends"] => self.apply("silence", &Command::EndSilence),
            ["session", name, ref what @ ..] => self.session_command(letter(name), what),
            [name, "is", "revoked", ref options @ ..] => {
                let if_token = Token(option(options, "token").expect("token=").parse().unwrap());
                let now = options.contains(&"now");
                self.apply(name, &Command::RevokeHold { lock: name, if_token, now })
            }
            [sender, verb, what, ref options @ ..] => self.request(sender, verb, what, options),
            _ => panic!("unknown command: {line}"),
        }
    }

    fn session_command(&mut self, name: char, what: &[&str]) -> String {
        let session = id(name);
        let label = format!("session {name}");
        match what {
            ["opens", options @ ..] => {
                self.numbers.remove(&name);
                let secret = option(options, "secret").unwrap_or("1").parse().unwrap();
                let ttl_ms = option(options, "ttl").unwrap_or("10000").parse().unwrap();
                let label_count: usize = option(options, "labels").unwrap_or("0").parse().unwrap();
                let owner = OwnerRef {
                    host: option(options, "host").unwrap_or_default(),
                    pid: 0,
                    user: option(options, "user").unwrap_or_default(),
                    program: option(options, "program").unwrap_or_default(),
                    purpose: option(options, "purpose").unwrap_or_default(),
                    labels: vec![("team", option(options, "team").unwrap_or("blue")); label_count],
                };
                let secret = Secret([secret; 16]);
                self.apply(&label, &Command::OpenSession { session, secret, ttl_ms, owner })
            }
            ["ends", options @ ..] => {
                let reason = match options {
                    [] | ["closed"] => EndReason::Closed,
                    ["expired"] => EndReason::Expired,
                    ["revoked"] => EndReason::Revoked,
                    ["forced"] => EndReason::Forced,
                    ["rebooted"] => EndReason::Rebooted,
                    _ => panic!("unknown end reason: {options:?}"),
                };
                self.apply(&label, &Command::EndSession { session, reason })
            }
            ["resumes", options @ ..] => {
                let connection = option(options, "connection").unwrap().parse().unwrap();
                let secret = option(options, "secret").unwrap_or("1").parse().unwrap();
                let ttl_ms = option(options, "ttl").unwrap_or("10000").parse().unwrap();
                let secret = Secret([secret; 16]);
                let resume = Command::ResumeSession { session, secret, ttl_ms, connection };
                self.apply(&label, &resume)
            }
            ["is", "revoked"] => self.apply(&label, &Command::RevokeSession { session }),
            _ => panic!("unknown session command: {what:?}"),
        }
    }

    fn tree_command(&mut self, name: char, words: &[&str]) -> String {
        let anyone = option(words, "as").map(|id| IdRef { scheme: "digest", id });
        let ops = words.split(|word| *word == ";").map(tree_op).collect();
        let command = Command::Tree {
            session: id(name),
            connection: option(words, "connection").unwrap_or("0").parse().unwrap(),
            ids: anyone.into_iter().collect(),
            enforce_quota: words.contains(&"enforce"),
            ops,
        };
        self.apply(&name.to_string(), &command)
    }

    fn request(&mut self, sender: &str, verb: &str, what: &str, options: &[&str]) -> String {
        let (name, number) = match sender.split_once('#') {
            Some((name, number)) => (letter(name), Some(number.parse().unwrap())),
            None => (letter(sender), None),
        };
        let newest = self.numbers.entry(name).or_default();
        let number = number.unwrap_or(*newest + 1);
        *newest = number.max(*newest);
        let acquire = || Number(what.parse().expect("the number of an acquire"));
        let request = match verb {
            "acquires" => Request::Acquire {
                lock: what,
                mode: mode(options),
                wait: !options.contains(&"nowait"),
                purpose: option(options, "for").unwrap_or_default(),
            },
            "reenters" => {
                let token = Token(option(options, "token").expect("token=").parse().unwrap());
                Request::Reenter { lock: what, token }
            }
            "releases" => Request::Release { acquire: acquire() },
            "cancels" => Request::Cancel { acquire: acquire() },
            "begins" => {
                Request::BeginOnce { acquire: acquire(), begin: begin(options, self.now_ms) }
            }
            "finishes" => Request::EndOnce { acquire: acquire(), end: end(options) },
            _ => panic!("unknown request: {verb}"),
        };
        let floor = Number(option(options, "floor").unwrap_or("1").parse().unwrap());
        let (session, number) = (id(name), Number(number));
        let label = format!("{name}#{}", number.0);
        self.apply(&label, &Command::Request { session, number, floor, request })
    }

    /// Checks that a command's encoding round-trips, applies the command, and formats its reply and
    /// events.
    fn apply(&mut self, label: &str, command: &Command<'_>) -> String {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        let decoded = Command::decode(&bytes).unwrap();
        assert_eq!(
            (&decoded.command, decoded.rest),
            (command, &[][..]),
            "the command's encoding does not round-trip"
        );

        let ids = self.checked.iter().flat_map(|ids| ids.split(',')).filter(|id| *id != "-");
        let ids = ids.map(access_id).collect();
        let checked = Command::Checked { ids, command: &bytes };
        let command = if self.checked.is_some() { &checked } else { command };
        let mut events = Vec::new();
        let reply = self.machine.apply(Stamp(self.now_ms), command, &mut events);
        let mut output = format!("{}: {}\n", label.escape_debug(), format_reply(&reply));
        for event in events.iter().take(EVENTS_SHOWN_MAX) {
            writeln!(output, "  {}", shortened(&format_event(event))).unwrap();
        }
        if events.len() > EVENTS_SHOWN_MAX {
            writeln!(output, "  … {} more", events.len() - EVENTS_SHOWN_MAX).unwrap();
        }
        output
    }

    fn set_access(&mut self, by: &str, op: AccessOp<'_>) -> String {
        let by = vec![access_id(by)];
        self.apply("access", &Command::SetAccess { by, ops: vec![op], if_version: None })
    }

    fn show_access(&self) -> String {
        let access = self.machine.access();
        let mut output = format!("version {}\n", access.version());
        for RuleView { id, right, name } in access.rules() {
            writeln!(output, "{id} {} {name}", snake_case(&right)).unwrap();
        }
        for TokenView { name, count } in access.tokens() {
            writeln!(output, "{name} has {count} tokens").unwrap();
        }
        for AccessRecord { at, by, change } in access.changes() {
            writeln!(output, "@{} {by}: {change:?}", at.0).unwrap();
        }
        output
    }

    /// Formats a znode query, or returns `None` if `what` is a different query.
    fn show_tree(&self, what: &[&str]) -> Option<String> {
        let mut output = String::new();
        match what {
            ["node", path] => {
                let Some(view) = self.machine.tree().node(path) else {
                    return Some(format!("no znode {path}\n"));
                };
                let data = view.data.map(|data| String::from_utf8_lossy(data).into_owned());
                let acl: Vec<_> = view.acl.iter().map(format_acl).collect();
                let kind = snake_case(&view.kind);
                writeln!(output, "{} {data:?} {kind} {}", view.path, acl.join("+")).unwrap();
                writeln!(output, " {}", format_stat(&view.stat)).unwrap();
            }
            ["children", path] => {
                let mut names: Vec<_> = self.machine.tree().children(path).collect();
                names.sort_unstable();
                writeln!(output, "{}", names.join(" ")).unwrap();
            }
            ["ephemerals", name] => {
                for path in self.machine.tree().ephemerals(id(letter(name))) {
                    writeln!(output, "{path}").unwrap();
                }
            }
            ["collectable"] => {
                for path in self.machine.tree().collectable(Stamp(self.now_ms), 10) {
                    writeln!(output, "{path}").unwrap();
                }
            }
            ["tree"] => {
                let tree = self.machine.tree();
                let (all, below) = (tree.len(), tree.descendants("/zookeeper").count());
                let (ephemeral, bytes) = (tree.ephemeral_count(), tree.data_bytes());
                writeln!(output, "{all} znodes, {ephemeral} ephemeral, {bytes} bytes; {below}")
                    .unwrap();
            }
            _ => return None,
        }
        Some(output)
    }

    /// Formats a run-once query, or returns `None` if `what` is a different query.
    fn show_once(&self, what: &[&str]) -> Option<String> {
        let mut output = String::new();
        match what {
            ["once", name] => {
                let view = self.machine.once(name);
                let unknown = || format!("nothing is known of {name}");
                writeln!(output, "{}", view.as_ref().map_or_else(unknown, format_once)).unwrap();
            }
            ["onces", options @ ..] => {
                let prefix = options.first().filter(|word| **word != "noted").unwrap_or(&"");
                for view in self.machine.onces(prefix, None, options.contains(&"noted"), 10) {
                    let is_overdue = view.is_overdue(Stamp(self.now_ms));
                    let late = if is_overdue { " overdue" } else { "" };
                    writeln!(output, "{} {:?}{late}", view.name, view.status).unwrap();
                }
                let counts = self.machine.once_counts();
                writeln!(output, "{counts:?}").unwrap();
            }
            _ => return None,
        }
        Some(output)
    }

    fn show_restore_grace(&self) -> String {
        let [short, long] = [5_000, 30_000].map(|ms| self.machine.is_silent_for(ms));
        let grace = self.machine.silence();
        format!("{grace:?}\n for 5 s: {short}\n for 30 s: {long}\n")
    }

    fn show_lock(&self, name: &str) -> String {
        let mut output = String::new();
        let Some(view) = self.machine.lock(name, 100) else {
            return format!("{name} is free\n");
        };
        for hold in &view.holds {
            let (holder, number) = (session_letter(hold.session), hold.number.0);
            let (mode, token) = (format_mode(hold.mode), hold.token);
            let since = hold.since.0;
            let purpose = format_purpose(&hold.purpose);
            writeln!(
                output,
                "{holder}#{number} holds {mode} token={token} since={since}ms{purpose}"
            )
            .unwrap();
        }
        for waiter in &view.waiters {
            let (holder, number, position) =
                (session_letter(waiter.session), waiter.number.0, waiter.place);
            let mode = format_mode(waiter.mode);
            let purpose = format_purpose(&waiter.purpose);
            writeln!(output, "{holder}#{number} waits {mode} place={position}{purpose}").unwrap();
        }
        output
    }

    fn show(&self, what: &[&str]) -> String {
        if let Some(output) = self.show_tree(what).or_else(|| self.show_once(what)) {
            return output;
        }
        let mut output = String::new();
        match what {
            ["counts"] => {
                let counts = self.machine.counts();
                writeln!(output, "{counts:?}").unwrap();
            }
            ["silence"] => output += &self.show_restore_grace(),
            ["access"] => output += &self.show_access(),
            ["sessions"] => {
                for view in self.machine.sessions(None, 100) {
                    writeln!(
                        output,
                        "session {} items={}",
                        session_letter(view.id),
                        view.item_count
                    )
                    .unwrap();
                }
            }
            ["session", name] => {
                let Some(view) = self.machine.session(id(letter(name))) else {
                    return format!("no session {name}\n");
                };
                let lease = self.machine.lease(view.id).unwrap();
                writeln!(
                    output,
                    "session {name} ttl={}ms lapsing={}",
                    view.ttl_ms, lease.is_revoked
                )
                .unwrap();
                for (number, hold) in &view.holds {
                    let mark = if hold.is_revoked { " revoked" } else { "" };
                    let (lock, token) = (&hold.lock, hold.token);
                    writeln!(output, "  #{} holds {lock} token={token}{mark}", number.0).unwrap();
                }
                for waiter in &view.waits {
                    let (number, lock, position) = (waiter.number.0, &waiter.lock, waiter.place);
                    writeln!(output, "  #{number} waits for {lock} place={position}").unwrap();
                }
            }
            ["locks", options @ ..] => {
                let prefix = options.first().filter(|word| !word.contains('=')).unwrap_or(&"");
                let max = option(options, "max").unwrap_or("10").parse().unwrap();
                for view in self.machine.locks(prefix, option(options, "after"), max) {
                    let (holds, waiters) = (view.hold_count, view.waiter_count);
                    writeln!(output, "{} holds={holds} waiters={waiters}", view.name).unwrap();
                }
            }
            [name] => output += &self.show_lock(name),
            _ => panic!("unknown query: {what:?}"),
        }
        output
    }
}

/// Parses an identity as written in access rules. `admin` is the local operator on a server's host.
fn access_id(text: &str) -> IdRef<'_> {
    match text {
        "admin" => IdRef { scheme: SUPER_SCHEME, id: "" },
        _ => IdRef::parse(text).unwrap_or_else(|| panic!("invalid identity: {text}")),
    }
}

fn right_named(name: &str) -> Right {
    match name {
        "read" => Right::Read,
        "write" => Right::Write,
        "operate" => Right::Operate,
        "admin" => Right::Admin,
        _ => panic!("unknown right: {name}"),
    }
}

fn format_reply(reply: &Reply) -> String {
    match reply {
        Reply::Done => "done".to_owned(),
        Reply::Granted { token } => format!("granted token={token}"),
        Reply::GrantedAndBegun { token, begun } => format!("granted token={token}, {begun:?}"),
        Reply::Queued { place: position } => format!("queued place={position}"),
        Reply::Released { token, remaining: 0 } => format!("released token={token}"),
        Reply::Released { token, remaining } => {
            format!("released token={token}, {remaining} remaining")
        }
        Reply::Refused(Refusal::Tree { index, error }) => {
            format!("refused #{index}: {}", snake_case(error))
        }
        Reply::Refused(refusal) => format!("refused {}", snake_case(refusal)),
        Reply::Begun(Begun::Done) => "was done before".to_owned(),
        Reply::Begun(Begun::Now { interrupted }) => {
            format!("begun now{}", format_attempts(interrupted))
        }
        Reply::Begun(Begun::Interrupted { attempts, since }) => {
            format!("interrupted since={}ms{}", since.0, format_attempts(attempts))
        }
        Reply::Opened { .. } => format!("{reply:?}"),
        Reply::Keys(reply) => format!("{reply:?}"),
        Reply::Consul(reply) => format!("{reply:?}"),
        Reply::Tree(replies) => {
            replies.iter().map(format_tree_reply).collect::<Vec<_>>().join("; ")
        }
    }
}

fn format_attempts(attempts: &[Token]) -> String {
    let tokens: Vec<_> = attempts.iter().map(ToString::to_string).collect();
    if tokens.is_empty() { String::new() } else { format!(" attempts={}", tokens.join("+")) }
}

fn format_once(view: &OnceView) -> String {
    let mut output = format!("{} {}", view.name, snake_case(&view.status));
    output += &format_attempts(&view.attempts);
    write!(output, " asked={}ms begun={}ms", view.asked.0, view.begun.0).unwrap();
    if let Some(Stamp(done)) = view.done {
        write!(output, " done={done}ms").unwrap();
    }
    if !view.host.is_empty() {
        write!(output, " host={}", view.host).unwrap();
    }
    if let Some(code) = view.failed {
        write!(output, " failed={code}").unwrap();
    }
    if let Some((result, errors)) = &view.output {
        let [result, errors] = [result, errors].map(|text| String::from_utf8_lossy(text));
        write!(output, " result={result:?} errors={errors:?}").unwrap();
    }
    if let Some(kept_ms) = view.kept_ms {
        write!(output, " kept={kept_ms}ms").unwrap();
    }
    output
}

fn format_event(event: &Event) -> String {
    match event {
        Event::SessionOpened { session } => format!("session {} opened", session_letter(*session)),
        Event::SessionEnded { session, reason } => {
            format!("session {} ended: {}", session_letter(*session), snake_case(reason))
        }
        Event::SessionRevoked { session } => {
            format!("session {} revoked", session_letter(*session))
        }
        Event::Queued { lock, session, number, place: position } => {
            format!("{lock} queued {}#{} place={position}", session_letter(*session), number.0)
        }
        Event::Granted { lock, session, number, token, mode, waited_ms } => {
            let waited = waited_ms.map(|waited| format!(" waited={waited}ms")).unwrap_or_default();
            let mode = format_mode(*mode);
            format!(
                "{lock} granted {}#{} {mode} token={token}{waited}",
                session_letter(*session),
                number.0
            )
        }
        Event::Released { lock, session, number, token, held_ms } => {
            format!(
                "{lock} released {}#{} token={token} held={held_ms}ms",
                session_letter(*session),
                number.0
            )
        }
        Event::Cancelled { lock, session, number, ended, waited_ms: _ } => {
            let ended = ended.map(|ended| format!(": {}", snake_case(&ended))).unwrap_or_default();
            format!("{lock} cancelled {}#{}{ended}", session_letter(*session), number.0)
        }
        Event::Revoked { lock, session, number, token } => {
            format!("{lock} revoked {}#{} token={token}", session_letter(*session), number.0)
        }
        Event::Lost { lock, session, number, token, held_ms, reason } => {
            let (holder, number, reason) = (session_letter(*session), number.0, snake_case(reason));
            format!("{lock} lost {holder}#{number} token={token} held={held_ms}ms: {reason}")
        }
        Event::SessionMoved { session, connection } => {
            format!("session {} moved to connection {connection}", session_letter(*session))
        }
        Event::Node { path, change, session, zxid, acl, acl_above, .. } => {
            let owner =
                session.map(|owner| format!(" of {}", session_letter(owner))).unwrap_or_default();
            let lists =
                format_event_acl("acl", Some(acl)) + &format_event_acl("above", acl_above.as_ref());
            format!("{path} {}{owner} zxid={}{lists}", snake_case(change), zxid.0)
        }
    }
}

fn format_tree_reply(reply: &TreeReply) -> String {
    match reply {
        TreeReply::Created { path, stat } => format!("created {path}{}", format_stat(stat)),
        TreeReply::Deleted => "deleted".to_owned(),
        TreeReply::DataSet { stat } => format!("set{}", format_stat(stat)),
        TreeReply::AclSet { stat } => format!("acl set{}", format_stat(stat)),
        TreeReply::Checked => "checked".to_owned(),
    }
}

/// Formats the nonzero fields of a `Stat`.
fn format_stat(stat: &Stat) -> String {
    let mut output = String::new();
    let mut figure = |name: &str, value: i128| {
        if value != 0 {
            write!(output, " {name}={value}").unwrap();
        }
    };
    figure("czxid", stat.czxid.0.into());
    figure("mzxid", stat.mzxid.0.into());
    figure("pzxid", stat.pzxid.0.into());
    figure("ctime", stat.ctime.0.into());
    figure("mtime", stat.mtime.0.into());
    figure("version", stat.version.into());
    figure("cversion", stat.cversion.into());
    figure("aversion", stat.aversion.into());
    figure("length", stat.data_length.into());
    figure("children", stat.num_children.into());
    if let Some(owner) = stat.ephemeral_owner {
        write!(output, " owner={}", session_letter(owner)).unwrap();
    }
    output
}

/// Elides the middle of a long line.
fn shortened(text: &str) -> String {
    let letters: Vec<char> = text.chars().collect();
    if letters.len() <= 120 {
        return text.to_owned();
    }
    letters[..20].iter().chain(&['…']).chain(&letters[letters.len() - 60..]).collect()
}

fn format_mode(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => "exclusive".to_owned(),
        Mode::Shared => "shared".to_owned(),
        Mode::Permits { take, of } => format!("permits={take}/{of}"),
    }
}

fn format_purpose(purpose: &str) -> String {
    if purpose.is_empty() { String::new() } else { format!(" for {purpose:?}") }
}

/// Formats a value in snake case, for example `stale_token { current: some(token(3)) }`.
fn snake_case(value: &impl Debug) -> String {
    let mut output = String::new();
    let mut previous = ' ';
    for letter in format!("{value:?}").chars() {
        if letter.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            output.push('_');
        }
        output.push(letter.to_ascii_lowercase());
        previous = letter;
    }
    output
}

fn tree_op<'a>(words: &[&'a str]) -> TreeOp<'a> {
    let [verb, path, options @ ..] = words else { panic!("incomplete operation: {words:?}") };
    let version = option(options, "version").unwrap_or("-1").parse().unwrap();
    let data = Some(option(options, "data").unwrap_or_default().as_bytes());
    let data = data.filter(|_| !options.contains(&"null"));
    let acl = acl(option(options, "acl").unwrap_or("cdrwa@anyone"));
    match *verb {
        "create" => {
            let ttl = option(options, "ttl").map(|ms| NodeKind::Ttl { ms: ms.parse().unwrap() });
            let named = |word, kind| options.contains(&word).then_some(kind);
            let kind = ttl.or_else(|| named("ephemeral", NodeKind::Ephemeral));
            let kind = kind.or_else(|| named("container", NodeKind::Container));
            let kind = kind.unwrap_or(NodeKind::Persistent);
            TreeOp::Create { path, data, acl, kind, sequential: options.contains(&"seq") }
        }
        "delete" => TreeOp::Delete { path, version },
        "set" => TreeOp::SetData { path, data, version },
        "acl" => TreeOp::SetAcl { path, acl, version },
        "check" => TreeOp::Check { path, version },
        "fail" => TreeOp::Fail(match *path {
            "bad_arguments" => TreeError::BadArguments,
            "unimplemented" => TreeError::Unimplemented,
            _ => panic!("unknown error: {path}"),
        }),
        _ => panic!("unknown operation: {verb}"),
    }
}

/// Parses an ACL: `none`, or entries such as `r@anyone` and `cdrwa@jo`, where `jo` is a digest
/// identity.
fn acl(list: &str) -> Vec<AclRef<'_>> {
    let entry = |entry: &'_ str| -> (i32, usize) {
        let (letters, _) = entry.split_once('@').expect("PERMS@WHO");
        let bit = |letter| 1 << "rwcda".find(letter).expect("one of rwcda");
        (letters.chars().map(bit).sum(), letters.len() + 1)
    };
    let entries = list.split('+').filter(|entry| *entry != "none");
    let refs = entries.map(|text| {
        let (perms, at) = entry(text);
        let id = match &text[at..] {
            "anyone" => IdRef { scheme: "world", id: "anyone" },
            id => IdRef { scheme: "digest", id },
        };
        AclRef { perms, id }
    });
    refs.collect()
}

/// Formats an ACL, or returns an empty string for the open ACL.
fn format_event_acl(name: &str, acl: Option<&NodeAcl>) -> String {
    let Some(acl) = acl.filter(|acl| !acl.is_open()) else { return String::new() };
    let entries: Vec<_> = acl.iter().map(format_acl).collect();
    format!(" {name}={}", entries.join("+"))
}

fn format_acl(entry: AclRef<'_>) -> String {
    let letters: String = "rwcda"
        .chars()
        .enumerate()
        .filter(|(bit, _)| entry.perms >> bit & 1 == 1)
        .map(|(_, c)| c)
        .collect();
    format!("{letters}@{}", entry.id.id)
}

fn mode(options: &[&str]) -> Mode {
    if let Some(permits) = option(options, "permits") {
        let (take, of) = permits.split_once('/').expect("permits=TAKE/OF");
        return Mode::Permits { take: take.parse().unwrap(), of: of.parse().unwrap() };
    }
    if options.contains(&"shared") { Mode::Shared } else { Mode::Exclusive }
}

fn option<'a>(options: &[&'a str], key: &str) -> Option<&'a str> {
    options.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

fn letter(name: &str) -> char {
    name.parse().expect("a session's name is one letter")
}

fn id(name: char) -> SessionId {
    SessionId(u64::from(u32::from(name)))
}

fn session_letter(id: SessionId) -> char {
    u32::try_from(id.0).ok().and_then(char::from_u32).expect("sessions are letters")
}

/// Splits a line into words at spaces outside quotes, and expands quotes, escapes and repetitions.
fn words_of(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = line.trim();
    while !rest.is_empty() {
        let mut is_quoted = false;
        let end = rest.find(|letter| {
            is_quoted ^= letter == '"';
            letter == ' ' && !is_quoted
        });
        let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
        words.push(unquoted(word));
        rest = after.trim_start();
    }
    words
}

fn unquoted(word: &str) -> String {
    let Some((before, quoted)) = word.split_once('"') else { return word.to_owned() };
    let (inside, after) = quoted.rsplit_once('"').expect("quotes come in pairs");
    let count = after.strip_prefix('*').map_or(1, |count| count.parse().unwrap());
    let mut text = String::new();
    let mut letters = inside.chars();
    while let Some(letter) = letters.next() {
        text.push(match letter {
            '\\' => match letters.next() {
                Some('n') => '\n',
                Some('u') => {
                    let digits: String =
                        letters.by_ref().skip(1).take_while(|d| *d != '}').collect();
                    char::from_u32(u32::from_str_radix(&digits, 16).unwrap()).unwrap()
                }
                other => panic!("unknown escape: {other:?}"),
            },
            plain => plain,
        });
    }
    format!("{before}{}", text.repeat(count))
}

/// The maximum number of events printed per command.
const EVENTS_SHOWN_MAX: usize = 8;
