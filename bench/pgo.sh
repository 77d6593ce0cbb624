#!/bin/bash
# Builds target/pgo/lockkeeper with profile-guided optimization. Builds an instrumented binary, runs
# lock workloads, run-once jobs and a restart on it, and rebuilds with the recorded profile.
#
# To package the result: make dist LOCKKEEPER_BIN=target/pgo/lockkeeper
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
# The path must be absolute, because the instrumented binary runs in other directories.
target_dir=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
work=$target_dir/pgo
host=$(rustc --version --verbose | sed -n 's/^host: //p')
# The profile format depends on the LLVM version, so use the compiler's own llvm-profdata.
profdata=${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata}
if [ ! -x "$profdata" ]; then
  echo "llvm-profdata is missing: rustup component add llvm-tools, or set LLVM_PROFDATA" >&2
  exit 2
fi

rm -rf "$work/counts"
mkdir -p "$work/counts"
# The profile matches functions by symbol name, and the names depend on Cargo's whole configuration.
# Both builds must therefore use the same script. Zig rejects the linker flag for the profiler's
# runtime, so the C compiler links this one.
RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-generate=$work/counts -Clinker=cc" \
  "$root/packaging/binary.sh" "$work/lockkeeper-counting"

LOCKKEEPER_BIN=$work/lockkeeper-counting SERVER=lockkeeper \
  LOAD="--workers 64,1024 --runs 2 --seconds 5" "$root/compat/zookeeper/probe/load.sh"

scratch=$(mktemp -d)
server=
finish() {
  [ -z "$server" ] || { kill "$server" && wait "$server"; } || true
  rm -rf "$scratch"
}
trap finish EXIT
url=unix:$scratch/socket
start() {
  mkdir -p "$scratch/data"
  LOCKKEEPER_LISTEN_UNIX=$scratch/socket "$work/lockkeeper-counting" server --insecure \
    --data-dir "$scratch/data" --listen 127.0.0.1:0 >"$scratch/log" 2>&1 &
  server=$!
  "$work/lockkeeper-counting" lock --quiet --url "$url" --wait 5m is-it-up -- true ||
    { cat "$scratch/log" >&2; exit 1; }
}
# A process writes its profile when it exits.
stop() {
  kill "$server"
  wait "$server" || true
  server=
}

start
for load in "uncontended --workers 64" "uncontended --workers 1024 --sessions 16" \
  "contended --workers 64"; do
  # shellcheck disable=SC2086 # $load contains several arguments.
  "$work/lockkeeper-counting" bench $load --duration 5s --url "$url"
done
# These jobs cause a snapshot, which the restart loads.
"$work/lockkeeper-counting" bench once-fill --records 600000 --workers 2048 --sessions 4 --url "$url"
stop
start
stop

"$profdata" merge --output "$work/counts.profdata" "$work"/counts/*.profraw
RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-use=$work/counts.profdata" \
  "$root/packaging/binary.sh" "$work/lockkeeper"
echo "$work/lockkeeper"
