#!/bin/bash
# Adds a release, by default the checked-out commit: compat/released/add.sh [COMMIT]
#
# Makes its folder with its options and settings, and the data directory and backup of a
# server that was killed while it had native locks with queues, a semaphore, readers, and znodes of every
# kind with ACLs and live sessions.
. "$(dirname "$0")/../zookeeper/lib.sh"
need etcdctl etcd-client; need curl curl
VENV=$(venv kazoo-client kazoo==2.11.0) || exit 2
set -e
# `once` stores both streams as one if they share a file, which would change the fixtures.
exec > >(cat)
commit=$(git -C "$ROOT" rev-parse --short=7 "${1:-HEAD}")
out=$ROOT/compat/released/$commit
work=$(mktemp -d) pids=()
end() { for pid in "${pids[@]}"; do kill -9 "$pid" 2>/dev/null || true; done; rm -rf "$work"; }
trap end EXIT

lockkeeper=$("$ROOT/compat/released/build.sh" "$commit")
mkdir -p "$out"
git -C "$ROOT" show "$commit:docs/lockkeeper.example.toml" > "$out/lockkeeper.example.toml"

python3 - "$lockkeeper" > "$out/flags.txt" <<'P'
import re, subprocess, sys

def walk(command):
    line = [sys.argv[1], *command, "--help"]
    environment = {"PATH": "/usr/bin:/bin", "COLUMNS": "200", "HOME": "/tmp"}
    help = subprocess.run(line, capture_output=True, text=True, env=environment, check=True).stdout
    options = "\n".join(line for line in help.splitlines() if re.match(r"\s+(-\w, )?--", line))
    print("lockkeeper", *command, *sorted(set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", options))))
    # The top-level help lists its commands under several headings.
    for name in re.findall(r"^  ([a-z][a-z-]*)  +\S", help, re.M):
        if name != "help":
            walk([*command, name])

walk([])
P

client=$(free_port) zookeeper=$(free_port) peer=$(free_port)
mkdir "$work/data"
"$lockkeeper" server --insecure --id 1 --data-dir "$work/data" --listen "127.0.0.1:$client" --listen-peer "127.0.0.1:$peer" \
  --zookeeper "127.0.0.1:$zookeeper" > "$work/log" 2>&1 &
server=$! pids+=($!)
until curl -fsS "http://127.0.0.1:$client/readyz" > /dev/null 2>&1; do
  kill -0 $server || { cat "$work/log"; exit 1; }
  sleep 0.1
done
export LOCKKEEPER_URL=lockkeeper://127.0.0.1:$client
holders=0
# hold ARGUMENT…: starts a holder, or one who waits, and returns when the server has it.
hold() {
  "$lockkeeper" -q "$@" -- sleep 600 > /dev/null 2>&1 & pids+=($!)
  holders=$((holders + 1))
  until [ "$("$lockkeeper" session ls -o json | python3 -c '
import json, sys
print(sum(session["item_count"] for session in json.load(sys.stdin)["sessions"]))')" = $holders ]; do sleep 0.1; done
}
hold lock --ttl 1h --purpose "release 8.2" deploy/prod
for _ in 1 2; do hold lock --ttl 1h deploy/prod; done
for _ in 1 2; do hold sem --ttl 1h --permits 3 licences; done
for _ in 1 2; do hold rw --ttl 1h --read config; done
hold rw --ttl 1h --write config
for i in $(seq 50); do "$lockkeeper" -q lock "used/$i" -- true; done
"$VENV/bin/python" - "$zookeeper" "$lockkeeper" "$work/backup" <<'P'
import subprocess, sys
from kazoo.client import KazooClient
from kazoo.security import make_acl, make_digest_acl

port, lockkeeper, backup = sys.argv[1:]
zk = KazooClient(hosts=f"127.0.0.1:{port}", timeout=40, auth_data=[("digest", "ann:secret")])
zk.start()
zk.create("/app/config", b"value 1", makepath=True)
zk.set("/app/config", b"value 2")
zk.set("/app/config", b"value 3")
zk.create("/app/empty", b"")
zk.create("/app/Grüße", "straße".encode())
for i in range(12):
    zk.create("/app/seq/n-", str(i).encode(), sequence=True, makepath=True)
for i in (1, 5):
    zk.delete("/app/seq/n-%010d" % i)
only_ann = [make_digest_acl("ann", "secret", all=True), make_acl("world", "anyone", read=True)]
zk.create("/app/private", b"only ann", acl=only_ann)
zk.create("/app/big", b"x" * 200000)
zk.create("/app/locks/job", b"", makepath=True)
for who in (b"a", b"b", b"c"):
    zk.create("/app/locks/job/lock-", who, ephemeral=True, sequence=True)
subprocess.run([lockkeeper, "cluster", "snapshot", backup], check=True)
P
kill -9 $server; wait $server 2>/dev/null || true
install -m 644 "$work/backup" "$out/backup"
tar -C "$work" -czSf "$out/data.tar.gz" data
"$ROOT/compat/released/add-records.sh" "$lockkeeper" "$out"
"$ROOT/compat/released/add-level1.sh" "$lockkeeper" "$out"
"$ROOT/compat/released/add-level2.sh" "$lockkeeper" "$out"
"$ROOT/compat/released/add-level3.sh" "$lockkeeper" "$out"
"$ROOT/compat/released/add-level4.sh" "$lockkeeper" "$out"
ls -l "$out"
echo "the next steps are in compat/released/README.md"
