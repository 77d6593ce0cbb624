#!/bin/bash
# Measures the cost of the lock history and the web console: console.sh PROGRAM.
#
# Compares three servers without history or viewers ("off") with three servers that have the default
# history and ten viewers ("on"). Each run starts both clusters and loads them at the same time, so
# that changes in the machine's speed affect both alike.
#
#   RUNS=5   the number of runs
#   OFF=PROGRAM   the program for "off", such as an earlier release
#   LOAD="--workers 64 --sessions 16 --duration 4s --warm-up 1s"   flags of `bench uncontended`
#   HELD=0   further locks that are held during each run, such as 100000
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
program=$(command -v "${1:-}") || { echo "usage: $0 PROGRAM" >&2; exit 2; }
: "${RUNS:=5}" "${HELD:=0}" "${LOAD:=--workers 64 --sessions 16 --duration 4s --warm-up 1s}"
[[ $RUNS =~ ^[1-9][0-9]*$ && $HELD =~ ^(0|[1-9][0-9]*)$ ]] ||
  { echo "RUNS must be a positive integer, and HELD a non-negative integer" >&2; exit 2; }
read -ra load <<< "$LOAD"
unset LOCKKEEPER_HISTORY_BYTES_MAX
ulimit -n "$(ulimit -Hn)"
# The lock of the load's first worker, which has a long history.
viewed=bench/own/00000000000000

scratch=$(mktemp -d "${TMPDIR:-/tmp}/lockkeeper-console.XXXXXX")
processes=()
stop() {
  for pid in "${processes[@]}"; do kill -KILL "$pid" || true; done
  for pid in "${processes[@]}"; do wait "$pid" || true; done
  processes=()
  rm -rf "$scratch"/data-*
} 2> /dev/null
trap 'stop; rm -rf "$scratch"' EXIT

fail() {
  echo "$1" >&2
  tail -n 5 "$scratch"/*.log >&2
  exit 1
}

# wait_for WHAT PID COMMAND...: waits until COMMAND succeeds. Fails if the process PID exits first.
wait_for() {
  local deadline=$((SECONDS + 300))
  until "${@:3}"; do
    kill -0 "$2" 2> /dev/null || fail "a process exited while waiting for $1"
    [ $SECONDS -lt $deadline ] || fail "timed out waiting for $1"
    sleep 0.2
  done
}

# start NAME PROGRAM [VARIABLE=VALUE...]: starts three servers, and sets `url`, `http` and `pids`.
start() {
  local ports cluster='' id
  read -ra ports < <(python3 "$root/bench/ports.py" 6)
  url=lockkeeper:// http=() pids=''
  for id in 1 2 3; do
    cluster+=${cluster:+,}$id=127.0.0.1:${ports[id + 2]}
    url+=${http:+,}127.0.0.1:${ports[id - 1]}
    http+=("127.0.0.1:${ports[id - 1]}")
  done
  for id in 1 2 3; do
    env LOCKKEEPER_LOG=warn "${@:3}" "$2" server --data-dir "$scratch/data-$1-$id" --id $id \
      --cluster "$cluster" --listen "${http[id - 1]}" --listen-peer "127.0.0.1:${ports[id + 2]}" \
      > "$scratch/server-$1-$id.log" 2>&1 &
    processes+=($!) pids+=${pids:+,}$!
  done
  for id in 1 2 3; do
    "$program" lock --quiet --url "lockkeeper://${http[id - 1]}" --wait 30s $viewed -- true ||
      fail "server $id did not start"
  done
  if [ "$HELD" != 0 ]; then
    "$program" bench hold --locks "$HELD" --duration 1h --ttl 60s --url "$url" \
      > "$scratch/hold-$1.log" 2>&1 &
    processes+=($!)
    wait_for "$HELD held locks" $! are_locks_held
  fi
}

are_locks_held() {
  curl --silent --fail --noproxy '*' "http://${http[0]}/metrics" |
    awk -v held="$HELD" '$1 == "lockkeeper_holds" { n = $2 } END { exit n < held }'
}

# Makes one run, and appends "CONFIGURATION NAME VALUE" lines to the results.
measure() {
  local off viewers other name
  start off "${OFF:-$program}" LOCKKEEPER_HISTORY_BYTES_MAX=0
  off=(--url "$url" --pids "$pids")
  start on "$program"
  : > "$scratch/viewers.log"
  python3 "$root/bench/viewers.py" 10 $viewed "${http[@]}" >> "$scratch/viewers.log" 2>&1 &
  viewers=$!
  processes+=("$viewers")
  wait_for "the viewers" "$viewers" grep -qx ready "$scratch/viewers.log"
  "$program" bench uncontended "${load[@]}" "${off[@]}" > "$scratch/off.log" &
  other=$!
  processes+=("$other")
  "$program" bench uncontended "${load[@]}" --url "$url" --pids "$pids" > "$scratch/on.log" ||
    fail "the load failed"
  wait "$other" || fail "the load failed"
  kill "$viewers" 2> /dev/null || true
  wait "$viewers" || fail "a viewer failed"
  processes=("${processes[@]:0:${#processes[@]}-2}")
  sed -n 's/^refreshes/on &/p' "$scratch/viewers.log" >> "$scratch/results"
  are_locks_held || fail "fewer than $HELD locks remained held"
  for name in off on; do
    grep -qE '^errors +0$' "$scratch/$name.log" || fail "the load reported errors"
    awk -v name=$name '$1 ~ /^(pairs_per_s|server_cpu_us_per_op|p50_ms|p99_ms)$/ {
      print name, $1, $2
    }' "$scratch/$name.log" | tee -a "$scratch/results" | grep pairs_per_s >&2
  done
  stop
}

for ((run = 0; run < RUNS; run++)); do measure; done

# A ratio compares the two clusters in one run.
python3 - "$scratch/results" << 'END'
import collections
import statistics
import sys

values = collections.defaultdict(list)
with open(sys.argv[1]) as results:
    for configuration, name, value in map(str.split, results):
        values[configuration, name].append(float(value))
print(f"{'median':22}{'off':>10}{'on':>10}  on / off (range)")
for name in ("pairs_per_s", "server_cpu_us_per_op", "p50_ms", "p99_ms"):
    off, on = values["off", name], values["on", name]
    ratios = [b / a for a, b in zip(off, on)]
    print(f"{name:22}{statistics.median(off):10.2f}{statistics.median(on):10.2f}",
          f" {statistics.median(ratios):.3f} ({min(ratios):.2f}-{max(ratios):.2f})")
print(f"page refreshes per run: {statistics.median(values['on', 'refreshes']):.0f}")
END
