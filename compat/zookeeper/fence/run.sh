#!/bin/bash
# A worker holds Curator's lock, is paused past its session, wakes up and writes: PostgreSQL refuses it, by the fence of
# `lockkeeper fence postgres`.
#
#   SERVER=zookeeper|lockkeeper   which server (lib.sh)
. "$(dirname "$0")/../lib.sh"
supervise 4 900
jars; need javac default-jdk-headless; need psql postgresql
CURATOR=$JARS
jars "$COMPAT/fence/jars.txt"
DRIVER=$JARS
server_command
LOCKKEEPER_BIN=${LOCKKEEPER_BIN:-$TARGET_DIR/debug/lockkeeper}
[ -x "$LOCKKEEPER_BIN" ] || die "LOCKKEEPER_BIN names no program"
OUT=$COMPAT_WORK/fence-classes
mkdir -p "$OUT"
quick_javac -nowarn -d "$OUT" -cp "$CURATOR/*" "$COMPAT/fence/Worker.java" "$COMPAT/curator/FencedMutex.java" \
  || die "the worker does not compile"

# PostgreSQL refuses to run as root.
POSTGRES=$(dirname "$(find /usr/lib/postgresql/*/bin -name initdb 2>/dev/null | sort -V | tail -1)")
[ -x "$POSTGRES/initdb" ] || die "PostgreSQL's server is missing (Debian: apt-get install postgresql)"
DATA=$(mktemp -d "${TMPDIR:-/tmp}/lockkeeper-fence.XXXXXX")
as_postgres() { "$@"; }
if [ "$(id -u)" = 0 ]; then
  chown postgres "$DATA"
  as_postgres() { setpriv --reuid=postgres --regid=postgres --clear-groups env HOME="$DATA" "$@"; }
fi
finish() {
  as_postgres "$POSTGRES/pg_ctl" -D "$DATA/db" -m immediate stop > /dev/null 2>&1
  stop_servers
  rm -rf "$DATA"
}
trap finish EXIT
PG=$(free_port)
as_postgres "$POSTGRES/initdb" -D "$DATA/db" -U postgres -A trust > /dev/null || die "initdb failed"
as_postgres "$POSTGRES/pg_ctl" -D "$DATA/db" -w -l "$DATA/log" \
  -o "-p $PG -c listen_addresses=127.0.0.1 -c unix_socket_directories= -c fsync=off" start > /dev/null \
  || die "PostgreSQL does not start: $(tail -3 "$DATA/log")"
sql() { psql -h 127.0.0.1 -p "$PG" -U postgres -X -q -At -v ON_ERROR_STOP=1 "$@"; }

passed=0 failed=0
check() { # WHAT FOUND EXPECTED
  if [ "$2" = "$3" ]; then passed=$((passed + 1)); echo "ok      $1"
  else failed=$((failed + 1)); echo "FAILED  $1: $2, not $3"; fi
}
"$LOCKKEEPER_BIN" fence postgres | sql 2>/dev/null && "$LOCKKEEPER_BIN" fence postgres | sql 2>/dev/null
check "the fence can be made twice" $? 0
sql -c "CREATE TABLE plan (truck int, state text); INSERT INTO plan VALUES (1, NULL), (2, NULL)"

start_server fence
worker() { # STATE: its input is FIFO in-STATE, its output out-STATE; sets WORKER
  mkfifo "$DATA/in-$1"
  java -Xmx128m "${QUICK_JVM[@]}" -Dorg.slf4j.simpleLogger.defaultLogLevel=off -cp "$OUT:$CURATOR/*:$DRIVER/*" Worker "127.0.0.1:$PORT" \
    "jdbc:postgresql://127.0.0.1:$PG/postgres?user=postgres" "$1" < "$DATA/in-$1" > "$DATA/out-$1" 2> "$DATA/errors-$1" &
  WORKER=$!
}
says() { # STATE WORD: waits until the worker has said it
  local i
  for i in $(seq 600); do grep -q "^$2" "$DATA/out-$1" && return; sleep 0.1; done
  die "the worker of $1 has not said \"$2\": $(tail -3 "$DATA/errors-$1")"
}
worker texas; first=$WORKER
exec 7> "$DATA/in-texas"
says texas held
kill -STOP "$first"
worker ohio; second=$WORKER
exec 8> "$DATA/in-ohio"
says ohio held
echo >&8; wait "$second" || check "exit status of the second worker" $? 0
check "the next holder writes" "$(tail -1 "$DATA/out-ohio")" written
kill -CONT "$first"
echo >&7; wait "$first" || check "exit status of the first worker" $? 0
check "the holder that was paused is refused" "$(tail -1 "$DATA/out-texas")" "refused LK001"
check "all trucks go to one state" "$(sql -c 'SELECT DISTINCT state FROM plan')" ohio
echo "PASSED $passed FAILED $failed SKIPPED 0"
[ $failed = 0 ]
