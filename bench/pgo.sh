#!/bin/bash
# Builds target/pgo/lockkeeper with profile-guided optimization. Builds an instrumented binary, runs
# ZooKeeper and native lock workloads on it, and rebuilds with the recorded profile.
#
# To package the result: make dist LOCKKEEPER_BIN=target/pgo/lockkeeper
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
# The path must be absolute, because the instrumented binary runs in other directories.
target_dir=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
work=$target_dir/pgo
host=$(rustc --version --verbose | sed -n 's/^host: //p')
# The profile format depends on the LLVM version, so use the compiler's own llvm-profdata.
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
if [ ! -x "$profdata" ]; then
  echo "llvm-profdata is missing: rustup component add llvm-tools" >&2
  exit 2
fi

# build FLAG OUTPUT: builds the same portable binary as `make dist`, with a further compiler flag.
build() {
  RUSTFLAGS="${RUSTFLAGS:-} $1" "$root/packaging/binary.sh" "$2"
}

rm -rf "$work/counts"
mkdir -p "$work/counts"
build "-Cprofile-generate=$work/counts" "$work/lockkeeper-counting"

LOCKKEEPER_BIN=$work/lockkeeper-counting SERVER=lockkeeper \
  LOAD="--workers 64,1024 --runs 2 --seconds 5" "$root/compat/zookeeper/probe/load.sh"

scratch=$(mktemp -d)
server=
finish() {
  [ -z "$server" ] || { kill "$server" && wait "$server"; } || true
  rm -rf "$scratch"
}
trap finish EXIT
LOCKKEEPER_LISTEN_UNIX=$scratch/socket "$work/lockkeeper-counting" server \
  --data-dir "$scratch/data" --listen 127.0.0.1:0 >"$scratch/log" 2>&1 &
server=$!
url=unix:$scratch/socket
"$work/lockkeeper-counting" lock --quiet --url "$url" --wait 30s is-it-up -- true ||
  { cat "$scratch/log" >&2; exit 1; }
for load in "uncontended --workers 64" "uncontended --workers 1024" "contended --workers 64"; do
  # shellcheck disable=SC2086 # $load contains several arguments.
  "$work/lockkeeper-counting" bench $load --duration 5s --url "$url"
done
# A process writes its profile when it exits.
kill "$server"
wait "$server" || true
server=

"$profdata" merge --output "$work/counts.profdata" "$work"/counts/*.profraw
build "-Cprofile-use=$work/counts.profdata" "$work/lockkeeper"
echo "$work/lockkeeper"
