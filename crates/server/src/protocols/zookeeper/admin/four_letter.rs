//! ZooKeeper's four-letter commands, such as `ruok`, which a client sends instead of a first frame.
//!
//! Scripts, probes and clients parse the output, so it matches ZooKeeper's format exactly. The
//! values come from a [`StatsSource`].

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

use super::stats::{
    BUILT, ConnectionStats, Mode, ServerStats, SessionStats, Sessions, StatsSource, VERSION,
    monitored, short_name,
};
use crate::config::zookeeper::four_letter::FourLetterCommand;

/// Size of the `stmk` argument, in bytes.
pub(crate) const MASK_BYTES: usize = 8;

/// ZooKeeper's initial trace mask. The mask has no effect in Lockkeeper.
const TRACE_MASK: i64 = 306;

/// Runs a command for the client at address `client` and returns its output. `mask` is the argument
/// of `stmk`.
pub(crate) fn respond(
    command: FourLetterCommand,
    mask: [u8; MASK_BYTES],
    client: SocketAddr,
    source: &dyn StatsSource,
) -> String {
    let mut stats = source.stats();
    // Include the connection that sent the command.
    stats.connections += 1;
    let connections = || {
        let mut connections = source.connections();
        connections.push(requesting_connection(client));
        connections
    };
    let settings = &stats.settings;
    if !settings.words_whitelist.has(command, settings.read_only) {
        let name = command.name();
        return format!("{name} is not executed because it is not in the whitelist.\n");
    }
    if stats.mode.is_none() && !command.needs_no_majority() {
        return format!("{NOT_SERVING}\n");
    }
    // A table.
    match command {
        FourLetterCommand::Ruok => "imok".to_owned(),
        FourLetterCommand::Isro => isro(&stats).to_owned(),
        FourLetterCommand::Srvr => format!("{}{}", head(&stats), server(&stats)),
        FourLetterCommand::Stat => stat(&stats, &connections()),
        FourLetterCommand::Mntr => mntr(&stats, source.files()),
        FourLetterCommand::Cons => cons(&connections()),
        FourLetterCommand::Crst => {
            source.reset_connections();
            "Connection stats reset.\n".to_owned()
        }
        FourLetterCommand::Srst => {
            source.reset_server();
            "Server stats reset.\n".to_owned()
        }
        FourLetterCommand::Conf => conf(&stats, source.disk_bytes()),
        FourLetterCommand::Envi => envi(),
        FourLetterCommand::Dump => dump(&stats, &source.sessions(), &source.connections()),
        FourLetterCommand::Wchs => wchs(&source.watches()),
        FourLetterCommand::Wchc => wchc(&source.watches()),
        FourLetterCommand::Wchp => wchp(&source.watches()),
        FourLetterCommand::Dirs => {
            format!("datadir_size: {0}\nlogdir_size: {0}\n", source.disk_bytes())
        }
        FourLetterCommand::Gtmk => TRACE_MASK.to_string(),
        FourLetterCommand::Stmk => i64::from_be_bytes(mask).to_string(),
        // There is no digest of the tree.
        FourLetterCommand::Hash => String::new(),
    }
}

/// Returns statistics for the connection that sent the command.
fn requesting_connection(address: SocketAddr) -> ConnectionStats {
    let (outstanding, received, sent) = (0, 1, 0);
    ConnectionStats { address, is_secure: false, outstanding, received, sent, session: None }
}

/// ZooKeeper's response when the server has no quorum.
pub(crate) const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests";

fn isro(stats: &ServerStats) -> &'static str {
    match stats.mode {
        None => "null",
        Some(Mode::ReadOnly) => "ro",
        Some(_) => "rw",
    }
}

fn head(stats: &ServerStats) -> String {
    let note = if stats.mode == Some(Mode::ReadOnly) {
        "READ-ONLY mode; serving only read-only clients\n"
    } else {
        ""
    };
    format!("Zookeeper version: {VERSION}, built on {BUILT}\n{note}")
}

/// Formats the output shared by `srvr` and `stat`. The average latency is printed as an integer,
/// because all parsers accept that format.
fn server(stats: &ServerStats) -> String {
    let mode = stats.mode.map_or("", Mode::name);
    let latency = stats.latency_ms;
    let mut text = format!(
        "Latency min/avg/max: {}/{}/{}\nReceived: {}\nSent: {}\nConnections: {}\nOutstanding: {}\n\
         Zxid: 0x{:x}\nMode: {mode}\nNode count: {}\n",
        latency.min,
        latency.avg,
        latency.max,
        stats.received,
        stats.sent,
        stats.connections,
        stats.outstanding,
        stats.zxid,
        stats.nodes,
    );
    if stats.mode == Some(Mode::Leader) {
        text.push_str("Proposal sizes last/min/max: -1/-1/-1\n");
    }
    text
}

fn stat(stats: &ServerStats, connections: &[ConnectionStats]) -> String {
    let mut text = head(stats);
    text.push_str("Clients:\n");
    for connection in connections {
        text.push_str(&brief(connection));
        text.push_str(")\n");
    }
    text.push('\n');
    text.push_str(&server(stats));
    text
}

fn cons(connections: &[ConnectionStats]) -> String {
    let mut text = String::new();
    for connection in connections {
        text.push_str(&brief(connection));
        if let Some(session) = &connection.session {
            text.push_str(&session_part(session));
        }
        text.push_str(")\n");
    }
    text.push('\n');
    text
}

/// Formats the start of a connection's output line, without the session details.
fn brief(connection: &ConnectionStats) -> String {
    let ConnectionStats { address, outstanding, received, sent, .. } = connection;
    let interest = u8::from(connection.session.is_some());
    format!(" /{address}[{interest}](queued={outstanding},recved={received},sent={sent}")
}

fn session_part(session: &SessionStats) -> String {
    let SessionStats { id, timeout_ms, since_ms, last_zxid, last_reply_ms, .. } = session;
    let op = short_name(session.last_op);
    let mut text = format!(",sid=0x{id:x},lop={op},est={since_ms},to={timeout_ms}");
    if session.last_xid >= 0 {
        let _ = write!(text, ",lcxid=0x{:x}", session.last_xid);
    }
    let (latency, last) = (session.latency_ms, session.last_latency_ms);
    let _ = write!(
        text,
        ",lzxid=0x{last_zxid:x},lresp={last_reply_ms},llat={last},minlat={},avglat={},maxlat={}",
        latency.min, latency.avg, latency.max
    );
    text
}

fn mntr(stats: &ServerStats, files: (u64, u64)) -> String {
    let mode = stats.mode.map_or("", Mode::name);
    let mut text = format!("zk_version\t{VERSION}, built on {BUILT}\nzk_server_state\t{mode}\n");
    let peer = match stats.mode {
        Some(Mode::Leader) => Some("leading - broadcast"),
        Some(Mode::Follower) => Some("following - broadcast"),
        Some(Mode::Observer) => Some("observing - broadcast"),
        Some(Mode::Standalone | Mode::ReadOnly) | None => None,
    };
    if let Some(peer) = peer {
        let _ = writeln!(text, "zk_peer_state\t{peer}");
    }
    for (name, value) in monitored(stats, files) {
        let _ = writeln!(text, "zk_{name}\t{value}");
    }
    text
}

/// Returns the port number, or -1 if there is none.
pub(crate) fn port(port: Option<u16>) -> i64 {
    port.map_or(-1, i64::from)
}

fn conf(stats: &ServerStats, bytes: u64) -> String {
    let settings = &stats.settings;
    let directory = &stats.data_dir;
    let (plain, secure) = (port(stats.client_port), port(stats.secure_client_port));
    let (tick, id) = (settings.tick_time.as_millis(), stats.server_id);
    let connections = settings.max_client_connections;
    let least = settings.min_session_timeout.as_millis();
    let most = settings.max_session_timeout.as_millis();
    let mut text = format!(
        "clientPort={plain}\nsecureClientPort={secure}\ndataDir={directory}\n\
         dataDirSize={bytes}\ndataLogDir={directory}\ndataLogSize={bytes}\ntickTime={tick}\n\
         maxClientCnxns={connections}\nminSessionTimeout={least}\nmaxSessionTimeout={most}\n\
         clientPortListenBacklog=-1\nserverId={id}\n"
    );
    if stats.voters > 1 {
        text.push_str("initLimit=0\nsyncLimit=0\nelectionAlg=3\nelectionPort=-1\nquorumPort=-1\n");
        let peer = u8::from(stats.mode == Some(Mode::Observer));
        let _ = write!(text, "peerType={peer}\nmembership: \n{}", stats.members);
    }
    text
}

/// Returns the variables reported by `envi`. Java-specific values are unavailable.
pub(crate) fn environment() -> Vec<(&'static str, String)> {
    let of = |variable: &str| std::env::var(variable).unwrap_or_else(|_| NOT_KNOWN.to_owned());
    let system = rustix::system::uname();
    let text = |part: &std::ffi::CStr| part.to_string_lossy().into_owned();
    let directory = std::env::current_dir();
    let directory = directory.map_or_else(|_| NOT_KNOWN.to_owned(), |it| it.display().to_string());
    let unknown = || NOT_KNOWN.to_owned();
    vec![
        ("zookeeper.version", format!("{VERSION}, built on {BUILT}")),
        ("host.name", text(system.nodename())),
        ("java.version", unknown()),
        ("java.vendor", unknown()),
        ("java.home", unknown()),
        ("java.class.path", unknown()),
        ("java.library.path", unknown()),
        ("java.io.tmpdir", std::env::temp_dir().display().to_string()),
        ("java.compiler", unknown()),
        ("os.name", text(system.sysname())),
        ("os.arch", text(system.machine())),
        ("os.version", text(system.release())),
        ("user.name", of("USER")),
        ("user.home", of("HOME")),
        ("user.dir", directory),
        ("os.memory.free", unknown()),
        ("os.memory.max", unknown()),
        ("os.memory.total", unknown()),
    ]
}

/// ZooKeeper's text for an unknown value.
const NOT_KNOWN: &str = "<NA>";

fn envi() -> String {
    let mut text = "Environment:\n".to_owned();
    for (key, value) in environment() {
        let _ = writeln!(text, "{key}={value}");
    }
    text
}

fn dump(stats: &ServerStats, sessions: &Sessions, connections: &[ConnectionStats]) -> String {
    let tick_ms = u64::try_from(stats.settings.tick_time.as_millis()).unwrap_or(1).max(1);
    // Deadlines are rounded up to a tick, as ZooKeeper does.
    let bucket = |at_ms: u64| (at_ms / tick_ms + 1) * tick_ms;
    let mut sets: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for &(session, at_ms) in &sessions.expiries {
        sets.entry(bucket(at_ms)).or_default().push(session);
    }
    let count = sessions.expiries.len();
    let mut text = format!("SessionTracker dump:\nSession Sets ({})/({count}):\n", sets.len());
    for (at_ms, sessions) in &sets {
        let _ = writeln!(text, "{} expire at {}:", sessions.len(), date(*at_ms));
        for session in sessions {
            let _ = writeln!(text, "\t0x{session:x}");
        }
    }
    let _ = writeln!(
        text,
        "ephemeral nodes dump:\nSessions with Ephemerals ({}):",
        sessions.ephemerals.len()
    );
    for (session, paths) in &sessions.ephemerals {
        let _ = writeln!(text, "0x{session:x}:");
        for path in paths {
            let _ = writeln!(text, "\t{path}");
        }
    }
    let mut sets: BTreeMap<u64, Vec<&ConnectionStats>> = BTreeMap::new();
    for connection in connections {
        let timeout_ms = connection.session.as_ref().map_or(0, |session| session.timeout_ms);
        sets.entry(bucket(stats.now_ms + timeout_ms)).or_default().push(connection);
    }
    let count = connections.len();
    let _ = writeln!(text, "Connections dump:\nConnections Sets ({})/({count}):", sets.len());
    for (at_ms, connections) in &sets {
        let _ = writeln!(text, "{} expire at {}:", connections.len(), date(*at_ms));
        for connection in connections {
            let id = connection.session.as_ref().map_or(0, |session| session.id);
            let _ = writeln!(text, "\tip: /{} sessionId: 0x{id:x}", connection.address);
        }
    }
    text
}

/// Formats a time in UTC as Java does: `Tue Nov 14 22:13:20 UTC 2023`.
fn date(ms: u64) -> String {
    const DAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
    const MONTHS: [&str; 12] =
        ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

    let seconds = ms / 1_000;
    let (days, of_day) = (seconds / 86_400, seconds % 86_400);
    // Years begin in March here, so that the leap day is the last one.
    let from_march = days + 719_468;
    let era = from_march / 146_097;
    let day_of_era = from_march % 146_097;
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * from_march + 2) / 5 + 1;
    let month = (from_march + 2) % 12;
    let year = year_of_era + era * 400 + u64::from(month < 2);
    let name = |names: &[&'static str], at: u64| {
        usize::try_from(at).ok().and_then(|at| names.get(at).copied()).unwrap_or("")
    };
    let (weekday, month) = (name(&DAYS, days % 7), name(&MONTHS, month));
    let (hour, minute, second) = (of_day / 3_600, of_day / 60 % 60, of_day % 60);
    format!("{weekday} {month} {day:02} {hour:02}:{minute:02}:{second:02} UTC {year}")
}

/// Groups watched paths by session.
pub(crate) fn by_session(watches: &[(String, Vec<u64>)]) -> BTreeMap<u64, Vec<&str>> {
    let mut by_session: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for (path, sessions) in watches {
        for session in sessions {
            by_session.entry(*session).or_default().push(path);
        }
    }
    by_session
}

fn wchs(watches: &[(String, Vec<u64>)]) -> String {
    let total: usize = watches.iter().map(|(_, sessions)| sessions.len()).sum();
    let (connections, paths) = (by_session(watches).len(), watches.len());
    format!("{connections} connections watching {paths} paths\nTotal watches:{total}\n")
}

fn wchc(watches: &[(String, Vec<u64>)]) -> String {
    let mut text = String::new();
    for (session, paths) in by_session(watches) {
        let _ = writeln!(text, "0x{session:x}");
        for path in paths {
            let _ = writeln!(text, "\t{path}");
        }
    }
    text.push('\n');
    text
}

fn wchp(watches: &[(String, Vec<u64>)]) -> String {
    let mut text = String::new();
    for (path, sessions) in watches {
        let _ = writeln!(text, "{path}");
        for session in sessions {
            let _ = writeln!(text, "\t0x{session:x}");
        }
    }
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::zookeeper::four_letter::Whitelist;
    use crate::protocols::zookeeper::admin::stats::testing::{FixedStats, stats};

    fn open() -> FixedStats {
        let mut stats = stats();
        stats.settings.words_whitelist = Whitelist::All;
        FixedStats(stats)
    }

    fn run_command(command: &str, source: &FixedStats) -> String {
        let command = FourLetterCommand::of(command.as_bytes().try_into().unwrap()).unwrap();
        let client = "127.0.0.1:40002".parse().unwrap();
        respond(command, [0, 0, 0, 0, 0, 0, 1, 2], client, source)
    }

    #[test]
    fn only_whitelisted_commands_are_executed() {
        let source = FixedStats(stats());
        assert!(run_command("srvr", &source).starts_with("Zookeeper version: 3.9.5-lockkeeper-"));
        for command in ["ruok", "mntr", "isro", "stat"] {
            let text = format!("{command} is not executed because it is not in the whitelist.\n");
            assert_eq!(run_command(command, &source), text);
        }
        let mut stats = stats();
        stats.settings.read_only = true;
        assert_eq!(run_command("isro", &FixedStats(stats)), "rw");
        assert_eq!(Whitelist::parse("*"), Ok(Whitelist::All));
        let two = Whitelist::Only(vec!["ruok".to_owned(), "mntr".to_owned()]);
        assert_eq!(Whitelist::parse("ruok, mntr"), Ok(two));
        assert!(Whitelist::parse("ruok,rock").unwrap_err().contains("\"rock\""));
    }

    #[test]
    fn bytes_that_are_not_a_known_four_letter_word_are_not_parsed_as_a_command() {
        assert_eq!(FourLetterCommand::of(*b"ruok"), Some(FourLetterCommand::Ruok));
        for other in [*b"lsnr", *b"\0\0\0\x2d", *b"RUOK", [0xff, 0xf4, 0xff, 0xfd]] {
            assert_eq!(FourLetterCommand::of(other), None);
        }
    }

    #[test]
    fn server_without_a_quorum_reports_not_serving() {
        let mut source = open();
        source.0.mode = None;
        assert_eq!(run_command("ruok", &source), "imok");
        assert_eq!(run_command("isro", &source), "null");
        assert!(run_command("envi", &source).starts_with("Environment:\nzookeeper.version=3.9.5"));
        for command in ["srvr", "stat", "mntr", "cons", "dump", "conf", "wchs"] {
            let text = "This ZooKeeper instance is not currently serving requests\n";
            assert_eq!(run_command(command, &source), text);
        }
        source.0.mode = Some(Mode::ReadOnly);
        assert_eq!(run_command("isro", &source), "ro");
        let text = run_command("srvr", &source);
        assert!(text.contains("\nREAD-ONLY mode; serving only read-only clients\nLatency"));
        assert!(text.contains("\nMode: read-only\n"), "{text}");
    }

    #[test]
    fn srvr_and_stat_describe_the_server() {
        let mut source = open();
        let version = format!("Zookeeper version: {VERSION}, built on 11/29/2026 00:00 GMT\n");
        let rest = "Latency min/avg/max: 0/2/31\nReceived: 101\nSent: 102\nConnections: 3\n\
                    Outstanding: 3\nZxid: 0x1f\nMode: standalone\nNode count: 5\n";
        assert_eq!(run_command("srvr", &source), format!("{version}{rest}"));
        let clients = "Clients:\n /127.0.0.1:40000[0](queued=0,recved=0,sent=0)\n \
                       /127.0.0.1:40001[1](queued=2,recved=14,sent=15)\n \
                       /127.0.0.1:40002[0](queued=0,recved=1,sent=0)\n\n";
        assert_eq!(run_command("stat", &source), format!("{version}{clients}{rest}"));
        source.0.mode = Some(Mode::Leader);
        let text = run_command("srvr", &source);
        assert!(text.ends_with("Node count: 5\nProposal sizes last/min/max: -1/-1/-1\n"));
    }

    #[test]
    fn cons_lists_connections_and_counters_can_be_reset() {
        let expected = " /127.0.0.1:40000[0](queued=0,recved=0,sent=0)\n \
            /127.0.0.1:40001[1](queued=2,recved=14,sent=15,sid=0x1000000000000ab,lop=PING,\
            est=1700000000000,to=30000,lcxid=0xc,lzxid=0xffffffffffffffff,lresp=1700000000123,\
            llat=1,minlat=0,avglat=1,maxlat=9)\n \
            /127.0.0.1:40002[0](queued=0,recved=1,sent=0)\n\n";
        assert_eq!(run_command("cons", &open()), expected);
        assert_eq!(run_command("crst", &open()), "Connection stats reset.\n");
        assert_eq!(run_command("srst", &open()), "Server stats reset.\n");
    }

    #[test]
    fn mntr_reports_counters() {
        let mut source = open();
        let text = run_command("mntr", &source);
        assert!(text.starts_with("zk_version\t3.9.5-lockkeeper-"), "{text}");
        assert!(text.lines().all(|line| line.matches('\t').count() == 1), "{text}");
        assert!(text.contains("\nzk_server_state\tstandalone\nzk_avg_latency\t2\n"), "{text}");
        assert!(!text.contains("zk_followers") && !text.contains("zk_peer_state"));
        source.0.mode = Some(Mode::Leader);
        (source.0.voters, source.0.voters_reached) = (3, 3);
        let text = run_command("mntr", &source);
        for line in [
            "zk_peer_state\tleading - broadcast",
            "zk_synced_followers\t2",
            "zk_followers\t2",
            "zk_quorum_size\t3",
            "zk_znode_count\t5",
            "zk_max_client_response_size\t900",
            "zk_outstanding_tls_handshake\t0",
        ] {
            assert!(text.lines().any(|it| it == line), "{line} in {text}");
        }
    }

    #[test]
    fn conf_reports_the_configuration() {
        let mut source = open();
        let text = run_command("conf", &source);
        assert!(text.starts_with("clientPort=2181\nsecureClientPort=-1\ndataDir=/var/lib/"));
        assert!(text.contains("\nminSessionTimeout=4000\nmaxSessionTimeout=40000\n"), "{text}");
        assert!(text.ends_with("\nserverId=1\n"), "{text}");
        source.0.voters = 3;
        source.0.members = "server.1=a:1:2:participant\nversion=0".to_owned();
        let text = run_command("conf", &source);
        assert!(text.ends_with("peerType=0\nmembership: \nserver.1=a:1:2:participant\nversion=0"));
    }

    #[test]
    fn watch_commands_list_watches() {
        let source = open();
        let text = "2 connections watching 2 paths\nTotal watches:3\n";
        assert_eq!(run_command("wchs", &source), text);
        assert_eq!(run_command("wchc", &source), "0xab\n\t/a\n\t/b\n0xac\n\t/a\n\n");
        assert_eq!(run_command("wchp", &source), "/a\n\t0xab\n\t0xac\n/b\n\t0xab\n\n");
    }

    #[test]
    fn dump_lists_sessions_and_connections() {
        let text = run_command("dump", &open());
        let expected = "SessionTracker dump:\nSession Sets (2)/(3):\n\
            2 expire at Tue Nov 14 22:13:22 UTC 2023:\n\t0xab\n\t0xac\n\
            1 expire at Tue Nov 14 22:13:28 UTC 2023:\n\t0xad\n\
            ephemeral nodes dump:\nSessions with Ephemerals (1):\n0xab:\n\t/a/b\n\t/a/c\n\
            Connections dump:\nConnections Sets (2)/(2):\n\
            1 expire at Tue Nov 14 22:13:22 UTC 2023:\n\
            \tip: /127.0.0.1:40000 sessionId: 0x0\n\
            1 expire at Tue Nov 14 22:13:52 UTC 2023:\n\
            \tip: /127.0.0.1:40001 sessionId: 0x1000000000000ab\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn output_of_dirs_gtmk_stmk_and_hash_commands_matches_zookeeper() {
        let source = open();
        assert_eq!(run_command("dirs", &source), "datadir_size: 4096\nlogdir_size: 4096\n");
        assert_eq!(
            (run_command("gtmk", &source), run_command("stmk", &source)),
            ("306".into(), "258".into())
        );
        assert_eq!(run_command("hash", &source), "");
    }

    #[test]
    fn dates_are_formatted_as_in_java() {
        assert_eq!(date(0), "Thu Jan 01 00:00:00 UTC 1970");
        assert_eq!(date(951_782_400_000), "Tue Feb 29 00:00:00 UTC 2000");
        assert_eq!(date(1_735_689_599_000), "Tue Dec 31 23:59:59 UTC 2024");
    }
}
