//! Tests that each release's Consul data, scheduled jobs and history files can still be read.

use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::consul::Client;
use serde_json::Value;

use super::{RELEASES, cli, stdout};

#[test]
fn consul_data_schedules_and_history_from_earlier_releases_are_preserved() {
    for release in RELEASES.into_iter().filter(|release| release.feature_level() >= 1) {
        release.assert_recorded("level1.txt", |program| {
            let mut server = release.unpack(program, "level1.tar.gz");
            mark_history_files(&server);
            server.serves_consul = true;
            server.start(1, &[]);
            server.leader();
            describe(&server)
        });
    }
}

/// Changes a value in the history files. A server that ignored the files and rebuilt the history
/// from its log would report the original value.
fn mark_history_files(server: &Cluster) {
    for file in std::fs::read_dir(server.data_dir(1).join("history")).expect("history files") {
        let path = file.expect("a history file").path();
        let text = std::fs::read_to_string(&path).expect("read the history");
        let marked = text.replace(r#""program":""#, r#""program":"from-file/"#);
        std::fs::write(path, marked).expect("write the history");
    }
}

fn describe(server: &Cluster) -> Vec<String> {
    let query = |arguments: &str| -> Value {
        let output = cli(&server.program, &server.url_of(&[1]), &format!("{arguments} -o json"));
        serde_json::from_str(&stdout(&output)).expect("JSON")
    };
    let job = query("once show yearly");
    let mut consul = Client::connect(server.consul_address(1));
    let hold = "lock event token session since until held_ms purpose owner/host owner/program";
    [
        vec![row(&job, "state output/stdout")],
        vec![row(&job["schedule"], "expression zone scheduled_at next")],
        rows(&job["runs"], "token state scheduled_at begun done exit_code is_forced"),
        rows(&consul.get("kv/app?recurse").json(), "Key Value Flags Session LockIndex ModifyIndex"),
        rows(&consul.get("session/list").json(), "ID Name TTL LockDelay Behavior"),
        rows(&query("history past")["entries"], hold),
        rows(&query("history yearly")["entries"], hold),
    ]
    .concat()
}

pub(super) fn rows(list: &Value, fields: &str) -> Vec<String> {
    list.as_array().expect("a list").iter().map(|entry| row(entry, fields)).collect()
}

/// Formats only the space-separated `fields`, because later versions may add others.
pub(super) fn row(entry: &Value, fields: &str) -> String {
    let value = |field| entry.pointer(&format!("/{field}")).unwrap_or(&Value::Null);
    let pairs = fields.split(' ').map(|field| format!("{field}={}", value(field)));
    pairs.collect::<Vec<_>>().join(" ")
}
