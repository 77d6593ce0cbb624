#!/bin/bash
# Compares the Python and Java clients on Lockkeeper with kazoo and Curator on Apache ZooKeeper.
# Each system has three durable servers, and their runs alternate.
#
#   [RUNS=5] [DURATION=3] [WARM_UP=75] run.sh PROGRAM     (times in seconds)
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
program=$(command -v "${1:-}") || { echo "usage: $0 PROGRAM" >&2; exit 2; }
: "${RUNS:=5}" "${DURATION:=3}" "${WARM_UP:=75}"
export SERVER=zookeeper
# shellcheck source=/dev/null
. "$here/../../compat/zookeeper/lib.sh"
# A stopped server's exit status must not end the cleanup.
trap 'stop_servers || true' EXIT

"$ROOT/clients/python/build.sh" --release
"$ROOT/clients/java/build.sh"
python=$(venv bench-clients kazoo==2.11.0)/bin/python
"$python" -m pip install --quiet --no-index --force-reinstall "$TARGET_DIR"/python/wheels/*.whl
server_command
classes=$TARGET_DIR/bench-clients
class_path="$TARGET_DIR/java/*:$TARGET_DIR/java/lib/*:$JARS/*"
javac -Xlint:all,-path,-classfile -Werror -d "$classes" -cp "$class_path" "$here/Load.java"

SRV_JAVA=-Xmx2g SRV_LOG=warn start_cluster bench-clients
read -ra free < <(python3 "$ROOT/bench/ports.py" 6)
url=lockkeeper://127.0.0.1:${free[0]},127.0.0.1:${free[1]},127.0.0.1:${free[2]}
cluster=1=127.0.0.1:${free[3]},2=127.0.0.1:${free[4]},3=127.0.0.1:${free[5]}
for id in 1 2 3; do
  directory=$(mktemp -d "$COMPAT_WORK/bench-clients-XXXXXX")
  "$program" server --id $id --data-dir "$directory/data" --cluster "$cluster" \
    --listen "127.0.0.1:${free[id - 1]}" --listen-peer "127.0.0.1:${free[id + 2]}" \
    > "$directory/log" 2>&1 &
  # `stop_servers` stops these servers too, on exit.
  SERVER_PIDS+=" $!:$directory"
done
"$program" lock --quiet --url "$url" --wait 30s ready -- true

# The Java program goes first, because it warms up the ZooKeeper servers.
{
  LOCKKEEPER_BIN=$program java -Dorg.slf4j.simpleLogger.defaultLogLevel=error -cp "$classes:$class_path" bench.Load \
    "$url" "$PORTS" "$RUNS" "$DURATION" "$WARM_UP"
  "$python" -B "$here/load.py" "$url" "$PORTS" "$RUNS" "$DURATION"
} | python3 -B "$here/summary.py"
