#!/bin/bash
# Measures the cost of the lock history and the web console: console.sh PROGRAM.
#
# Compares three servers without history or viewers ("off") with three servers that have the default
# history and ten viewers ("on"). Each run starts a new cluster. The order is off, on, on, off, and
# so on, so that a drift in the machine's speed affects both alike.
#
#   RUNS=5   runs of each configuration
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

# start [NAME=VALUE...]: starts three servers with these variables, and sets `url` and `http`.
start() {
  local ports cluster='' id
  read -ra ports < <(python3 "$root/bench/ports.py" 6)
  url=lockkeeper:// http=()
  for id in 1 2 3; do
    cluster+=${cluster:+,}$id=127.0.0.1:${ports[id + 2]}
    url+=${http:+,}127.0.0.1:${ports[id - 1]}
    http+=("127.0.0.1:${ports[id - 1]}")
  done
  for id in 1 2 3; do
    env LOCKKEEPER_LOG=warn "$@" "$program" server --data-dir "$scratch/data-$id" --id $id \
      --cluster "$cluster" --listen "${http[id - 1]}" --listen-peer "127.0.0.1:${ports[id + 2]}" \
      > "$scratch/server-$id.log" 2>&1 &
    processes+=($!)
  done
  for id in 1 2 3; do
    "$program" lock --quiet --url "lockkeeper://${http[id - 1]}" --wait 30s $viewed -- true ||
      fail "server $id did not start"
  done
}

are_locks_held() {
  curl --silent --fail --noproxy '*' "http://${http[0]}/metrics" |
    awk -v held="$HELD" '$1 == "lockkeeper_holds" { n = $2 } END { exit n < held }'
}

# measure off|on: makes one run, and appends "CONFIGURATION NAME VALUE" lines to the results.
measure() {
  local viewers
  if [ "$1" = off ]; then start LOCKKEEPER_HISTORY_BYTES_MAX=0; else start; fi
  if [ "$HELD" != 0 ]; then
    "$program" bench hold --locks "$HELD" --duration 1h --ttl 60s --url "$url" \
      > "$scratch/hold.log" 2>&1 &
    processes+=($!)
    wait_for "$HELD held locks" $! are_locks_held
  fi
  if [ "$1" = on ]; then
    : > "$scratch/viewers.log"
    python3 "$root/bench/viewers.py" 10 $viewed "${http[@]}" >> "$scratch/viewers.log" 2>&1 &
    viewers=$!
    processes+=("$viewers")
    wait_for "the viewers" "$viewers" grep -qx ready "$scratch/viewers.log"
  fi
  "$program" bench uncontended "${load[@]}" --url "$url" > "$scratch/load.log" ||
    fail "the load failed"
  grep -qE '^errors +0$' "$scratch/load.log" || fail "the load reported errors"
  if [ "$1" = on ]; then
    kill "$viewers" 2> /dev/null || true
    wait "$viewers" || fail "a viewer failed"
    unset 'processes[-1]'
    sed -n 's/^refreshes/on &/p' "$scratch/viewers.log" >> "$scratch/results"
  fi
  are_locks_held || fail "fewer than $HELD locks remained held"
  awk -v name="$1" '$1 ~ /^(pairs_per_s|p50_ms|p99_ms)$/ { print name, $1, $2 }' \
    "$scratch/load.log" | tee -a "$scratch/results" | grep pairs_per_s >&2
  stop
}

for ((run = 0; run < RUNS; run++)); do
  if ((run % 2 == 0)); then measure off; measure on; else measure on; measure off; fi
done

# The spread is the range of the runs as a percentage of their median. A positive cost means that
# throughput is lower, or latency is higher, with history and viewers.
LC_ALL=C sort -k3,3g "$scratch/results" | awk '
  function median(k) { return (value[k, int((n[k] + 1) / 2)] + value[k, int(n[k] / 2) + 1]) / 2 }
  function spread(k) { return 100 * (value[k, n[k]] - value[k, 1]) / median(k) }
  function row(name, sign,  off, on) {
    off = "off " name; on = "on " name
    printf "%-12s %11.2f %6.1f%% %11.2f %6.1f%% %+6.1f%%\n", name, median(off), spread(off),
      median(on), spread(on), sign * 100 * (median(on) / median(off) - 1)
  }
  { key = $1 " " $2; value[key, ++n[key]] = $3 }
  END {
    printf "%-12s %11s %7s %11s %7s %7s\n", "",
      "median off", "spread", "median on", "spread", "cost"
    row("pairs_per_s", -1); row("p50_ms", 1); row("p99_ms", 1)
    printf "page refreshes per run: %d\n", median("on refreshes")
  }'
