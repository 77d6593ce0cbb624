#!/bin/bash
# Runs two PostgreSQL servers under Patroni, kills the primary, and checks that the replica takes
# over with the data: run.sh PROGRAM.
set -euo pipefail
# shellcheck source=compat/consul/lib.sh
. "$(dirname "$0")/../lib.sh"
supervise 1 900 "$@"
prepare_consul patroni "${1:-}"

if [ -z "${IS_ISOLATED:-}" ]; then
  [ -d "$work/venv" ] || python3 -m venv "$work/venv"
  "$work/venv/bin/pip" install --quiet 'patroni[consul,psycopg2-binary]==4.*'
  # All processes end with the PID namespace. PostgreSQL refuses to run as root.
  IS_ISOLATED=1 isolated unshare --pid --fork --kill-child --mount-proc \
    unshare --map-user=65534 --map-group=65534 "$0" "$@"
  exit
fi

postgres=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
rm -rf "$work/run"
mkdir "$work/run"
cd "$work/run"
export HOME=$PWD

# wait_for WHAT COMMAND...
wait_for() {
  local deadline=$((SECONDS + 120))
  until "${@:2}" > /dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "FAILED: $1 (logs: $PWD)"; exit 1; }
    sleep 0.5
  done
  echo "ok: $1"
}
has_role() { curl --fail --silent --noproxy '*' "http://127.0.0.1:800$1/$2"; }
sql() { "$postgres/psql" -h 127.0.0.1 -p "543$1" -U postgres -Atc "$2"; }

start_patroni() {
  cat > "patroni-$1.yml" << END
scope: test
name: member-$1
consul: {host: "127.0.0.1:8500"}
restapi: {listen: "127.0.0.1:800$1", connect_address: "127.0.0.1:800$1"}
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 5}
postgresql:
  listen: 127.0.0.1:543$1
  connect_address: 127.0.0.1:543$1
  data_dir: $PWD/data-$1
  bin_dir: $postgres
  parameters: {unix_socket_directories: ""}
  pg_hba: [host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust]
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
watchdog: {mode: "off"}
END
  "$work/venv/bin/patroni" "patroni-$1.yml" > "patroni-$1.log" 2>&1 &
}

"$LOCKKEEPER" dev --consul > lockkeeper.log 2>&1 &
start_patroni 1
primary=$!
wait_for 'member 1 is the primary' has_role 1 primary
start_patroni 2
wait_for 'member 2 is a replica' has_role 2 replica
sql 1 'create table kept as select 1 as id'
wait_for 'the replica has the table' sql 2 'table kept'
"$LOCKKEEPER" --url lockkeeper://127.0.0.1:2379 who service/test/leader

# Neither process can release the lock, so the session must expire.
kill -KILL "$primary" "$(head -n 1 data-1/postmaster.pid)"
wait_for 'member 2 is the primary' has_role 2 primary
wait_for 'member 2 accepts writes' sql 2 'insert into kept values (2)'
[ "$(sql 2 'select sum(id) from kept')" = 3 ]
echo 'PASSED 1 FAILED 0 SKIPPED 0'
