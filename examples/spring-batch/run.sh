#!/bin/bash
# Builds this example, and tests it with PostgreSQL and three Lockkeeper servers.
#
#   examples/spring-batch/run.sh SERVER_BIN
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/checks.sh
. "$here/../../scripts/checks.sh"
supervise 5 900 "$@"
if [ $# != 1 ] || [ ! -x "$1" ]; then echo "usage: $0 SERVER_BIN" >&2; exit 64; fi
server=$(realpath "$1")
unset "${!LOCKKEEPER_@}"

work=$(mktemp -d)
declare -A sites

# Runs a PostgreSQL server program. Debian keeps these off PATH, and they refuse to run as root.
postgres_tool() (
  cd "$work/postgres"
  for directory in /usr/lib/postgresql/*/bin; do PATH=$directory:$PATH; done
  [ "$EUID" != 0 ] || set -- setpriv --reuid=postgres --regid=postgres --clear-groups -- "$@"
  "$@" > /dev/null
)

clean_up() {
  local status=$?
  set +e
  [ "$status" = 0 ] || tail -n 60 "$work"/*.log
  {
    jobs -p | xargs -r kill -KILL
    wait
    postgres_tool pg_ctl -D data -m immediate stop
  } 2> /dev/null
  rm -rf "$work"
}
trap clean_up EXIT

fail() { echo "FAILED: $*"; exit 1; }
sql() { psql -X -qAt -v ON_ERROR_STOP=1 -h 127.0.0.1 -p "${ports[0]}" -U postgres "$@"; }
lockkeeper() { "$server" --url "$url" "$@"; }

# wait_until DESCRIPTION COMMAND...
wait_until() {
  local deadline=$((SECONDS + 120))
  until "${@:2}" > /dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1"
    sleep 0.1
  done
}

start_postgres() {
  mkdir "$work/postgres"
  [ "$EUID" != 0 ] || { chmod a+x "$work"; chown postgres "$work/postgres"; }
  postgres_tool initdb -U postgres -A trust --no-sync -D data
  postgres_tool pg_ctl -D data -l log -w start \
    -o "-p ${ports[0]} -c listen_addresses=127.0.0.1 -c unix_socket_directories= -c fsync=off"
  "$server" fence postgres | sql
  sql -f "$here/schema.sql" -f "$here/test-data.sql"
}

start_cluster() {
  local id members="1=127.0.0.1:${ports[4]},2=127.0.0.1:${ports[5]},3=127.0.0.1:${ports[6]}"
  url="lockkeeper://127.0.0.1:${ports[1]},127.0.0.1:${ports[2]},127.0.0.1:${ports[3]}"
  for id in 1 2 3; do
    "$server" server --id "$id" --cluster "$members" --data-dir "$work/server-$id" \
      --listen "127.0.0.1:${ports[id]}" --listen-peer "127.0.0.1:${ports[id + 3]}" \
      > "$work/server-$id.log" 2>&1 &
  done
  # Schedules need feature level 1, which a new cluster reaches shortly after its first election.
  wait_until "the cluster is ready" lockkeeper once ready --schedule @yearly --again -- true
}

# [site_url=URL] start_site NAME [OPTION...]
start_site() {
  "$java" -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -jar "$here/target/trucks.jar" \
    --lockkeeper.url="${site_url:-$url}" --trucks.site="$1" \
    --trucks.zone=UTC --trucks.cron="$cron" --logging.level.lockkeeper.spring=debug \
    --spring.datasource.url="jdbc:postgresql://127.0.0.1:${ports[0]}/postgres?user=postgres" \
    "${@:2}" > "$work/$1.log" 2>&1 &
  sites[$1]=$!
}

await_log() { wait_until "site $1 logs: $2" grep -F "$2" "$work/$1.log"; }
has_completed() { lockkeeper -o json once show assign-trucks | grep '^  "state": "done"'; }
has_skipped() { cat "$work"/{east,west}.log | grep 'Skipped assign-trucks'; }

stop_sites() {
  local site
  for site; do
    kill -TERM "${sites[$site]}"
    wait "${sites[$site]}" || [ $? = 143 ] || fail "site $site did not shut down"
  done
}

expect_rows() {
  local actual
  actual=$(sql -c "$1" | paste -sd ' ')
  [ "$actual" = "$2" ] || fail "$1: expected $2, got $actual"
}

expect_each_truck_once() {
  expect_rows 'SELECT state, count(*), count(DISTINCT truck) FROM assignments
               GROUP BY state ORDER BY state' 'OH|50|50 TX|50|50'
}

# are_at_gate COUNT
are_at_gate() {
  [ "$(sql -c "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")" = "$1" ]
}

has_waiter() { lockkeeper -o json who assign-trucks | grep '"waiter_count": *1'; }

# stall_east GATE [OPTION...]: starts a new run at east, which waits at GATE in its third chunk.
stall_east() {
  lockkeeper once forget --yes assign-trucks > /dev/null
  sql -c 'TRUNCATE assignments' -c "INSERT INTO closed_gates VALUES ('$1')"
  start_site east "${@:2}"
  wait_until "east is $1" are_at_gate 1
}

# freeze_east GATE SECONDS: freezes east in its third chunk until west has finished the job, and for
# at least that long.
freeze_east() {
  stall_east "$1" --lockkeeper.ttl=5s --trucks.fenced-idle-timeout=8s
  kill -STOP "${sites[east]}"
  sleep "$2" &
  local pause=$!
  sql -c 'DELETE FROM closed_gates'
  start_site west
  wait_until "west has finished the job" has_completed
  stop_sites west
  wait "$pause"
  kill -CONT "${sites[east]}"
  if wait "${sites[east]}"; then fail "east reported success after it lost the lock"; fi
  expect_each_truck_once
  expect_rows 'SELECT site, count(*) FROM assignments GROUP BY site ORDER BY site' 'east|20 west|80'
}

passed() { echo "PASSED 1 FAILED 0: $1"; }

"$here/build.sh"
java=$("$here/../../clients/java/java21.sh")

read -ra ports < <(python3 "$here/../../bench/ports.py" 7)
# The nearest scheduled times are about 12 hours away, so all calls belong to the same one.
cron="0 0 $(((10#$(date -u +%H) + 12) % 24)) * * *"
start_cluster
start_postgres

start_site east
start_site west
wait_until "one site has skipped the run" has_skipped
expect_each_truck_once
expect_rows 'SELECT count(DISTINCT site) FROM assignments' 1
stop_sites east west
passed "two sites that start together assign each truck once"

freeze_east 'before the fence' 30
await_log east 'of assignments is out of date'
passed "the fence rejects a site that resumes after a pause of 30 s"

freeze_east 'after the fence' 0
passed "a site that freezes in a fenced transaction does not block the other site"

javac -J-XX:TieredStopAtLevel=1 -Xlint:all -Werror -d "$work" "$here/Relay.java"
ports[7]=$(python3 "$here/../../bench/ports.py" 1)
java -XX:TieredStopAtLevel=1 -cp "$work" Relay "${ports[7]}" "${ports[1]}" > "$work/relay.log" &
relay=$!
wait_until "the relay listens" grep listening "$work/relay.log"
site_url="lockkeeper://127.0.0.1:${ports[7]}?discover=false" \
  stall_east 'before the fence' --lockkeeper.ttl=5s
kill -STOP "$relay"
start_site west --lockkeeper.ttl=60s \
  --logging.level.org.springframework.beans.factory.support.DisposableBeanAdapter=trace
wait_until "west has resumed the run" are_at_gate 2
wait_until "east reports the loss" grep 'lost: no renewal' "$work/east.log"
start_site north
wait_until "north is waiting" has_waiter
kill -TERM "${sites[west]}"
wait_until "west closes its client" grep "close.*'lockkeeper'" "$work/west.log"
sql -c 'DELETE FROM closed_gates'
if wait "${sites[east]}"; then fail "east reported success after it lost the lock"; fi
await_log north 'Skipped assign-trucks'
expect_each_truck_once
expect_rows "SELECT count(*) FROM assignments WHERE site = 'east'" 20
passed "a partitioned site writes nothing after another site has taken over"
expect_rows "SELECT count(*) FROM assignments WHERE site = 'west'" 80
passed "a site that receives SIGTERM finishes its run and records the completion"
